"""Waits for a condition, with a deadline and a reason on failure."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias, TypeVar

ResultT = TypeVar("ResultT")
_Errors: TypeAlias = type[Exception] | tuple[type[Exception], ...]

DEADLINE_S: Final = 60.0
_POLL_S: Final = 0.02


def eventually(
    check: Callable[[], ResultT],
    what: str = "",
    *,
    holds: Callable[[ResultT], object] = bool,
    tolerate: _Errors = (),
    deadline_s: float = DEADLINE_S,
    poll_s: float = _POLL_S,
) -> ResultT:
    """Return the first value of `check` for which `holds` is true.

    Errors of the types in `tolerate` are retried. The pause between checks grows to `poll_s`.

    Raises:
        AssertionError: the deadline passed; the message has `what` and the last value or error.
    """
    __tracebackhide__ = True
    start_s = time.monotonic()
    while True:
        try:
            last = check()
        except tolerate as error:
            last = error
        else:
            if holds(last):
                return last
        elapsed_s = time.monotonic() - start_s
        if elapsed_s >= deadline_s:
            raise _timed_out(what or check, deadline_s, last)
        time.sleep(_pause_s(elapsed_s, poll_s))


async def eventually_async(
    check: Callable[[], ResultT | Awaitable[ResultT]],
    what: str = "",
    *,
    holds: Callable[[ResultT], object] = bool,
    tolerate: _Errors = (),
    deadline_s: float = DEADLINE_S,
    poll_s: float = _POLL_S,
) -> ResultT:
    """Like `eventually`. If `check` returns an awaitable, it is awaited within the deadline."""
    __tracebackhide__ = True
    loop = asyncio.get_running_loop()
    start_s, last = loop.time(), "the first check did not return"
    timeout = asyncio.timeout(deadline_s)
    try:
        async with timeout:
            while not timeout.expired():  # `check` may swallow the cancellation
                try:
                    value = check()
                    last = await value if inspect.isawaitable(value) else value
                except tolerate as error:
                    last = error
                else:
                    if holds(last):
                        return last
                await asyncio.sleep(_pause_s(loop.time() - start_s, poll_s))
    except TimeoutError:
        if not timeout.expired():
            raise
    raise _timed_out(what or check, deadline_s, last)


def _pause_s(elapsed_s: float, poll_s: float) -> float:
    return min(poll_s, 0.001 + elapsed_s / 10)


def _timed_out(what: object, deadline_s: float, last: object) -> AssertionError:
    return AssertionError(f"not within {deadline_s:g} s: {what}; last seen: {last!r}")
