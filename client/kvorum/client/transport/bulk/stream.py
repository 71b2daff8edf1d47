"""Blocking socket I/O with deadlines, stall detection and optional busy polling.

Waits use the kernel's timeouts (`SO_RCVTIMEO`, `SO_SNDTIMEO`) instead of `settimeout`, which makes
the socket non-blocking. One `MSG_WAITALL` call can then receive megabytes with the GIL released,
and needs no `poll` before it.
"""

from __future__ import annotations

import contextlib
import math
import select
import socket
import ssl
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NoReturn

from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.core.pacing.busy_poll import PollBudget
from kvorum.v1.bulk.tls_records import burst

_DONT_WAIT: Final = int(socket.MSG_DONTWAIT)
_now: Final = time.monotonic
PIECES_MAX: Final = 512
"""Buffers per system call; Linux allows 1,024."""

WAIT_S_MIN: Final = 0.001
_EXACT_S: Final = 0.05
"""Shorter waits use `poll`, because socket timeouts have a resolution of 4 ms."""

_RCV: Final = int(socket.SO_RCVTIMEO)
_SND: Final = int(socket.SO_SNDTIMEO)
_WAIT_ALL: Final = int(socket.MSG_WAITALL)
_RESET: Final = struct.pack("ii", 1, 0)
_SLACK: Final = 0.2
_FRESH_S: Final = 0.001

_FIRST_S: Final = 1.0
CHECK_S: Final = 0.05
"""Seconds without progress after which a waiting request checks whether its node is hung."""


def busy_poll(polling: PollBudget, receive: Callable[[int], int], deadline: float) -> int | None:
    """Spin on a non-blocking `receive(flags)` to avoid wake-up latency.

    Returns the number of bytes received, 0 at EOF, or None if nothing arrived while polling.
    """
    started = _now()
    if started >= deadline or not polling.begin(started):
        return None
    missed = False
    while True:
        try:
            got = receive(_DONT_WAIT)
        except BlockingIOError:
            if not polling.should_continue(_now()):
                return None
            missed = True
        else:
            if missed:
                polling.record_arrival()
            return got


@dataclass(slots=True)
class Timeouts:
    """Limits of a transfer: a monotonic `deadline`, and `stall_s` without progress.

    `is_hung` is called after every `CHECK_S` without progress, and ends the transfer if it is true.
    """

    deadline: float
    stall_s: float
    is_hung: Callable[[], bool] | None = None

    def wait_s(self) -> float:
        """Return the limit for the next wait; 0 or less after the deadline."""
        return min(self.deadline - time.monotonic(), self.stall_s)


