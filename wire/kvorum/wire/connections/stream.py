"""Blocking socket I/O with deadlines, stall detection and optional busy polling."""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NoReturn

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.core.pacing.busy_poll import PollBudget
from kvorum.core.structures.runs import byte_count
from kvorum.wire.stream import RawFrame, Stream, wait_ready

_now: Final = time.monotonic
_RESET: Final = struct.pack("ii", 1, 0)
_FRESH_S: Final = 0.001
_SLICE_S: Final = 0.02
LONG_SLICE_S: Final = 0.25
"""The `slice_s` of a thread whose progress is not monitored. Each call takes the GIL."""
CHECK_S: Final = 0.05
"""Seconds without progress after which a waiting request checks whether its node is hung."""


@dataclass(slots=True)
class Timeouts:
    """Limits of a transfer: a monotonic `deadline`, and `stall_s` without progress.

    `is_hung` is called repeatedly after `CHECK_S` without progress, and ends the transfer if true.
    `slice_s` limits one call of the stream; progress is recorded and limits are checked in between.
    """

    deadline: float
    stall_s: float
    is_hung: Callable[[], bool] | None = None
    slice_s: float = _SLICE_S

    def wait_s(self) -> float:
        """Return the limit for the next wait; 0 or less after the deadline."""
        return min(self.deadline - time.monotonic(), self.stall_s)


