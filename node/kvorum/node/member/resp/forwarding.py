"""Both ends of `RespService`, which carries a batch to the member that executes it.

Streams are reused like pooled connections, because a message costs far less than a call.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, Final, NamedTuple, TypeAlias

import grpc
import grpc.aio

from kvorum.core.errors import DeadlineError, KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.core.validation import check_range
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import Context, WatchStreams
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.resp.buffers import SMALL_BYTES_MAX, MemoryBudget
from kvorum.node.member.resp.operations import (
    BATCH_OPERATIONS_MAX,
    Action,
    Batch,
    Operation,
    Option,
    Result,
)
from kvorum.node.member.resp.protocol import REQUEST_BYTES_MAX, Chunks
from kvorum.node.member.resp.store import KeyStore
from kvorum.placement.topology import Member
from kvorum.v1 import frames, status
from kvorum.v1.frames import Frame
from kvorum.v1.resp_pb2 import ForwardRequest, ForwardResponse, KeyOperation, KeyResult

PEER_STREAMS_MAX: Final = 64
"""Batches of RESP commands in flight to one member; further ones wait."""
SERVED_STREAMS_MAX: Final = 4_096
"""Streams on which a node receives RESP commands from other members."""
FORWARDED_BYTES_MAX: Final = REQUEST_BYTES_MAX
"""Large values in a node's memory for the RESP clients of other members; further ones wait."""
FORWARD_S_MAX: Final = 30.0
"""Time for another member to execute a batch of RESP commands."""

_SERVICE: Final = "kvorum.v1.RespService"
_REUSE_S: Final = 60.0
"""Age at which a stream is replaced, so that it follows tokens, certificates and addresses."""

_CALL_FAILURES: Final = (
    grpc.aio.AioRpcError,
    grpc.aio.BaseError,
    asyncio.InvalidStateError,
    TimeoutError,
    EOFError,
)

_Call: TypeAlias = "grpc.aio.StreamStreamCall[Any, Any]"


