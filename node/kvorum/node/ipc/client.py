"""The control process's end of the IPC channel: an `EngineClient` for the remote engine.

Requests execute exactly once and in order, even if the caller is cancelled or times out. Grants in
a reply that has no waiter are released automatically.
Timeouts count one-second ticks instead of reading a clock, so a node that was suspended does not
consider its data process dead when it resumes.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import os
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from kvorum.core import limits
from kvorum.core.errors import InternalError, KvorumError, OverloadedError, UnavailableError
from kvorum.node.engine.events.base import Effect, Event, Extent, Miss, NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import (
    AbortReplica,
    AbortWriteBatch,
    BeginReadBatch,
    BeginReplicas,
    BeginWriteBatch,
    EndRead,
    EndReads,
    Pin,
    ReadBatch,
    ReplicaGrant,
    Snapshot,
    WriteBatch,
)
from kvorum.node.engine.events.cluster import FindSavedPins
from kvorum.node.engine.status import EngineStatus
from kvorum.node.ipc.calls import AREA_NUMBER, CallInput
from kvorum.node.ipc.change_messages import ApplyChanges, BeginCatchUp, EraseOwner
from kvorum.node.ipc.codec import ERROR, FrameReader, frame
from kvorum.node.ipc.forwarded_put import AREA, ForwardedPut
from kvorum.node.ipc.host_messages import LONG_POLLS
from kvorum.node.ipc.messages import (
    CODECS,
    NUMBERS,
    ArenaSwitched,
    FlushCold,
    GetStatus,
    MessageKind,
    Ping,
    PromoteCold,
    TakeSnapshots,
    WaitArenaCopied,
    WritePayloads,
    build_codecs,
    reply_codec,
    request_codec,
)
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import require_namespace, with_offload_counts
from kvorum.system import periodic

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_Undo = Callable[[Any], "Iterable[Event[None]]"]
ReplyT = TypeVar("ReplyT")

_LOG: Final = logging.getLogger(__name__)
_DELETED_MAX: Final = 4 * limits.NAMESPACES_MAX
"""Tombstones of namespaces that are kept; as many as in the engine."""

ENDED: Final = "data process exited"

TICK_S: Final = 1.0

CALL_TICKS: Final = 10
"""Ticks after which an unanswered request fails."""

_UNTIMED: Final = (
    *LONG_POLLS,
    *(BeginCatchUp, FlushCold, PromoteCold, WritePayloads),
    *(FindSavedPins, Pin),
    *(ApplyChanges, EraseOwner),
    *(ArenaSwitched, WaitArenaCopied),
)
"""Requests that take as long as a disk or a sender needs. Only their callers limit that."""

SILENT_TICKS: Final = 20
"""Ticks without any message after which the data process counts as dead."""

CALLS_MAX: Final = 8_192
"""Limit on outstanding requests."""

QUEUED_BYTES_MAX: Final = 64 << 20
"""Limit on unsent request bytes."""


class StagingMappings:
    """Mappings of the call area, and read-only ones of clients' staging buffers.

    Each descriptor arrives on a separate socket before the first write that refers to it. A buffer
    cannot shrink, but its client may modify it at any time.
    """

    def __init__(self) -> None:
        self._fd_socket: socket.socket | None = None
        self._areas: dict[int, memoryview] = {}

    def open(self, fd_socket: socket.socket) -> None:
        """Set the socket that carries the descriptors."""
        fd_socket.setblocking(False)
        self._fd_socket = fd_socket

    def close(self) -> None:
        """Close the socket and drop all mappings."""
        if self._fd_socket is not None:
            self._fd_socket.close()
        self._areas.clear()

    def find(self, number: int) -> memoryview:
        """Return a buffer's bytes; raise `InternalError` if it is unknown."""
        while number not in self._areas:
            self._receive(number)
        return self._areas[number]

    def forget(self, number: int) -> None:
        """Drop a buffer; existing views keep its memory alive."""
        self._areas.pop(number, None)

    def _receive(self, wanted: int) -> None:
        if self._fd_socket is None:
            raise InternalError("descriptor socket is not open")
        try:
            message, descriptors, _, _ = socket.recv_fds(self._fd_socket, AREA.size, 1)
        except BlockingIOError as error:
            raise InternalError(f"staging buffer {wanted} was not received") from error
        for descriptor in descriptors:
            try:
                (number,) = AREA.unpack(message)
                size = os.fstat(descriptor).st_size
                access = mmap.ACCESS_WRITE if number == AREA_NUMBER else mmap.ACCESS_READ
                mapping = mmap.mmap(descriptor, size, access=access)
                self._areas[number] = memoryview(mapping)
            finally:
                os.close(descriptor)
        if not descriptors:
            raise InternalError(f"no descriptor received for staging buffer {wanted}")


