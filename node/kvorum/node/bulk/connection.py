"""One client connection: receives frames, schedules its requests and sends responses.

Work per event-loop turn is bounded, so that connections share the loop fairly. The socket is used
directly, not through an asyncio transport, to allow scatter reads and `sendfile`; the latter costs
0.07 to 0.16 CPU seconds per GB instead of 0.17 to 0.29.
Closing at any point immediately releases everything that the client held.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from kvorum.core.backoff import Backoff
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    UnauthenticatedError,
)
from kvorum.node.bulk.channel import BUFFER_BYTES, Arrived, Channel, Inbox, Watch
from kvorum.node.bulk.context import Plane
from kvorum.node.bulk.fast_path import Prompt
from kvorum.node.bulk.get import Job, Step
from kvorum.node.bulk.handler import Answer, Desk
from kvorum.node.bulk.limits import RETRY_AFTER_S
from kvorum.node.bulk.outbox import STEP_BYTES, Outbox, Outgoing
from kvorum.node.bulk.put import Drain, Incoming, Put, Single, fill
from kvorum.node.bulk.role import refusal, reply
from kvorum.node.bulk.strong_put import Handing
from kvorum.v1 import bulk
from kvorum.v1.bulk import fast_requests

_FIRST_S: Final = 0.005
_LAST_S: Final = 0.1
_LOG: Final = logging.getLogger(__name__)

_AUTH: Final = int(bulk.Opcode.AUTH)
_PUT: Final = int(bulk.Opcode.PUT)
_CANCEL: Final = int(bulk.Opcode.CANCEL)  # an enum member lookup costs 0.3 µs
FRAMES_A_TURN: Final = 64
WAITING_BYTES_MAX: Final = 1 << 20
GOODBYE_S: Final = 1.0
STORES: Final = (Put, Single)


class Settling:
    """Polls, with backoff, whether sent bytes have reached the peer.

    `poll` returns whether there was progress; `then` runs after each poll.
    """

    __slots__ = ("_backoff", "_look", "_loop", "_then", "_waits")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        look: Callable[[], bool],
        then: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._look = look
        self._then = then
        self._backoff = Backoff(_FIRST_S, _LAST_S)
        self._waits = False

    def soon(self) -> None:
        """Schedule a poll unless one is pending."""
        if not self._waits:
            self._waits = True
            self._loop.call_later(self._backoff.next_s(), self._on_time)

    def _on_time(self) -> None:
        self._waits = False
        if self._look():
            self._backoff.reset()
        self._then()


@dataclass(slots=True)
class Task:
    """A request in progress.

    Attributes:
        deadline_s: deadline on the loop's clock.
        job: the generator that serves it; None while its payload is being received.
        waits_for: the future on which it is blocked.
        error: set when it is cancelled.
    """

    request_id: int
    deadline_s: float
    job: Job | None
    waits_for: asyncio.Future[object] | None = None
    error: KvorumError | None = None

    def check(self, now_s: float) -> None:
        """Raise `DeadlineError` if the request was cancelled or timed out."""
        if self.error is not None:
            raise self.error
        if now_s >= self.deadline_s:
            raise DeadlineError("request deadline exceeded", field="header.deadline_ms")


@dataclass(slots=True)
class Tasks:
    """Runs up to `limit` requests of one connection round-robin.

    `wake` is called when a blocked request becomes runnable.
    """

    limit: int
    wake: Callable[[], object]
    _tasks: dict[int, Task] = field(default_factory=dict)
    _turns: deque[Task] = field(default_factory=deque)

    def __len__(self) -> int:
        return len(self._tasks)

    @property
    def ready(self) -> bool:
        """Whether a request is runnable."""
        return bool(self._turns)

    def add(self, task: Task) -> None:
        """Add a request.

        Raises:
            OverloadedError: too many are in progress.
            InvalidArgumentError: its id is in use.
        """
        if task.request_id in self._tasks:
            raise InvalidArgumentError(
                f"request id {task.request_id} is already in use",
                field="header.request_id",
                limit="unique among the requests in progress",
            )
        if len(self._tasks) >= self.limit:
            raise OverloadedError(
                f"too many requests in progress: {len(self._tasks)}",
                field="bulk.requests_max",
                limit=f"{self.limit} per connection",
                retry_after_s=RETRY_AFTER_S,
            )
        self._tasks[task.request_id] = task
        if task.job is not None:
            self._turns.append(task)

    def remove(self, task: Task) -> None:
        """Remove a request whose payload is complete."""
        self._tasks.pop(task.request_id, None)

    def cancel(self, request_id: int) -> None:
        """Fail a request at its next step; unknown ids are ignored."""
        task = self._tasks.get(request_id)
        if task is not None and task.error is None:
            task.error = DeadlineError("request cancelled by the client", field="cancel")
            self._awake(task)

    def expire(self, now_s: float) -> None:
        """Wake blocked requests whose deadline has passed, so that they fail."""
        for task in self._tasks.values():
            if task.waits_for is not None and now_s >= task.deadline_s:
                self._awake(task)

    def step(self, now_s: float) -> tuple[int, Outgoing | KvorumError | None]:
        """Run one step of the next request; return its id and a frame, an error or None."""
        task = self._turns.popleft()
        try:
            task.check(now_s)
            made = None if task.job is None else next(task.job)
        except StopIteration:
            self._end(task)
            return task.request_id, None
        except KvorumError as error:
            self._end(task)
            return task.request_id, error
        except BaseException:
            self._end(task)
            raise
        return task.request_id, self._after(task, made)

    def resume(self, task: Task, made: Step) -> Outgoing | None:
        """Add a request whose first step already ran; return the frame to send, if any."""
        self.add(task)
        self._turns.pop()
        return self._after(task, made)

    def _after(self, task: Task, made: Step) -> Outgoing | None:
        if isinstance(made, asyncio.Future):
            self._wait(task, made)
            return None
        if made is not None and made.is_last:
            self._end(task)
        else:
            self._turns.append(task)
        return made

    def close(self) -> None:
        """Close all jobs, which releases their resources."""
        for task in self._tasks.values():
            if task.job is not None:
                task.job.close()
        self._tasks.clear()
        self._turns.clear()

    def _end(self, task: Task) -> None:
        if task.job is not None:
            task.job.close()
        del self._tasks[task.request_id]

    def _wait(self, task: Task, future: asyncio.Future[object]) -> None:
        task.waits_for = future
        future.add_done_callback(lambda _: self._awake(task))

    def _awake(self, task: Task) -> None:
        if task.waits_for is not None:
            task.waits_for = None
            if self._tasks.get(task.request_id) is task:
                self._turns.append(task)
                self.wake()


class Connection:
    """The state machine of one connection; `on_close` is called once when it ends."""

    def __init__(
        self,
        plane: Plane,
        channel: Channel,
        handing: Handing | None,
        on_close: Callable[[Connection], None],
    ) -> None:
        self._plane = plane
        self._loop = plane.loop
        self._time = plane.loop.time
        self._channel = channel
        self._on_close = on_close
        self._inbox = Inbox()
        loans = plane.loans if channel.lends else None
        self._outbox = Outbox(channel, plane.end_read, plane.counters, loans)
        self._desk = Desk(plane, handing, self._may_begin, shares=channel.shares)
        self._prompt = Prompt(self._inbox, self._desk, self._outbox, plane)
        wake = partial(plane.loop.call_soon, self._writable)
        self._tasks = Tasks(plane.settings.requests_max, wake)
        self._incoming: Incoming | None = None
        self._putting: Task | None = None
        self._begun_s = self._moved_s = self._time()
        self._ends_s: float | None = None  # close deadline, set after a fatal error
        self._settling = Settling(plane.loop, self._settle, self._writable)
        self._closed = self._is_open = False
        self._watch = Watch(self._loop, channel.fileno(), self._readable, self._writable)
        self._watch.read(on=True)

    # Receiving

    def _readable(self) -> None:
        self._guarded(self._receive)
        self._plane.end_turn()

    def _go_on(self) -> None:
        """Process frames that are already buffered."""
        self._guarded(self._take)

    def _guarded(self, work: Callable[[], object]) -> None:
        if self._closed:
            return
        try:
            if self._desk.spaces:  # only a client with an open namespace can write
                self._watch.check_peer()
            work()
            if not self._is_quiet():
                self._send()
            if self._outbox.hears:
                self._outbox.settle()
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
        if not self._is_open:
            return
        budget = STEP_BYTES + BUFFER_BYTES  # 1 MiB of payload plus its frame
        while budget > 0 and self._watch.reads:
            views = self._places(budget)
            if not views:
                break  # yield; the loop calls again while the socket is readable
            try:
                count = channel.receive(views)
            except BlockingIOError:
                return
            if not count:
                self.close()
                return
            budget -= count
            self._moved_s = self._time()
            self._plane.counters.bytes_in += count
            if self._ends_s is not None:
                continue
            if self._incoming is not None:
                self._payload(self._incoming, count)
            else:
                self._arrived(count)
            if self._incoming is None and not channel.pending():
                return  # probably drained; saves a system call
        if channel.pending():
            self._loop.call_soon(self._readable)

    def _arrived(self, count: int) -> None:
        self._inbox.arrived(count)
        if not self._prompt.answer():
            self._take()

    def _places(self, budget: int) -> list[memoryview]:
        """Return the buffers to receive into; none while buffered bytes remain unprocessed."""
        if self._ends_s is not None:
            return [self._plane.scratch]
        if self._incoming is None:
            return [self._inbox.room()]
        return self._incoming.targets(budget) if self._inbox.is_empty else []

    def _take(self) -> None:
        """Process at most `FRAMES_PER_TURN` complete frames."""
        inbox = self._inbox
        for _ in range(FRAMES_A_TURN):
            if self._closed or self._ends_s is not None:
                return
            if self._outbox.waiting_bytes > WAITING_BYTES_MAX:
                self._watch.read(on=False)  # backpressure; `_send` resumes reading
                return
            if self._incoming is None:
                arrived = inbox.next()
                if arrived is None:
                    inbox.skip(0)
                    return
                self._handle(arrived)
            incoming = self._incoming
            if incoming is not None:
                inbox.skip(fill(incoming, inbox.take()))
                if incoming.left:
                    if not inbox.is_empty:
                        self._loop.call_soon(self._go_on)
                    return
                self._payload_came(incoming)
            if inbox.is_empty:
                inbox.skip(0)
                return
        self._loop.call_soon(self._go_on)

    def _handle(self, arrived: Arrived) -> None:
        header, body = arrived
        self._plane.counters.frames_in += 1
        if self._outbox.lingers or self._outbox.lends:
            self._outbox.hear()
        try:
            if header.opcode == _CANCEL:
                self._tasks.cancel(header.request_id)
                return
            self._check_caller(header)
            answer = self._desk.handle(header, body)
            self._start(header, answer)
        except KvorumError as error:
            if isinstance(error, UnauthenticatedError):
                raise
            self._refuse(header.request_id, error)
            if header.payload_bytes:
                self._incoming = Drain(header.payload_bytes, self._plane.scratch)

    def _check_caller(self, header: bulk.Header) -> None:
        session = self._desk.session
        if session is not None:
            session.check(self._plane.driver.clock.now_ms())
        elif header.opcode != _AUTH:
            raise UnauthenticatedError(
                f"expected AUTH as the first frame, got opcode {header.opcode}",
                field="header.opcode",
            )

    def _start(self, header: bulk.Header, answer: Answer) -> None:
        if answer is None:
            return
        if isinstance(answer, bytes):
            self._outbox.say(answer)
        elif isinstance(answer, Outgoing):
            self._outbox.push(answer)
        elif isinstance(answer, STORES):
            task = self._task(header, None)
            self._tasks.add(task)
            self._incoming, self._putting = answer, task
        elif self._may_begin():
            self._begin(header, answer)
        else:
            self._tasks.add(self._task(header, answer))

    def _may_begin(self) -> bool:
        """Whether a request can run immediately, with no earlier request or response pending."""
        return not (
            self._tasks or self._outbox.frames or self._outbox.holds_enough(self._desk.is_tight)
        )

    def _begin(self, header: bulk.Header, job: Job) -> None:
        """Run a job's first step inline, which often completes it."""
        made = next(job)
        if isinstance(made, Outgoing) and made.is_last:
            self._outbox.push(made)
            return
        frame = self._tasks.resume(self._task(header, job), made)
        if frame is not None:
            self._outbox.push(frame)

    def _task(self, header: bulk.Header, job: Job | None) -> Task:
        limit_s = self._plane.settings.call_s_max
        wanted_s = header.deadline_ms / 1000 if header.deadline_ms else limit_s
        return Task(header.request_id, self._time() + min(wanted_s, limit_s), job)

    def _payload(self, incoming: Incoming, count: int) -> None:
        incoming.arrived(count)
        if not incoming.left:
            self._payload_came(incoming)
        elif self._putting is not None and isinstance(incoming, STORES) and not incoming.failure:
            try:
                self._putting.check(self._moved_s)
            except KvorumError as error:
                incoming.give_up(error)

    def _payload_came(self, incoming: Incoming) -> None:
        task, self._putting, self._incoming = self._putting, None, None
        if task is None or not isinstance(incoming, STORES):
            return
        self._tasks.remove(task)
        if incoming.failure is not None:
            self._refuse(task.request_id, incoming.failure)
            return
        results = incoming.results()
        body = (
            fast_requests.pack_result(results[0])
            if len(results) == 1
            else bulk.pack_results(results)
        )
        self._outbox.say(reply(self._plane.role, _PUT, task.request_id, body, count=len(results)))

    # Sending

    def _writable(self) -> None:
        self._guarded(self._channel.handshake)

    def _send(self) -> None:
        blocked, budget = False, STEP_BYTES
        sent = self._plane.counters.bytes_out
        try:
            while budget > 0 and (self._outbox.frames or self._may_step()):
                if self._outbox.frames:
                    budget = self._outbox.send(budget)
                else:
                    budget -= STEP_BYTES // 4
                    self._step()
        except BlockingIOError:
            blocked = True
        if self._plane.counters.bytes_out != sent:
            self._moved_s = self._time()
        self._watch.write(on=blocked or bool(self._outbox.frames) or self._may_step())
        if self._outbox.lingers:
            self._settling.soon()
        if self._ends_s is not None:
            if not self._outbox.frames:
                self._say_goodbye()
        elif not self._watch.reads and self._outbox.waiting_bytes <= WAITING_BYTES_MAX:
            self._watch.read(on=True)
            self._loop.call_soon(self._go_on)

    def _is_quiet(self) -> bool:
        """Whether `_send` has nothing to do, which is the common case."""
        outbox = self._outbox
        if outbox.frames or outbox.lingers or self._tasks.ready or self._ends_s is not None:
            return self._closed
        return self._closed or (self._watch.reads and not self._watch.writes)

    def _may_step(self) -> bool:
        if not self._tasks.ready:
            return False
        if self._outbox.holds_enough(self._desk.is_tight):
            self._outbox.settle()
        return not self._outbox.holds_enough(self._desk.is_tight)

    def _step(self) -> None:
        request_id, made = self._tasks.step(self._time())
        if isinstance(made, KvorumError):
            self._refuse(request_id, made)
        elif made is not None:
            self._outbox.push(made)

    def _settle(self) -> bool:
        if self._closed:
            return False
        try:
            has_moved = self._outbox.settle()
        except OSError:
            self.close()
            return False
        self._moved_s = self._time() if has_moved else self._moved_s
        return has_moved

    def _refuse(self, request_id: int, error: KvorumError) -> None:
        self._plane.counters.failed(error)
        self._plane.counters.overloaded += isinstance(error, OverloadedError)
        self._outbox.push(Outgoing(refusal(self._plane.role, request_id, error)))

    # Timeouts and closing

    def check(self, now_s: float, now_ms: int) -> None:
        """Enforce timeouts; called a few times per second."""
        if self._ends_s is not None:
            if now_s >= self._ends_s:
                self.close()
            return
        if self._desk.session is None:
            if now_s - self._begun_s > self._plane.settings.auth_s:
                self._cut_off("authentication timeout")
            return
        if self._desk.views is not None:
            self._desk.views.expire(now_ms)
        if now_ms >= self._desk.session.expires_ms:
            self._fail(UnauthenticatedError("session expired", field="session"))
            return
        self._tasks.expire(now_s)
        self._outbox.expire()
        stall_s = self._plane.settings.stall_s
        waits = self._incoming is not None or self._inbox.begun
        if self._outbox.is_stuck(now_s, stall_s) or (waits and now_s - self._moved_s > stall_s):
            self._cut_off("stalled")

    def _cut_off(self, why: str) -> None:
        _LOG.debug("connection dropped: %s", why)
        self._plane.counters.cut_off += 1
        self.close()

    def _fail(self, error: KvorumError) -> None:
        """Send a fatal error, then close the connection."""
        if self._closed or self._ends_s is not None:
            self.close()
            return
        self._ends_s = self._time() + GOODBYE_S
        self._give_back()
        self._plane.counters.failed(error)
        self._outbox.push(Outgoing(refusal(self._plane.role, 0, error, is_fatal=True)))
        self._watch.read(on=True)
        self._guarded(lambda: None)

    def _say_goodbye(self) -> None:
        """Half-close so that the peer reads the error; closing with unread input would drop it."""
        self._watch.write(on=False)
        self._channel.finish()

    def _give_back(self) -> None:
        if self._incoming is not None:
            self._incoming.abort()
            self._incoming = None
        self._tasks.close()
        self._desk.close()

    def close(self) -> None:
        """Close the connection and release everything that its client held."""
        if self._closed:
            return
        self._watch.end()
        self._closed = True
        self._give_back()
        self._outbox.close()
        self._channel.close()
        self._on_close(self)
