"""Both ends of `RespService`, which carries a batch to the member that executes it.

Streams are reused like pooled connections, because a message costs far less than a call. A
transaction keeps its stream, whose end releases its locks and stops its further batches.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import grpc
import grpc.aio

from kvorum.core import limits
from kvorum.core.errors import DeadlineError, KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.core.validation import check_range
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import Context, WatchStreams
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.resp.buffers import SMALL_BYTES_MAX, MemoryBudget
from kvorum.node.member.resp.operations import (
    BATCH_OPERATIONS_MAX,
    DATABASES_MAX,
    Action,
    Batch,
    DatabaseLocks,
    Operation,
    Option,
    Result,
)
from kvorum.node.member.resp.protocol import REQUEST_BYTES_MAX, Chunks
from kvorum.node.member.resp.store import KeyStore, LocalLease
from kvorum.placement.topology import Member
from kvorum.v1 import frames, resp_pb2, status
from kvorum.v1.frames import Frame
from kvorum.v1.resp_pb2 import ForwardRequest, ForwardResponse, KeyOperation, KeyResult

PEER_STREAMS_MAX: Final = 64
"""Batches of RESP commands in flight to one member; further ones wait."""
SERVED_STREAMS_MAX: Final = 4_096
"""Streams on which a node receives RESP commands from other members."""
FORWARDED_BYTES_MAX: Final = REQUEST_BYTES_MAX
"""Large values in a node's memory for the RESP clients of other members; further ones wait."""
LOCKED_BYTES_MAX: Final = FORWARDED_BYTES_MAX // 4
"""The same for transactions, which must not wait for the memory of commands that they block."""
FORWARD_S_MAX: Final = 30.0
"""Time for another member to execute a batch of RESP commands."""

_SERVICE: Final = "kvorum.v1.RespService"
_REUSE_S: Final = 60.0
"""Age at which a stream is replaced, so that it follows tokens, certificates and addresses."""
_IDLE_S: Final = 2 * _REUSE_S
_WATCH_S: Final = 0.5

_CALL_FAILURES: Final = (
    grpc.aio.AioRpcError,
    grpc.aio.BaseError,
    asyncio.InvalidStateError,
    TimeoutError,
    EOFError,
)

# Calling an enum class takes as long as the rest of an operation's conversion.
_action: Final = functools.lru_cache(Action)
_options: Final = functools.lru_cache(Option)

_Call: TypeAlias = "grpc.aio.StreamStreamCall[Any, Any]"


