"""Sends a connection's response frames and holds each read grant until its bytes are delivered."""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.node.bulk.channel import Channel, Run

PINNED_BYTES_MAX: Final = 64 << 20
STEP_BYTES: Final = 1 << 20
UNACKED_BYTES_MAX: Final = 32 << 20
READ_BYTES_PER_S_MIN: Final = 256 << 10
"""Minimum read rate; a client that trickles would otherwise hold memory indefinitely."""


class SendfilePins:
    """Keeps acknowledged `sendfile` bytes valid until the peer has probably read them.

    Loopback TCP acknowledges bytes while the receive queue still refers to the arena. Reusing that
    memory would cause a checksum failure and a retry. So grants stay open until the peer's next
    frame or for half a second, up to `limit` bytes in total, without counting against `GrantLimit`.
    """

    def __init__(
        self, uncharge: Callable[[int, int], None], limit: int, end_read: Callable[[int], None]
    ) -> None:
        self.held = 0
        self._uncharge = uncharge
        self._limit = limit
        self._end_read = end_read

    def pin(self, grant_id: int, size: int) -> bool:
        """Move a grant from the grant limit to the pins; return False if they are full."""
        if self.held + size > self._limit:
            return False
        self._uncharge(grant_id, size)
        self.held += size
        return True

    def unpin(self, grant_id: int, size: int) -> None:
        """Unpin a grant and end its read."""
        self.held -= size
        self._end_read(grant_id)


@dataclass(slots=True)
class Counters:
    """Bulk-plane counters; all but `connections` only increase.

    Attributes:
        connections: connections currently open.
        accepted: connections accepted.
        arena_shared: local connections that were allowed to map the arena.
        refused: connections rejected at the connection limit.
        cut_off: connections dropped for a stall or an authentication timeout.
        cpu_us: estimated CPU time of serving connections, in all threads, without busy polling.
        thread_transfers: calls that I/O threads made.
        shared_bytes_in: payload stored through shared memory.
        shared_bytes_out: payload viewed in shared memory, or located there by a lookup.
        call_bytes_in: the part of `bytes_in` that CALL frames make up.
        call_bytes_out: the same of `bytes_out`, with the responses to PULL.
        items_read: parts returned by GET or VIEW.
        items_stored: parts accepted.
        crc_failures: received parts that failed their checksum.
        reports: parts that clients reported as corrupt.
        reports_confirmed: reported parts that were corrupt in the arena.
        lease_expiries: views that expired.
        overloaded: requests rejected by a limit.
        errors: error responses by code name.
    """

    connections: int = 0
    accepted: int = 0
    arena_shared: int = 0
    refused: int = 0
    cut_off: int = 0
    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    cpu_us: int = 0
    thread_transfers: int = 0
    shared_bytes_in: int = 0
    shared_bytes_out: int = 0
    call_bytes_in: int = 0
    call_bytes_out: int = 0
    items_read: int = 0
    items_stored: int = 0
    crc_failures: int = 0
    reports: int = 0
    reports_confirmed: int = 0
    lease_expiries: int = 0
    overloaded: int = 0
    errors: Counter[str] = field(default_factory=Counter)

    def as_dict(self) -> dict[str, int | dict[str, int]]:
        """Return all counters by name."""
        values = {one.name: getattr(self, one.name) for one in fields(self)}
        return values | {"errors": dict(self.errors)}

    def failed(self, error: KvorumError) -> None:
        """Count an error response."""
        self.errors[error.code.name] += 1


class OutgoingFrame:
    """A frame to send: header and body, arena ranges, descriptors and its read grant.

    `is_last` marks the final frame of a request. `on_done` is called once `head` is no longer
    needed, because the frame was sent or the connection closed.
    """

    __slots__ = ("files", "grant_id", "granted", "head", "is_last", "on_done", "runs")

    def __init__(  # noqa: PLR0913  # the frame's fields
        self,
        head: bytes | memoryview,
        runs: Sequence[Run] = (),
        grant_id: int = 0,
        granted: int = 0,
        files: Sequence[int] = (),
        *,
        is_last: bool = True,
        on_done: Callable[[], None] | None = None,
    ) -> None:
        self.head = memoryview(head)
        self.runs = deque(runs)
        self.grant_id = grant_id
        self.granted = granted
        self.files = files
        self.is_last = is_last
        self.on_done = on_done


