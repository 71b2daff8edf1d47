"""Limits the memory that RESP requests and replies occupy outside the arena."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import Final

from kvorum.node.member.resp.protocol import REQUEST_BYTES_MAX

REQUESTS_BYTES_MAX: Final = 2 * REQUEST_BYTES_MAX
"""Large RESP requests in a node's memory, plus one MSET or transaction; further ones wait."""
REPLIES_BYTES_MAX: Final = 3 * REQUEST_BYTES_MAX
"""Large or delayed RESP replies in a node's memory; further ones wait."""
UNSENT_BYTES_MAX: Final = REQUEST_BYTES_MAX
"""Unsent replies of one RESP connection, beyond which its requests wait."""
SMALL_BYTES_MAX: Final = 128 << 10
"""A RESP request or reply that does not count against the node's limits."""
SEND_S_MAX: Final = 30.0
"""Time for a RESP client to receive 1 MiB, after which it is disconnected."""
TRANSACTION_SEND_S_MAX: Final = 60.0
"""Time for which a RESP transaction waits for its client to receive, while it locks its keys."""

_QUEUE_ENTRY_BYTES: Final = 256


class MemoryBudget:
    """A number of bytes that is granted in the order of the requests."""

    def __init__(self, capacity_bytes: int) -> None:
        self.used_bytes = 0
        self._capacity_bytes = capacity_bytes
        self._turn = asyncio.Lock()
        self._released = asyncio.Event()

    async def acquire(self, size: int) -> None:
        """Wait for `size` bytes. More than the capacity is granted when nothing else is."""
        async with self._turn:
            while self.used_bytes and self.used_bytes + size > self._capacity_bytes:
                self._released.clear()
                await self._released.wait()
            self.used_bytes += size

    def try_acquire(self, size: int) -> bool:
        """Take `size` bytes if they are free and no other request waits."""
        if self._turn.locked() or self.used_bytes + size > self._capacity_bytes:
            return False
        self.used_bytes += size
        return True

    def release(self, size: int) -> None:
        """Return bytes to the budget."""
        self.used_bytes -= size
        self._released.set()

    @contextlib.asynccontextmanager
    async def hold(self, size: int) -> AsyncIterator[None]:
        """Hold `size` bytes for the duration of the context."""
        await self.acquire(size)
        try:
            yield
        finally:
            self.release(size)


class Budgets:
    """A node's budgets. They are separate so that a holder of one can always wait for the next."""

    def __init__(self) -> None:
        self.requests = MemoryBudget(REQUESTS_BYTES_MAX)
        self.growing_request = MemoryBudget(REQUEST_BYTES_MAX)
        self.replies = MemoryBudget(REPLIES_BYTES_MAX)


class RequestMemory:
    """The memory reserved for a connection's current request or transaction.

    The size of a request is known only argument by argument. Requests that each waited for more of
    the same budget could deadlock, so one that cannot grow at once waits for the maximum from
    another.
    """

    def __init__(self, budgets: Budgets) -> None:
        self._budgets = budgets
        self._held: list[tuple[MemoryBudget, int]] = []

    def __bool__(self) -> bool:
        return bool(self._held)

    async def cover(self, size: int) -> None:
        """Wait until the request may have `size` bytes."""
        held_bytes = sum(held for _, held in self._held)
        if size <= SMALL_BYTES_MAX + held_bytes:
            return
        if self._held and self._budgets.requests.try_acquire(size - held_bytes):
            self._held.append((self._budgets.requests, size - held_bytes))
            return
        budget = self._budgets.growing_request if self._held else self._budgets.requests
        size = REQUEST_BYTES_MAX if self._held else size
        await budget.acquire(size)
        self._held.append((budget, size))

    def release(self) -> None:
        """Release the reservation."""
        while self._held:
            budget, size = self._held.pop()
            budget.release(size)


