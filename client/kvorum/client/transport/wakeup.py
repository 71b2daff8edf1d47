"""Lets a client's background task sleep until it has work."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from kvorum.system.periodic import wait_for_event


class Wakeup:
    """Wakes one task from any thread. That costs a system call only while the task sleeps."""

    def __init__(self) -> None:
        self._event = asyncio.Event()
        self._sleeping_on: asyncio.AbstractEventLoop | None = None

    def notify(self) -> None:
        """Wake the task. Call it after the change that gives it work."""
        if (loop := self._sleeping_on) is not None:
            self._sleeping_on = None
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._event.set)

    async def wait(self, has_work: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Sleep until `notify`, unless there is work already; return False after `timeout_s`."""
        self._event.clear()
        self._sleeping_on = asyncio.get_running_loop()  # before the check, or a `notify` is lost
        try:
            return bool(has_work()) or await wait_for_event(self._event, timeout_s)
        finally:
            self._sleeping_on = None
