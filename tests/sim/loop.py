"""An asyncio event loop under virtual time, one for each process, without a thread or a selector.

Only what a program needs that does its I/O through ports: callbacks, timers, futures, tasks. There
is no socket, no signal, and an executor runs its call as an event of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from asyncio import events
from collections.abc import Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, TypeVar, cast

if TYPE_CHECKING:
    from tests.sim.process import Process

T = TypeVar("T")
Args = Any


class SimHandle(asyncio.Handle):
    """A callback that the world will run."""

    def fire(self) -> None:
        if not self._cancelled:
            self._loop.inside(self._run)  # type: ignore[attr-defined]


class SimTimer(asyncio.TimerHandle):
    """A callback at a time of the process' own clock."""

    def fire(self) -> None:
        if not self._cancelled:
            self._loop.inside(self._run)  # type: ignore[attr-defined]


class SimLoop:
    """The loop of one process; `inside` runs one event with it as the running loop."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._world = process.world
        # In the order of their making: a set's order would follow addresses.
        self._tasks: dict[asyncio.Task[Any], None] = {}
        # Only what programs use is here, not all that the abstract class names.
        self._as_loop = cast("asyncio.AbstractEventLoop", self)

    def inside(self, call: Callable[[], None]) -> None:
        outer = events._get_running_loop()
        events._set_running_loop(self._as_loop)
        try:
            call()
        finally:
            events._set_running_loop(outer)

    def time(self) -> float:
        return self._process.monotonic_s()

    def call_soon(
        self,
        callback: Callable[..., object],
        *args: Args,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        handle = SimHandle(callback, args, self._as_loop, context)
        self._world.at(self._process.now_s(), handle.fire, self._process)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Args,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Args,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = SimTimer(when, callback, args, self._as_loop, context)
        wait_s = max(0.0, when - self.time()) / self._process.clock.rate
        self._world.at(self._process.now_s() + wait_s, handle.fire, self._process)
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled timer is ignored when it fires."""

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._as_loop)

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
    ) -> asyncio.Task[T]:
        # The default name counts tasks of the whole interpreter: two runs would differ.
        title = str(name) if name is not None else f"{self._process.name}-{len(self._tasks)}"
        task = asyncio.Task(coro, loop=self._as_loop, name=title, context=context)
        self._tasks[task] = None
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)

    def run_in_executor(
        self, executor: object, func: Callable[..., T], *args: Args
    ) -> asyncio.Future[T]:
        del executor
        future: asyncio.Future[T] = self.create_future()

        def work() -> None:
            try:
                result = func(*args)
            except Exception as error:  # noqa: BLE001 - what an executor does
                if not future.done():
                    future.set_exception(error)
            else:
                if not future.done():
                    future.set_result(result)

        draw = self._process.random.random()
        self._world.at(self._process.now_s() + 0.0002 + draw * 0.002, work, self._process)
        return future

    def bury(self) -> None:
        """Close what a dead process left: its coroutines end without another effect."""
        tasks, self._tasks = list(self._tasks), {}
        for task in tasks:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            coroutine = task.get_coro()
            if coroutine is not None and not task.done():
                self.inside(lambda coroutine=coroutine: _close(coroutine))  # type: ignore[misc]

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return self._process.dead

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._process.dead:
            return
        error = context.get("exception")
        self._process.on_error(self._process, f"{context.get('message')}: {error!r}")

    async def shutdown_asyncgens(self) -> None:
        """Nothing is kept."""


def _close(coroutine: Any) -> None:
    with contextlib.suppress(BaseException):  # ignore errors of a dead process
        coroutine.close()
