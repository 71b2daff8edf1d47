"""`Recorder`: what it writes, when it flushes, and how it handles write failures."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from kvorum.client.history import Kind, Operation, Outcome, Recorder, read_histories
from kvorum.client.history.files import BUFFER_LINES
from kvorum.core.errors import InvalidArgumentError


def read(path: Path, key: str = "k") -> list[Operation]:
    return read_histories([path]).by_key.get(key, [])


def test_operation_is_recorded_with_invoke_and_complete_times(tmp_path: Path) -> None:
    path = tmp_path / "h.jsonl"
    with Recorder(path, "me") as recorder:
        before = recorder.now_ns()
        begun = recorder.begin(Kind.PUT_IF_VERSION, "k", digest="A", if_version=3)
        recorder.end(begun, Outcome.OK, version=4)
        after = recorder.now_ns()
    (one,) = read(path)
    assert (one.op, one.digest, one.if_version, one.version) == ("put_if_version", "A", 3, 4)
    assert one.client == "me"
    assert one.outcome is Outcome.OK
    assert one.complete_ns is not None
    assert before <= one.invoke_ns <= one.complete_ns <= after


def test_write_is_recorded_at_begin_with_an_unknown_outcome(
    tmp_path: Path,
) -> None:
    path = tmp_path / "h.jsonl"
    recorder = Recorder(path, "me")
    begun = recorder.begin(Kind.PUT, "k", digest="A")
    (one,) = read(path)  # as if the process were killed now
    assert (one.outcome, one.complete_ns) == (Outcome.UNKNOWN, None)
    recorder.end(begun, Outcome.UNKNOWN)
    recorder.close()
    (one,) = read(path)
    assert (one.outcome, one.complete_ns) == (Outcome.UNKNOWN, None)


def test_reads_are_buffered_and_flushed(tmp_path: Path) -> None:
    path = tmp_path / "h.jsonl"
    recorder = Recorder(path, "me")
    for _ in range(BUFFER_LINES - 1):
        recorder.end(recorder.begin(Kind.GET, "k"), Outcome.OK)
    assert path.stat().st_size == 0
    recorder.end(recorder.begin(Kind.GET, "k"), Outcome.OK)
    assert len(read(path)) == BUFFER_LINES
    recorder.end(recorder.begin(Kind.GET, "k"), Outcome.OK, digest="B", version=2)
    recorder.flush()
    assert len(read(path)) == BUFFER_LINES + 1
    recorder.close()
    recorder.close()
    recorder.end(recorder.begin(Kind.GET, "k"), Outcome.OK)  # nothing happens
    assert len(read(path)) == BUFFER_LINES + 1


def test_torn_line_is_skipped_and_reported(tmp_path: Path) -> None:
    path = tmp_path / "h.jsonl"
    with Recorder(path, "me") as recorder:
        recorder.end(recorder.begin(Kind.PUT, "k", digest="A"), Outcome.OK)
    os.truncate(path, path.stat().st_size - 2)
    assert read_histories([path]).torn == [str(path)]
    (one,) = read(path)
    assert one.outcome is Outcome.UNKNOWN


def test_history_at_its_size_limit_is_marked_truncated(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "h.jsonl"
    recorder = Recorder(path, "me", bytes_max=1_000)
    for number in range(100):
        recorder.end(recorder.begin(Kind.PUT, "k", digest=f"{number}"), Outcome.OK)
    assert recorder.error == "the history reached its size limit"
    history = read_histories([path])
    assert history.truncated == ["me"]
    assert 0 < len(history.by_key["k"]) < 10
    assert "recording ended" in caplog.text


def test_write_error_stops_the_recording_without_raising() -> None:
    recorder = Recorder("/dev/full", "me")
    recorder.end(recorder.begin(Kind.PUT, "k", digest="A"), Outcome.OK)
    assert recorder.error is not None
    assert "No space left" in recorder.error
    recorder.close()


def test_threads_may_share_a_recorder(tmp_path: Path) -> None:
    path = tmp_path / "h.jsonl"

    def work(name: str) -> None:
        for number in range(200):
            recorder.end(recorder.begin(Kind.PUT, name, digest=f"{number}"), Outcome.OK)

    with Recorder(path, "me") as recorder:
        threads = [threading.Thread(target=work, args=(f"k{number}",)) for number in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
    history = read_histories([path])
    assert {key: len(one) for key, one in history.by_key.items()} == {
        f"k{number}": 200 for number in range(4)
    }


def test_a_recorder_needs_a_name(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgumentError, match="name"):
        Recorder(tmp_path / "h.jsonl", "")