class SocketStream:
    """A connected stream, which this object owns. `poll_s` is the busy-poll time; 0 disables it.

    I/O methods raise `DeadlineError` on a stall or at the deadline, and `UnavailableError` if the
    connection broke. After either, `open` stays False.

    Attributes:
        progress_at: when bytes were last sent or received.
        received_at: when bytes were last received.
        moved_bytes: the total of both directions.
    """

    def __init__(self, stream: Stream, peer: str, poll_s: float = 0.0) -> None:
        self.peer = peer
        self.open = True
        self.progress_at = self.received_at = 0.0
        self.moved_bytes = 0
        self._stream = stream
        self._polling = PollBudget(poll_s)
        self._aborted = False
        self._fresh_until = 0.0

    def abort(self) -> None:
        """Make I/O that is running in another thread fail immediately."""
        self._aborted = True
        self.open = False
        with contextlib.suppress(OSError):
            # `SSLSocket.shutdown` removes TLS first, so the other thread would send plain text.
            socket.socket.shutdown(self._stream.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket. No other thread may be using it."""
        if not self.open:  # reset, or the kernel would still deliver an aborted store
            with contextlib.suppress(OSError):
                self._stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self.open = False
        self._stream.close()

    def idle(self) -> bool:
        """Return whether the stream is open and has neither unread bytes nor EOF.

        Skips the system call right after a response; the next request detects a close anyway.
        """
        return self.open and (_now() < self._fresh_until or not self.wait(0.0))

    def fileno(self) -> int:
        """Return the socket's descriptor, for polling; -1 once it is closed."""
        return self._stream.socket.fileno()

    def is_disconnected(self) -> bool:
        """Return whether either side has closed a Unix socket. Another thread may be using it."""
        try:
            return not self.open or wait_ready(self._stream.socket, select.POLLHUP, 0.0)
        except ValueError:  # that thread has just closed it
            return True

    def wait(self, seconds: float) -> bool:
        """Return whether the socket becomes readable within `seconds`, at 1 ms resolution."""
        stream = self._stream
        is_closed = stream.socket.fileno() < 0
        return is_closed or stream.pending() or wait_ready(stream.socket, select.POLLIN, seconds)

    @property
    def has_buffered_bytes(self) -> bool:
        """Whether bytes were received beyond the last frame or payload."""
        return self._stream.buffered_bytes > 0

    def request(
        self,
        pieces: Sequence[bytes | memoryview],
        size: int,
        sums: FrameSums | None,
        timeouts: Timeouts,
        wait_s: float,
    ) -> RawFrame | None:
        """Send a request of `size` bytes as `Stream.request` does, normally in one call of it.

        Returns the next frame; None if that is not complete within `wait_s` after the request.
        """
        stream, polling = self._stream, self._polling
        self.progress_at = started_at = _now()
        slice_s = min(timeouts.deadline - started_at, timeouts.stall_s, timeouts.slice_s, wait_s)
        if slice_s <= 0:
            self._slice_s(timeouts, 0.0)  # raises unless the reason is `wait_s`
        poll_s = polling.span_s if polling.begin(started_at) else 0.0
        try:
            sent, frame = stream.request(pieces, sums, slice_s, poll_s)
        except (OSError, EOFError) as error:
            self._fail(error)
        self.moved_bytes += sent
        now = _now()
        polling.record(stream.poll_outcome, now)
        if frame is not None:
            self.progress_at = self.received_at = now
            self._fresh_until = now + _FRESH_S
            self.moved_bytes += len(frame[1])
            return frame
        if sent == size:
            return self.frame_within(wait_s - slice_s)
        self._send_rest(pieces, sent, sums, timeouts)
        return self.frame_within(wait_s)

    def _send_rest(
        self,
        pieces: Sequence[bytes | memoryview],
        sent: int,
        sums: FrameSums | None,
        timeouts: Timeouts,
    ) -> None:
        if sums is None:
            self.send(pieces, timeouts, skip=sent)
            return
        self.send(pieces[:1], timeouts, skip=sent)
        self.send(pieces[1:], timeouts, sums, max(sent - len(pieces[0]), 0))
        self.send((sums.packed,), timeouts, skip=max(sent - byte_count(pieces), 0))

    def send(
        self,
        pieces: Sequence[bytes | memoryview],
        timeouts: Timeouts,
        sums: FrameSums | None = None,
        skip: int = 0,
    ) -> None:
        """Send all but the first `skip` bytes without copying them.

        With `sums`, they are added to them, and the last ones leave with the trailer that follows.
        """
        done, total, quiet_s = skip, byte_count(pieces), 0.0
        self.moved_bytes += max(total - skip, 0)
        while done < total:
            wait_s = self._slice_s(timeouts, quiet_s)
            try:
                done += self._stream.send(pieces, done, sums, wait_s, sums is not None)
                self.progress_at, quiet_s = _now(), 0.0
            except BlockingIOError:
                quiet_s += wait_s
            except OSError as error:
                self._fail(error)

    def receive(
        self, views: Sequence[memoryview], timeouts: Timeouts, sums: FrameSums | None = None
    ) -> None:
        """Fill all views in order, and add their bytes to `sums`."""
        stream, polling = self._stream, self._polling
        done, total, quiet_s = 0, byte_count(views), 0.0
        self.moved_bytes += total
        while done < total:
            wait_s = self._slice_s(timeouts, quiet_s)
            poll_s = polling.span_s if polling.begin(_now()) else 0.0
            try:
                done += stream.receive(views, done, sums, wait_s, True, poll_s) or self._fail(None)
                self.progress_at = self.received_at = _now()
                quiet_s = 0.0
            except BlockingIOError:
                quiet_s += wait_s
            except OSError as error:
                self._fail(error)
            polling.record(stream.poll_outcome, _now())
        self._fresh_until = self.progress_at + _FRESH_S

    def receive_frame(self, timeouts: Timeouts) -> RawFrame:
        """Receive the next frame, without its payload."""
        quiet_s = 0.0
        while True:
            wait_s, buffered_bytes = self._slice_s(timeouts, quiet_s), self._stream.buffered_bytes
            if (frame := self._receive_frame(wait_s)) is not None:
                return frame
            if self._stream.buffered_bytes == buffered_bytes:
                quiet_s += wait_s
            else:
                self.progress_at, quiet_s = _now(), 0.0

    def frame_within(self, wait_s: float) -> RawFrame | None:
        """Like `receive_frame`, but return None and stay open after `wait_s`."""
        now = _now()
        until, self._fresh_until = now + wait_s, now + _FRESH_S
        while (frame := self._receive_frame(min(wait_s, _SLICE_S))) is None:
            if (wait_s := until - _now()) <= 0:
                break
        return frame

    def _receive_frame(self, wait_s: float) -> RawFrame | None:
        stream, polling = self._stream, self._polling
        poll_s = polling.span_s if polling.begin(_now()) else 0.0
        try:
            frame = stream.receive_frame(wait_s, poll_s)
        except (OSError, EOFError) as error:
            self._fail(error)
        now = _now()
        polling.record(stream.poll_outcome, now)
        if frame is not None:
            self.progress_at = self.received_at = now
            self.moved_bytes += len(frame[1])
        return frame

    def peek_descriptors(self, timeouts: Timeouts, descriptors_max: int) -> list[int]:
        """Wait for the next byte, and return copies of its descriptors, which the caller owns."""
        quiet_s = 0.0
        while not self.wait(wait_s := self._slice_s(timeouts, quiet_s)):
            quiet_s += wait_s
        room = socket.CMSG_SPACE(descriptors_max * struct.calcsize("i"))
        try:
            _, ancillary, _, _ = self._stream.socket.recvmsg(
                1, room, socket.MSG_PEEK | socket.MSG_CMSG_CLOEXEC
            )
        except OSError as error:
            self._fail(error)
        found: list[int] = []
        for level, kind, data in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                found += struct.unpack_from(f"{len(data) // struct.calcsize('i')}i", data)
        return found

    def _slice_s(self, timeouts: Timeouts, quiet_s: float) -> float:
        """Return how long the next call may wait; raise `DeadlineError` if a limit is reached.

        `quiet_s` adds up the waits without progress. The clock would also count the time in which
        this thread did not run, and blame the node for it.
        """
        left_s = timeouts.deadline - _now()
        if left_s <= 0:
            message = f"deadline exceeded in transfer with {self.peer}"
        elif quiet_s >= timeouts.stall_s:
            message = f"{self.peer} made no progress for {timeouts.stall_s:g} s"
        elif quiet_s >= CHECK_S and timeouts.is_hung is not None and timeouts.is_hung():
            message = f"{self.peer} is not responding"
        else:
            return min(left_s, timeouts.stall_s - quiet_s, timeouts.slice_s)
        self.open = False
        raise DeadlineError(message)

    def _fail(self, error: OSError | EOFError | None) -> NoReturn:
        self.open = False
        if self._aborted:
            raise UnavailableError(f"transfer with {self.peer} was aborted") from error
        cause = "was closed by the node"
        if isinstance(error, OSError):
            cause = f"failed: {error.strerror or error}"
        raise UnavailableError(f"bulk connection to {self.peer} {cause}") from error
