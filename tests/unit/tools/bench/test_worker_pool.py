"""Worker processes execute commands and report failures, and their death is detected."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from kvorum.tools.bench import worker as worker_module
from kvorum.tools.bench.installation import CURRENT
from kvorum.tools.bench.results import KIB, Cell
from kvorum.tools.bench.servers.launch import Server
from kvorum.tools.bench.worker_pool import SubjectError, WorkerProcess, start_workers

pytestmark = pytest.mark.slow

CELL = Cell(size_bytes=64 * KIB, count=2, quick=True).to_json()


@pytest.fixture
def source(tmp_path: Path) -> Path:
    path = tmp_path / "source"
    path.write_bytes(os.urandom(64 << 20))
    return path


def test_memcpy_workers_run_put_get_check_and_load_commands(tmp_path: Path, source: Path) -> None:
    with start_workers("memcpy", "memory", Server(()), source, tmp_path) as subject:
        assert len(subject.workers) == 2
        subject.call(2, "open", cell=CELL, turn=3)
        for answer in subject.call(2, "put") + subject.call(2, "get"):
            assert len(answer["taken_ns"]) == Cell(**CELL).calls
            assert answer["begin_ns"] < answer["end_ns"]
        subject.call(2, "check", slots=4)
        subject.workers[0].call("load", kind="bulk")
        subject.workers[0].send("stop_load")
        assert subject.workers[0].receive() >= 1
        subject.workers[0].receive()
    assert [worker._process.returncode for worker in subject.workers] == [0, 0]


def test_wrong_bytes_raise_an_error_marked_as_wrong(tmp_path: Path, source: Path) -> None:
    with start_workers("memcpy", "memory", Server(()), source, tmp_path) as subject:
        subject.call(1, "open", cell={**CELL, "crc": False}, turn=0)
        with pytest.raises(SubjectError, match="wrong bytes") as caught:
            subject.call(1, "check", slots=1)  # nothing was put
        assert caught.value.is_wrong


def test_a_system_that_cannot_be_reached_is_an_error(tmp_path: Path, source: Path) -> None:
    with (
        pytest.raises(SubjectError, match="ConnectionRefusedError") as caught,
        start_workers("socket", "tcp", Server((), {"port": 1}), source, tmp_path),
    ):
        pytest.fail("it connected")
    assert not caught.value.is_wrong


def test_call_to_a_dead_worker_raises(tmp_path: Path) -> None:
    worker = WorkerProcess("worker", tmp_path, CURRENT.script(Path(worker_module.__file__)))
    os.kill(worker.pid, signal.SIGKILL)
    with pytest.raises(SubjectError):
        worker.call("stop_load")
    worker.end()