class Outbox:
    """The send queue of one connection.

    Attributes:
        frames: frames not completely sent.
        waiting_bytes: their header and body bytes.
        unacked_bytes: granted bytes that were sent but may not be delivered.
        needs_reap: whether a grant may have become releasable since the last `reap`.
    """

    def __init__(
        self,
        channel: Channel,
        end_read: Callable[[int, int], None],
        counters: Counters,
        pins: SendfilePins | None = None,
    ) -> None:
        self.waiting_bytes = 0
        self.unacked_bytes = 0
        self._channel = channel
        self._end_read = end_read
        self._counters = counters
        self.frames: deque[OutgoingFrame] = deque()
        self._sent = 0
        self._arrived = 0
        self._unacked: deque[tuple[int, int, int]] = deque()
        self._pins = pins
        self._pinned: deque[tuple[int, int]] = deque()
        self._pinned_old = 0
        self._read_up_to = self._pinned_read = 0
        self.needs_reap = False
        self._seen: tuple[bool, int] | None = None
        self._seen_s = 0.0
        self._front: object = None
        self._front_s = 0.0

    @property
    def has_unacked(self) -> bool:
        """Whether any sent frame may be undelivered."""
        return bool(self._unacked)

    def push(self, frame: OutgoingFrame) -> None:
        """Queue a frame."""
        self.frames.append(frame)
        self.waiting_bytes += len(frame.head)

    @property
    def sent_bytes(self) -> int:
        """Bytes that the socket has accepted so far."""
        return self._sent

    def send_now(self, head: bytes) -> None:
        """Send a frame without payload, immediately if the queue is empty; may raise `OSError`."""
        if not self.frames:
            try:
                count = self._channel.send(head)
            except BlockingIOError:
                count = 0
            self._sent += count
            self._counters.bytes_out += count
            if count == len(head):
                self._counters.frames_out += 1
                return
            head = head[count:]
        self.push(OutgoingFrame(head))

    def send(self, budget: int) -> int:
        """Send from the first frame, about `budget` bytes at most, and return the unused budget.

        Raises:
            BlockingIOError: the socket buffer is full.
            OSError: the connection failed.
        """
        return budget - self.advance(self._channel.send(*self.front(budget)))

    @property
    def front_bytes(self) -> int:
        """About how many bytes of the first frame one call of `Channel.send` can take."""
        frame = self.frames[0]
        if self._channel.copies:
            return len(frame.head) + frame.granted
        return len(frame.head) or frame.runs[0][1]

    def front(self, budget: int) -> tuple[memoryview, list[Run], Sequence[int]]:
        """Return the arguments of `Channel.send` for the first frame and `budget` arena bytes."""
        frame, runs = self.frames[0], []
        for offset, size in frame.runs:
            runs.append((offset, min(size, budget)))
            budget -= size
            if budget <= 0 or not self._channel.copies:  # `sendfile` takes one range
                break
        return frame.head, runs, frame.files

    def advance(self, count: int) -> int:
        """Account for `count` bytes sent from `front`, and return their cost.

        The header of a payload frame is free, so that 1 MiB takes one turn.
        """
        frame = self.frames[0]
        of_head = min(count, len(frame.head))
        cost, left = count - of_head if frame.runs else count, count - of_head
        self._close_files(frame)
        frame.head = frame.head[of_head:]
        self.waiting_bytes -= of_head
        while left > 0:
            offset, size = frame.runs.popleft()
            if size > left:
                frame.runs.appendleft((offset + left, size - left))
            left -= size
        self._sent += count
        self._counters.bytes_out += count
        if not frame.head and not frame.runs:
            self._end(self.frames.popleft())
        return cost

    def is_congested(self, is_tight: Callable[[], bool]) -> bool:
        """Return whether new reads must wait: too much is undelivered, or grants are scarce."""
        if not self.unacked_bytes:
            return False
        return self.unacked_bytes > UNACKED_BYTES_MAX or is_tight()

    @property
    def has_pins(self) -> bool:
        """Whether any delivered bytes are still pinned."""
        return bool(self._pinned)

    def on_peer_frame(self) -> None:
        """Record a frame from the peer, which implies that it has read earlier responses.

        The grants are released by `reap`, after the response is sent.
        """
        self._read_up_to, self._pinned_read = self._sent, len(self._pinned)
        self.needs_reap = True

    def reap(self) -> bool:
        """End or pin the grants of delivered frames; return whether there was progress."""
        self.needs_reap = False
        if self._pinned_read:
            self._unpin(self._pinned_read)
        if not self._unacked:
            return False
        before, self._arrived = self._arrived, self._sent - self._channel.in_flight()
        while self._unacked and self._unacked[0][0] <= self._arrived:
            sent, grant_id, size = self._unacked.popleft()
            self.unacked_bytes -= size
            if sent <= self._read_up_to or self._pins is None or not self._pins.pin(grant_id, size):
                self._end_read(grant_id, size)
            else:
                self._pinned.append((grant_id, size))
        return self._arrived > before

    def expire(self) -> None:
        """Release the pins that existed at the previous call; called a few times per second."""
        self._unpin(self._pinned_old)
        self._pinned_old = len(self._pinned)

    def is_stuck(self, now_s: float, stall_s: float) -> bool:
        """Return whether the peer has stopped reading or reads too slowly; call periodically.

        Incoming frames do not count as progress, or a client could hold memory indefinitely.
        """
        seen = (bool(self.frames), self._sent if self.frames else self._arrived)
        if seen != self._seen or not (self.frames or self._unacked):
            self._seen, self._seen_s = seen, now_s
        return now_s - self._seen_s > stall_s or self._is_slow(now_s, stall_s)

    def _is_slow(self, now_s: float, stall_s: float) -> bool:
        granted = 0
        front: object = None
        if self._unacked:
            front = self._unacked[0]
            granted = self._unacked[0][2]
        elif self.frames:
            front = self.frames[0]
            granted = self.frames[0].granted
        if front is not self._front:
            self._front, self._front_s = front, now_s
        is_held = front is not None and granted > 0
        return is_held and now_s - self._front_s > stall_s + granted / READ_BYTES_PER_S_MIN

    def close(self) -> None:
        """End all reads, delivered or not."""
        for frame in self.frames:
            self._close_files(frame)
            if frame.grant_id:
                self._end_read(frame.grant_id, frame.granted)
            if frame.on_done is not None:
                frame.on_done()
        for _, grant_id, size in self._unacked:
            self._end_read(grant_id, size)
        self._unpin(len(self._pinned))
        self.frames.clear()
        self._unacked.clear()
        self.waiting_bytes = self.unacked_bytes = 0

    def _unpin(self, count: int) -> None:
        if self._pins is not None:
            for _ in range(count):
                self._pins.unpin(*self._pinned.popleft())
            self._pinned_old = max(self._pinned_old - count, 0)
            self._pinned_read = max(self._pinned_read - count, 0)

    def _end(self, frame: OutgoingFrame) -> None:
        self._counters.frames_out += 1
        if frame.grant_id:
            self._unacked.append((self._sent, frame.grant_id, frame.granted))
            self.unacked_bytes += frame.granted
            self.needs_reap |= self._channel.copies
        if frame.on_done is not None:
            frame.on_done()

    @staticmethod
    def _close_files(frame: OutgoingFrame) -> None:
        for fd in frame.files:
            os.close(fd)
        frame.files = ()
