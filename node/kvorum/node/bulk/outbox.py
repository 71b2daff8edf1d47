"""Outbox: frames on their way out of a connection, and the reads that last until they arrived.

Loans: arena bytes that arrived at a peer and that it may not have read yet.

`sendfile` copies nothing. Between two processes of one machine TCP acknowledges bytes when they are
queued at the receiver, and the queue still refers to the arena. If their memory were used again
before the peer reads them, it would read other bytes, find a wrong checksum and have to ask again.
So what arrived stays for a while: until the peer's next frame, or half a second, and not more of it
than a bound, all connections together. They no longer count as granted: nobody is refused for them.

Counters of the bulk plane since its start.
"""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.node.bulk.channel import Channel

LENT_BYTES_MAX: Final = 64 << 20
STEP_BYTES: Final = 1 << 20
LINGERING_BYTES_MAX: Final = 32 << 20
TAKEN_BYTES_S_MIN: Final = 256 << 10
"""What a reader must take in a second: one that takes a byte now and then would hold memory."""

Run = tuple[int, int]
"""Offset and size of bytes in the arena."""


class Loans:
    """Bytes on loan, all connections together.

    Args:
        let_go: counts bytes of a read no more where they counted before.
        limit: bytes that are lent at one time.
        end_read: ends a read in the engine.

    Attributes:
        held: bytes that are lent now.
    """

    def __init__(
        self, let_go: Callable[[int, int], None], limit: int, end_read: Callable[[int], None]
    ) -> None:
        self.held = 0
        self._let_go = let_go
        self._limit = limit
        self._end_read = end_read

    def take(self, grant_id: int, size: int) -> bool:
        """Count granted bytes as lent; return whether there is room for that."""
        if self.held + size > self._limit:
            return False
        self._let_go(grant_id, size)
        self.held += size
        return True

    def end(self, grant_id: int, size: int) -> None:
        """End a loan, and its read."""
        self.held -= size
        self._end_read(grant_id)


@dataclass(slots=True)
class Counters:
    """What happened; all but `connections` only grow.

    Attributes:
        connections: open now.
        accepted: connections taken.
        refused: connections turned away because there were too many.
        cut_off: connections ended because nothing moved for too long.
        frames_in: frames received whole.
        frames_out: frames sent whole.
        bytes_in: bytes received.
        bytes_out: bytes sent.
        items_read: parts sent or shown.
        items_stored: parts taken.
        crc_failures: parts whose bytes were not as announced, when they came.
        reports: parts that readers found wrong.
        reports_confirmed: of these, parts that were wrong in the arena, and went.
        lease_expiries: views whose time ran out.
        overloaded: requests refused because a bound was reached.
        errors: errors answered, by the name of their code.
    """

    connections: int = 0
    accepted: int = 0
    refused: int = 0
    cut_off: int = 0
    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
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
        """Count an error that is answered."""
        self.errors[error.code.name] += 1


class Outgoing:
    """One frame to be sent: header and body, runs of the arena, descriptors, and the read.

    `is_last` says that its request ends with it.
    """

    __slots__ = ("files", "grant_id", "granted", "head", "is_last", "runs")

    def __init__(
        self,
        head: bytes,
        runs: Sequence[Run] = (),
        grant_id: int = 0,
        granted: int = 0,
        files: Sequence[int] = (),
        *,
        is_last: bool = True,
    ) -> None:
        self.head = memoryview(head)
        self.runs = deque(runs)
        self.grant_id = grant_id
        self.granted = granted
        self.files = files
        self.is_last = is_last


