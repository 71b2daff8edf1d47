"""Sends small calls to a node on one `BatchService` stream, so that they share messages.

No call waits for the stream. Until the node has accepted it, and on nodes that have no such
service, each call is an RPC of its own. A call on the stream fails exactly as that RPC would: with
an `AioRpcError`, or with `CancelledError` if the channel is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, TypeVar, cast

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from kvorum.v1 import batch_pb2, batch_pb2_grpc, status
from kvorum.v1.batching import CALL_BYTES_MAX, SendQueue
from kvorum.v1.stream_status import prefer_server_status
from kvorum.wire.timers import SharedTimer

_LOG: Final = logging.getLogger(__name__)

_REOPEN_S: Final = 2.0
"""The shortest time between two attempts to open a stream."""
_RESPONSE_BYTES_MAX: Final = 65 << 20
"""Total size of the responses to one call: the largest named value, and its framing."""
_TIMEOUT_MS_MAX: Final = 2**32 - 1

T = TypeVar("T")
Metadata: TypeAlias = Sequence[tuple[str, str]]
_GrpcStream: TypeAlias = (
    "grpc.aio.StreamStreamCall[batch_pb2.BatchRequest, batch_pb2.BatchResponse]"
)


@dataclass(slots=True, eq=False)
class _Call:
    """A call that has no outcome yet. `ends_s` is in event loop time."""

    id: int
    method: str
    requests: Sequence[bytes]
    ends_s: float
    outcome: asyncio.Future[list[bytes]]
    responses: list[bytes]
    response_bytes: int = 0

    def fail(self, error: grpc.aio.AioRpcError) -> None:
        if not self.outcome.done():
            self.outcome.set_exception(error)

    def expire(self) -> None:
        self.fail(status.bare_rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))

    def receive(self, result: batch_pb2.BatchResult) -> None:
        if result.HasField("response"):
            self.responses.append(result.response)
            self.response_bytes += len(self.responses[-1])
        if result.HasField("error"):
            self.fail(status.to_rpc_error(result.error))
        elif self.response_bytes > _RESPONSE_BYTES_MAX:
            details = f"the responses exceed {_RESPONSE_BYTES_MAX} bytes"
            self.fail(status.bare_rpc_error(grpc.StatusCode.RESOURCE_EXHAUSTED, details))
        elif not result.more and not self.outcome.done():
            self.outcome.set_result(self.responses)


class BatchStream:
    """One stream, and the calls that wait for their results on it.

    Attributes:
        metadata: the credentials with which it was opened.
        methods: the methods that it takes; none before the node's first message and after its end.
        task: ends with the stream.
    """

    def __init__(self, stub: batch_pb2_grpc.BatchServiceAsyncStub, metadata: Metadata) -> None:
        self.metadata = metadata
        self.methods: frozenset[str] = frozenset()
        self._loop = asyncio.get_running_loop()
        self._ids = itertools.count()
        self._calls: dict[int, _Call] = {}
        self._queue = SendQueue[_Call]()
        self._deadlines = SharedTimer(_Call.expire)
        self._is_retired = False
        self.task = self._loop.create_task(self._run(stub), name="batch stream")

    async def call(self, method: str, requests: Sequence[bytes], timeout_s: float) -> list[bytes]:
        """Make a call and return its responses. Nothing may be awaited since `stream_for`."""
        loop = self._loop
        ends_s = loop.time() + timeout_s
        call = _Call(next(self._ids), method, requests, ends_s, loop.create_future(), [])
        self._calls[call.id] = call
        self._queue.put(call, sum(map(len, requests)))
        self._deadlines.add(call, ends_s)
        try:
            return await call.outcome
        finally:
            self._deadlines.discard(call)
            call.requests = ()  # it stays in the queue while the node is not reading
            del self._calls[call.id]
            if self._is_retired:
                self.retire()

    def retire(self) -> None:
        """Close the stream once its calls have ended."""
        self._is_retired = True
        if not self._calls:
            self.task.cancel()

    async def _run(self, stub: batch_pb2_grpc.BatchServiceAsyncStub) -> None:
        try:
            stream = stub.Batch(metadata=tuple(self.metadata))
        except grpc.aio.UsageError:  # the channel was closed before this task started
            return
        sender = self._loop.create_task(self._send(stream), name="batch sender")
        try:
            with prefer_server_status(stream):
                await self._receive(stream)
        except grpc.aio.AioRpcError as error:
            _LOG.debug("batch stream ended: %s: %s", error.code().name, error.details())
            for call in self._calls.values():
                call.fail(error)
        finally:
            self.methods = frozenset()
            self._deadlines.stop()
            sender.cancel()
            stream.cancel()
            for call in self._calls.values():
                call.outcome.cancel()

    async def _receive(self, stream: _GrpcStream) -> None:
        # gRPC yields None for an unparsable message.
        while isinstance(response := await stream.read(), batch_pb2.BatchResponse):
            if response.methods:
                self.methods = frozenset(response.methods)
            for result in response.results:
                if (call := self._calls.get(result.id)) is not None:
                    call.receive(result)
        raise status.bare_rpc_error(grpc.StatusCode.UNAVAILABLE, "the batch stream ended")

    async def _send(self, stream: _GrpcStream) -> None:
        # If a write fails, the pending read reports the cause.
        with contextlib.suppress(asyncio.InvalidStateError, grpc.RpcError, grpc.aio.BaseError):
            while True:
                calls, _ = await self._queue.take()
                await stream.write(self._message(calls))

    def _message(self, calls: Sequence[_Call]) -> batch_pb2.BatchRequest:
        message, now_s = batch_pb2.BatchRequest(), self._loop.time()
        for call in calls:
            if call.outcome.done():  # cancelled or expired in the queue
                continue
            timeout_ms = min(max(int((call.ends_s - now_s) * 1000), 1), _TIMEOUT_MS_MAX)
            message.calls.add(
                id=call.id, method=call.method, requests=call.requests, timeout_ms=timeout_ms
            )
        return message


class BatchChannel:
    """The batch stream on a channel, which is opened on first use and again after it has ended.

    Attributes:
        channel: a channel for generated stubs, whose unary methods use the stream if they can.
    """

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = cast("grpc.aio.Channel", _UnaryBatching(self, channel))
        self._plain = channel
        self._stub = batch_pb2_grpc.BatchServiceStub(channel)
        self._stream: BatchStream | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._opened_s = -math.inf

    def stream_for(self, method: str, metadata: Metadata) -> BatchStream | None:
        """Return the stream if it takes a call now. Otherwise the call must be an RPC."""
        # Without a connection an RPC certainly has no effect, unlike a call on a broken stream.
        if self._plain.get_state() is not grpc.ChannelConnectivity.READY:
            return None
        stream, metadata = self._stream, tuple(metadata)
        if stream is None or stream.task.done() or stream.metadata != metadata:
            self._open(metadata)
            return None
        return stream if method in stream.methods else None

    def _open(self, metadata: Metadata) -> None:
        self.retire()
        now_s = asyncio.get_running_loop().time()
        if now_s - self._opened_s < _REOPEN_S:
            return
        self._opened_s = now_s
        self._stream = BatchStream(self._stub, metadata)
        self._tasks.add(self._stream.task)
        self._stream.task.add_done_callback(self._tasks.discard)

    def retire(self) -> None:
        """Use a new stream for later calls."""
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.retire()

    async def close(self) -> None:
        """Cancel all calls. The channel must be closed first, or a call could open a new stream."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)


