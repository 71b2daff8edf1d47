"""`check_histories` distinguishes lost writes from stale reads."""

from __future__ import annotations

from pathlib import Path

from kvorum.client.history import Kind, Operation, Outcome
from kvorum.client.history.files import Recorder
from kvorum.tools.chaos.checks import check_histories


class Histories:
    """Histories of a client and of the auditor."""

    def __init__(self, folder: Path) -> None:
        self.paths = [folder / "client.jsonl", folder / "audit.jsonl"]
        self._recorders = [Recorder(path, path.stem) for path in self.paths]

    def put(self, digest: str) -> Operation:
        return self._recorders[0].begin(Kind.PUT, "k", digest=digest)

    def acknowledge(self, begun: Operation, version: int) -> None:
        self._recorders[0].end(begun, Outcome.OK, version=version)

    def get(self, recorder_index: int, digest: str | None, version: int | None = None) -> None:
        recorder = self._recorders[recorder_index]
        recorder.end(recorder.begin(Kind.GET, "k"), Outcome.OK, digest=digest, version=version)

    def violations(self) -> tuple[int, int]:
        for recorder in self._recorders:
            recorder.close()
        report, lost = check_histories(self.paths, self.paths[1])
        return report.violated, lost.violated


def test_acknowledged_write_that_is_still_present_passes(tmp_path: Path) -> None:
    histories = Histories(tmp_path)
    histories.acknowledge(histories.put("one"), 1)
    histories.put("never heard of again")
    histories.get(0, "one", 1)
    histories.get(1, "one", 1)
    assert histories.violations() == (0, 0)


def test_missing_acknowledged_write_counts_as_lost(tmp_path: Path) -> None:
    histories = Histories(tmp_path)
    histories.acknowledge(histories.put("one"), 1)
    histories.get(1, None)
    assert histories.violations() == (1, 1)


def test_stale_read_is_a_violation_but_not_a_lost_write(tmp_path: Path) -> None:
    histories = Histories(tmp_path)
    histories.acknowledge(histories.put("one"), 1)
    histories.acknowledge(histories.put("two"), 2)
    histories.get(0, "one", 1)
    histories.get(1, "two", 2)
    assert histories.violations() == (1, 0)