class Outbox:
    """Sends a connection's replies in order.

    Replies are queued while the socket is full, because many clients send a whole pipeline before
    they receive anything.
    """

    def __init__(self, writer: asyncio.StreamWriter, budget: MemoryBudget) -> None:
        self._writer = writer
        self._node_budget = budget
        self._own_budget = MemoryBudget(UNSENT_BYTES_MAX)
        self._reserved_bytes = 0  # of the node's budget
        self._queue: asyncio.Queue[tuple[list[bytes], int]] = asyncio.Queue()
        self._deferred_until_s: float | None = None
        self._deferred_error: OSError | None = None
        self._reserving: asyncio.Timeout | None = None

    @property
    def is_aborted(self) -> bool:
        """Whether replies are discarded; see `deferring_errors`."""
        return self._deferred_error is not None

    @property
    def is_idle(self) -> bool:
        """Whether the socket has accepted all replies so far."""
        return not self._reserved_bytes and not self._writer.transport.get_write_buffer_size()

    @contextlib.contextmanager
    def deferring_errors(self) -> Iterator[None]:
        """Let a transaction finish without a client that is gone or too slow.

        Raises:
            OSError: at the exit, if replies were discarded. The connection must be closed.
        """
        self._deferred_until_s = asyncio.get_running_loop().time() + TRANSACTION_SEND_S_MAX
        try:
            yield
        finally:
            self._deferred_until_s = None
        if self._deferred_error is not None:
            raise self._deferred_error

    def abort(self, error: OSError) -> None:
        """Raise `error`. Within `deferring_errors`, discard all further replies instead."""
        if self._deferred_until_s is None:
            raise error
        self._deferred_error = self._deferred_error or error
        if self._reserving is not None and not self._reserving.expired():
            self._reserving.reschedule(0)

    async def reserve(self, size: int) -> None:
        """Wait for memory for a reply. Pass it on to `send`, or `release` it."""
        if self.is_aborted:
            return
        try:
            async with asyncio.timeout_at(self._deferred_until_s) as self._reserving:
                await self._own_budget.acquire(size)
                await self._node_budget.acquire(size)
                self._reserved_bytes += size
        except TimeoutError as error:
            self.abort(error)
        finally:
            self._reserving = None

    def release(self, size: int) -> None:
        """Release reserved memory."""
        if self.is_aborted:  # it may not have been reserved, so it is left to `close`
            return
        self._reserved_bytes -= size
        self._own_budget.release(size)
        self._node_budget.release(size)

    async def send(self, pieces: list[bytes], reserved_bytes: int = 0) -> None:
        """Send or queue replies, waiting for memory unless it is reserved."""
        if not reserved_bytes:
            size, transport = sum(map(len, pieces)), self._writer.transport
            if transport.is_closing():
                self.abort(ConnectionResetError())
            if size <= 2 * SMALL_BYTES_MAX:
                pieces = [b"".join(pieces)]
                if self.is_idle and not self.is_aborted:
                    transport.write(pieces[0])
                    return
            await self.reserve(reserved_bytes := size + _QUEUE_ENTRY_BYTES)
        if not self.is_aborted:
            self._queue.put_nowait((pieces, reserved_bytes))

    async def run(self) -> None:
        """Send the queued replies until cancelled.

        Raises:
            OSError: the connection broke, or the client has stopped receiving.
        """
        while True:
            pieces, reserved_bytes = await self._queue.get()
            pieces.reverse()
            while pieces:
                if self._writer.is_closing():
                    raise ConnectionResetError
                self._writer.write(pieces.pop())
                async with asyncio.timeout(SEND_S_MAX):
                    await self._writer.drain()
                await asyncio.sleep(0)
            self.release(reserved_bytes)
            self._queue.task_done()

    async def drain(self) -> None:
        """Wait until the queue is empty."""
        await self._queue.join()

    def close(self) -> None:
        """Release all memory. Call it after `run` has ended."""
        self._node_budget.release(self._reserved_bytes)
        self._reserved_bytes = 0