class RespService:
    """Executes the batches of other members."""

    def __init__(self, authorizer: Authorizer, store: KeyStore, membership: Membership) -> None:
        self._authorizer = authorizer
        self._membership = membership
        self._store = store
        self._streams = WatchStreams("RESP forwarding streams", SERVED_STREAMS_MAX)
        self._budget = MemoryBudget(FORWARDED_BYTES_MAX)
        self._locked_budget = MemoryBudget(LOCKED_BYTES_MAX)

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
                if frame.head.locks:
                    await self._serve_transaction(frame.head, context)
                else:
                    await self._serve(frame.head, context, None)
                del frame
                async with asyncio.timeout(_IDLE_S):
                    frame = await context.read()

    async def _serve_transaction(self, request: ForwardRequest, context: Context) -> None:
        check_range(len(request.locks), 1, DATABASES_MAX, "locks")
        locks = [_locks(request.tenant, one) for one in request.locks]
        with contextlib.closing(self._store.lease()) as lease:
            async with self._while_up(request.sender):
                try:
                    await lease.lock(locks, last_resort=request.last_resort)
                except KvorumError as error:
                    await context.write(Frame(ForwardResponse(refusal=status.to_detail(error))))
                    return
                await context.write(Frame(ForwardResponse()))
                while lease.is_held:
                    async with asyncio.timeout(_IDLE_S):
                        frame = await context.read()
                    if not isinstance(frame, Frame):
                        return
                    await self._serve(frame.head, context, lease)
                    del frame

    @contextlib.asynccontextmanager
    async def _while_up(self, name: str) -> AsyncIterator[None]:
        """Time out once a member is down. The streams of one that hangs would stay open."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if self._membership.state(name) is MemberState.DOWN:
                timeout.reschedule(0)
            else:
                timer = loop.call_later(_WATCH_S, check)

        async with asyncio.timeout(None) as timeout:
            timer = loop.call_later(_WATCH_S, check)
            try:
                yield
            finally:
                timer.cancel()

    async def _serve(
        self, request: ForwardRequest, context: Context, lease: LocalLease | None
    ) -> None:
        check_range(len(request.operations), 0 if lease else 1, BATCH_OPERATIONS_MAX, "operations")
        size, inline_bytes, get, swap = 0, request.inline_bytes, Action.GET.value, Option.GET.value
        for one in request.operations:
            size += one.size_bytes
            if one.action == get or one.options & swap:
                size += inline_bytes
        check_range(size, 0, 2 * REQUEST_BYTES_MAX, "operations.size_bytes")
        budget = self._budget if lease is None else self._locked_budget
        memory = budget.hold(size) if size > 2 * SMALL_BYTES_MAX else contextlib.nullcontext()
        async with asyncio.timeout(FORWARD_S_MAX), memory:
            operations = await _operations(request, context.read)
            name = NamespaceId(request.tenant, request.namespace)
            batch = Batch(
                name, request.created, operations, request.inline_bytes, request.last_resort
            )
            try:
                if lease is None:
                    results = await self._store.execute(batch)
                else:
                    results = await lease.execute(batch, unlock=request.unlock)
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
    """Sends batches from the member `sender` to one other."""

    def __init__(
        self, sender: str, member: Member, channels: PeerChannels, map_digest: bytes
    ) -> None:
        self._sender = sender
        self._name = member.name
        self._metadata = channels.metadata
        self._context = request_context(map_digest)
        self._open: grpc.aio.StreamStreamMultiCallable[Any, Any] = channels.open(
            member
        ).stream_stream(f"/{_SERVICE}/Forward", frames.encode, frames.decoder(ForwardResponse))
        self._idle: deque[_Stream] = deque()
        self._streams = asyncio.Semaphore(PEER_STREAMS_MAX)
        self._timeouts: set[asyncio.Timeout] = set()

    def lease(self) -> RemoteLease:
        """Return a lease that has no locks yet."""
        return RemoteLease(self, self._sender)

    async def execute(self, batch: Batch) -> list[Result]:
        """See `KeyStore.execute`.

        Raises:
            OutcomeUnknownError: some operations may have been executed.
            KvorumError: none was.
        """
        stream, results = await self.take_stream(), None
        try:
            results = await self.exchange(stream, _batch_message(batch), batch.operations)
        finally:
            self.return_stream(stream, is_reusable=results is not None)
        if isinstance(results, KvorumError):
            raise results
        return results

    async def take_stream(self) -> _Stream:
        """Wait for a stream, which the caller has to itself until `return_stream`.

        Every use of a stream has a timeout. Another one here would make a member that is only busy
        look failed, and its keys would have two primaries.

        Raises:
            UnavailableError: the member is down.
        """
        if self._streams.locked():
            try:
                async with asyncio.timeout(None) as timeout:
                    with self._abortable(timeout):
                        await self._streams.acquire()
            except TimeoutError:
                raise UnavailableError(f"{self._name} did not respond") from None
        else:
            await self._streams.acquire()
        while self._idle:
            if (stream := self._idle.pop()).is_usable:
                return stream
            stream.call.cancel()
        return _Stream(self._open(metadata=tuple(self._metadata)), time.monotonic())

    def return_stream(self, stream: _Stream, *, is_reusable: bool) -> None:
        """Keep a stream for the next batch, or end it."""
        self._streams.release()
        if is_reusable:
            self._idle.append(stream)
        else:
            stream.call.cancel()

    async def exchange(
        self, stream: _Stream, request: ForwardRequest, operations: Sequence[Operation]
    ) -> list[Result] | KvorumError:
        """Send a request with its operations' values; return the results or the member's refusal.

        Raises:
            KvorumError: the stream is broken; see `execute`.
        """
        call, is_sent = stream.call, False
        request.context.CopyFrom(self._context)
        try:
            async with asyncio.timeout(FORWARD_S_MAX) as timeout:
                with self._abortable(timeout):
                    await call.wait_for_connection()
                    is_sent = True
                    return await _exchange(call, request, operations)
        except _CALL_FAILURES as cause:
            error: KvorumError = UnavailableError(f"{self._name} did not respond")
            if isinstance(cause, grpc.aio.AioRpcError):
                error = status.from_rpc_error(cause, self._name)
            if is_sent and operations and isinstance(error, UnavailableError | DeadlineError):
                error = OutcomeUnknownError(f"the write may have been applied: {error.message}")
            raise error from cause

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

    @contextlib.contextmanager
    def _abortable(self, timeout: asyncio.Timeout) -> Iterator[None]:
        self._timeouts.add(timeout)
        try:
            yield
        finally:
            self._timeouts.discard(timeout)


class RemoteLease:
    """A `Lease` on another member. It has a stream for as long as that member may hold locks."""

    def __init__(self, forwarder: Forwarder, sender: str) -> None:
        self._forwarder = forwarder
        self._sender = sender
        self._stream: _Stream | None = None

    async def lock(self, locks: Sequence[DatabaseLocks], *, last_resort: bool) -> None:
        """See `Lease`."""
        request = ForwardRequest(
            tenant=locks[0].namespace.tenant,
            locks=map(_locks_message, locks),
            sender=self._sender,
            last_resort=last_resort,
        )
        self._stream = await self._forwarder.take_stream()
        refusal = await self._forwarder.exchange(self._stream, request, ())
        if isinstance(refusal, KvorumError):
            self._end(is_reusable=True)
            raise refusal

    async def execute(self, batch: Batch, *, unlock: bool) -> list[Result]:
        """See `Lease`."""
        if self._stream is None:
            raise UnavailableError("the keys are no longer locked")
        request = _batch_message(batch)
        request.unlock = unlock
        try:
            results = await self._forwarder.exchange(self._stream, request, batch.operations)
        except OutcomeUnknownError as error:  # the transaction says what that means for its client
            raise UnavailableError("lost the connection to a key's primary") from error
        if isinstance(results, KvorumError):
            raise results
        if unlock and not any(map(Result.lacks_value, results, batch.operations)):
            self._end(is_reusable=True)
        return results

    def close(self) -> None:
        """See `Lease`."""
        self._end(is_reusable=False)

    def _end(self, *, is_reusable: bool) -> None:
        if self._stream is not None:
            self._forwarder.return_stream(self._stream, is_reusable=is_reusable)
            self._stream = None


async def _exchange(
    call: _Call, request: ForwardRequest, operations: Sequence[Operation]
) -> list[Result] | KvorumError:
    await call.write(Frame(request))
    for chunk in _further_chunks(one.value for one in operations):
        await call.write(Frame(ForwardRequest(), chunk))
    response: ForwardResponse = (await _next_frame(call.read)).head
    if response.HasField("refusal"):
        return status.from_detail(response.refusal)
    results = list(map(_result, response.results))
    for at, result in enumerate(results):
        if result.value is not None and len(result.value[0]) != result.size:
            value = await _receive_value(result.value[0], result.size, call.read)
            results[at] = result._replace(value=value)
    return results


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


def _batch_message(batch: Batch) -> ForwardRequest:
    return ForwardRequest(
        tenant=batch.namespace.tenant,
        namespace=batch.namespace.name,
        created=batch.created,
        operations=map(_operation_message, batch.operations),
        inline_bytes=batch.inline_bytes,
        last_resort=batch.last_resort,
    )


def _locks_message(one: DatabaseLocks) -> resp_pb2.DatabaseLocks:
    return resp_pb2.DatabaseLocks(
        namespace=one.namespace.name,
        created=one.created,
        read_slots=one.read_slots,
        written_slots=one.written_slots,
        whole=one.is_whole,
        largest_bytes=one.largest_bytes,
    )


def _locks(tenant: str, one: resp_pb2.DatabaseLocks) -> DatabaseLocks:
    name, read, written = NamespaceId(tenant, one.namespace), one.read_slots, one.written_slots
    check_range(max((*read, *written), default=0), 0, limits.SLOTS - 1, "locks.slots")
    return DatabaseLocks(name, one.created, read, written, one.whole, one.largest_bytes)


def _operation_message(one: Operation) -> KeyOperation:
    """Set only the fields that the operation uses, because each takes time."""
    message = KeyOperation(action=one.action, key=one.key, slot=one.slot)  # type: ignore[arg-type]  # the numbers are equal
    if one.value:
        message.size_bytes, message.first_chunk = sum(map(len, one.value)), one.value[0]
    if one.options != 0:
        message.options = one.options
    if one.cursor:
        message.cursor = one.cursor
    if one.ttl_ms is not None:
        message.ttl_ms = one.ttl_ms
    if one.expires_ms is not None:
        message.expires_ms = one.expires_ms
    return message


async def _operations(request: ForwardRequest, read: _Read) -> list[Operation]:
    operations = []
    for one in request.operations:
        value: Chunks = (one.first_chunk,)
        if len(value[0]) != one.size_bytes:
            try:
                value = await _receive_value(value[0], one.size_bytes, read)
            except EOFError:
                raise UnavailableError("the stream ended within a value") from None
        ttl_ms = one.ttl_ms if one.HasField("ttl_ms") else None
        expires_ms = one.expires_ms if one.HasField("expires_ms") else None
        action, options = _action(one.action), _options(one.options)
        operations.append(
            Operation(action, one.key, one.slot, options, ttl_ms, one.cursor, value, expires_ms)
        )
    return operations


def _result_message(one: Result) -> KeyResult:
    message = KeyResult(ok=one.ok, size=one.size, ttl_ms=one.ttl_ms, version=one.version)
    if one.value is not None:
        message.first_chunk = b"".join(one.value[:1])
    if one.keys or one.cursor:
        message.keys.extend(one.keys)
        message.cursor = one.cursor
    if one.error is not None:
        message.error.CopyFrom(status.to_detail(one.error))
    return message


def _result(one: KeyResult) -> Result:
    """Return a result with only the first chunk of its value."""
    if one.HasField("first_chunk"):
        return Result(one.ok, one.size, one.ttl_ms, one.version, (one.first_chunk,))
    if one.HasField("error"):
        return Result(error=status.from_detail(one.error))
    return Result(one.ok, one.size, one.ttl_ms, one.version, None, one.keys[:], one.cursor)