def release_events(request: Event[Any], reply: object) -> Iterable[Event[None]]:
    """Return the events that release the grants in `reply`, if any."""
    release = _GRANTING.get(type(request))
    return () if release is None else release(reply)


def _replicas(replies: Sequence[object]) -> Iterable[Event[None]]:
    return [AbortReplica(one.id) for one in replies if isinstance(one, ReplicaGrant)]


def _read_batch(reply: ReadBatch) -> Iterable[Event[None]]:
    return [EndRead(reply.grant_id)] if reply.grant_id else []


def _write_batch(reply: WriteBatch) -> Iterable[Event[None]]:
    return [AbortWriteBatch(reply.grant_id)] if reply.grant_id else []


def _snapshots(replies: Sequence[Snapshot | Miss]) -> Iterable[Event[None]]:
    return [EndReads([one.grant_id for one in replies if isinstance(one, Snapshot)])]


_GRANTING: Final[dict[type[Event[Any]], _Undo]] = {
    BeginReadBatch: _read_batch,
    BeginReplicas: _replicas,
    BeginWriteBatch: _write_batch,
    TakeSnapshots: _snapshots,
}


class _Call:
    """An outstanding request."""

    __slots__ = ("future", "number", "request", "tick")

    def __init__(
        self, request: Event[Any], number: int, future: asyncio.Future[Any], tick: int
    ) -> None:
        self.request = request
        self.number = number
        self.future = future
        self.tick = tick


