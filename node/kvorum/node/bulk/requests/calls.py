"""Serves CALL: relays a gRPC method's messages between a connection and the control process.

The messages are opaque here. A call keeps its slots until the handler, the receiver and the outbox
have all finished with them, so that no call can see the bytes of another.
"""

from __future__ import annotations

import heapq
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum.core.errors import (
    InvalidArgumentError,
    OverloadedError,
    PermissionDeniedError,
    ProtocolVersionError,
    TooLargeError,
)
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame, Payload
from kvorum.node.bulk.context import ServerContext
from kvorum.node.bulk.limits import RETRY_AFTER_S
from kvorum.node.bulk.role import error_frame, reply
from kvorum.node.bulk.shm import shared_file
from kvorum.node.ipc.calls import (
    AREA_BYTES,
    AREA_NUMBER,
    CALLS_MAX,
    HOST_CALLS_MAX,
    HOST_MESSAGE_BYTES_MAX,
    CallInput,
    CallMessage,
    CallOutput,
    CallStart,
    slot_offset,
    uses_slot,
)
from kvorum.node.ipc.forwarded_put import AREA
from kvorum.wire.frames.calls import (
    CALLS_FIELD,
    HOST_METHODS,
    MESSAGE_BYTES_MAX,
    PEER_METHODS,
    WINDOW,
    parse_call,
)
from kvorum.wire.frames.header import HEADER_BYTES, LAST, QUIET, Header, Opcode

_CALL: Final = int(Opcode.CALL)


@dataclass(slots=True)
class _Call:
    """A call in progress.

    Attributes:
        respond: sends the handler's output to the caller.
        users: the handler, receivers and frames that use its slots.
        received: messages from the caller.
        acknowledged: how many of them the handler has finished.
        is_started: whether the control process knows of it.
        is_closed: whether the caller has sent its last message.
    """

    number: int
    request_id: int
    respond: Callable[[_Call, CallOutput], None]
    users: int = 0
    received: int = 0
    acknowledged: int = 0
    is_started: bool = False
    is_closed: bool = False


class CallRelay:
    """The calls of all connections. The call area's descriptor is sent over `fd_socket`.

    A host node passes no socket.

    Attributes:
        is_host: whether it serves `HOST_METHODS`, or else the others.
        message_bytes_max: the limit of a request.
        area: the slots of all calls. Pages are allocated when they are first used.
        send: transmits an event to the control process.
    """

    def __init__(self, fd_socket: socket.socket | None, send: Callable[[CallInput], None]) -> None:
        self.send = send
        self.is_host = fd_socket is None
        self.message_bytes_max = HOST_MESSAGE_BYTES_MAX if self.is_host else MESSAGE_BYTES_MAX
        self.area = memoryview(b"")
        if fd_socket is not None:
            self._share_area(fd_socket)
        self._calls: dict[int, _Call] = {}
        count = self._calls_max = HOST_CALLS_MAX if self.is_host else CALLS_MAX
        # Of tenants, and of members. The lowest number is reused first, so few pages are touched.
        self._free = (list(range(count)), list(range(count, 2 * count)))

    def _share_area(self, fd_socket: socket.socket) -> None:
        descriptor, self.area = shared_file("kvorum-calls", AREA_BYTES, writable=True)
        try:
            socket.send_fds(fd_socket, [AREA.pack(AREA_NUMBER)], [descriptor])
        finally:
            os.close(descriptor)

    def __len__(self) -> int:
        return len(self._calls)

    def open(
        self, request_id: int, respond: Callable[[_Call, CallOutput], None], *, is_peer: bool
    ) -> _Call:
        """Allocate a call; raise `OverloadedError` if there are too many."""
        if not self._free[is_peer]:
            raise OverloadedError(
                f"too many calls in progress: {self._calls_max}",
                field=CALLS_FIELD,
                limit=f"{self._calls_max} at once",
                retry_after_s=RETRY_AFTER_S,
            )
        number = heapq.heappop(self._free[is_peer])
        call = self._calls[number] = _Call(number, request_id, respond)
        return call

    def release(self, call: _Call) -> None:
        """Remove one user of a call's slots, and free them after the last."""
        call.users -= 1
        if not call.users:
            del self._calls[call.number]
            heapq.heappush(self._free[call.number >= self._calls_max], call.number)

    def respond(self, output: CallOutput) -> None:
        """Pass a handler's output to its connection."""
        call = self._calls[output.call]
        call.respond(call, output)
        if output.is_last:
            self.release(call)


