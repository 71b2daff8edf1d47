"""`kvorum check` passes only complete, valid histories and reports each violation."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvorum.cli.main import run
from kvorum.client.history import Kind, Outcome, Recorder
from kvorum.tools.errors import ExitCode


class FakeClock:
    def __init__(self) -> None:
        self.now = 0

    def __call__(self) -> int:
        self.now += 1
        return self.now


def recorded(folder: Path, *gets: str | None, bytes_max: int = 1 << 20) -> list[str]:
    """Files of a writer that put A and of readers that saw `gets`, one after the other."""
    clock = FakeClock()
    with Recorder(folder / "w.jsonl", "w", clock_ns=clock, bytes_max=bytes_max) as writer:
        writer.end(writer.begin(Kind.PUT, "k", digest="A"), Outcome.OK, version=1)
    with Recorder(folder / "r.jsonl", "r", clock_ns=clock) as reader:
        for digest in gets:
            reader.end(reader.begin(Kind.GET, "k"), Outcome.OK, digest=digest)
    return [str(folder / "w.jsonl"), str(folder / "r.jsonl")]


def report(capsys: pytest.CaptureFixture[str]) -> dict[str, object]:
    value = json.loads(capsys.readouterr().out)
    assert isinstance(value, dict)
    return value


def test_valid_history_passes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["check", *recorded(tmp_path, "A"), "--json"]) == ExitCode.OK
    assert report(capsys) == {
        "keys": 1, "operations": 2, "ok": True, "violations": [], "violated": 0, "gave_up": [],
    }  # fmt: skip


def test_violation_fails_and_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = recorded(tmp_path, "A", None)
    assert run(["check", *files, "--json"]) == ExitCode.FAILURE
    found = report(capsys)
    assert found["ok"] is False
    assert found["violated"] == 1
    assert run(["check", *files]) == ExitCode.FAILURE
    text = capsys.readouterr().out
    assert "does not hold" in text
    assert "k: stale read" in text


def test_a_history_without_its_writer_fails(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _, reader = recorded(tmp_path, "A")
    assert run(["check", reader]) == ExitCode.FAILURE
    assert "nobody wrote" in capsys.readouterr().out


def test_truncated_history_fails(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["check", *recorded(tmp_path, bytes_max=200), "--json"]) == ExitCode.FAILURE
    found = report(capsys)
    assert found["violations"] == []
    assert found["gave_up"] == ["the history of w is truncated"]


def test_reaching_the_step_limit_fails(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "h.jsonl"
    with Recorder(path, "w", clock_ns=FakeClock()) as writer:
        writer.end(writer.begin(Kind.PUT_IF_ABSENT, "k", digest="A"), Outcome.OK, version=1)
        writer.end(writer.begin(Kind.DELETE, "k"), Outcome.OK, version=2)
    assert run(["check", str(path)]) == ExitCode.OK
    capsys.readouterr()
    assert run(["check", str(path), "--steps", "1"]) == ExitCode.FAILURE
    assert "k: gave up" in capsys.readouterr().out


def test_invalid_or_missing_history_is_a_usage_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "h.jsonl"
    path.write_text('{"op": "get"}\n')
    assert run(["check", str(path)]) == ExitCode.USAGE
    assert "line 1" in capsys.readouterr().err
    assert run(["check", str(tmp_path / "none")]) == ExitCode.USAGE


RESPELLINGS = {
    "no final newline": lambda text: text.rstrip().encode(),
    "carriage returns": lambda text: text.replace("\n", "\r").encode(),
    "blank lines": lambda text: text.replace("\n", "\r\n \r\n").encode(),
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.encode("utf-16"),
}


@pytest.mark.parametrize("spelling", RESPELLINGS)
@pytest.mark.parametrize(("seen", "violated"), [("A", 0), (None, 1)])
def test_every_line_is_checked_in_any_encoding_and_line_ending(
    tmp_path, capsys, spelling, seen, violated
) -> None:
    files = recorded(tmp_path, seen)
    for path in map(Path, files):
        path.write_bytes(RESPELLINGS[spelling](path.read_text()))
    assert run(["check", *files, "--json"]) == violated
    found = report(capsys)
    assert (found["operations"], found["violated"]) == (2, violated)


def test_a_reused_id_hides_no_operation(tmp_path) -> None:
    files = recorded(tmp_path, "never written")
    recorded(tmp_path, "A")  # appends, with the same client names and ids
    assert run(["check", *files]) == ExitCode.FAILURE


def test_a_torn_or_empty_history_does_not_pass(tmp_path, capsys) -> None:
    writer, reader = map(Path, recorded(tmp_path, "A"))
    line = reader.read_text().rstrip()
    for length in range(1, len(line)):
        reader.write_text(line[:length])
        assert run(["check", str(writer), str(reader)]) != ExitCode.OK
    assert f"the last line of {reader} is incomplete" in capsys.readouterr().out
    reader.write_text("\n")
    assert run(["check", str(reader)]) == ExitCode.FAILURE
    reader.write_text('{"x":' + "[" * 30_000 + "\n")
    assert run(["check", str(reader)]) == ExitCode.USAGE
