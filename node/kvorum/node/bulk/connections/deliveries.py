"""Holds what a connection's response frames refer to until they are sent or delivered."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from kvorum.node.bulk.connections.jobs import OutgoingFrame
from kvorum.node.bulk.connections.reactor import Channel

PINNED_BYTES_MAX: Final = 64 << 20
UNDELIVERED_BYTES_MAX: Final = 32 << 20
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


class Deliveries:
    """The frames of one channel that hold a read grant or have an `on_done`.

    A frame's *end* is the channel's `sent_bytes` once it is sent. `pins` is None unless the channel
    uses `sendfile` over TCP.

    Attributes:
        undelivered: the end, grant id and granted bytes of each frame that is not delivered yet.
        undelivered_bytes: the sum of those bytes.
        pinned: the id and bytes of the grants in `pins`.
    """

    def __init__(
        self, channel: Channel, end_read: Callable[[int, int], None], pins: SendfilePins | None
    ) -> None:
        self.undelivered: deque[tuple[int, int, int]] = deque()
        self.undelivered_bytes = 0
        self.pinned: deque[tuple[int, int]] = deque()
        self._channel = channel
        self._end_read = end_read
        self._pins = pins
        self._unsent: deque[tuple[int, Callable[[], None]]] = deque()
        self._delivered_bytes = 0
        self._pinned_old = 0
        self._progress: tuple[bool, int] | None = None
        self._progress_s = 0.0
        self._oldest_end = 0
        self._oldest_s = 0.0

    def send(self, frame: OutgoingFrame) -> None:
        """Queue a frame on the channel; `release_sent` and `release_delivered` must follow."""
        for head, runs in frame.earlier:
            self._channel.queue(head, runs)
        end = self._channel.send(frame.head, frame.runs, frame.files)
        if frame.grant_id:
            self.undelivered.append((end, frame.grant_id, frame.granted))
            self.undelivered_bytes += frame.granted
        if frame.on_done is not None:
            self._unsent.append((end, frame.on_done))

    def release_sent(self) -> None:
        """Call `on_done` of the frames that are sent."""
        unsent = self._unsent
        while unsent and unsent[0][0] <= self._channel.sent_bytes:
            unsent.popleft()[1]()

    def release_delivered(self, read_bytes: int = 0) -> bool:
        """End or pin the grants of delivered frames; return whether more bytes were delivered.

        `read_bytes` is what had been sent when the peer's latest frame arrived, if there is a new
        one. A peer sends a frame when it has read the earlier responses.
        """
        if read_bytes and self.pinned:
            self._unpin(len(self.pinned))
        undelivered = self.undelivered
        if not undelivered:
            return False
        before = self._delivered_bytes
        delivered = self._delivered_bytes = self._channel.delivered_bytes()
        while undelivered and undelivered[0][0] <= delivered:
            end, grant_id, size = undelivered.popleft()
            self.undelivered_bytes -= size
            if end > read_bytes and self._pins is not None and self._pins.pin(grant_id, size):
                self.pinned.append((grant_id, size))
            else:
                self._end_read(grant_id, size)
        return delivered > before

    def expire(self) -> None:
        """Release the pins that existed at the previous call; called a few times per second."""
        self._unpin(self._pinned_old)
        self._pinned_old = len(self.pinned)

    def is_stuck(self, now_s: float, stall_s: float) -> bool:
        """Return whether the peer has stopped reading or reads too slowly; call periodically.

        Incoming frames do not count as progress, or a client could hold memory indefinitely.
        """
        is_sending = self._channel.is_sending
        if not (is_sending or self.undelivered):
            self._progress = None  # the next call may be much later
            return False
        progress = is_sending, self._channel.sent_bytes if is_sending else self._delivered_bytes
        if progress != self._progress:
            self._progress, self._progress_s = progress, now_s
        return now_s - self._progress_s > stall_s or self._is_slow(now_s, stall_s)

    def _is_slow(self, now_s: float, stall_s: float) -> bool:
        if not self.undelivered:
            return False
        end, _, granted = self.undelivered[0]
        if end != self._oldest_end:
            self._oldest_end, self._oldest_s = end, now_s
        return now_s - self._oldest_s > stall_s + granted / READ_BYTES_PER_S_MIN

    def close(self) -> None:
        """Release everything, after the channel is closed."""
        while self._unsent:
            self._unsent.popleft()[1]()
        while self.undelivered:
            self._end_read(*self.undelivered.popleft()[1:])
        self.undelivered_bytes = 0
        self._unpin(len(self.pinned))

    def _unpin(self, count: int) -> None:
        if self._pins is not None:
            for _ in range(count):
                self._pins.unpin(*self.pinned.popleft())
            self._pinned_old = max(self._pinned_old - count, 0)
