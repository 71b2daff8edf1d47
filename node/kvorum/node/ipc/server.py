"""The data process's end of the IPC channel.

Requests execute in arrival order. Effects and namespace changes are sent before the reply to the
request that caused them. Under backpressure effects are queued up to a limit; beyond it the oldest
are dropped and only their count is sent.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from itertools import groupby
from typing import Any, Final, TypeAlias, cast

from kvorum.core.errors import InternalError, KvorumError
from kvorum.node.engine.events.base import (
    Event,
    NamespaceRecord,
    Refetch,
    Replicate,
    ReplicateTombstone,
    SegmentEvicted,
)
from kvorum.node.engine.events.blocks import ApplyNamespace
from kvorum.node.ipc.calls import CallInput
from kvorum.node.ipc.codec import ERROR, FrameReader, frame
from kvorum.node.ipc.forwarded_put import ForwardedPut
from kvorum.node.ipc.messages import (
    CODECS,
    REQUESTS,
    MessageKind,
    Ping,
    TakeSnapshots,
    build_codecs,
    reply_codec,
    request_codec,
)
from kvorum.node.runtime.driver import Driver

Handlers: TypeAlias = "Mapping[type[Event[Any]], Callable[[Any], object]]"
"""Handlers by request class; each returns the reply or an awaitable of it."""

_SentEffect: TypeAlias = "Replicate | ReplicateTombstone | Refetch | SegmentEvicted"

_LOG: Final = logging.getLogger(__name__)

_KINDS: Final[Mapping[type[_SentEffect], MessageKind]] = {
    Replicate: MessageKind.REPLICATE,
    ReplicateTombstone: MessageKind.TOMBSTONE,
    Refetch: MessageKind.REFETCH,
    SegmentEvicted: MessageKind.SEGMENT_EVICTED,
}
_FORWARDED: Final = {
    ForwardedPut: MessageKind.HANDOVER,
    CallInput: MessageKind.CALL,
    int: MessageKind.AREA_GONE,
}

EFFECTS_MAX: Final = 65_536
"""Effects queued under backpressure."""

BATCH_MS: Final = 2
"""How long effects are batched; a wake-up per effect would make small writes 50 % costlier."""

BATCH_MAX: Final = 64
"""Effects per batch."""

_UNSENT_BYTES: Final = 4 << 20
"""Unsent bytes at which backpressure starts."""


class IpcServer(asyncio.Protocol):
    """Serves the control process's requests with `handlers`, or with the engine by default.

    Attributes:
        closed: resolves when the connection ends.
        lost: number of dropped effects.
    """

    def __init__(self, driver: Driver, handlers: Handlers) -> None:
        build_codecs()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.lost = 0
        self._driver = driver
        self._handlers: dict[type[Event[Any]], Callable[[Any], object]] = {
            Ping: lambda _: None,
            TakeSnapshots: lambda request: driver.snapshots(request.namespace, request.keys),
            ApplyNamespace: self.apply_namespace,
            **handlers,
        }
        self._transport: asyncio.WriteTransport | None = None
        self._inbox = FrameReader()
        self._out: list[bytes | _SentEffect] = []
        self._receiving = False
        self._paused = False
        self._waiting: deque[bytes] = deque()
        self._lost_unreported = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def push(self, effect: _SentEffect) -> None:
        """Send an engine effect to the control process."""
        if not self._paused:
            self._send_soon(effect)
            return
        if len(self._waiting) >= EFFECTS_MAX:
            self._waiting.popleft()
            self.lost += 1
            self._lost_unreported += 1
        self._waiting.append(_packed([effect]))

    def hand(self, told: ForwardedPut | CallInput | int) -> None:
        """Forward a strong-tier write, an event of a call, or the id of a closed staging buffer."""
        kind = _FORWARDED[type(told)]
        self._send(frame(kind, 0, CODECS[kind].encode(told)))

    def answer(self, number: int, identity: int, reply: object) -> None:
        """Reply to the request with id `identity` and type `number`."""
        self._send(frame(MessageKind.REPLY, identity, reply_codec(number).encode(reply)))

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the known namespaces."""
        self._transport = cast("asyncio.WriteTransport", transport)  # always a stream socket
        self._transport.set_write_buffer_limits(high=_UNSENT_BYTES)
        for record in self._driver.engine.namespaces():
            self._send_namespace(record)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002  # asyncio's name
        """Cancel pending requests and resolve `closed`."""
        self._transport = None
        for task in self._tasks:
            task.cancel()
        if not self.closed.done():
            self.closed.set_result(None)

    def pause_writing(self) -> None:
        """Start queueing effects."""
        self._paused = True

    def resume_writing(self) -> None:
        """Send the queued effects."""
        self._paused = False
        if self._lost_unreported:
            lost, self._lost_unreported = self._lost_unreported, 0
            _LOG.warning("engine effects dropped: count=%d", lost)
            self._send(frame(MessageKind.LOST, 0, CODECS[MessageKind.LOST].encode(lost)))
        while self._waiting and not self._paused:
            self._send(self._waiting.popleft())

    def data_received(self, data: bytes) -> None:
        """Serve requests, and send all immediate replies in one write."""
        self._receiving = True
        try:
            for number, identity, body in self._inbox.take(data):
                self._serve(number, identity, body)
        finally:
            self._receiving = False
            self._flush()
        self._driver.catch_up()  # a long poll may wait for the blocks of a deferred insertion

    # Requests

    def _serve(self, number: int, identity: int, body: bytes) -> None:
        try:
            request = request_codec(number).decode(body)
            handler = self._handlers.get(REQUESTS[number], self._driver.apply)
            reply = handler(request)
        except Exception as error:  # noqa: BLE001  # a bug must not stop the node
            self._answer_error(identity, error)
            return
        if hasattr(reply, "__await__"):  # much faster than `isinstance` with the ABC
            task = asyncio.ensure_future(self._serve_later(number, identity, cast("Any", reply)))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        elif identity:
            self.answer(number, identity, reply)

    async def _serve_later(self, number: int, identity: int, reply: Awaitable[object]) -> None:
        try:
            value = await reply
        except Exception as error:  # noqa: BLE001  # as above
            self._answer_error(identity, error)
        else:
            self.answer(number, identity, value)

    def _answer_error(self, identity: int, error: Exception) -> None:
        if not isinstance(error, KvorumError):
            _LOG.error("IPC request failed", exc_info=error)
            error = InternalError("internal error; see the node's log")
        self._send(frame(MessageKind.ERROR, identity, ERROR.encode(error)))

    def apply_namespace(self, event: ApplyNamespace) -> bool:
        """Apply a namespace record, and send it to the control process if it changed."""
        changed = self._driver.apply(event)
        record = self._driver.engine.namespace(event.record.id)
        if changed and record is not None:
            self._send_namespace(record)
        return changed

    def _send_namespace(self, record: NamespaceRecord) -> None:
        self._send(frame(MessageKind.NAMESPACE, 0, CODECS[MessageKind.NAMESPACE].encode(record)))

    def _send(self, message: bytes) -> None:
        self._out.append(message)
        if not self._receiving:
            self._flush()

    def _send_soon(self, effect: _SentEffect) -> None:
        """Batch an effect, deferring its encoding until after the client's response."""
        if not self._out and not self._receiving:
            asyncio.get_running_loop().call_later(BATCH_MS / 1000, self._flush)
        self._out.append(effect)
        if len(self._out) >= BATCH_MAX and not self._receiving:
            self._flush()

    def _flush(self) -> None:
        out, self._out = self._out, []
        if out and self._transport is not None:
            self._transport.write(b"".join([_packed(list(run)) for _, run in groupby(out, type)]))


def _packed(messages: list[Any]) -> bytes:
    """Return the frames of effects of one type, or join frames."""
    if isinstance(messages[0], bytes):
        return b"".join(messages)
    kind = _KINDS[type(messages[0])]
    values = [messages] if kind is MessageKind.REPLICATE else messages
    return b"".join([frame(kind, 0, CODECS[kind].encode(value)) for value in values])
