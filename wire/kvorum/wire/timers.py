"""Timers for requests that nearly always end before them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final, Generic, TypeVar

T = TypeVar("T")

_RESOLUTION_S: Final = 0.002
"""The shortest time between two scans."""


class SharedTimer(Generic[T]):
    """Calls `expire` for each item whose time has come, with one timer of the event loop for all.

    Scheduling and cancelling a timer of asyncio for each would be a tenth of a small call's cost.
    """

    def __init__(self, expire: Callable[[T], None]) -> None:
        self._expire = expire
        self._due_s: dict[T, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf

    def add(self, item: T, due_s: float) -> None:
        """Expire an item at `due_s`, in event loop time."""
        self._due_s[item] = due_s
        if due_s < self._timer_s:
            self._schedule(due_s)

    def discard(self, item: T) -> None:
        """Forget an item, if it has not expired."""
        self._due_s.pop(item, None)

    def stop(self) -> None:
        """Cancel the event loop's timer, until the next `add`."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_s = None, math.inf

    def _schedule(self, due_s: float) -> None:
        self.stop()
        self._timer = asyncio.get_running_loop().call_at(due_s, self._scan)
        self._timer_s = due_s

    def _scan(self) -> None:
        # The loop may call this slightly before the time that it reports as due.
        now_s = max(asyncio.get_running_loop().time(), self._timer_s)
        for item in [item for item, due_s in self._due_s.items() if due_s <= now_s]:
            del self._due_s[item]
            self._expire(item)
        self.stop()
        if self._due_s:
            self._schedule(max(min(self._due_s.values()), now_s + _RESOLUTION_S))
