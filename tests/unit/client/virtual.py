"""Virtual time: an event loop whose clock jumps to the next timer when no task is runnable.

A test takes only as long as its computation, and its virtual duration does not depend on the
machine's load.
"""

from __future__ import annotations

import asyncio
import functools
import selectors
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, TypeVar
from unittest import mock

T = TypeVar("T")


class _Clock(selectors.BaseSelector):
    """A selector that polls sockets without blocking and advances the clock instead of waiting.

    Attributes:
        now: seconds of the monotonic clock.
    """

    def __init__(self) -> None:
        self.now = 1_000.0
        self._sockets = selectors.DefaultSelector()

    def monotonic(self) -> float:
        return self.now

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = self._sockets.select(0)
        if not ready:
            assert timeout is not None, "everybody waits, and no timer is set"
            self.now += max(timeout, 0.0)
        return ready

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._sockets.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._sockets.unregister(fileobj)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._sockets.get_map()

    def close(self) -> None:
        self._sockets.close()


def run(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion with `time.monotonic` patched to virtual time."""
    clock = _Clock()
    with (
        mock.patch.object(time, "monotonic", clock.monotonic),
        asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(clock)) as runner,
    ):
        return runner.run(main)


def stall(duration_s: float) -> None:
    """Let time pass while no task runs, as SIGSTOP does."""
    time.monotonic.__self__.now += duration_s


def timed(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Decorate an asynchronous test to run in virtual time."""

    @functools.wraps(test)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        run(test(*args, **kwargs))

    return wrapper
