"""The judgement of chaos: what is lost and what is out of order are told apart."""

from __future__ import annotations

from pathlib import Path

from kvorum.cli.chaos.checks import check_histories
from kvorum.client.history import Kind, Operation, Outcome
from kvorum.client.history.files import Recorder


class Story:
    """Histories of a client and of the auditor."""

    def __init__(self, folder: Path) -> None:
        self.paths = [folder / "client.jsonl", folder / "audit.jsonl"]
        self._recorders = [Recorder(path, path.stem) for path in self.paths]

    def put(self, digest: str) -> Operation:
        return self._recorders[0].begin(Kind.PUT, "k", digest=digest)

    def acknowledge(self, begun: Operation, version: int) -> None:
        self._recorders[0].end(begun, Outcome.OK, version=version)

    def get(self, who: int, digest: str | None, version: int | None = None) -> None:
        recorder = self._recorders[who]
        recorder.end(recorder.begin(Kind.GET, "k"), Outcome.OK, digest=digest, version=version)

    def judged(self) -> tuple[int, int]:
        for recorder in self._recorders:
            recorder.close()
        report, lost = check_histories(self.paths, self.paths[1])
        return report.violated, lost.violated


def test_what_was_acknowledged_and_is_there_holds(tmp_path: Path) -> None:
    story = Story(tmp_path)
    story.acknowledge(story.put("one"), 1)
    story.put("never heard of again")
    story.get(0, "one", 1)
    story.get(1, "one", 1)
    assert story.judged() == (0, 0)


def test_an_acknowledged_write_that_is_gone_is_lost(tmp_path: Path) -> None:
    story = Story(tmp_path)
    story.acknowledge(story.put("one"), 1)
    story.get(1, None)
    assert story.judged() == (1, 1)


def test_a_read_out_of_order_is_no_lost_write(tmp_path: Path) -> None:
    story = Story(tmp_path)
    story.acknowledge(story.put("one"), 1)
    story.acknowledge(story.put("two"), 2)
    story.get(0, "one", 1)
    story.get(1, "two", 2)
    assert story.judged() == (1, 0)