class RemoteDriver(asyncio.Protocol):
    """The control process's proxy for the engine in the data process.

    Attributes:
        on_effect: executes engine effects.
        on_lost: receives the number of effects dropped because this process was too slow.
        on_handover: executes forwarded strong-tier writes.
        on_call: serves bulk calls.
        areas: the shared memory of those writes and calls.
        closed: set when the connection ends.
        offloader: this process's offload engine; None for software.
    """

    def __init__(self, arena: Arena, clock: Clock) -> None:
        build_codecs()
        self.clock = clock
        self.on_effect: Callable[[Effect], None] = _unhandled
        self.on_lost: Callable[[int], None] = _note_lost
        self.on_handover: Callable[[ForwardedPut], None] = _unhandled
        self.on_call: Callable[[CallInput], None] = _unhandled
        self.areas = StagingMappings()
        self.closed = asyncio.Event()
        self.offloader: Offloader | None = None
        self._arena = arena
        self._wake_watcher = asyncio.Event()
        self._transport: asyncio.Transport | None = None
        self._inbox = FrameReader()
        self._posted: list[bytes] = []
        self._calls: dict[int, _Call] = {}
        self._last = 0
        self._pinged = 0
        self._tick = 0
        self._stalled_ticks = 0
        self._last_message_tick = 0
        self._records: dict[NamespaceId, NamespaceRecord] = {}
        self._all_records: tuple[NamespaceRecord, ...] = ()

    async def apply(self, event: Event[ReplyT]) -> ReplyT:
        """Send an event to the engine and return its reply.

        Raises:
            KvorumError: the engine rejects the event.
            OverloadedError: too many requests are outstanding.
            UnavailableError: the data process exited or timed out.
        """
        reply: ReplyT = await self._reply(self._request(event))
        return reply

    async def apply_all(self, events: Sequence[Event[ReplyT]]) -> list[ReplyT | KvorumError]:
        """Pipeline several events; return the reply or error of each.

        Raises:
            OverloadedError: see `apply`; no event was sent.
            UnavailableError: see `apply`.
        """
        if not events:
            return []
        calls: list[_Call] = []
        replies: list[ReplyT | KvorumError] = []
        self._check_capacity(len(events))
        try:
            calls.extend(map(self._send, events))
            for call in calls:
                try:
                    replies.append(await self._reply(call))
                except UnavailableError:
                    raise
                except KvorumError as error:
                    replies.append(error)
        except BaseException:
            # The caller gets no replies, so release everything that was or will be granted.
            for call in calls:
                self._abandon(call)
            raise
        return replies

    def post(self, event: Event[Any]) -> None:
        """Send an event without waiting; a rejection is logged as a bug.

        Each write wakes the data process, so the events of one loop iteration share one.
        """
        if self._transport is None:
            return
        if not self._posted:
            asyncio.get_running_loop().call_soon(self._write)
        number = NUMBERS[type(event)]
        self._posted.append(frame(number, 0, request_codec(number).encode(event)))

    def _write(self, request: bytes = b"") -> None:
        """Write the posted events, and then a request."""
        data = b"".join([*self._posted, request])
        self._posted.clear()
        if data and self._transport is not None:
            self._transport.write(data)

    def view(self, extent: Extent) -> memoryview:
        """Return the bytes of an extent, without a copy."""
        return self._arena.view(extent.offset, extent.size)

    def span(self, offset: int, size: int) -> memoryview:
        """Return a range of the arena, without a copy."""
        return self._arena.view(offset, size)

    def namespace(self, identity: NamespaceId) -> NamespaceRecord:
        """Return a namespace; raise `NamespaceNotFoundError` if it is unknown or deleted."""
        return require_namespace(identity, self._records.get(identity))

    def record(self, identity: NamespaceId) -> NamespaceRecord | None:
        """Return the latest record of a namespace, its tombstone if it was deleted."""
        return self._records.get(identity)

    def records(self) -> tuple[NamespaceRecord, ...]:
        """Return all records, tombstones included; the same tuple until one changes."""
        return self._all_records

    async def snapshot(self, namespace: NamespaceId, key: bytes) -> Snapshot | Miss:
        """See `Engine.snapshots`; a cold block is promoted first."""
        return (await self.apply(TakeSnapshots(namespace, (key,))))[0]

    async def status(self) -> EngineStatus:
        """Return the engine's current status."""
        return with_offload_counts(await self.apply(GetStatus()), self.offloader)

    async def totals(self) -> EngineStatus:
        """Return the status without its namespaces."""
        status = await self.apply(GetStatus(has_namespaces=False))
        return with_offload_counts(status, self.offloader)

    @property
    def silent_s(self) -> float:
        """Time since the data process last responded, in whole ticks of `watch`."""
        return (self._tick - self._last_message_tick) * TICK_S

    @property
    def stalled_ms(self) -> int:
        """Total time for which the data process has left a ping unanswered, in whole ticks."""
        return round(self._stalled_ticks * TICK_S * 1000)

    async def watch(self) -> None:
        """Ping the data process and time out requests until cancelled.

        Raises:
            UnavailableError: the data process exited or stopped responding.
        """
        while not self.closed.is_set():
            if not await periodic.wait(self._wake_watcher, TICK_S):
                self._on_tick()
        raise UnavailableError(ENDED)

    async def follow_arena(self) -> None:
        """Switch to the arena's spare file when the data process does, if it ever does."""
        try:
            await self.apply(WaitArenaCopied())
            await asyncio.to_thread(self._arena.switch_to_spare)
            if await self.apply(ArenaSwitched()):
                self._arena.prefault()
        except (KvorumError, OSError):
            if self._transport is not None and not self._transport.is_closing():
                _LOG.exception("cannot switch to the new arena")
                self._transport.abort()  # it would never take a write again

    def _on_tick(self) -> None:
        if self._last_message_tick < self._tick:
            self._stalled_ticks += 1
        self._tick += 1
        for call in list(self._calls.values()):
            if self._tick - call.tick <= CALL_TICKS:
                break  # the remaining calls are newer
            if not call.future.done() and not isinstance(call.request, _UNTIMED):
                call.future.set_exception(
                    UnavailableError(f"data process did not respond within {CALL_TICKS} s")
                )
        if self._tick - self._last_message_tick > SILENT_TICKS:
            raise UnavailableError(f"data process has been silent for {SILENT_TICKS} s")
        self._ping()

    def _ping(self) -> None:
        """Keep one ping outstanding, so that a healthy data process is never silent."""
        if self._pinged in self._calls or self._transport is None:
            return
        call = self._request(Ping())
        self._pinged = self._last
        call.future.cancel()

    def close(self) -> None:
        """Close the connection; the data process exits after handling what was sent."""
        if self._transport is not None:
            self._write()
            self._transport.close()

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = cast("asyncio.Transport", transport)  # always a stream socket

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002  # asyncio's name
        """Fail all outstanding requests."""
        self._transport = None
        self.areas.close()
        calls, self._calls = self._calls, {}
        for call in calls.values():
            if not call.future.done():
                call.future.set_exception(UnavailableError(ENDED))
        self.closed.set()
        self._wake_watcher.set()

    def data_received(self, data: bytes) -> None:
        """Dispatch messages from the data process."""
        self._last_message_tick = self._tick
        try:
            for kind, identity, body in self._inbox.take(data):
                self._take(kind, identity, body)
        except InternalError:
            _LOG.exception("malformed IPC message")
            if self._transport is not None:
                self._transport.abort()

    def _set_record(self, record: NamespaceRecord) -> None:
        records = self._records
        if record.deleted:
            records.pop(record.id, None)  # so that tombstones are in the order of deletion
        records[record.id] = record
        deleted = [one.id for one in records.values() if one.deleted]
        for identity in deleted[:-_DELETED_MAX]:
            del records[identity]
        self._all_records = tuple(records.values())

    def _take(self, kind: int, identity: int, body: bytes) -> None:
        if kind == MessageKind.REPLY:
            self._finish(identity, body)
        elif kind == MessageKind.ERROR:
            self._fail(identity, ERROR.decode(body))
        else:
            value = CODECS[MessageKind(kind)].decode(body)
            if kind == MessageKind.REPLICATE:
                for effect in value:
                    self.on_effect(effect)
            elif kind == MessageKind.NAMESPACE:
                self._set_record(value)
            elif kind == MessageKind.LOST:
                self.on_lost(value)
            elif kind == MessageKind.HANDOVER:
                self.on_handover(value)
            elif kind == MessageKind.CALL:
                self.on_call(value)
            elif kind == MessageKind.AREA_GONE:
                self.areas.forget(value)
            else:
                self.on_effect(value)

    def _finish(self, identity: int, body: bytes) -> None:
        call = self._calls.pop(identity)
        reply = reply_codec(call.number).decode(body)
        if call.future.done():
            self._release(call, reply)
        else:
            call.future.set_result(reply)

    def _fail(self, identity: int, error: KvorumError) -> None:
        call = self._calls.pop(identity, None)
        if call is None:
            _LOG.error("engine rejected a posted event: %s", error)
        elif not call.future.done():
            call.future.set_exception(error)

    # Requests

    def _request(self, request: Event[Any]) -> _Call:
        self._check_capacity(1)
        return self._send(request)

    def _check_capacity(self, count: int) -> None:
        """Raise `OverloadedError` unless `count` more requests may be sent."""
        queued = 0 if self._transport is None else self._transport.get_write_buffer_size()
        if len(self._calls) + count > CALLS_MAX or queued > QUEUED_BYTES_MAX:
            raise OverloadedError(
                f"IPC queue is full: {len(self._calls)} requests and {queued} bytes pending",
                field="port",
                limit=f"{CALLS_MAX} requests and {QUEUED_BYTES_MAX} bytes",
            )

    def _send(self, request: Event[Any]) -> _Call:
        if self._transport is None:
            raise UnavailableError(ENDED)
        number = NUMBERS[type(request)]
        message = frame(number, self._last + 1, request_codec(number).encode(request))
        self._last += 1
        future = asyncio.get_running_loop().create_future()
        call = self._calls[self._last] = _Call(request, number, future, self._tick)
        self._write(message)
        return call

    async def _reply(self, call: _Call) -> Any:  # noqa: ANN401  # the request's reply type
        try:
            return await call.future
        except asyncio.CancelledError:
            self._abandon(call)
            raise

    def _abandon(self, call: _Call) -> None:
        """Release the grants of a request whose caller is gone, now or when the reply arrives."""
        future = call.future
        if not future.done():
            future.cancel()  # `_finish` releases the grants
        elif not future.cancelled() and future.exception() is None:
            self._release(call, future.result())

    def _release(self, call: _Call, reply: object) -> None:
        for event in release_events(call.request, reply):
            self.post(event)


def _unhandled(effect: Effect | ForwardedPut | CallInput) -> None:
    raise InternalError(f"no handler is set for {type(effect).__name__}")


def _note_lost(count: int) -> None:
    _LOG.warning("engine effects dropped: count=%d", count)
