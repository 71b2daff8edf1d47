"""One client connection: receives frames, schedules its requests and sends responses.

Work per event-loop turn is bounded, so that connections share the loop fairly. The socket is used
directly, not through an asyncio transport, to allow scatter reads and `sendfile`; the latter costs
0.07 to 0.16 CPU seconds per GB instead of 0.17 to 0.29.
Closing at any point immediately releases everything that the client held.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from time import perf_counter, thread_time_ns
from typing import Final

from kvorum.core.errors import (
    InternalError,
    KvorumError,
    OverloadedError,
    UnauthenticatedError,
)
from kvorum.core.histogram import Histogram
from kvorum.core.pacing.backoff import Backoff
from kvorum.node.bulk.calls import CallReceiver, CallRelay, ConnectionCalls
from kvorum.node.bulk.channel import BUFFER_BYTES, Channel, Inbox, SocketWatcher
from kvorum.node.bulk.context import TURNS_PER_SAMPLE, ServerContext
from kvorum.node.bulk.get import Job
from kvorum.node.bulk.handler import RequestHandler, Response
from kvorum.node.bulk.io_threads import (
    LONG_BYTES_MIN,
    TRANSFER_BYTES_MAX,
    TRANSFER_S,
    Result,
    take,
)
from kvorum.node.bulk.outbox import STEP_BYTES, Outbox, OutgoingFrame
from kvorum.node.bulk.put import DiscardReceiver, PayloadReceiver, PutReceiver, fill
from kvorum.node.bulk.role import error_frame, reply
from kvorum.node.bulk.scheduler import Request, RequestScheduler
from kvorum.node.bulk.strong_put import StrongPutForwarder, StrongPutReceiver
from kvorum.v1 import bulk
from kvorum.v1.bulk.calls import CALLS_FIELD
from kvorum.v1.zone_traffic import counter_names

_POLL_S_MIN: Final = 0.005
_POLL_S_MAX: Final = 0.1
_LOG: Final = logging.getLogger(__name__)

_AUTH: Final = int(bulk.Opcode.AUTH)
_PUT: Final = int(bulk.Opcode.PUT)
_PULL: Final = int(bulk.Opcode.PULL)
_CANCEL: Final = int(bulk.Opcode.CANCEL)  # an enum member lookup costs 0.3 µs
FRAMES_PER_TURN: Final = 64
WAITING_BYTES_MAX: Final = 1 << 20
CLOSE_GRACE_S: Final = 1.0


class AckPoller:
    """Polls, with backoff, whether sent bytes have reached the peer.

    `poll` returns whether there was progress; `then` runs after each poll.
    """

    __slots__ = ("_backoff", "_loop", "_poll", "_then", "_waits")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        poll: Callable[[], bool],
        then: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._poll = poll
        self._then = then
        self._backoff = Backoff(_POLL_S_MIN, _POLL_S_MAX)
        self._waits = False

    def soon(self) -> None:
        """Schedule a poll unless one is pending."""
        if not self._waits:
            self._waits = True
            self._loop.call_later(self._backoff.next_s(), self._on_time)

    def _on_time(self) -> None:
        self._waits = False
        if self._poll():
            self._backoff.reset()
        self._then()


class Connection:
    """The state machine of one connection; `on_close` is called once when it ends."""

    def __init__(
        self,
        context: ServerContext,
        channel: Channel,
        forwarder: StrongPutForwarder | None,
        relay: CallRelay | None,
        on_close: Callable[[Connection], None],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._time = context.loop.time
        self._channel = channel
        self._on_close = on_close
        self._inbox = Inbox()
        self._received_bytes = 0
        pins = context.pins if channel.zero_copy else None
        self._outbox = Outbox(channel, context.end_read, context.counters, pins)
        calls = None if relay is None else ConnectionCalls(context, relay, self._push)
        self._handler = RequestHandler(
            context, forwarder, calls, self._may_begin, shares=channel.shares
        )
        wake = partial(context.loop.call_soon, self._writable)
        self._tasks = RequestScheduler(context.settings.requests_max, wake)
        self._receiver: PayloadReceiver | None = None
        self._put_request: Request | None = None
        self._threads, self._fd = context.io_threads, channel.fileno()
        self._transfer: Result | None = None  # while set, only its thread uses the channel
        self._transfer_s = min(TRANSFER_S, context.settings.stall_s / 4)
        self._timers: dict[int, tuple[Histogram, float]] = {}  # of the requests in `_tasks`
        self._begun_s = self._progress_s = self._time()
        self._close_at_s: float | None = None  # close deadline, set after a fatal error
        self._ack_poller = AckPoller(context.loop, self._reap, self._writable)
        self._closed = self._is_open = self._is_slow = self._is_puller = False
        self._watch = SocketWatcher(self._loop, self._fd, self._readable, self._writable)
        self._watch.read(on=True)

    def zone_bytes(self) -> dict[str, int]:
        """Return the bytes exchanged so far by counter name; none for a caller in this zone."""
        session = self._handler.session
        if session is None or not session.zone:
            return {}
        sent, received = counter_names(session.zone)
        return {sent: self._outbox.sent_bytes, received: self._received_bytes}

    # Receiving

    def _readable(self) -> None:
        self._turn(self._receive, has_request=True)

    def _resume(self) -> None:
        """Process frames that are already buffered."""
        self._turn(self._process_frames)

    def _catch_up(self) -> None:
        """After a pause, process the input that does not make the socket readable."""
        self._process_frames()
        if self._channel.pending():
            self._loop.call_soon(self._readable)

    def _turn(self, work: Callable[[], object], *, has_request: bool = False) -> None:
        """Run one event-loop callback, and sample its CPU time."""
        context = self._context
        began_ns = thread_time_ns() if next(context.timed_turns) else 0
        self._guarded(work)
        if has_request:
            context.end_turn()
        if began_ns:
            context.counters.cpu_us += (thread_time_ns() - began_ns) * TURNS_PER_SAMPLE // 1000

    def _guarded(self, work: Callable[[], object]) -> None:
        if self._closed:
            return
        if self._transfer is not None:
            self._watch.pause()  # only now, because a send rarely has an event meanwhile
            return
        try:
            if self._handler.handles:  # only a client with an open namespace can write
                self._watch.check_peer()
            work()
            if self._transfer is None and not self._is_idle():
                self._send()
            if self._outbox.needs_reap:
                self._outbox.reap()
        except BlockingIOError:
            self._watch.write(on=True)  # the handshake needs to send
        except OSError as error:
            _LOG.debug("connection lost: %s", error)
            self.close()
        except KvorumError as error:
            self._fail(error)
        except Exception:  # noqa: BLE001  # a bug must not stop the node
            _LOG.exception("connection failed")
            self._fail(InternalError("internal error; see the node's log"))

    def _receive(self) -> None:
        channel = self._channel
        self._is_open = self._is_open or channel.handshake()
        budget = STEP_BYTES + BUFFER_BYTES  # 1 MiB of payload plus its frame
        while self._is_open and budget > 0 and self._watch.reads:
            try:
                count = self._receive_some(budget)
            except BlockingIOError:
                return
            if not count:
                break  # yield; the loop calls again while the socket is readable
            budget -= count
            if self._receiver is None and not channel.pending():
                return  # probably drained; saves a system call
        if self._watch.reads and self._transfer is None and channel.pending():
            self._loop.call_soon(self._readable)

    def _receive_some(self, budget: int) -> int:
        """Receive and process up to `budget` bytes; return their number, or 0 to yield."""
        receiver, receive = self._receiver, self._channel.receive
        if receiver is None:
            space = self._inbox.free_space() if self._close_at_s is None else self._context.scratch
            return self._received(receive((space,)))
        if self._pause() or not self._inbox.is_empty:
            return 0
        # While a thread receives, nothing can be sent.
        in_thread = not self._outbox.frames and self._wants_thread(receiver.left)
        views, sums = receiver.targets(TRANSFER_BYTES_MAX if in_thread else budget)
        if views and in_thread:
            transfer = partial(receive, views, 0, sums, self._transfer_s, True)
            self._watch.pause()
            self._start_transfer(transfer, self._received)
        elif views:
            return self._received(receive(views, 0, sums))
        return 0

    def _pause(self) -> bool:
        """Stop reading if the receiver has no buffer yet, and return whether that is so."""
        receiver = self._receiver
        is_paused = isinstance(receiver, StrongPutReceiver | PutReceiver) and receiver.is_paused
        if is_paused:
            self._watch.read(on=False)  # `_send` resumes reading
        return is_paused

    def _received(self, count: int) -> int:
        if not count:
            raise ConnectionResetError("peer closed the connection")
        self._progress_s = self._time()
        self._context.counters.bytes_in += count
        self._received_bytes += count
        if self._receiver is not None:
            self._payload(self._receiver, count)
        elif self._close_at_s is None:
            self._inbox.advance(count)
            self._process_frames()
        return count

    def _process_frames(self) -> None:
        """Process at most `FRAMES_PER_TURN` complete frames."""
        inbox = self._inbox
        for _ in range(FRAMES_PER_TURN):
            if self._closed or self._close_at_s is not None:
                return
            if self._outbox.waiting_bytes > WAITING_BYTES_MAX:
                self._watch.read(on=False)  # backpressure; `_send` resumes reading
                return
            if self._receiver is None:
                arrived = inbox.next()
                if arrived is None:
                    inbox.skip(0)
                    return
                self._handle(*arrived)
            receiver = self._receiver
            if receiver is not None:
                inbox.skip(fill(receiver, inbox.peek()))
                if receiver.left:
                    if not inbox.is_empty and not self._pause():
                        self._loop.call_soon(self._resume)
                    return
                self._finish_payload(receiver)
            if inbox.is_empty:
                inbox.skip(0)
                return
        self._loop.call_soon(self._resume)

    def _handle(self, header: bulk.Header, body: memoryview) -> None:
        started_s = perf_counter()
        self._context.counters.frames_in += 1
        if self._outbox.has_unacked or self._outbox.has_pins:
            self._outbox.on_peer_frame()
        try:
            if header.opcode == _CANCEL:
                self._tasks.cancel(header.request_id)
                return
            self._check_caller(header)
            answer = self._handler.handle(header, body)
            if header.opcode == _PULL and not self._is_puller:
                self._is_puller = True
                self._channel.widen_send_queue()
            self._start(header, answer)
        except KvorumError as error:
            if isinstance(error, UnauthenticatedError):
                raise
            self._refuse(header.request_id, error)
            if header.payload_bytes:
                self._receiver = DiscardReceiver(header.payload_bytes, self._context.scratch)
        durations = self._context.durations.get(header.opcode)
        if durations is None:
            return
        if header.request_id in self._tasks:
            self._timers.setdefault(header.request_id, (durations, started_s))
        else:
            durations.observe(perf_counter() - started_s)

    def _stop_timer(self, request_id: int) -> None:
        if (timer := self._timers.pop(request_id, None)) is not None:
            durations, started_s = timer
            durations.observe(perf_counter() - started_s)

    def _check_caller(self, header: bulk.Header) -> None:
        session = self._handler.session
        if session is not None:
            session.check(self._context.driver.clock.now_ms())
        elif header.opcode != _AUTH:
            raise UnauthenticatedError(
                f"expected AUTH as the first frame, got opcode {header.opcode}",
                field="header.opcode",
            )

    def _start(self, header: bulk.Header, answer: Response) -> None:
        if answer is None:
            return
        if isinstance(answer, bytes):
            self._outbox.send_now(answer)
        elif isinstance(answer, OutgoingFrame):
            self._outbox.push(answer)
        elif isinstance(answer, PutReceiver):
            task = self._task(header, None)
            self._tasks.add(task)
            self._receiver, self._put_request = answer, task
            answer.wake = self._tasks.wake
        elif isinstance(answer, CallReceiver | DiscardReceiver):
            self._receiver = answer
        elif isinstance(answer, StrongPutReceiver):
            self._tasks.add(self._task(header, answer.job))
            self._receiver, answer.wake = answer, self._tasks.wake
        elif self._may_begin():
            self._begin(header, answer)
        else:
            self._tasks.add(self._task(header, answer))

    def _may_begin(self) -> bool:
        """Whether a request can run immediately, with no earlier request or response pending."""
        return not (
            self._tasks or self._outbox.frames or self._outbox.is_congested(self._handler.is_tight)
        )

    def _begin(self, header: bulk.Header, job: Job) -> None:
        """Run a job's first step inline, which often completes it."""
        made = next(job)
        if isinstance(made, OutgoingFrame) and made.is_last:
            self._outbox.push(made)
            return
        frame = self._tasks.resume(self._task(header, job), made)
        if frame is not None:
            self._outbox.push(frame)

    def _task(self, header: bulk.Header, job: Job | None) -> Request:
        limit_s = self._context.settings.call_s_max
        wanted_s = header.deadline_ms / 1000 if header.deadline_ms else limit_s
        return Request(header.request_id, self._time() + min(wanted_s, limit_s), job)

    def _payload(self, receiver: PayloadReceiver, count: int) -> None:
        receiver.arrived(count)
        if not receiver.left:
            self._finish_payload(receiver)
        elif (
            self._put_request is not None
            and isinstance(receiver, PutReceiver)
            and not receiver.failure
        ):
            try:
                self._put_request.check(self._progress_s)
            except KvorumError as error:
                receiver.fail(error)

    def _finish_payload(self, receiver: PayloadReceiver) -> None:
        task, self._put_request, self._receiver = self._put_request, None, None
        if task is None or not isinstance(receiver, PutReceiver):
            return
        self._tasks.remove(task)
        if receiver.failure is not None:
            self._refuse(task.request_id, receiver.failure)
            self._stop_timer(task.request_id)
            return
        results = receiver.results()
        body = bulk.pack_results(results)
        self._outbox.send_now(
            reply(self._context.role, _PUT, task.request_id, body, count=len(results))
        )
        self._stop_timer(task.request_id)

    # Sending

    def _push(self, frame: OutgoingFrame) -> None:
        """Send a frame that was produced outside this connection's turns."""
        self._outbox.push(frame)
        self._writable()

    def _writable(self) -> None:
        self._turn(self._channel.handshake)

    def _send(self) -> None:
        blocked, budget = False, STEP_BYTES
        sent = self._context.counters.bytes_out
        try:
            while budget > 0 and (self._outbox.frames or self._may_step()):
                if not self._outbox.frames:
                    budget -= STEP_BYTES // 4
                    self._step()
                elif self._wants_send_thread():
                    front = self._outbox.front(TRANSFER_BYTES_MAX)
                    self._start_transfer(
                        partial(self._channel.send, *front, self._transfer_s), self._sent
                    )
                    return
                else:
                    budget = self._outbox.send(budget)
        except BlockingIOError:
            blocked = True
        if self._context.counters.bytes_out != sent:
            self._progress_s = self._time()
        self._watch.write(on=blocked or bool(self._outbox.frames) or self._may_step())
        # A puller sends a frame when it has read a response.
        if self._outbox.has_unacked and (self._tasks or not self._is_puller):
            self._ack_poller.soon()
        if self._close_at_s is not None:
            if not self._outbox.frames:
                self._half_close()
        elif not (
            self._watch.reads or self._outbox.waiting_bytes > WAITING_BYTES_MAX or self._pause()
        ):
            self._watch.read(on=True)
            self._loop.call_soon(self._turn, self._catch_up)

    def _sent(self, count: int) -> None:
        self._outbox.advance(count)
        self._progress_s = self._time()

    def _is_idle(self) -> bool:
        """Whether `_send` has nothing to do, which is the common case."""
        outbox = self._outbox
        if outbox.frames or outbox.has_unacked or self._tasks.ready or self._close_at_s is not None:
            return self._closed
        return self._closed or (self._watch.reads and not self._watch.writes)

    def _may_step(self) -> bool:
        if not self._tasks.ready:
            return False
        if self._outbox.is_congested(self._handler.is_tight):
            self._outbox.reap()
        return not self._outbox.is_congested(self._handler.is_tight)

    def _step(self) -> None:
        request_id, made = self._tasks.step(self._time())
        if isinstance(made, KvorumError):
            self._refuse(request_id, made)
        elif made is not None:
            self._outbox.push(made)
        if request_id not in self._tasks:
            self._stop_timer(request_id)

    def _reap(self) -> bool:
        if self._closed:
            return False
        try:
            progressed = self._outbox.reap()
        except OSError:
            self.close()
            return False
        self._progress_s = self._time() if progressed else self._progress_s
        return progressed

    def _refuse(self, request_id: int, error: KvorumError) -> None:
        if error.field != CALLS_FIELD:  # gRPC serves such a call, so it is no sign of overload
            self._context.counters.failed(error)
            self._context.counters.overloaded += isinstance(error, OverloadedError)
        self._outbox.push(OutgoingFrame(error_frame(self._context.role, request_id, error)))

    # I/O threads

    def _wants_thread(self, size: int) -> bool:
        """After a thread waited without progress, the loop tries next and awaits the socket."""
        was_slow, self._is_slow = self._is_slow, False
        return not was_slow and self._threads.should_use(self._fd, size)

    def _wants_send_thread(self) -> bool:
        """`sendfile` does not copy, so it needs a thread only to wait for the socket."""
        size = self._outbox.front_bytes
        return (self._channel.copies or size >= LONG_BYTES_MIN) and self._wants_thread(size)

    def _start_transfer(self, transfer: Callable[[], int], then: Callable[[int], object]) -> None:
        """Suspend the connection while a thread runs `transfer`; `then` receives its result."""

        def finish() -> None:
            self._transfer = None
            self._watch.resume()
            self._turn(resume)

        def resume() -> None:
            try:
                count = take(result)
            except BlockingIOError:
                self._is_slow = True
            else:
                then(count)
            self._catch_up()  # the callbacks that were due meanwhile did nothing

        self._transfer = result = self._threads.start(transfer, finish)

    # Timeouts and closing

    def check(self, now_s: float, now_ms: int) -> None:
        """Enforce timeouts; called a few times per second."""
        if self._close_at_s is not None:
            if now_s >= self._close_at_s:
                self.close()
            return
        if self._handler.session is None:
            if now_s - self._begun_s > self._context.settings.auth_s:
                self._drop("authentication timeout")
            return
        if self._handler.views is not None:
            self._handler.views.expire(now_ms)
        if now_ms >= self._handler.session.expires_ms and self._transfer is None:
            self._fail(UnauthenticatedError("session expired", field="session"))
            return
        self._tasks.expire(now_s)
        self._outbox.expire()
        stall_s = self._context.settings.stall_s
        waits = self._receiver is not None or self._inbox.begun
        if self._outbox.is_stuck(now_s, stall_s) or (waits and now_s - self._progress_s > stall_s):
            self._drop("stalled")

    def _drop(self, why: str) -> None:
        _LOG.debug("connection dropped: %s", why)
        self._context.counters.cut_off += 1
        self.close()

    def _fail(self, error: KvorumError) -> None:
        """Send a fatal error, then close the connection."""
        if self._closed or self._close_at_s is not None or self._transfer is not None:
            self.close()
            return
        self._close_at_s = self._time() + CLOSE_GRACE_S
        self._release()
        self._context.counters.failed(error)
        self._outbox.push(OutgoingFrame(error_frame(self._context.role, 0, error, is_fatal=True)))
        self._watch.read(on=True)
        self._turn(lambda: None)

    def _half_close(self) -> None:
        """Half-close so that the peer reads the error; closing with unread input would drop it."""
        self._watch.write(on=False)
        self._channel.finish()

    def _release(self) -> None:
        if self._receiver is not None:
            self._receiver.abort()
            self._receiver = None
        self._tasks.close()
        self._handler.close()

    def close(self) -> None:
        """Close the connection and release everything that its client held."""
        if self._closed:
            return
        self._watch.end()
        self._closed = True
        if self._transfer is not None:
            self._channel.interrupt()
            self._transfer.get()  # its thread still uses the socket and the arena
        self._release()
        self._outbox.close()
        self._channel.close()
        self._on_close(self)
