"""One client connection: runs the jobs of its requests, and enforces their limits and deadlines.

Its channel delivers whole requests and takes whole responses. Closing at any point immediately
releases everything that the client held.
"""

from __future__ import annotations

import asyncio
import logging
import select
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Final

from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    UnauthenticatedError,
)
from kvorum.core.pacing.backoff import Backoff
from kvorum.node.bulk.connections.deliveries import UNDELIVERED_BYTES_MAX, Deliveries
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame, Payload, Step
from kvorum.node.bulk.connections.listeners import limit_unsent_bytes
from kvorum.node.bulk.context import ServerContext
from kvorum.node.bulk.limits import RETRY_AFTER_S
from kvorum.node.bulk.requests.calls import CallRelay, ConnectionCalls
from kvorum.node.bulk.requests.handler import RequestHandler
from kvorum.node.bulk.requests.strong_put import StrongPutForwarder
from kvorum.node.bulk.role import error_frame
from kvorum.v1.zone_traffic import counter_names
from kvorum.wire.frames.calls import CALLS_FIELD
from kvorum.wire.frames.header import Header, Opcode, parse_frame
from kvorum.wire.stream import RawFrame, Stream

_LOG: Final = logging.getLogger(__name__)

CLOSE_GRACE_S: Final = 1.0
_POLL_S_MIN: Final = 0.005
_POLL_S_MAX: Final = 0.1
_POLL_HANGUP: Final = getattr(select, "POLLRDHUP", select.POLLHUP)  # POLLRDHUP is Linux-only
_HANGUP_CHECK_S: Final = 0.02
"""Interval between hang-up checks; far shorter than any client's write timeout."""
_PULL_UNSENT_BYTES: Final = 2 << 20
"""Unsent bytes in a member's socket. More of them save wake-ups, and members are few."""

_CALL: Final = int(Opcode.CALL)  # an enum member lookup costs 0.3 µs
_CANCEL: Final = int(Opcode.CANCEL)
_PULL: Final = int(Opcode.PULL)


@dataclass(slots=True, eq=False)
class _Request:
    """A request whose job has not ended. It is in at most one place: running, queued or waiting.

    Attributes:
        payload_bytes: the part of its payload that the job has not asked for yet.
        future: what it waits for, if that is not its payload.
    """

    header: Header
    job: Job
    started_s: float
    deadline_s: float
    payload_bytes: int
    future: object = None