class SocketStream:
    """A connected socket, which this object owns. `poll_s` is the busy-poll time; 0 disables it.

    I/O methods raise `DeadlineError` on a stall or at the deadline, and `UnavailableError` if the
    connection broke. After either, `open` stays False.
    """

    def __init__(self, sock: socket.socket, peer: str, poll_s: float = 0.0) -> None:
        self.peer = peer
        self.open = True
        self._sock = sock
        self._is_tls = isinstance(sock, ssl.SSLSocket)
        self._polling = PollBudget(0.0 if self._is_tls else poll_s)
        self._aborted = False
        self._fresh_until = 0.0
        self._socket_timeouts = {_RCV: 0.0, _SND: 0.0}
        self._poll = select.poll()
        self._poll.register(sock, select.POLLIN)
        sock.settimeout(None)
        for option in tuple(self._socket_timeouts):
            self._set_timeout(option, _FIRST_S)

    def abort(self) -> None:
        """Make I/O that is running in another thread fail immediately."""
        self._aborted = True
        self.open = False
        with contextlib.suppress(OSError):
            # `SSLSocket.shutdown` removes TLS first, so the other thread would send plain text.
            socket.socket.shutdown(self._sock, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket. No other thread may be using it."""
        if not self.open:  # reset, or the kernel would still deliver an aborted store
            with contextlib.suppress(OSError):
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self.open = False
        self._sock.close()

    def idle(self) -> bool:
        """Return whether the stream is open and has neither unread bytes nor EOF.

        Skips the system call right after a request; the next request detects a close anyway.
        """
        return self.open and (_now() < self._fresh_until or not self._poll.poll(0))

    def send(self, pieces: Sequence[bytes | memoryview], timeouts: Timeouts) -> None:
        """Send all pieces without copying them."""
        begin = 0
        while begin < len(pieces):
            batch = pieces[begin : begin + PIECES_MAX]
            begin += len(batch)
            left = sum(map(len, batch))
            while left:
                sent = self._send_some(batch, timeouts)
                left -= sent
                if left:
                    batch = skip_bytes(batch, sent)

    def send_short(self, data: bytes) -> None:
        """Send a small message, which the kernel normally accepts in one call."""
        try:
            sent = self._sock.send(data)
        except OSError as error:
            self._fail_to_send(error)
        if sent < len(data):
            self._send_rest(data, sent)

    def _send_rest(self, data: bytes, sent: int) -> None:
        stall_s = max(self._socket_timeouts[_SND], _FIRST_S)
        self.send((data[sent:],), Timeouts(time.monotonic() + stall_s, stall_s))

    def _fail_to_send(self, error: OSError) -> NoReturn:
        if isinstance(error, BlockingIOError | TimeoutError):
            self._fail_timeout(Timeouts(math.inf, self._socket_timeouts[_SND]))
        self._fail(error)

    def _send_some(self, pieces: Sequence[bytes | memoryview], timeouts: Timeouts) -> int:
        until = self._arm_timeout(_SND, timeouts)
        while True:
            try:
                if self._is_tls:
                    return self._tls_records(self._sock.send, pieces)
                return self._sock.sendmsg(pieces)
            except (BlockingIOError, TimeoutError):
                self._extend_wait(_SND, until, timeouts)
            except OSError as error:
                self._fail(error)

    def _tls_records(
        self, move: Callable[[memoryview], int], pieces: Sequence[bytes | memoryview]
    ) -> int:
        """Transfer the TLS records that need no wait; if there are none, wait for one."""
        self._sock.settimeout(0)
        try:
            with contextlib.suppress(BlockingIOError):
                return burst(move, pieces)
        finally:
            self._sock.settimeout(self._socket_timeouts[_RCV])
        return move(next(memoryview(piece) for piece in pieces if piece))

    def wait(self, seconds: float) -> bool:
        """Return whether the socket becomes readable within `seconds`, at 1 ms resolution."""
        if self._is_tls and isinstance(self._sock, ssl.SSLSocket) and self._sock.pending():
            return True
        return bool(self._poll.poll(max(seconds, 0.0) * 1000))

    def request(
        self,
        frame: bytes,
        into: memoryview,
        wait_s: float,
        after_send: Callable[[], None] | None = None,
    ) -> int:
        """`send_short`, `after_send` and `receive_response`."""
        self.send_short(frame)
        if after_send is not None:
            after_send()
        return self.receive_response(into, wait_s)

    def receive_response(self, into: memoryview, wait_s: float) -> int:
        """Receive up to `len(into)` bytes; return 0 if none arrive within `wait_s`."""
        now = _now()
        until, self._fresh_until = now + wait_s, now + _FRESH_S
        got = self._busy_poll(lambda flags: self._sock.recv_into(into, 0, flags), until)
        if got:
            return got
        bound_s = self._socket_timeouts[_RCV]
        if wait_s < _EXACT_S or self._is_tls:
            if not self.wait(until - time.monotonic()):
                return 0
        elif not _EXACT_S <= bound_s <= wait_s:
            self._set_timeout(_RCV, wait_s * (1 - _SLACK / 2))
        try:
            got = self._sock.recv_into(into)
        except (BlockingIOError, TimeoutError):  # the socket timeout is shorter than `wait_s`
            return self._receive_ready(into) if self.wait(until - time.monotonic()) else 0
        except OSError as error:
            self._fail(error)
        return got or self._fail(None)

    def _busy_poll(self, receive: Callable[[int], int], deadline: float) -> int:
        try:
            got = busy_poll(self._polling, receive, deadline)
        except OSError as error:
            self._fail(error)
        return 0 if got is None else got or self._fail(None)

    def _receive_ready(self, into: memoryview) -> int:
        try:
            return self._sock.recv_into(into) or self._fail(None)
        except (BlockingIOError, TimeoutError):
            self._fail_timeout(Timeouts(math.inf, self._socket_timeouts[_RCV]))
        except OSError as error:
            self._fail(error)

    def receive(self, into: memoryview, timeouts: Timeouts) -> None:
        """Fill `into` completely."""
        size = len(into)
        at = self.receive_some(into, timeouts) if size else 0
        while at < size:
            at += self.receive_some(into[at:], timeouts)

    def receive_some(self, into: memoryview, timeouts: Timeouts) -> int:
        """Receive at least one byte, and as much of `into` as arrives in time."""
        if self._is_tls:
            return self._scatter_some((into,), timeouts)
        return self._receive(into, timeouts, _WAIT_ALL)

    def _receive(self, into: memoryview, timeouts: Timeouts, flags: int) -> int:
        got = self._busy_poll(lambda flags: self._sock.recv_into(into, 0, flags), timeouts.deadline)
        if got:
            return got
        until = self._arm_timeout(_RCV, timeouts)
        while True:
            try:
                got = self._sock.recv_into(into, 0, flags)
            except (BlockingIOError, TimeoutError):
                self._extend_wait(_RCV, until, timeouts)
                continue
            except OSError as error:
                self._fail(error)
            if not got:
                self._fail(None)
            return got

    def receive_any(self, into: memoryview, timeouts: Timeouts) -> int:
        """Receive whatever is available, waiting for at least one byte."""
        return self._receive(into, timeouts, 0)

    def scatter(self, views: Sequence[memoryview], timeouts: Timeouts) -> None:
        """Fill several buffers in order."""
        if len(views) == 1:
            self.receive(views[0], timeouts)
            return
        begin = 0
        while begin < len(views):
            batch: Sequence[memoryview] = views[begin : begin + PIECES_MAX]
            begin += len(batch)
            left = sum(map(len, batch))
            while left:
                got = self._scatter_some(batch, timeouts)
                left -= got
                if left:
                    batch = skip_bytes(batch, got)

    def _scatter_some(self, views: Sequence[memoryview], timeouts: Timeouts) -> int:
        got = self._busy_poll(
            lambda flags: self._sock.recvmsg_into(views, 0, flags)[0], timeouts.deadline
        )
        if got:
            return got
        until = self._arm_timeout(_RCV, timeouts)
        while True:
            try:
                if self._is_tls:
                    got = self._tls_records(self._sock.recv_into, views)
                else:
                    got = self._sock.recvmsg_into(views, 0, _WAIT_ALL)[0]
            except (BlockingIOError, TimeoutError):
                self._extend_wait(_RCV, until, timeouts)
                continue
            except OSError as error:
                self._fail(error)
            if not got:
                self._fail(None)
            return got

    def receive_with_descriptors(
        self, into: memoryview, timeouts: Timeouts, descriptors_max: int
    ) -> list[int]:
        """Fill `into` and return the attached file descriptors, which the caller then owns."""
        got, ancillary = self._receive_message(into, timeouts, descriptors_max)
        found: list[int] = []
        for level, kind, data in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                whole = len(data) - len(data) % struct.calcsize("i")
                found += struct.unpack(f"{whole // struct.calcsize('i')}i", data[:whole])
        if not got:
            self._fail(None)
        if got < len(into):
            self.receive(into[got:], timeouts)
        return found

    def _receive_message(
        self, into: memoryview, timeouts: Timeouts, descriptors_max: int
    ) -> tuple[int, list[tuple[int, int, bytes]]]:
        until = self._arm_timeout(_RCV, timeouts)
        room = socket.CMSG_SPACE(descriptors_max * struct.calcsize("i"))
        while True:
            try:
                return self._sock.recvmsg_into([into], room, socket.MSG_CMSG_CLOEXEC)[:2]
            except BlockingIOError:
                self._extend_wait(_RCV, until, timeouts)
            except OSError as error:
                self._fail(error)

    def _arm_timeout(self, option: int, timeouts: Timeouts) -> float:
        """Set the socket timeout for the next wait and return when that wait ends.

        The timeout is slightly short, so that it can be reused without a system call;
        `_extend_wait` covers the remainder.
        """
        now = time.monotonic()
        wait_s = min(timeouts.deadline - now, timeouts.stall_s)
        if wait_s <= 0:
            self._fail_timeout(timeouts)
        slice_s = wait_s if timeouts.is_hung is None else min(wait_s, CHECK_S)
        if not slice_s * (1 - _SLACK) <= self._socket_timeouts[option] <= slice_s:
            self._set_timeout(option, slice_s * (1 - _SLACK / 2))
        return now + wait_s

    def _extend_wait(self, option: int, until: float, timeouts: Timeouts) -> None:
        """After a socket timeout, wait for the remaining time or raise `DeadlineError`."""
        left_s = until - time.monotonic()
        if left_s <= 0:
            self._fail_timeout(timeouts)
        if timeouts.is_hung is not None:
            if timeouts.is_hung():
                self.open = False
                raise DeadlineError(f"{self.peer} is not responding")
            left_s = min(left_s, CHECK_S)
        self._set_timeout(option, left_s)

    def _set_timeout(self, option: int, wait_s: float) -> None:
        wait_s = max(wait_s, WAIT_S_MIN)
        if self._is_tls:
            self._socket_timeouts = dict.fromkeys(
                self._socket_timeouts, wait_s
            )  # one timeout for both directions
            self._sock.settimeout(wait_s)  # `ssl` ignores the kernel's timeouts
            return
        self._socket_timeouts[option] = wait_s
        seconds, rest = divmod(wait_s, 1)
        value = struct.pack("@ll", int(seconds), int(rest * 1e6))
        self._sock.setsockopt(socket.SOL_SOCKET, option, value)

    def _fail_timeout(self, timeouts: Timeouts) -> NoReturn:
        self.open = False
        if time.monotonic() >= timeouts.deadline:
            raise DeadlineError(f"deadline exceeded in transfer with {self.peer}")
        raise DeadlineError(f"{self.peer} made no progress for {timeouts.stall_s:g} s")

    def _fail(self, error: OSError | None) -> NoReturn:
        self.open = False
        if self._aborted:
            raise UnavailableError(f"transfer with {self.peer} was aborted") from error
        cause = "was closed by the node" if error is None else f"failed: {error.strerror or error}"
        raise UnavailableError(f"bulk connection to {self.peer} {cause}") from error


def skip_bytes(pieces: Sequence[bytes | memoryview], count: int) -> list[memoryview]:
    """Return what remains of `pieces` after the first `count` bytes."""
    for index, piece in enumerate(pieces):
        if count < len(piece):
            return [memoryview(piece)[count:], *(memoryview(rest) for rest in pieces[index + 1 :])]
        count -= len(piece)
    return []
