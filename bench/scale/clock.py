"""Virtual time: an event loop whose clock jumps to the next timer when no task is runnable.

Clients and nodes read only this clock, so results do not depend on the host's speed.
"""

from __future__ import annotations

import asyncio
import random
import selectors
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, TypeVar
from unittest import mock

T = TypeVar("T")

EPOCH_S: Final = 1_700_000_000
"""Unix time at the start of a simulation."""


class Clock(selectors.BaseSelector):
    """A selector that advances virtual time instead of blocking.

    Attributes:
        now_s: seconds since the start.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self._own = selectors.DefaultSelector()

    def monotonic(self) -> float:
        """Return the time as `time.monotonic` does."""
        return self.now_s

    def unix_ns(self) -> int:
        """Return the time as `time.time_ns` does."""
        return EPOCH_S * 1_000_000_000 + int(self.now_s * 1e9)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Advance to the next timer; without one, poll the loop's wake-up socket."""
        if timeout is None:
            return self._own.select(0) or _stuck()
        self.now_s += max(timeout, 0.0)
        return []

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        """Register the loop's wake-up socket."""
        return self._own.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        """Unregister a file object."""
        return self._own.unregister(fileobj)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        """Return the registered file objects."""
        return self._own.get_map()

    def close(self) -> None:
        """Close the underlying selector."""
        self._own.close()


def _stuck() -> list[tuple[selectors.SelectorKey, int]]:
    raise RuntimeError("simulation deadlock: all tasks are waiting and no timer is set")


async def _without_thread(function: Callable[..., T], *arguments: Any) -> T:
    return function(*arguments)


def run(main: Coroutine[Any, Any, T], seed: int) -> T:
    """Run a coroutine with `time.monotonic` and `time.time_ns` patched to virtual time.

    `seed` seeds the global `random` module, which clients use for jitter.
    """
    clock = Clock()
    random.seed(seed)
    with (
        mock.patch.object(time, "monotonic", clock.monotonic),
        mock.patch.object(time, "time_ns", clock.unix_ns),
        mock.patch.object(asyncio, "to_thread", _without_thread),
        asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(clock)) as runner,
    ):
        return runner.run(main)