class Outbox:
    """Frames on their way out.

    Args:
        channel: takes the bytes.
        end_read: ends a read: its grant, and its bytes.
        counters: what happened.
        loans: keeps what arrived until the peer has read it, too; None if it need not be kept.

    Attributes:
        frames: frames that have not left whole.
        waiting_bytes: bytes of headers and bodies that wait.
        lingering_bytes: arena bytes of frames that left, but may not have arrived.
        hears: whether the peer sent something since `settle` looked what has arrived.
    """

    def __init__(
        self,
        channel: Channel,
        end_read: Callable[[int, int], None],
        counters: Counters,
        loans: Loans | None = None,
    ) -> None:
        self.waiting_bytes = 0
        self.lingering_bytes = 0
        self._channel = channel
        self._end_read = end_read
        self._counters = counters
        self.frames: deque[Outgoing] = deque()
        self._sent = 0
        self._arrived = 0
        self._lingering: deque[tuple[int, int, int]] = deque()
        self._loans = loans
        self._lent: deque[tuple[int, int]] = deque()
        self._lent_long = 0
        self._heard = self._lent_heard = 0
        self.hears = False
        self._seen = (False, 0)
        self._seen_s = 0.0
        self._front: object = None
        self._front_s = 0.0

    @property
    def lingers(self) -> bool:
        """Whether frames left that may not have arrived."""
        return bool(self._lingering)

    def push(self, frame: Outgoing) -> None:
        """Let a frame be sent after those before."""
        self.frames.append(frame)
        self.waiting_bytes += len(frame.head)

    def say(self, head: bytes) -> None:
        """Send a short answer at once if nothing is before it, else after what is.

        Raises:
            OSError: the connection broke.
        """
        if not self.frames:
            try:
                count = self._channel.send(head, (), more=False)
            except BlockingIOError:
                count = 0
            self._sent += count
            self._counters.bytes_out += count
            if count == len(head):
                self._counters.frames_out += 1
                return
            head = head[count:]
        self.push(Outgoing(head))

    def send(self, budget: int) -> int:
        """Send up to about `budget` bytes; return how many are left of it.

        What announces arena bytes does not count: else a MiB would take two turns.

        Raises:
            BlockingIOError: the kernel takes no more for now.
            OSError: the connection broke.
        """
        while self.frames and budget > 0:
            frame = self.frames[0]
            wanted = len(frame.head)
            if wanted:
                count = self._channel.send(frame.head, frame.files, more=bool(frame.runs))
                self._close_files(frame)
                frame.head = frame.head[count:]
                self.waiting_bytes -= count
                budget -= 0 if frame.runs else count
            else:
                offset, size = frame.runs[0]
                wanted = min(size, budget)
                count = self._channel.send_arena(offset, wanted)
                if count == size:
                    frame.runs.popleft()
                else:
                    frame.runs[0] = (offset + count, size - count)
                budget -= count
            self._sent += count
            self._counters.bytes_out += count
            if not frame.head and not frame.runs:
                self._end(self.frames.popleft())
            elif count < wanted:
                raise BlockingIOError
        return budget

    def holds_enough(self, is_tight: Callable[[], bool]) -> bool:
        """Return whether what was sent must arrive first: it is much, or the node has little left.

        Args:
            is_tight: whether little is left of what readers and writers may hold.
        """
        if not self.lingering_bytes:
            return False
        return self.lingering_bytes > LINGERING_BYTES_MAX or is_tight()

    @property
    def lends(self) -> bool:
        """Whether bytes arrived that the peer may not have read."""
        return bool(self._lent)

    def hear(self) -> None:
        """Note that the peer sent a frame: then it most likely has read what it was sent.

        What follows from it is the business of `settle`, which can wait until the answer has left.
        """
        self._heard, self._lent_heard = self._sent, len(self._lent)
        self.hears = True

    def settle(self) -> bool:
        """End, or lend, what has arrived; return whether bytes arrived since last time."""
        self.hears = False
        if self._lent_heard:
            self._end_loans(self._lent_heard)
        if not self._lingering:
            return False
        before, self._arrived = self._arrived, self._sent - self._channel.in_flight()
        while self._lingering and self._lingering[0][0] <= self._arrived:
            sent, grant_id, size = self._lingering.popleft()
            self.lingering_bytes -= size
            if sent <= self._heard or self._loans is None or not self._loans.take(grant_id, size):
                self._end_read(grant_id, size)
            else:
                self._lent.append((grant_id, size))
        return self._arrived > before

    def expire(self) -> None:
        """End what is lent since the last time; called a few times a second."""
        self._end_loans(self._lent_long)
        self._lent_long = len(self._lent)

    def is_stuck(self, now_s: float, stall_s: float) -> bool:
        """Return whether the peer takes nothing of what waits for it; to be asked now and then.

        What the peer sends meanwhile does not count: by that it could hold memory for ever. Nor
        does it help to take little: the first frame has a time in proportion to its bytes.
        """
        seen = (bool(self.frames), self._sent if self.frames else self._arrived)
        if seen != self._seen or not (self.frames or self._lingering):
            self._seen, self._seen_s = seen, now_s
        return now_s - self._seen_s > stall_s or self._is_slow(now_s, stall_s)

    def _is_slow(self, now_s: float, stall_s: float) -> bool:
        granted = 0
        front: object = None
        if self._lingering:
            front = self._lingering[0]
            granted = self._lingering[0][2]
        elif self.frames:
            front = self.frames[0]
            granted = self.frames[0].granted
        if front is not self._front:
            self._front, self._front_s = front, now_s
        is_held = front is not None and granted > 0
        return is_held and now_s - self._front_s > stall_s + granted / TAKEN_BYTES_S_MIN

    def close(self) -> None:
        """End all reads, whatever has arrived: the connection is gone."""
        for frame in self.frames:
            self._close_files(frame)
            if frame.grant_id:
                self._end_read(frame.grant_id, frame.granted)
        for _, grant_id, size in self._lingering:
            self._end_read(grant_id, size)
        self._end_loans(len(self._lent))
        self.frames.clear()
        self._lingering.clear()
        self.waiting_bytes = self.lingering_bytes = 0

    def _end_loans(self, count: int) -> None:
        if self._loans is not None:
            for _ in range(count):
                self._loans.end(*self._lent.popleft())
            self._lent_long = max(self._lent_long - count, 0)
            self._lent_heard = max(self._lent_heard - count, 0)

    def _end(self, frame: Outgoing) -> None:
        self._counters.frames_out += 1
        if frame.grant_id:
            self._lingering.append((self._sent, frame.grant_id, frame.granted))
            self.lingering_bytes += frame.granted

    @staticmethod
    def _close_files(frame: Outgoing) -> None:
        for fd in frame.files:
            os.close(fd)
        frame.files = ()