class ConnectionCalls:
    """The calls of one connection, one at a time. `push` sends a frame on it."""

    def __init__(
        self, context: ServerContext, relay: CallRelay, push: Callable[[OutgoingFrame], None]
    ) -> None:
        self._context = context
        self._relay = relay
        self._push = push
        self._call: _Call | None = None

    def receive(self, header: Header, body: bytes, *, is_peer: bool) -> Job | None:
        """Handle a CALL frame, or return the job that does so if it has payload."""
        job = self._receive(header, body, is_peer=is_peer)
        if header.payload_bytes:
            return job
        next(job, None)  # it has nothing to wait for
        return None

    def _receive(self, header: Header, body: bytes, *, is_peer: bool) -> Job:
        size = header.payload_bytes
        self._context.counters.call_bytes_in += HEADER_BYTES + len(body) + size
        self._check_frame(header, opens=bool(body))
        start = self._open(header, body, is_peer=is_peer) if body else None
        call = self._call
        if call is None:  # it ended while the caller was still sending
            return
        area = self._relay.area
        offset = slot_offset(call.number, call.received) if uses_slot(area, size) else 0
        target = area[offset : offset + size] if offset else memoryview(bytearray(size))
        call.users += 1
        call.received += header.count
        call.is_closed = bool(header.flags & LAST)
        try:
            if size:
                yield Payload(size, (target,))
            if call is self._call:
                message = CallMessage(offset, size) if offset else CallMessage(inline=bytes(target))
                self._forward(call, start, message if header.count else None, header.flags)
        except GeneratorExit:
            self.close()  # the call must not miss a message
            raise
        finally:
            self._relay.release(call)

    def close(self) -> None:
        """Cancel the call in progress."""
        call, self._call = self._call, None
        if call is not None and call.is_started:
            self._relay.send(CallInput(call.number, is_cancelled=True))

    def _check_frame(self, header: Header, *, opens: bool) -> None:
        """Reject an invalid frame. It cancels its call, which must not miss a message."""
        call = self._call
        try:
            _check_message(header, self._relay.message_bytes_max)
            if call is not None:
                _check_order(call, header, opens=opens)
        except InvalidArgumentError:
            self.close()
            raise

    def _open(self, header: Header, body: bytes, *, is_peer: bool) -> CallStart:
        method, authorization = parse_call(body)
        if (method in HOST_METHODS) != self._relay.is_host:
            raise ProtocolVersionError(f"this node does not serve {method.name}", field="method")
        if (method in PEER_METHODS) != is_peer:
            raise PermissionDeniedError(
                f"the session is not valid for {method.name}",
                field="session",
                hint=f"open it with {'a tenant' if is_peer else 'the peer'} token",
            )
        self._call = self._relay.open(header.request_id, self._respond, is_peer=is_peer)
        return CallStart(int(method), authorization, header.deadline_ms)

    def _forward(
        self, call: _Call, start: CallStart | None, message: CallMessage | None, flags: int
    ) -> None:
        if start is not None:
            call.is_started = True
            call.users += 1  # until the handler's last output
        is_quiet = bool(flags & QUIET)
        self._relay.send(CallInput(call.number, start, message, is_quiet, call.is_closed))

    def _respond(self, call: _Call, output: CallOutput) -> None:
        if call is not self._call:
            return
        call.acknowledged += output.acknowledged
        if output.is_last:
            self._call = None
        if output.error is None:
            data = self._frame(call, output)
        else:
            data = error_frame(self._context.role, call.request_id, output.error)
        self._context.counters.call_bytes_out += len(data)
        call.users += 1
        self._push(OutgoingFrame(data, on_done=partial(self._sent, call, output)))

    def _frame(self, call: _Call, output: CallOutput) -> bytes | memoryview:
        message = output.message or CallMessage()
        head = reply(
            self._context.role,
            _CALL,
            call.request_id,
            is_last=output.is_last,
            handle=output.acknowledged,
            count=int(output.message is not None),
            payload_bytes=message.size or len(message.inline),
        )
        if not message.size:
            return head + message.inline
        frame = self._relay.area[message.offset - len(head) : message.offset + message.size]
        frame[: len(head)] = head
        return frame

    def _sent(self, call: _Call, output: CallOutput) -> None:
        if call is self._call and not output.acknowledged:
            self._relay.send(CallInput(call.number, is_sent=True))
        self._relay.release(call)


def _check_message(header: Header, bytes_max: int) -> None:
    if header.count > 1 or not (header.count or header.flags & LAST):
        raise InvalidArgumentError(
            f"the frame has {header.count} messages", field="header.count", limit="1; 0 with LAST"
        )
    if header.payload_bytes > bytes_max * header.count:
        raise TooLargeError(
            f"the message has {header.payload_bytes} bytes",
            field="header.payload_bytes",
            limit=f"{bytes_max * header.count} bytes",
        )


def _check_order(call: _Call, header: Header, *, opens: bool) -> None:
    if opens or call.is_closed:
        raise InvalidArgumentError(
            f"call {call.request_id} has not ended", field="header", limit="one call at a time"
        )
    if call.received + header.count - call.acknowledged > WINDOW:
        raise InvalidArgumentError(
            "too many unacknowledged messages", field="header.count", limit=f"{WINDOW} messages"
        )
