"""Finds, ends and interrupts processes."""

from __future__ import annotations

import contextlib
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path


def family(pid: int) -> Iterator[int]:
    """Yield a process and all its descendants. A node is two processes."""
    yield pid
    children: list[str] = []
    with contextlib.suppress(OSError):  # it has just ended
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # or this thread has
                children += (task / "children").read_text().split()
    for child in children:
        yield from family(int(child))


def wait_or_kill(process: subprocess.Popen[bytes], timeout_s: float) -> None:
    """Wait for a process that is ending, and kill it after `timeout_s`."""
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextlib.contextmanager
def interrupted_by(number: signal.Signals) -> Iterator[None]:
    """Treat a signal like Ctrl-C, so that no server or namespace is left behind."""
    previous = signal.getsignal(number)
    if previous != signal.SIG_IGN:  # as under nohup
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(number, previous)
