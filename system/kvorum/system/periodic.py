"""Runs the periodic work of an event loop on shared wake-ups.

Waking a process costs more than most periodic jobs do. So the ticks of a period are its multiples
on one grid, and all jobs that are due at an instant share one timer: a job with a period of 1 s
adds no wake-up to one with 0.25 s. Choose a multiple of 0.25 s, and preferably of 1 s.

The grid starts when the loop first uses it, so processes do not call a peer at the same instant.

The next tick is at most one period away, and may be immediate. Use `asyncio.sleep` for a pause
that has a minimum length, such as a backoff, and read the clock to learn how much time has passed.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable
from typing import Final, NoReturn

_US_PER_S: Final = 1_000_000


class Job:
    """A callback that waits for a tick."""

    __slots__ = ("_due", "callback")

    def __init__(self, callback: Callable[[], object], due: dict[Job, None]) -> None:
        self.callback = callback
        self._due = due
        due[self] = None

    def cancel(self) -> None:
        """Do not run the callback. Does nothing if it has run."""
        self._due.pop(self, None)


class _Runner:
    """The grid of one loop, with one timer for each instant at which jobs are due."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._origin_s = loop.time()
        self._reached_us = 0
        self._due: dict[int, dict[Job, None]] = {}

    def add(self, period_s: float, callback: Callable[[], object]) -> Job:
        period_us = max(round(period_s * _US_PER_S), 1)
        # A timer may fire slightly early, and its tick must not be chosen again.
        now_us = max(round((self.loop.time() - self._origin_s) * _US_PER_S), self._reached_us)
        tick_us = (now_us // period_us + 1) * period_us
        due = self._due.get(tick_us)
        if due is None:
            due = self._due[tick_us] = {}
            tick_s = self._origin_s + tick_us / _US_PER_S
            self.loop.call_at(tick_s, self._run, tick_us, context=contextvars.Context())
        return Job(callback, due)

    def _run(self, tick_us: int) -> None:
        self._reached_us = max(self._reached_us, tick_us)
        due = self._due.pop(tick_us)
        for job in list(due):
            if job not in due:  # an earlier job has cancelled it
                continue
            try:
                job.callback()
            except Exception as error:  # noqa: BLE001  # the other jobs must still run
                self.loop.call_exception_handler(
                    {"message": f"periodic job {job.callback!r} failed", "exception": error}
                )


_thread: Final = threading.local()


def call_at_tick(period_s: float, callback: Callable[[], object]) -> Job:
    """Call `callback` once, at the next tick of `period_s` on the running loop."""
    loop = asyncio.get_running_loop()
    runner: _Runner | None = getattr(_thread, "runner", None)
    if runner is None or runner.loop is not loop:
        runner = _thread.runner = _Runner(loop)
    return runner.add(period_s, callback)


async def tick(period_s: float) -> None:
    """Sleep until the next tick of `period_s`."""
    reached = asyncio.get_running_loop().create_future()

    def on_tick() -> None:
        if not reached.done():  # a cancelled task has not resumed yet
            reached.set_result(None)

    job = call_at_tick(period_s, on_tick)
    try:
        await reached
    finally:
        job.cancel()


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Return whether an event is set within `timeout_s`. Unlike `wait`, it has its own timer."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False


async def wait(event: asyncio.Event, period_s: float) -> bool:
    """Wait for `event`, or at most until the next tick of `period_s`, and clear it.

    The tick sets the event, so it must have no other waiter.

    Returns:
        Whether the event came first. After False, it may still have been set with the tick.
    """
    is_first = True

    def on_tick() -> None:
        nonlocal is_first
        is_first = event.is_set()
        event.set()

    job = call_at_tick(period_s, on_tick)
    try:
        await event.wait()
    finally:
        job.cancel()
    event.clear()
    return is_first


async def every(period_s: float, callback: Callable[[], object]) -> NoReturn:
    """Call `callback` at each tick of `period_s`, until cancelled or until it raises.

    This is cheaper than a loop around `tick`, because no task is resumed.
    """
    failure: asyncio.Future[NoReturn] = asyncio.get_running_loop().create_future()
    job: Job

    def run() -> None:
        nonlocal job
        if failure.done():  # cancelled, and the task has not resumed yet
            return
        try:
            callback()
        except Exception as error:  # noqa: BLE001  # raised in the caller's task
            failure.set_exception(error)
        else:
            job = call_at_tick(period_s, run)

    job = call_at_tick(period_s, run)
    try:
        await failure
    finally:
        job.cancel()
