"""Stops a local cluster's node when its parent dies, and bounds its log.

It runs on its own thread, so that it works when the event loop is stuck.
"""

from __future__ import annotations

import contextlib
import os
import signal
import stat
import threading
import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.node.config import NodeConfig

POLL_S: Final = 0.5
"""The polling interval."""

LAST_S: Final = 30.0
"""Time for a process to exit, in addition to any drain."""
_FREED_BYTES_PER_S: Final = 2 << 30


def exit_time_s(config: NodeConfig) -> float:
    """Return the time after SIGTERM in which a node drains, exits and frees its arena."""
    return config.drain_s + LAST_S + config.memory / _FREED_BYTES_PER_S


def start_watchdog(
    parent_pid: int | None, log_bytes_max: int | None, exit_s: float = LAST_S
) -> None:
    """Start the watchdog thread; None disables a check.

    Args:
        parent_pid: the process terminates when this is no longer its parent.
        log_bytes_max: approximate limit of the log on stderr, if that is a regular file.
        exit_s: time between SIGTERM and SIGKILL after the parent has died.
    """
    if parent_pid is None and log_bytes_max is None:
        return
    arguments = (parent_pid, log_bytes_max, exit_s)
    threading.Thread(target=_watch, args=arguments, name="watch", daemon=True).start()


def _watch(parent_pid: int | None, log_bytes_max: int | None, exit_s: float) -> None:
    stderr = 2
    bounded = log_bytes_max is not None and stat.S_ISREG(os.fstat(stderr).st_mode)
    while parent_pid is None or os.getppid() == parent_pid:
        if bounded and log_bytes_max is not None:
            with contextlib.suppress(OSError):  # the disk is full or read-only
                truncate_log(stderr, log_bytes_max)
        time.sleep(POLL_S)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(exit_s)
    os.kill(os.getpid(), signal.SIGKILL)


def truncate_log(descriptor: int, bytes_max: int) -> bool:
    """Drop the older half of a log that exceeds `bytes_max`; return whether it did.

    The descriptor must be readable and in append mode. Concurrent writes may be lost.
    """
    size = os.fstat(descriptor).st_size
    if size <= bytes_max:
        return False
    keep = bytes_max // 2
    tail = os.pread(descriptor, keep, size - keep)
    os.ftruncate(descriptor, 0)
    # Start at a line boundary.
    os.write(descriptor, tail[tail.find(b"\n") + 1 :])
    return True
