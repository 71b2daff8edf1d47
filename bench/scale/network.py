"""The simulated network: delays, zone outages and a minimal stand-in for gRPC.

As in gRPC, calls have deadlines, node errors become statuses, and a stream has a queue in each
direction.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Final, NoReturn, cast

import grpc
import grpc.aio

from kvorum.core.errors import KvorumError
from kvorum.v1.status import abort

NEAR_S: Final = 0.00005
"""One-way delay within a zone. Assumed, because one machine cannot measure it."""
FAR_S: Final = 0.0003
"""One-way delay between zones of a region, also assumed."""


class Network:
    """Delays messages by `near_s` within a zone and by `far_s` between zones."""

    def __init__(self, near_s: float = NEAR_S, far_s: float = FAR_S) -> None:
        self._near_s = near_s
        self._far_s = far_s
        self._silent: str | None = None
        self._healed = asyncio.Event()

    async def delay(self, source: str, target: str) -> None:
        """Wait for the one-way delay between two zones."""
        await asyncio.sleep(self._near_s if source == target else self._far_s)

    async def wait_reachable(self, *zones: str) -> None:
        """Wait until all of `zones` are reachable."""
        while self._silent in zones:
            await self._healed.wait()

    def disconnect(self, zone: str) -> None:
        """Make a zone's nodes unreachable, as in a power or network failure."""
        self._silent = zone
        self._healed = asyncio.Event()

    def heal(self) -> None:
        """End the outage. Blocked messages are delivered, as with TCP retransmission."""
        self._silent = None
        self._healed.set()


class Context:
    """A stand-in for gRPC's `ServicerContext`.

    Args:
        write: sends a response message.
        metadata: the caller's credentials.
        read: returns the next request message.
    """

    def __init__(
        self,
        write: Callable[[Any], Awaitable[None]] | None = None,
        metadata: tuple[tuple[str, str], ...] = (),
        read: Callable[[], Awaitable[Any]] | None = None,
    ) -> None:
        self.write = write
        self.read = read
        self._metadata = metadata
        self._trailing: Any = ()

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the caller's credentials."""
        return self._metadata

    def set_trailing_metadata(self, metadata: Any) -> None:
        """Store the error details."""
        self._trailing = metadata

    async def abort(self, code: grpc.StatusCode, details: str) -> NoReturn:
        """End the call with an error."""
        raise failure(code, details, self._trailing)


def servicer_context(
    write: Callable[[Any], Awaitable[None]] | None = None,
    metadata: tuple[tuple[str, str], ...] = (),
    read: Callable[[], Awaitable[Any]] | None = None,
) -> Any:
    """Return a `Context` typed as `Any`, so that it can be passed to gRPC handlers."""
    return Context(write, metadata, read)


def failure(code: grpc.StatusCode, details: str, trailing: Any = ()) -> grpc.aio.AioRpcError:
    """Return the error that gRPC raises on the client for a status."""
    return grpc.aio.AioRpcError(code, cast("Any", ()), trailing, details)


async def with_grpc_errors(call: Awaitable[Any]) -> Any:
    """Await a handler, converting a `KvorumError` to a gRPC error."""
    try:
        return await call
    except KvorumError as error:
        await abort(cast("Any", Context()), error)


async def with_deadline(seconds: float, call: Awaitable[Any]) -> Any:
    """Await a call, raising DEADLINE_EXCEEDED after `seconds`."""
    try:
        async with asyncio.timeout(seconds):
            return await call
    except TimeoutError:
        raise failure(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline exceeded") from None


class Queue:
    """One direction of a stream, as an async iterator of messages."""

    def __init__(self) -> None:
        self._messages: asyncio.Queue[Any] = asyncio.Queue()
        self.put = self._messages.put_nowait
        self.get = self._messages.get

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    async def __anext__(self) -> Any:
        message = await self._messages.get()
        if message is grpc.aio.EOF:
            raise StopAsyncIteration
        return message


class Stream:
    """The client side of a bidirectional streaming call.

    Args:
        serve: the node's handler, called with the request queue and a function to send responses.
        send: simulates sending a message and returns it as received.
    """

    def __init__(
        self,
        serve: Callable[[Queue, Callable[[Any], Awaitable[None]]], Coroutine[Any, Any, Any]],
        send: Callable[[Any], Awaitable[Any]],
    ) -> None:
        self._there, self._back = Queue(), Queue()
        self._send = send
        self._serving = asyncio.create_task(with_grpc_errors(serve(self._there, self._answer)))
        self._serving.add_done_callback(self._over)

    async def _answer(self, message: Any) -> None:
        self._back.put(message)

    def _over(self, serving: asyncio.Task[Any]) -> None:
        error = None if serving.cancelled() else serving.exception()
        self._back.put(error or grpc.aio.EOF)

    async def write(self, message: Any) -> None:
        """Send a message."""
        self._there.put(await self._send(message))

    async def done_writing(self) -> None:
        """Close the request stream."""
        self._there.put(grpc.aio.EOF)

    async def read(self) -> Any:
        """Return the next response."""
        found = await self._back.get()
        if isinstance(found, BaseException):
            raise found
        return found

    def __await__(self) -> Any:
        return self._serving.__await__()

    def add_done_callback(self, callback: Callable[[object], None]) -> None:
        """Ignore the callback; errors reach the caller through `read` or `await`."""

    def cancel(self) -> None:
        """Cancel the call."""
        self._serving.cancel()
