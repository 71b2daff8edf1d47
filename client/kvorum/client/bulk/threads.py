"""Threads: where the event loop has its channels used, since they block.

A node that hangs keeps the threads that speak with it. It must keep neither their callers, who may
have their answer from another replica by then, nor all of the threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from kvorum.client.bulk.channel import Channel
from kvorum.client.caller import clear_tracebacks, raise_if_cancelled
from kvorum.core.errors import UnavailableError

T = TypeVar("T")

TRANSFERS_MAX: Final = 16
ASKERS_MAX: Final = 64
"""Threads for questions; one is started only when all others are taken."""
NODE_ASKERS_MAX: Final = 4
"""Those of them that one node may take."""


class Grip:
    """The channel of one transfer, by which another thread ends that one and no later one."""

    __slots__ = ("_channel", "_given_up", "_has_begun", "_lock")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._channel: Channel | None = None
        self._has_begun = self._given_up = False

    def use(self, channel: Channel, transfer: Callable[[Channel], T]) -> T | None:
        """Carry the transfer out; None if it was given up before."""
        with self._lock:
            if self._given_up:
                return None
            self._channel, self._has_begun = channel, True
        try:
            return transfer(channel)
        finally:
            with self._lock:
                self._channel = None

    def give_up(self) -> bool:
        """End the transfer at once; return whether it had begun. If not, it never will."""
        with self._lock:
            self._given_up = True
            if self._channel is not None:
                self._channel.give_up()
            return self._has_begun


class Threads:
    """The threads of one client, for its event loop."""

    def __init__(self) -> None:
        self._transfers = ThreadPoolExecutor(TRANSFERS_MAX, thread_name_prefix="kvorum-bulk")
        self._askers = ThreadPoolExecutor(ASKERS_MAX, thread_name_prefix="kvorum-ask")
        self._turns = WeakValueDictionary[str, asyncio.Semaphore]()
        self._closed = False

    async def work(self, task: Callable[[], T], grip: Grip | None = None) -> T:
        """Run a task that uses the caller's memory.

        Cancelled, however often, it waits until that memory is the caller's again.

        Args:
            task: what to run.
            grip: under which alone the task uses that memory; it is given up at a cancellation.

        Raises:
            UnavailableError: the client is closed.
        """
        self._check_open()
        queued = self._transfers.submit(task)
        running = asyncio.wrap_future(queued)
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError:
            if running.cancelled():  # by `close`
                raise_if_cancelled()
                self._check_open()
            queued.cancel()
            running.add_done_callback(_heard)
            has_begun = grip is None or grip.give_up()
            while has_begun and not running.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait((running,))
            raise

    async def ask(self, node: str, question: Callable[[], T]) -> T:
        """Put a brief question to a node, never behind transfers.

        Cancelled, it leaves the question to end by itself, which saves the channel.

        Raises:
            UnavailableError: the client is closed.
        """
        turns = self._turns.setdefault(node, asyncio.Semaphore(NODE_ASKERS_MAX))
        await turns.acquire()
        if self._closed:
            turns.release()  # the next in line has to hear of it, too
        self._check_open()
        running = asyncio.wrap_future(self._askers.submit(question))
        running.add_done_callback(lambda _: turns.release())
        running.add_done_callback(_heard)
        return await asyncio.shield(running)

    def aside(self, chore: Callable[[], None]) -> None:
        """Have something done that nobody waits for, unless the client is closed."""
        if not self._closed:
            self._askers.submit(chore)

    def close(self) -> None:
        """Begin nothing more; threads end with their tasks."""
        self._closed = True
        self._transfers.shutdown(wait=False, cancel_futures=True)
        self._askers.shutdown(wait=False)  # questions that wait find no channel

    def _check_open(self) -> None:
        if self._closed:
            raise UnavailableError("the client was closed during the call")


def _heard(done: asyncio.Future[Any]) -> None:
    """Keep the loop from logging a failure whose caller has gone on without it."""
    if not done.cancelled():
        clear_tracebacks(done.exception())
