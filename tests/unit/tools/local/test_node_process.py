"""`NodeProcess` tracks and reliably stops its child. Method: Python children, real signals."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from kvorum.core.errors import DeadlineError, InvalidArgumentError, UnavailableError
from kvorum.tools.local.node_process import CancelledError, NodeProcess, wait_all_ready

READY = "print('ready n 127.0.0.1:1', flush=True);"
SLEEP = "import time; time.sleep(60)"
IGNORE_SIGTERM = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN);"
WAIT_S = 20.0

Spawn = Callable[[str], NodeProcess]


@pytest.fixture
def spawn(tmp_path: Path) -> Iterator[Spawn]:
    made: list[NodeProcess] = []

    def start(code: str) -> NodeProcess:
        process = NodeProcess("n", [sys.executable, "-c", code], tmp_path / "n.log")
        made.append(process)
        process.start()
        return process

    yield start
    for process in made:
        process.kill()


def deadline() -> float:
    return time.monotonic() + WAIT_S


def test_ready_line_is_found_among_others(spawn: Spawn) -> None:
    process = spawn("print('already n no\\nready m x');" + READY + SLEEP)
    process.wait_ready(deadline())
    assert process.running
    assert process.returncode is None


def test_an_exit_is_reported_while_another_node_is_awaited(spawn: Spawn) -> None:
    with pytest.raises(UnavailableError, match="status 7"):
        wait_all_ready([spawn(SLEEP), spawn("raise SystemExit(7)")], deadline())


def test_exit_before_ready_is_reported_with_the_log(spawn: Spawn) -> None:
    process = spawn("raise SystemExit('the reason')")
    with pytest.raises(UnavailableError, match=r"status 1 before it was ready.*\nthe reason"):
        process.wait_ready(deadline())


def test_usage_exit_status_raises_invalid_argument(spawn: Spawn) -> None:
    process = spawn("raise SystemExit(2)")
    with pytest.raises(InvalidArgumentError, match="is empty"):
        process.wait_ready(deadline())


def test_waits_can_be_cancelled(spawn: Spawn) -> None:
    process = spawn(SLEEP)
    with pytest.raises(CancelledError):
        process.wait_ready(deadline(), lambda: True)
    assert not process.wait(deadline(), lambda: True)
    assert process.running


def test_wait_ready_times_out_at_the_deadline(spawn: Spawn) -> None:
    process = spawn(SLEEP)
    with pytest.raises(DeadlineError, match="n was not ready"):
        process.wait_ready(time.monotonic())


def test_ready_line_of_an_earlier_run_is_ignored(spawn: Spawn) -> None:
    first = spawn(READY)
    first.wait_ready(deadline())
    assert first.wait(deadline())
    second = spawn(SLEEP)
    with pytest.raises(DeadlineError):
        second.wait_ready(time.monotonic() + 0.1)


def test_tail_has_the_last_lines_of_the_current_run(spawn: Spawn) -> None:
    spawn("print('earlier')").wait(deadline())
    process = spawn("print('\\n'.join(f'line {n}' for n in range(5000)))")
    assert process.wait(deadline())
    assert process.tail().splitlines() == [f"line {n}" for n in range(4988, 5000)]


def test_kill_updates_the_state_immediately(spawn: Spawn) -> None:
    process = spawn(READY + SLEEP)
    process.wait_ready(deadline())
    process.kill()
    assert not process.running
    assert process.returncode == -9
    process.kill()


def test_pause_stops_the_process_and_resume_continues_it(spawn: Spawn) -> None:
    process = spawn(READY + SLEEP)
    process.wait_ready(deadline())
    process.pause()
    assert psutil.Process(process.pid).status() == psutil.STATUS_STOPPED
    assert process.running
    process.resume()
    assert psutil.Process(process.pid).status() != psutil.STATUS_STOPPED


def test_paused_process_can_be_terminated(spawn: Spawn) -> None:
    process = spawn(READY + SLEEP)
    process.wait_ready(deadline())
    process.pause()
    process.terminate()
    assert process.wait(deadline())
    assert process.returncode == -15


def test_wait_times_out_if_sigterm_is_ignored(spawn: Spawn) -> None:
    process = spawn(IGNORE_SIGTERM + READY + SLEEP)
    process.wait_ready(deadline())
    process.terminate()
    assert not process.wait(time.monotonic() + 0.1)
    assert process.running


@pytest.mark.slow
@pytest.mark.smoke
def test_pause_and_kill_wait_for_the_children_of_the_process(spawn: Spawn) -> None:
    slow_to_exit = "pages = b'x' * (512 << 20);" + READY + SLEEP
    child = f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {slow_to_exit!r}]);"
    process = spawn(child + SLEEP)
    process.wait_ready(deadline())
    (grandchild,) = psutil.Process(process.pid).children()
    process.pause()
    assert grandchild.status() == psutil.STATUS_STOPPED
    process.kill()
    with contextlib.suppress(psutil.NoSuchProcess):
        assert grandchild.status() in {psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD}


def test_invalid_start_or_pause_raises_unavailable(spawn: Spawn, tmp_path: Path) -> None:
    process = spawn(SLEEP)
    with pytest.raises(UnavailableError, match="already running"):
        process.start()
    process.kill()
    with pytest.raises(UnavailableError, match="not running"):
        process.pause()
    absent = NodeProcess("n", [str(tmp_path / "absent")], tmp_path / "n.log")
    assert (absent.pid, absent.running, absent.returncode) == (None, False, None)
    with pytest.raises(UnavailableError, match="cannot start"):
        absent.start()
    absent.kill()
