"""Reads the CPU time of each thread of some processes from /proc."""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

MAIN: Final = "main"
OTHER: Final = "other"
"""The threads that Python did not start, and those that have ended."""
_MARK: Final = "+"
_NAME_CHARS_MAX: Final = 15
_PROCESS_CPU_CLOCK: Final = 2


class Thread(NamedTuple):
    """One thread. Those of a pool have the same name."""

    process: str
    name: str
    thread_id: int


def publish_names() -> None:
    """Make the name of each thread that starts from now on visible in /proc."""
    start = threading.Thread.start

    def start_named(thread: threading.Thread) -> None:
        start(thread)
        name = re.split(r"[-_]\d", thread.name.removeprefix("kvorum-"))[0].lower()
        with contextlib.suppress(OSError):  # it has ended already
            path = Path(f"/proc/self/task/{thread.native_id}/comm")
            path.write_text(name[: _NAME_CHARS_MAX - 1] + _MARK)

    threading.Thread.start = start_named


def cpu_seconds(pids: Mapping[str, int]) -> Counter[Thread]:
    """Return the CPU time so far of the threads of named processes."""
    used = Counter[Thread]()
    for process, pid in pids.items():
        named_s = 0.0
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # it has ended meanwhile
                if name := _name(pid, task):
                    seconds = int((task / "schedstat").read_text().split()[0]) / 1e9
                    used[Thread(process, name, int(task.name))] = seconds
                    named_s += seconds
        used[Thread(process, OTHER, 0)] = _process_seconds(pid) - named_s
    return used


def since(before: Counter[Thread], after: Counter[Thread]) -> Counter[Thread]:
    """Return the CPU time between two readings."""
    used = Counter(after)
    for thread, seconds in before.items():
        # A thread that has ended is in `OTHER` now, with all of its earlier time.
        used[thread if thread in after else Thread(thread.process, OTHER, 0)] -= seconds
    return +used


def _name(pid: int, task: Path) -> str | None:
    if int(task.name) == pid:
        return MAIN
    name = os.fsdecode((task / "comm").read_bytes()).strip()
    return name.removesuffix(_MARK) if name.endswith(_MARK) else None


def _process_seconds(pid: int) -> float:
    """Use the clock that `clock_getcpuclockid` returns, since /proc has only whole ticks."""
    return time.clock_gettime(~pid << 3 | _PROCESS_CPU_CLOCK)
