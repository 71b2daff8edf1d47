"""RemoteDriver: the control process's end of the port. It is an `AsyncDriver`.

Requests are carried out in the order in which they were sent, each exactly once, whatever becomes
of whoever waits for the reply: what a reply grants to nobody is given back.

Time is counted in beats of a second, not read from a clock: a node that the system stopped for an
hour has missed no beat when it goes on, and must not take its other half for dead.

Areas: the memory in which clients stage stores of the strong tier, for the control process.

Each comes once, over a socket beside the port, ahead of the first store that names it. The data
process made it, so it cannot shrink under a reader; its client may write to it at any time.

Grants: what must be told to the engine when a reply finds nobody who waits for it.

A caller may be cancelled, or out of patience, after its request has left. The engine answers all
the same, and what it granted would stay granted: nobody would know its number.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import os
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeVar, cast

from kvorum.core.errors import (
    InternalError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.arena import Arena
from kvorum.node.clock import Clock
from kvorum.node.driver import require_namespace
from kvorum.node.engine import EngineStatus, events
from kvorum.node.engine.events import (
    Effect,
    Event,
    Extent,
    Miss,
    NamespaceId,
    NamespaceRecord,
    Snapshot,
)
from kvorum.node.handover import AREA, ForwardedPut
from kvorum.node.ipc.codec import ERROR, Inbox, frame
from kvorum.node.ipc.messages import (
    NUMBERS,
    SHAPES,
    Answer,
    GetStatus,
    Ping,
    TakeSnapshot,
    reply_shape,
    request_shape,
)

_Undo = Callable[[Any], "Iterable[Event[None]]"]
ReplyT = TypeVar("ReplyT")

_LOG: Final = logging.getLogger(__name__)

ENDED: Final = "the data process ended"

BEAT_S: Final = 1.0

CALL_BEATS: Final = 10
"""Beats after which a request without a reply fails."""

SILENT_BEATS: Final = 20
"""Beats without a word after which the data process counts as dead."""

CALLS_MAX: Final = 8_192
"""Requests that wait for their reply at once; further ones are refused."""

QUEUED_BYTES_MAX: Final = 64 << 20
"""Bytes that wait to be taken by the data process; further requests are refused."""


class Areas:
    """See the module."""

    def __init__(self) -> None:
        self._aside: socket.socket | None = None
        self._areas: dict[int, memoryview] = {}

    def open(self, aside: socket.socket) -> None:
        """Take areas from a socket from now on."""
        aside.setblocking(False)
        self._aside = aside

    def close(self) -> None:
        """Let go of all areas."""
        if self._aside is not None:
            self._aside.close()
        self._areas.clear()

    def find(self, number: int) -> memoryview:
        """Return the bytes of an area.

        Raises:
            InternalError: it never came, or is gone.
        """
        while number not in self._areas:
            self._receive(number)
        return self._areas[number]

    def forget(self, number: int) -> None:
        """Let go of an area; whoever reads it keeps its memory."""
        self._areas.pop(number, None)

    def _receive(self, wanted: int) -> None:
        if self._aside is None:
            raise InternalError("there are no staging areas")
        try:
            told, descriptors, _, _ = socket.recv_fds(self._aside, AREA.size, 1)
        except BlockingIOError as error:
            raise InternalError(f"the staging area {wanted} never came") from error
        for descriptor in descriptors:
            try:
                (number,) = AREA.unpack(told)
                size = os.fstat(descriptor).st_size
                mapping = mmap.mmap(descriptor, size, mmap.MAP_SHARED, mmap.PROT_READ)
                self._areas[number] = memoryview(mapping)
            finally:
                os.close(descriptor)
        if not descriptors:
            raise InternalError("a staging area came without its memory")


def undo(request: Event[Any], reply: object) -> Iterable[Event[None]]:
    """Return the events that give back what `reply` grants; none for most requests."""
    give_back = _GRANTING.get(type(request))
    return () if give_back is None else give_back(reply)


def _replica(reply: object) -> Iterable[Event[None]]:
    return [events.AbortReplica(reply.id)] if isinstance(reply, events.ReplicaGrant) else []


def _read_batch(reply: events.ReadBatch) -> Iterable[Event[None]]:
    return [events.EndRead(reply.grant_id)] if reply.grant_id else []


def _write_batch(reply: events.WriteBatch) -> Iterable[Event[None]]:
    return [events.AbortWriteBatch(reply.grant_id)] if reply.grant_id else []


def _snapshot(reply: events.Snapshot | events.Miss) -> Iterable[Event[None]]:
    return [events.EndRead(reply.grant_id)] if isinstance(reply, events.Snapshot) else []


_GRANTING: Final[Mapping[type[Event[Any]], _Undo]] = {
    events.BeginReadBatch: _read_batch,
    events.BeginReplica: _replica,
    events.BeginWriteBatch: _write_batch,
    TakeSnapshot: _snapshot,
}


class _Call:
    """A request that is under way."""

    __slots__ = ("beat", "future", "number", "request")

    def __init__(
        self, request: Event[Any], number: int, future: asyncio.Future[Any], beat: int
    ) -> None:
        self.request = request
        self.number = number
        self.future = future
        self.beat = beat


class RemoteDriver(asyncio.Protocol):
    """The engine of the data process, as the control process sees it.

    Attributes:
        clock: time.
        on_effect: carries out what the engine asks for.
        on_lost: told how many effects were let go because this process did not take them.
        on_handover: carries out stores of the strong tier that clients staged.
        areas: the staging areas that they lie in.
        closed: set when the connection ended.

    Args:
        arena: the bytes that the engine's extents name.
        clock: time.
    """

    def __init__(self, arena: Arena, clock: Clock) -> None:
        self.clock = clock
        self.on_effect: Callable[[Effect], None] = _refuse
        self.on_lost: Callable[[int], None] = _note_lost
        self.on_handover: Callable[[ForwardedPut], None] = _refuse
        self.areas = Areas()
        self.closed = asyncio.Event()
        self._arena = arena
        self._transport: asyncio.Transport | None = None
        self._inbox = Inbox()
        self._calls: dict[int, _Call] = {}
        self._last = 0
        self._pinged = 0
        self._beat = 0
        self._heard = 0
        self._records: dict[NamespaceId, NamespaceRecord] = {}
        self._all_records: tuple[NamespaceRecord, ...] = ()

    async def tell(self, event: Event[ReplyT]) -> ReplyT:
        """Tell the engine what happened, and return its reply.

        Raises:
            KvorumError: the engine refuses the event.
            OverloadedError: too many requests wait for the data process.
            UnavailableError: it ended, or does not answer.
        """
        reply: ReplyT = await self._reply(self._ask(event))
        return reply

    async def tell_all(self, events: Sequence[Event[ReplyT]]) -> list[ReplyT | KvorumError]:
        """Tell the engine of several things in one go; return the reply or the refusal of each.

        Raises:
            OverloadedError: see `tell`; the engine was told of none of them.
            UnavailableError: see `tell`.
        """
        if not events:
            return []
        calls: list[_Call] = []
        replies: list[ReplyT | KvorumError] = []
        self._require_room(len(events))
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
            # Nobody will ever hear what came back, or comes.
            for call in calls:
                self._abandon(call)
            raise
        return replies

    def post(self, event: Event[Any]) -> None:
        """Tell the engine what happened, and do not wait; a refusal is a defect, and logged."""
        if self._transport is not None:
            number = NUMBERS[type(event)]
            self._transport.write(frame(number, 0, request_shape(number).encode(event)))

    def view(self, extent: Extent) -> memoryview:
        """Return the bytes of an extent, without a copy."""
        return self._arena.view(extent.offset, extent.size)

    def span(self, offset: int, size: int) -> memoryview:
        """Return a run of the arena's bytes, without a copy."""
        return self._arena.view(offset, size)

    def namespace(self, identity: NamespaceId) -> NamespaceRecord:
        """Return a namespace.

        Raises:
            NamespaceNotFoundError: there is none of that name, or it was deleted.
        """
        return require_namespace(identity, self._records.get(identity))

    def record(self, identity: NamespaceId) -> NamespaceRecord | None:
        """Return the latest record of a namespace, its tombstone if it was deleted."""
        return self._records.get(identity)

    def records(self) -> tuple[NamespaceRecord, ...]:
        """Return all records, tombstones included; the same tuple until one changes."""
        return self._all_records

    async def snapshot(self, namespace: NamespaceId, key: bytes) -> Snapshot | Miss:
        """Open a read of a whole block for a peer, until `EndRead`; else say why it is not here.

        Raises:
            OverloadedError: too many reads are open.
        """
        return await self.tell(TakeSnapshot(namespace, key))

    async def status(self) -> EngineStatus:
        """Return the state and the counts of this moment."""
        return await self.tell(GetStatus())

    async def watch(self) -> None:
        """Keep an eye on the data process until cancelled, and on the requests under way.

        Raises:
            UnavailableError: the data process ended, or has been silent for too long.
        """
        while not await self._pause():
            self._beat += 1
            for call in list(self._calls.values()):
                if self._beat - call.beat <= CALL_BEATS:
                    break  # the rest is younger
                if not call.future.done():
                    call.future.set_exception(UnavailableError("the engine does not answer"))
            if self._beat - self._heard > SILENT_BEATS:
                raise UnavailableError(f"the engine has been silent for {SILENT_BEATS} s")
            self._ping()
        raise UnavailableError(ENDED)

    async def _pause(self) -> bool:
        """Wait for a beat; return whether the connection ended."""
        try:
            async with asyncio.timeout(BEAT_S):
                await self.closed.wait()
        except TimeoutError:
            return False
        return True

    def _ping(self) -> None:
        """Make sure that there is something to answer; the answer itself nobody waits for."""
        if self._pinged in self._calls or self._transport is None:
            return
        call = self._ask(Ping())
        self._pinged = self._last
        call.future.cancel()

    def close(self) -> None:
        """End the connection, and with it the data process, when it has taken what was sent."""
        if self._transport is not None:
            self._transport.close()

    # ------------------------------------------------------------ asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Be connected."""
        self._transport = cast("asyncio.Transport", transport)  # a stream socket's

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002  # asyncio's name
        """End every request that is under way."""
        self._transport = None
        self.areas.close()
        calls, self._calls = self._calls, {}
        for call in calls.values():
            if not call.future.done():
                call.future.set_exception(UnavailableError(ENDED))
        self.closed.set()

    def data_received(self, data: bytes) -> None:
        """Take what the data process says."""
        self._heard = self._beat
        try:
            for kind, identity, body in self._inbox.take(data):
                self._take(kind, identity, body)
        except InternalError:
            _LOG.exception("the port speaks gibberish")
            if self._transport is not None:
                self._transport.abort()

    def _take(self, kind: int, identity: int, body: bytes) -> None:
        if kind == Answer.REPLY:
            self._finish(identity, body)
        elif kind == Answer.ERROR:
            self._fail(identity, ERROR.decode(body))
        else:
            value = SHAPES[Answer(kind)].decode(body)
            if kind == Answer.NAMESPACE:
                self._records[value.id] = value
                self._all_records = tuple(self._records.values())
            elif kind == Answer.LOST:
                self.on_lost(value)
            elif kind == Answer.HANDOVER:
                self.on_handover(value)
            elif kind == Answer.AREA_GONE:
                self.areas.forget(value)
            else:
                self.on_effect(value)

    def _finish(self, identity: int, body: bytes) -> None:
        call = self._calls.pop(identity)
        reply = reply_shape(call.number).decode(body)
        if call.future.done():
            self._give_back(call, reply)
        else:
            call.future.set_result(reply)

    def _fail(self, identity: int, error: KvorumError) -> None:
        call = self._calls.pop(identity, None)
        if call is None:
            _LOG.error("the engine refuses what it was told: %s", error)
        elif not call.future.done():
            call.future.set_exception(error)

    # ------------------------------------------------------------ requests

    def _ask(self, request: Event[Any]) -> _Call:
        self._require_room(1)
        return self._send(request)

    def _require_room(self, count: int) -> None:
        """Check that so many requests may be sent now."""
        queued = 0 if self._transport is None else self._transport.get_write_buffer_size()
        if len(self._calls) + count > CALLS_MAX or queued > QUEUED_BYTES_MAX:
            raise OverloadedError(
                f"{len(self._calls)} requests and {queued} bytes wait for the engine",
                field="port",
                limit=f"{CALLS_MAX} requests and {QUEUED_BYTES_MAX} bytes",
            )

    def _send(self, request: Event[Any]) -> _Call:
        transport = self._transport
        if transport is None:
            raise UnavailableError(ENDED)
        number = NUMBERS[type(request)]
        message = frame(number, self._last + 1, request_shape(number).encode(request))
        self._last += 1
        future = asyncio.get_running_loop().create_future()
        call = self._calls[self._last] = _Call(request, number, future, self._beat)
        transport.write(message)
        return call

    async def _reply(self, call: _Call) -> Any:  # noqa: ANN401  # of the request's type
        try:
            return await call.future
        except asyncio.CancelledError:
            self._abandon(call)
            raise

    def _abandon(self, call: _Call) -> None:
        """Give back what a request that nobody waits for was granted, or will be."""
        future = call.future
        if not future.done():
            future.cancel()  # the reply will find nobody
        elif not future.cancelled() and future.exception() is None:
            self._give_back(call, future.result())

    def _give_back(self, call: _Call, reply: object) -> None:
        for event in undo(call.request, reply):
            self.post(event)


def _refuse(effect: Effect | ForwardedPut) -> None:
    raise InternalError(f"nobody carries out {type(effect).__name__}")


def _note_lost(count: int) -> None:
    _LOG.warning("effects were let go: count=%d", count)
