"""`BatchService`: runs the handlers of other services for small calls that share one stream.

A handler sees the same credentials, admission and deadline as in an RPC of its own. Only the cost
of gRPC is shared, and that of the log's rounds, because the calls of a message start together.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import Any, Final, Self, cast

import grpc.aio

from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    ProtocolVersionError,
    TooLargeError,
    shown,
)
from kvorum.node.control.auth import Authenticator, Metadata, wrong_token
from kvorum.node.control.rpc.interceptor import (
    Admission,
    CallInterceptor,
    Context,
    Handler,
    behavior_of,
    raise_error,
    send_update,
)
from kvorum.node.runtime.request_counts import CallStats
from kvorum.v1 import batch_pb2, batch_pb2_grpc, status
from kvorum.v1.batching import CALL_BYTES_MAX, CALL_SHARE, CALLS_MAX, SendQueue

_PERIODIC: Final = (
    "/kvorum.v1.NodeHealthService/ListChanges",
    "/kvorum.v1.ReplicationService/Hello",
)
"""Calls that members make while idle, which the counters of batches leave out."""
METHODS: Final = (
    "/kvorum.v1.CacheService/Delete",
    "/kvorum.v1.CacheService/Lookup",
    "/kvorum.v1.CacheService/Put",
    "/kvorum.v1.CacheService/Stat",
    "/kvorum.v1.GroupService/Barrier",
    "/kvorum.v1.GroupService/Propose",
    "/kvorum.v1.NamedService/DeleteNamed",
    "/kvorum.v1.NamedService/GetNamed",
    "/kvorum.v1.NamedService/PutNamed",
    "/kvorum.v1.StrongService/Stage",
    *_PERIODIC,
)
STREAMS_MAX: Final = 1_024
"""Streams of clients. Further clients make one RPC per call."""
UNSENT_BYTES_MAX: Final = 64 << 10
"""Beyond this many bytes of unsent results, a stream starts no call and its handlers wait."""
_CALLS_PER_TURN: Final = 32
"""Calls that all clients' streams start in one turn of the event loop, which Raft needs too.