class RespService:
    """Executes the batches of other members."""

    def __init__(self, authorizer: Authorizer, store: KeyStore) -> None:
        self._authorizer = authorizer
        self._store = store
        self._streams = WatchStreams("RESP forwarding streams", SERVED_STREAMS_MAX)
        self._budget = MemoryBudget(FORWARDED_BYTES_MAX)

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service."""
        handler: grpc.RpcMethodHandler[Any, Any] = grpc.stream_stream_rpc_method_handler(
            self._forward, frames.decoder(ForwardRequest), frames.encode
        )
        generic = grpc.method_handlers_generic_handler(_SERVICE, {"Forward": handler})
        server.add_generic_rpc_handlers((generic,))

    def end(self) -> None:
        """Close all streams."""
        self._streams.close()

    async def _forward(self, _: AsyncIterator[Frame[ForwardRequest]], context: Context) -> None:
        async with asyncio.timeout(FORWARD_S_MAX):
            frame = await context.read()
        if not isinstance(frame, Frame):
            return
        self._authorizer.peer(frame.head.context, context)
        async with self._streams.register():
            while isinstance(frame, Frame):
                async with asyncio.timeout(FORWARD_S_MAX):
                    await self._serve(frame.head, context)
                del frame
                async with asyncio.timeout(2 * _REUSE_S):
                    frame = await context.read()

    async def _serve(self, request: ForwardRequest, context: Context) -> None:
        check_range(len(request.operations), 1, BATCH_OPERATIONS_MAX, "operations")
        reads = sum(
            one.action == Action.GET.value or bool(one.options & Option.GET)
            for one in request.operations
        )
        size = reads * request.inline_bytes + sum(one.size_bytes for one in request.operations)
        check_range(size, 0, 2 * REQUEST_BYTES_MAX, "operations.size_bytes")
        is_large = size > 2 * SMALL_BYTES_MAX
        async with self._budget.hold(size) if is_large else contextlib.nullcontext():
            operations = [await _operation(one, context.read) for one in request.operations]
            name = NamespaceId(request.tenant, request.namespace)
            try:
                results = await self._store.execute(
                    Batch(
                        name, request.created, operations, request.inline_bytes, request.last_resort
                    )
                )
            except KvorumError as error:
                await context.write(Frame(ForwardResponse(refusal=status.to_detail(error))))
                return
            await context.write(Frame(ForwardResponse(results=map(_result_message, results))))
            for chunk in _further_chunks(result.value for result in results):
                await context.write(Frame(ForwardResponse(), chunk))


class _Stream(NamedTuple):
    call: _Call
    opened_s: float

    @property
    def is_usable(self) -> bool:
        return not self.call.done() and time.monotonic() - self.opened_s < _REUSE_S


class Forwarder:
    """Sends batches to one member."""

    def __init__(self, member: Member, channels: PeerChannels, map_digest: bytes) -> None:
        self._name = member.name
        self._metadata = channels.metadata
        self._context = request_context(map_digest)
        self._open: grpc.aio.StreamStreamMultiCallable[Any, Any] = channels.open(
            member
        ).stream_stream(f"/{_SERVICE}/Forward", frames.encode, frames.decoder(ForwardResponse))
        self._idle: deque[_Stream] = deque()
        self._streams = asyncio.Semaphore(PEER_STREAMS_MAX)
        self._timeouts: set[asyncio.Timeout] = set()

    async def execute(self, batch: Batch) -> list[Result]:
        """See `KeyStore.execute`.

        Raises:
            OutcomeUnknownError: some operations may have been executed.
            KvorumError: none was.
        """
        is_sent, stream = False, None
        try:
            async with asyncio.timeout(FORWARD_S_MAX) as timeout:
                self._timeouts.add(timeout)
                try:
                    async with self._streams:
                        stream = self._take_stream()
                        await stream.call.wait_for_connection()
                        is_sent = True
                        results = await self._exchange(stream.call, batch)
                finally:
                    self._timeouts.discard(timeout)
        except _CALL_FAILURES as cause:
            error: KvorumError = UnavailableError(f"{self._name} did not respond")
            if isinstance(cause, grpc.aio.AioRpcError):
                error = status.from_rpc_error(cause, self._name)
            if is_sent and isinstance(error, UnavailableError | DeadlineError):
                error = OutcomeUnknownError(f"the write may have been applied: {error.message}")
            raise error from cause
        else:
            self._idle.append(stream)
            stream = None
        finally:
            if stream is not None:
                stream.call.cancel()
        if isinstance(results, KvorumError):
            raise results
        return results

    def abort(self) -> None:
        """Fail the batches in flight, because the member is down."""
        for timeout in self._timeouts:
            if not timeout.expired():
                timeout.reschedule(0)
        while self._idle:
            self._idle.pop().call.cancel()

    def close_old_streams(self) -> None:
        """Close the idle streams that will not be used again."""
        while self._idle and not self._idle[0].is_usable:
            self._idle.popleft().call.cancel()

    def _take_stream(self) -> _Stream:
        while self._idle:
            if (stream := self._idle.pop()).is_usable:
                return stream
            stream.call.cancel()
        return _Stream(self._open(metadata=tuple(self._metadata)), time.monotonic())

    async def _exchange(self, call: _Call, batch: Batch) -> list[Result] | KvorumError:
        request = ForwardRequest(
            context=self._context,
            tenant=batch.namespace.tenant,
            namespace=batch.namespace.name,
            created=batch.created,
            operations=map(_operation_message, batch.operations),
            inline_bytes=batch.inline_bytes,
            last_resort=batch.last_resort,
        )
        await call.write(Frame(request))
        for chunk in _further_chunks(one.value for one in batch.operations):
            await call.write(Frame(ForwardRequest(), chunk))
        response: ForwardResponse = (await _next_frame(call.read)).head
        if response.HasField("refusal"):
            return status.from_detail(response.refusal)
        return [await _result(one, call.read) for one in response.results]


_Read: TypeAlias = Callable[[], Awaitable[Any]]


async def _next_frame(read: _Read) -> Frame[Any]:
    if isinstance(frame := await read(), Frame):
        return frame
    raise EOFError


def _further_chunks(values: Iterable[Chunks | None]) -> list[memoryview]:
    return [memoryview(chunk) for value in values if value for chunk in value[1:]]


async def _receive_value(first_chunk: bytes, size: int, read: _Read) -> Chunks:
    chunks, left = [first_chunk], size - len(first_chunk)
    while left:
        chunks.append(bytes((await _next_frame(read)).payload))
        check_range(len(chunks[-1]), 1, left, "payload")
        left -= len(chunks[-1])
    return chunks


def _operation_message(one: Operation) -> KeyOperation:
    return KeyOperation(
        action=one.action,  # type: ignore[arg-type]  # the numbers are equal
        key=one.key,
        slot=one.slot,
        options=one.options,
        ttl_ms=one.ttl_ms,
        cursor=one.cursor,
        size_bytes=sum(map(len, one.value)),
        first_chunk=one.value[0] if one.value else b"",
    )


async def _operation(one: KeyOperation, read: _Read) -> Operation:
    ttl_ms = one.ttl_ms if one.HasField("ttl_ms") else None
    try:
        value = await _receive_value(one.first_chunk, one.size_bytes, read)
    except EOFError:
        raise UnavailableError("the stream ended within a value") from None
    action, options = Action(one.action), Option(one.options)
    return Operation(action, one.key, one.slot, options, ttl_ms, one.cursor, value)


def _result_message(one: Result) -> KeyResult:
    return KeyResult(
        ok=one.ok,
        size=one.size,
        ttl_ms=one.ttl_ms,
        version=one.version,
        first_chunk=None if one.value is None else b"".join(one.value[:1]),
        keys=one.keys,
        cursor=one.cursor,
        error=None if one.error is None else status.to_detail(one.error),
    )


async def _result(one: KeyResult, read: _Read) -> Result:
    if one.HasField("error"):
        return Result(error=status.from_detail(one.error))
    has_value = one.HasField("first_chunk")
    value = await _receive_value(one.first_chunk, one.size, read) if has_value else None
    return Result(one.ok, one.size, one.ttl_ms, one.version, value, list(one.keys), one.cursor)