class _UnaryBatching:
    """The part of `grpc.aio.Channel` that stubs use. Streaming methods remain RPCs."""

    def __init__(self, batches: BatchChannel, channel: grpc.aio.Channel) -> None:
        self._batches = batches
        self._channel = channel
        self.unary_stream = channel.unary_stream
        self.stream_unary = channel.stream_unary
        self.stream_stream = channel.stream_stream

    def unary_unary(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], T],
        **_: object,
    ) -> Callable[..., Awaitable[T]]:
        rpc: Any = self._channel.unary_unary(method, response_deserializer=response_deserializer)

        async def call(
            request: object, *, timeout: float, metadata: Metadata, wait_for_ready: bool = False
        ) -> T:
            data = request_serializer(request)
            stream = self._batches.stream_for(method, metadata)
            if stream is None or len(data) > CALL_BYTES_MAX:
                response: T = await rpc(
                    data, timeout=timeout, metadata=metadata, wait_for_ready=wait_for_ready
                )
                return response
            return only_response(await stream.call(method, (data,), timeout), response_deserializer)

        return call


def only_response(responses: Sequence[bytes], parse: Callable[[bytes], T]) -> T:
    """Parse the response of a method that has one; raises like `parse_response`."""
    if len(responses) != 1:
        text = f"expected one response, got {len(responses)}"
        raise status.bare_rpc_error(grpc.StatusCode.INTERNAL, text)
    return parse_response(responses[0], parse)


def parse_response(data: bytes, parse: Callable[[bytes], T]) -> T:
    """Parse a response, or raise `AioRpcError`."""
    try:
        return parse(data)
    except DecodeError as error:
        text = f"unparsable response: {error}"
        raise status.bare_rpc_error(grpc.StatusCode.INTERNAL, text) from error