The members' streams have as many, so that no heartbeat waits for the clients.
"""
_RESULT_BYTES: Final = 64
"""What a result counts in addition to its content, so that empty ones are limited too."""


class BatchService(batch_pb2_grpc.BatchServiceServicer):
    """Handler of `BatchService`. `handlers` has the gRPC handlers of `METHODS` by path."""

    def __init__(
        self,
        authenticator: Authenticator,
        admission: Admission,
        interceptor: CallInterceptor,
        handlers: Mapping[str, Handler],
    ) -> None:
        self._authenticator = authenticator
        self._admission = admission
        self._handlers = {
            path: interceptor.wrap(handlers[path], path, raise_error, share=CALL_SHARE)
            for path in METHODS
        }
        self._streams: set[_Stream] = set()
        self._client_turn = asyncio.Lock()
        self._peer_turn = asyncio.Lock()
        self._ended = False

    def end(self) -> None:
        """Close every stream once its calls have ended."""
        self._ended = True
        for stream in self._streams:
            stream.stop_reading()

    async def Batch(  # type: ignore[override]  # uses context.read and context.write
        self, _: AsyncIterator[batch_pb2.BatchRequest], context: Context
    ) -> None:
        """Serve one stream."""
        caller = self._authenticator.caller(context.invocation_metadata())
        if caller.is_host:
            raise wrong_token("a tenant token")
        if caller.is_peer:
            self._admission.protect(context)
        elif len(self._streams) >= STREAMS_MAX:
            raise OverloadedError(
                f"too many batch streams: {len(self._streams)} are open",
                field="batch streams",
                limit=f"{STREAMS_MAX} at once",
            )
        if not self._ended:
            turn = self._peer_turn if caller.is_peer else self._client_turn
            stream = _Stream(context, self._handlers, self._admission.stats, turn)
            self._streams.add(stream)
            try:
                await stream.run()
            finally:
                self._streams.discard(stream)
        if self._ended:
            raise DrainingError("the node is shutting down", field="node")


class _Stream:
    """Starts the calls of one stream and sends their results. It holds `turn` to start calls."""

    def __init__(
        self,
        context: Context,
        handlers: Mapping[str, Handler],
        stats: CallStats,
        turn: asyncio.Lock,
    ) -> None:
        self.metadata: Metadata = context.invocation_metadata()
        self.loop = asyncio.get_running_loop()
        self._context = context
        self._handlers = handlers
        self._stats = stats
        self._turn = turn
        self._calls: set[asyncio.Task[None]] = set()
        self._results = SendQueue[batch_pb2.BatchResult]()
        self._unsent_bytes = 0
        self._sent = asyncio.Event()
        self._reader = self.loop.create_task(self._read(), name="batch reader")

    async def run(self) -> None:
        """Serve until the requests end and all calls are answered, or a send fails."""
        sender = self.loop.create_task(self._send(), name="batch sender")
        answered = self.loop.create_task(self._wait_answered(), name="batch end")
        try:
            done, _ = await asyncio.wait((sender, answered), return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in (self._reader, sender, answered, *self._calls):
                task.cancel()

    def stop_reading(self) -> None:
        """Start no further call."""
        self._reader.cancel()

    async def _wait_answered(self) -> None:
        # An error of the reader waits too: it tells the caller that the other calls did not start.
        await asyncio.wait((self._reader,))
        if self._calls:
            await asyncio.wait(self._calls)
        await self.drain(0)
        if not self._reader.cancelled():
            self._reader.result()

    async def _read(self) -> None:
        while (request := await self._context.read()) is not grpc.aio.EOF:
            if len(request.calls) > CALLS_MAX:
                raise TooLargeError(
                    f"the batch has {len(request.calls)} calls",
                    field="calls",
                    limit=f"{CALLS_MAX} calls",
                )
            if counted := sum(call.method not in _PERIODIC for call in request.calls):
                self._stats.batches += 1
                self._stats.batched_calls += counted
            arrived_s = self.loop.time()
            for first in range(0, len(request.calls), _CALLS_PER_TURN):
                async with self._turn:
                    self._start(request.calls[first : first + _CALLS_PER_TURN], arrived_s)
                    await asyncio.sleep(0)
            del request  # an idle stream would keep it
            await self.drain()

    def _start(self, calls: Sequence[batch_pb2.BatchCall], arrived_s: float) -> None:
        for call in calls:
            ends_s = arrived_s + call.timeout_ms / 1000 if call.timeout_ms else None
            context = _CallContext(self, call.id, ends_s)
            # A slow call must not keep the whole message alive, so it gets copies.
            task = self.loop.create_task(self._serve(call.method, call.requests[:], context))
            self._calls.add(task)
            task.add_done_callback(self._calls.discard)

    async def _serve(self, method: str, requests: Sequence[bytes], context: _CallContext) -> None:
        result = batch_pb2.BatchResult(id=context.id)
        try:
            handler = self._handler(method, requests)
            request = context.begin(handler, requests)
            response = await behavior_of(handler)(request, cast("Context", context))
            if not handler.response_streaming:
                result.response = context.serialize(response)
        except KvorumError as error:
            result.error.CopyFrom(status.to_detail(error))
        except BaseException:  # without a result, the call would count as not started
            result.error.CopyFrom(status.to_detail(DeadlineError("the call was interrupted")))
            raise
        finally:
            self.post(result)

    def _handler(self, method: str, requests: Sequence[bytes]) -> Handler:
        handler = self._handlers.get(method)
        if handler is None:
            raise ProtocolVersionError(
                f"method {shown(method)} cannot be called in a batch", field="calls.method"
            )
        if (size_bytes := sum(map(len, requests))) > CALL_BYTES_MAX:
            raise TooLargeError(
                f"the call's requests have {size_bytes} bytes",
                field="calls.requests",
                limit=f"{CALL_BYTES_MAX} bytes",
            )
        count_max = CALLS_MAX if handler.request_streaming else 1
        if not 1 <= len(requests) <= count_max:
            raise InvalidArgumentError(
                f"the call has {len(requests)} requests",
                field="calls.requests",
                limit=f"1 to {count_max}",
            )
        return handler

    def post(self, result: batch_pb2.BatchResult) -> None:
        """Queue a result."""
        size_bytes = result.ByteSize() + _RESULT_BYTES
        self._unsent_bytes += size_bytes
        self._results.put(result, size_bytes)

    async def drain(self, bytes_max: int = UNSENT_BYTES_MAX) -> None:
        """Wait until no more than `bytes_max` of results are unsent."""
        while self._unsent_bytes > bytes_max:
            self._sent.clear()
            await self._sent.wait()

    async def _send(self) -> None:
        await send_update(self._context, batch_pb2.BatchResponse(methods=METHODS))
        while True:
            results, size_bytes = await self._results.take()
            await send_update(self._context, batch_pb2.BatchResponse(results=results))
            self._unsent_bytes -= size_bytes
            self._sent.set()


class _CallContext:
    """The part of `grpc.aio.ServicerContext` that the handlers use."""

    serialize: Callable[[Any], bytes]
    _requests: AsyncIterator[object]

    def __init__(self, stream: _Stream, call_id: int, ends_s: float | None) -> None:
        self.id = call_id
        self._stream = stream
        self._ends_s = ends_s

    def begin(self, handler: Handler, requests: Sequence[bytes]) -> object:
        """Return the handler's first argument: the request, or an iterator of them."""
        self.serialize = handler.response_serializer or bytes
        parse: Callable[[bytes], object] = handler.request_deserializer or bytes
        if not handler.request_streaming:
            return parse(requests[0])
        self._requests = _Requests(map(parse, requests))
        return self._requests

    def invocation_metadata(self) -> Metadata:
        """Return the caller's credentials."""
        return self._stream.metadata

    def time_remaining(self) -> float | None:
        """Return the seconds until the caller's deadline; None without one."""
        return None if self._ends_s is None else max(self._ends_s - self._stream.loop.time(), 0.0)

    async def read(self) -> object:
        """Return the next request, or `EOF`."""
        return await anext(self._requests, grpc.aio.EOF)

    async def write(self, response: object) -> None:
        """Send a response, and wait while the caller is behind."""
        data = self.serialize(response)
        self._stream.post(batch_pb2.BatchResult(id=self.id, response=data, more=True))
        await self._stream.drain()


class _Requests:
    """Iterates over requests. An abandoned generator would need a task to finalize it."""

    def __init__(self, requests: Iterator[object]) -> None:
        self._requests = requests

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> object:
        for request in self._requests:
            return request
        raise StopAsyncIteration