class ServerConnection:
    """Serves a connected stream; `on_close` is called once when it ends.

    With `copies`, the peer never gets to see the arena itself: no `sendfile` or shared memory.

    The request that owns the incoming payload, `_reader`, runs whenever it can, because a client
    may not read until it has sent. The others take turns, one frame each, when the previous frame
    is sent. So a client that does not read holds the grants of few frames.
    """

    def __init__(
        self,
        context: ServerContext,
        stream: Stream,
        forwarder: StrongPutForwarder | None,
        relay: CallRelay | None,
        on_close: Callable[[ServerConnection], None],
        *,
        copies: bool,
    ) -> None:
        self._context = context
        self._socket = stream.socket
        self._on_close = on_close
        self.copies = copies
        is_unix = self._socket.family == socket.AF_UNIX
        calls = None if relay is None else ConnectionCalls(context, relay, self._push)
        self._handler = RequestHandler(context, forwarder, calls, shares=is_unix and not copies)
        self.channel = context.reactor.add(stream, self, copies=copies)
        pins = None if is_unix or copies else context.pins
        self._deliveries = Deliveries(self.channel, context.end_read, pins)
        self._requests: list[_Request] = []
        self._queue: deque[_Request] = deque()
        self._reader: _Request | None = None
        self._is_turn_scheduled = False
        self._delivery_backoff = Backoff(_POLL_S_MIN, _POLL_S_MAX)
        self._is_polling_delivery = False
        self._is_puller = False
        self._hangup_check_s = 0.0
        self._opened_s = self._progress_s = self._running_s(monotonic())
        self._moved_bytes = 0
        self._close_at_s: float | None = None  # set by a fatal error
        self._is_closed = False

    def zone_bytes(self) -> dict[str, int]:
        """Return the bytes exchanged so far by counter name; none for a caller in this zone."""
        session = self._handler.session
        if session is None or not session.zone:
            return {}
        sent, received = counter_names(session.zone)
        return {sent: self.channel.sent_bytes, received: self.channel.received_bytes}

    def on_event(self, frame: RawFrame | None = None) -> None:
        """Serve a request if there is one, and continue whatever can continue."""
        if self._is_closed:
            return
        try:
            if frame is None:
                self._continue()
            elif self._close_at_s is None:
                self._serve(*frame)
        except (OSError, EOFError) as error:
            _LOG.debug("connection lost: %s", error)
            self.close()
        except KvorumError as error:
            self._fail(error)
        except Exception:  # noqa: BLE001  # a bug must not stop the node
            _LOG.exception("connection failed")
            self._fail(InternalError("internal error; see the node's log"))

    # New requests

    def _serve(self, head: bytes, body: bytes) -> None:
        started_s = monotonic()
        context, deliveries = self._context, self._deliveries
        read_bytes = self.channel.sent_bytes
        header = parse_frame(head, body)
        context.counters.frames_in += 1
        try:
            response = self._handler.handle(header, body)
            if type(response) is bytes:
                self.channel.send(response)
                context.counters.frames_out += 1
                context.observe(header.opcode, started_s)
            elif type(response) is OutgoingFrame:
                self._send(response)
            elif response is not None:
                self._start(header, response, started_s)  # type: ignore[arg-type]  # a job
            elif header.opcode == _CANCEL:
                self._cancel(header.request_id)
        except UnauthenticatedError:
            raise
        except KvorumError as error:
            self._refuse(header, error, started_s)
            if header.payload_bytes:
                self.channel.discard(header.payload_bytes)
        if deliveries.undelivered or deliveries.pinned:
            deliveries.release_delivered(read_bytes)
            self._await_delivery()
        if self._queue:
            self._schedule_turn()

    def _start(self, header: Header, job: Job, started_s: float) -> None:
        # Calls have limits of their own, and must not miss a message.
        if self._requests and header.opcode != _CALL:
            self._check_admission(header.request_id)
        if header.opcode == _PULL and not self._is_puller:
            self._is_puller = True
            limit_unsent_bytes(self._socket, _PULL_UNSENT_BYTES)
        limit_s = self._context.settings.call_s_max
        if 0 < header.deadline_ms < 1000 * limit_s:
            limit_s = header.deadline_ms / 1000
        request = _Request(header, job, started_s, started_s + limit_s, header.payload_bytes)
        self._requests.append(request)
        if header.payload_bytes:
            self._reader = request
        elif self._queue or not self._may_take_turn():
            self._queue.append(request)
            return
        self._run(request, started_s)

    def _check_admission(self, request_id: int) -> None:
        if any(request.header.request_id == request_id for request in self._requests):
            raise InvalidArgumentError(
                f"request id {request_id} is already in use",
                field="header.request_id",
                limit="unique among the requests in progress",
            )
        limit = self._context.settings.requests_max
        if len(self._requests) >= limit:
            raise OverloadedError(
                f"too many requests in progress: {len(self._requests)}",
                field="bulk.requests_max",
                limit=f"{limit} per connection",
                retry_after_s=RETRY_AFTER_S,
            )

    def _cancel(self, request_id: int) -> None:
        for request in self._requests:
            if request.header.request_id == request_id:
                self._abort(
                    request, DeadlineError("request cancelled by the client", field="cancel")
                )
                return

    # Jobs

    def _continue(self) -> None:
        """Run what has become possible: the reader, and one turn of another request."""
        channel = self.channel
        if channel.error is not None:
            # Raising it would tie this connection into a cycle, until the next full collection.
            _LOG.debug("connection lost: %s", channel.error)
            self.close()
            return
        self._is_turn_scheduled = False
        reader = self._reader
        if reader is not None and reader.future is None and not channel.is_receiving:
            self._run(reader, monotonic())
        self._deliveries.release_sent()
        # The next frame comes first, because the peer may be waiting for it.
        has_run = self._take_turn()
        if self._deliveries.undelivered and self._deliveries.release_delivered():
            self._delivery_backoff.reset()
        if (has_run or self._take_turn()) and self._queue:
            self._schedule_turn()
        if self._deliveries.undelivered:
            self._await_delivery()

    def _take_turn(self) -> bool:
        """Run the next queued request if it may; return whether it did."""
        if not self._queue or not self._may_take_turn():
            return False
        self._run(self._queue.popleft(), monotonic())
        return True

    def _may_take_turn(self) -> bool:
        """If not, an event of the channel or a delivery poll follows."""
        if self.channel.is_sending:
            return False
        undelivered_bytes = self._deliveries.undelivered_bytes
        if not undelivered_bytes:
            return True
        return undelivered_bytes <= UNDELIVERED_BYTES_MAX and not self._handler.is_tight()

    def _schedule_turn(self) -> None:
        if not self._is_turn_scheduled and (self._reader is not None or self._may_take_turn()):
            self._is_turn_scheduled = True
            self._context.loop.call_soon(self._context.run_turn, self.on_event)

    def _run(self, request: _Request, now_s: float) -> None:
        """Run a job until it waits, gives up its turn, sends a frame or ends."""
        if now_s >= self._hangup_check_s:
            self._check_peer(now_s)
        if now_s >= request.deadline_s:
            self._abort(request, _deadline_error())
            return
        try:
            step = next(request.job)
            while type(step) is Payload:
                if not self._receive(request, step):
                    return
                step = next(request.job)
        except StopIteration:
            self._end(request)
            return
        except KvorumError as error:
            self._abort(request, error)
            return
        if type(step) is OutgoingFrame and step.is_last:
            self._send(step)
            self._end(request)
            self._context.observe(request.header.opcode, request.started_s)
        else:
            self._suspend(request, step)

    def _suspend(self, request: _Request, step: Step) -> None:
        if request is self._reader and not request.payload_bytes:
            self._reader = None
        if isinstance(step, asyncio.Future):
            request.future = step
            step.add_done_callback(partial(self._on_future, request))
            return
        if isinstance(step, OutgoingFrame):
            self._send(step)
        if request is not self._reader:
            self._queue.append(request)
        self._schedule_turn()

    def _receive(self, request: _Request, payload: Payload) -> bool:
        """Return whether the bytes are there already."""
        request.payload_bytes -= payload.size
        if payload.targets:
            return self.channel.receive(payload.targets, payload.sums)
        return self.channel.discard(payload.size)

    def _on_future(self, request: _Request, future: object) -> None:
        if request.future is future:
            request.future = None
            if request is not self._reader:
                self._queue.append(request)
            self._context.run_turn(self.on_event)

    def _check_peer(self, now_s: float) -> None:
        """Raise `ConnectionResetError` if a writer has closed, even with unread data pending.

        After a pause, a node may find writes whose clients have long failed over to another
        replica. Applying them now would undo later deletes or overwrites.
        """
        if not self._handler.handles:  # only a client with an open namespace can write
            return
        self._hangup_check_s = now_s + _HANGUP_CHECK_S
        poll = select.poll()
        poll.register(self._socket, _POLL_HANGUP)
        if poll.poll(0):
            raise ConnectionResetError("peer closed the connection")

    def _abort(self, request: _Request, error: KvorumError) -> None:
        if request in self._queue:
            self._queue.remove(request)
        self._end(request)
        self._refuse(request.header, error, request.started_s)

    def _end(self, request: _Request) -> None:
        if request is self._reader:
            self._reader = None
            if request.payload_bytes or self.channel.is_receiving:
                self.channel.discard(request.payload_bytes)  # before the job frees the targets
        self._requests.remove(request)
        request.future = None
        request.job.close()

    # Responses

    def _send(self, frame: OutgoingFrame) -> None:
        self._deliveries.send(frame)
        self._context.counters.frames_out += 1 + len(frame.earlier)

    def _push(self, frame: OutgoingFrame) -> None:
        """Send a frame that belongs to no job."""
        self._send(frame)
        self._deliveries.release_sent()

    def _refuse(self, header: Header, error: KvorumError, started_s: float) -> None:
        context = self._context
        if error.field != CALLS_FIELD:  # gRPC serves such a call, so it is no sign of overload
            context.counters.failed(error)
            context.counters.overloaded += isinstance(error, OverloadedError)
        self._send(OutgoingFrame(error_frame(context.role, header.request_id, error)))
        context.observe(header.opcode, started_s)

    def _await_delivery(self) -> None:
        """Poll with backoff whether sent frames are delivered, for which there is no event."""
        if self._is_polling_delivery or not self._deliveries.undelivered or self.channel.is_sending:
            return
        if self._queue or not self._is_puller:  # a puller sends a frame when it has read a response
            self._is_polling_delivery = True
            self._context.loop.call_later(self._delivery_backoff.next_s(), self._poll_delivery)

    def _poll_delivery(self) -> None:
        self._is_polling_delivery = False
        self.on_event()

    # Timeouts and closing

    def check(self, now_s: float, now_ms: int) -> None:
        """Enforce timeouts; called a few times per second with the time of `time.monotonic`."""
        session, settings = self._handler.session, self._context.settings
        if self._close_at_s is not None:
            if now_s >= self._close_at_s:
                self.close()
        elif session is None:
            if self._running_s(now_s) - self._opened_s > settings.auth_s:
                self._drop("authentication timeout")
        elif now_ms >= session.expires_ms:
            self._fail(UnauthenticatedError("session expired", field="session"))
        elif not self._is_idle():
            self._check_transfers(now_s, now_ms)

    def _is_idle(self) -> bool:
        """Return whether nothing can time out. A host has hundreds of such connections."""
        is_moving = self.channel.is_within_frame or self.channel.is_sending
        is_holding = self._handler.views or self._deliveries.undelivered or self._deliveries.pinned
        return not (is_moving or is_holding or self._requests)

    def _check_transfers(self, now_s: float, now_ms: int) -> None:
        if self._is_stalled(self._running_s(now_s), self._context.settings.stall_s):
            self._drop("stalled")
            return
        if self._handler.views is not None:
            self._handler.views.expire(now_ms)
        self._deliveries.expire()
        self._deliveries.release_delivered()
        for request in [one for one in self._requests if now_s >= one.deadline_s]:
            self._abort(request, _deadline_error())

    def _running_s(self, now_s: float) -> float:
        """Leave out this process's stalls, during which no peer can make progress."""
        return now_s - self._context.driver.clock.stalled_ms() / 1000

    def _is_stalled(self, now_s: float, stall_s: float) -> bool:
        moved_bytes = self.channel.sent_bytes + self.channel.received_bytes
        if moved_bytes != self._moved_bytes or not self.channel.is_within_frame:
            self._moved_bytes, self._progress_s = moved_bytes, now_s
        return self._deliveries.is_stuck(now_s, stall_s) or now_s - self._progress_s > stall_s

    def _drop(self, why: str) -> None:
        _LOG.debug("connection dropped: %s", why)
        self._context.counters.cut_off += 1
        self.close()

    def _fail(self, error: KvorumError) -> None:
        """Send a fatal error, then close the connection."""
        if self._is_closed or self._close_at_s is not None:
            self.close()
            return
        self._close_at_s = monotonic() + CLOSE_GRACE_S
        self._context.counters.failed(error)
        self._send(OutgoingFrame(error_frame(self._context.role, 0, error, is_fatal=True)))
        self.channel.finish()
        self._release()

    def _release(self) -> None:
        """Close all jobs, once the channel no longer writes to their memory."""
        self._reader = None
        self._queue.clear()
        while self._requests:
            self._end(self._requests[0])
        self._handler.close()

    def close(self) -> None:
        """Close the connection and release everything that its client held."""
        if self._is_closed:
            return
        self._is_closed = True
        self.channel.close()
        self._release()
        self._deliveries.close()
        self._on_close(self)


def _deadline_error() -> DeadlineError:
    return DeadlineError("request deadline exceeded", field="header.deadline_ms")
