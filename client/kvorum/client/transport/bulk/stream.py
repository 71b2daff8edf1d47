"""Stream: one connected socket that blocks, with the GIL released; no wait is without an end.

Waits are bounded by the kernel's own timeouts (`SO_RCVTIMEO`, `SO_SNDTIMEO`) rather than by
`settimeout`, which would make the socket non-blocking: a single call can then take megabytes
(`MSG_WAITALL`), and no second system call goes before each.

Looking: takes bytes that are there or come in a moment, without sleeping until they do.

Patience: how long a transfer may take, as a whole and from byte to byte.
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

from kvorum.core.busy_poll import Polling
from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.v1.bulk.tls_records import burst

_AT_ONCE: Final = int(socket.MSG_DONTWAIT)
_now: Final = time.monotonic
PIECES_MAX: Final = 512
"""Runs of memory that one system call takes; Linux allows 1,024."""

WAIT_S_MIN: Final = 0.001
_EXACT_S: Final = 0.05
"""Waits below this have a `poll` before them: the kernel counts its own bound in ticks of 4 ms."""

_RCV: Final = int(socket.SO_RCVTIMEO)
_SND: Final = int(socket.SO_SNDTIMEO)
_ALL: Final = int(socket.MSG_WAITALL)
_RESET: Final = struct.pack("ii", 1, 0)
_SLACK: Final = 0.2
_FRESH_S: Final = 0.001

_FIRST_S: Final = 1.0


def look(polling: Polling, take: Callable[[int], int], end: float) -> int | None:
    """Return how many bytes were taken, 0 at the end of the stream; None if nothing came.

    Args:
        polling: whether that pays.
        take: receives with the flags that it is given.
        end: when the caller's time is over, in seconds of the monotonic clock.

    Raises:
        OSError: the connection broke.
    """
    begun = _now()
    if begun >= end or not polling.begin(begun):
        return None
    missed = False
    while True:
        try:
            got = take(_AT_ONCE)
        except BlockingIOError:
            if not polling.goes_on(_now()):
                return None
            missed = True
        else:
            if missed:
                polling.came()
            return got


@dataclass(slots=True)
class Patience:
    """How long a transfer may take.

    Attributes:
        end: when it has to be over, in seconds of the monotonic clock.
        stall_s: seconds without a byte after which the peer counts as hung.
    """

    end: float
    stall_s: float

    def wait_s(self) -> float:
        """Return how long the next wait may be; 0 or less if the time is over."""
        return min(self.end - time.monotonic(), self.stall_s)


class Stream:
    """A connected stream socket.

    Attributes:
        peer: name of the node at the other end, for messages.
        open: whether it can be used; once it failed it never is again.

    Args:
        sock: the socket; the stream owns it.
        peer: name of the node at the other end.
        poll_s: seconds that it looks for bytes before it sleeps until they come; 0 for none.
    """

    def __init__(self, sock: socket.socket, peer: str, poll_s: float = 0.0) -> None:
        self.peer = peer
        self.open = True
        self._sock = sock
        self._wrapped = isinstance(sock, ssl.SSLSocket)
        self._polling = Polling(0.0 if self._wrapped else poll_s)
        self._given_up = False
        self._fresh_until = 0.0
        self._timeouts = {_RCV: 0.0, _SND: 0.0}
        self._poll = select.poll()
        self._poll.register(sock, select.POLLIN)
        sock.settimeout(None)
        for option in tuple(self._timeouts):
            self._set_timeout(option, _FIRST_S)

    # ------------------------------------------------------------ life

    def give_up(self) -> None:
        """End whatever runs on the stream in another thread; it fails there at once."""
        self._given_up = True
        self.open = False
        with contextlib.suppress(OSError):
            # That of `SSLSocket` takes TLS off first: the other thread would send plain text.
            socket.socket.shutdown(self._sock, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket; nobody may be using it."""
        if not self.open:  # or the kernel would bring a store that was given up, however late
            with contextlib.suppress(OSError):
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self.open = False
        self._sock.close()

    def idle(self) -> bool:
        """Return whether the stream is open and nothing waits to be read: neither bytes nor EOF.

        Who asked something a moment ago need not look: if the peer has closed the stream since, the
        next request finds that out, as it may have to at any time.
        """
        return self.open and (_now() < self._fresh_until or not self._poll.poll(0))

    # ------------------------------------------------------------ sending

    def send(self, pieces: Sequence[bytes | memoryview], patience: Patience) -> None:
        """Send pieces one after the other, from where they lie.

        Raises:
            DeadlineError: the peer took no byte for too long, or the time is over.
            UnavailableError: the connection broke.
        """
        begin = 0
        while begin < len(pieces):
            some = pieces[begin : begin + PIECES_MAX]
            begin += len(some)
            left = sum(map(len, some))
            while left:
                sent = self._send_some(some, patience)
                left -= sent
                if left:
                    some = behind(some, sent)

    def send_short(self, data: bytes) -> None:
        """Send a few bytes, which the kernel takes at once unless the peer hangs.

        Raises:
            DeadlineError, UnavailableError: see `send`.
        """
        try:
            sent = self._sock.send(data)
        except OSError as error:
            self._fail_to_send(error)
        if sent < len(data):
            self._send_rest(data, sent)

    def _send_rest(self, data: bytes, sent: int) -> None:
        stall_s = max(self._timeouts[_SND], _FIRST_S)
        self.send((data[sent:],), Patience(time.monotonic() + stall_s, stall_s))

    def _fail_to_send(self, error: OSError) -> NoReturn:
        if isinstance(error, BlockingIOError | TimeoutError):
            self._fail_late(Patience(math.inf, self._timeouts[_SND]))
        self._fail(error)

    def _send_some(self, pieces: Sequence[bytes | memoryview], patience: Patience) -> int:
        until = self._bound(_SND, patience)
        while True:
            try:
                if self._wrapped:
                    return self._records(self._sock.send, pieces)
                return self._sock.sendmsg(pieces)
            except (BlockingIOError, TimeoutError):
                self._waits_on(_SND, until, patience)
            except OSError as error:
                self._fail(error)

    def _records(
        self, move: Callable[[memoryview], int], pieces: Sequence[bytes | memoryview]
    ) -> int:
        """Move the records of TLS that need no wait; if there are none, wait for one."""
        self._sock.settimeout(0)
        try:
            with contextlib.suppress(BlockingIOError):
                return burst(move, pieces)
        finally:
            self._sock.settimeout(self._timeouts[_RCV])
        return move(next(memoryview(piece) for piece in pieces if piece))

    # ------------------------------------------------------------ receiving

    def wait(self, seconds: float) -> bool:
        """Return whether something can be read within so many seconds, to the millisecond."""
        if self._wrapped and isinstance(self._sock, ssl.SSLSocket) and self._sock.pending():
            return True
        return bool(self._poll.poll(max(seconds, 0.0) * 1000))

    def ask(self, frame: bytes, into: memoryview, wait_s: float) -> int:
        """Send a few bytes, and take what comes next; see `send_short` and `answer`."""
        self.send_short(frame)
        return self.answer(into, wait_s)

    def answer(self, into: memoryview, wait_s: float) -> int:
        """Take what comes after `send_short`, up to the size of `into`.

        Returns how many bytes came; 0 if none did within `wait_s` seconds.

        Raises:
            DeadlineError, UnavailableError: see `receive`.
        """
        now = _now()
        until, self._fresh_until = now + wait_s, now + _FRESH_S
        got = self._look(lambda flags: self._sock.recv_into(into, 0, flags), until)
        if got:
            return got
        bound_s = self._timeouts[_RCV]
        if wait_s < _EXACT_S or self._wrapped:
            if not self.wait(until - time.monotonic()):
                return 0
        elif not _EXACT_S <= bound_s <= wait_s:
            self._set_timeout(_RCV, wait_s * (1 - _SLACK / 2))
        try:
            got = self._sock.recv_into(into)
        except (BlockingIOError, TimeoutError):  # the kernel's bound is the shorter one
            return self._take(into) if self.wait(until - time.monotonic()) else 0
        except OSError as error:
            self._fail(error)
        return got or self._fail(None)

    def _look(self, take: Callable[[int], int], end: float) -> int:
        """Take what is there, or comes in a moment; 0 if nothing does. See `look`."""
        try:
            got = look(self._polling, take, end)
        except OSError as error:
            self._fail(error)
        return 0 if got is None else got or self._fail(None)

    def _take(self, into: memoryview) -> int:
        """Take what is there."""
        try:
            return self._sock.recv_into(into) or self._fail(None)
        except (BlockingIOError, TimeoutError):
            self._fail_late(Patience(math.inf, self._timeouts[_RCV]))
        except OSError as error:
            self._fail(error)

    def receive(self, into: memoryview, patience: Patience) -> None:
        """Fill `into`.

        Raises:
            DeadlineError: no byte came for too long, or the time is over.
            UnavailableError: the connection broke.
        """
        size = len(into)
        at = self.receive_some(into, patience) if size else 0
        while at < size:
            at += self.receive_some(into[at:], patience)

    def receive_some(self, into: memoryview, patience: Patience) -> int:
        """Fill `into` as far as bytes come in time: at least one; return how many.

        Raises:
            DeadlineError, UnavailableError: see `receive`.
        """
        if self._wrapped:
            return self._scatter_some((into,), patience)
        return self._receive(into, patience, _ALL)

    def _receive(self, into: memoryview, patience: Patience, flags: int) -> int:
        got = self._look(lambda flags: self._sock.recv_into(into, 0, flags), patience.end)
        if got:
            return got
        until = self._bound(_RCV, patience)
        while True:
            try:
                got = self._sock.recv_into(into, 0, flags)
            except (BlockingIOError, TimeoutError):
                self._waits_on(_RCV, until, patience)
                continue
            except OSError as error:
                self._fail(error)
            if not got:
                self._fail(None)
            return got

    def receive_any(self, into: memoryview, patience: Patience) -> int:
        """Take what is there, or what comes next, up to the size of `into`; return how many bytes.

        Raises:
            DeadlineError, UnavailableError: see `receive`.
        """
        return self._receive(into, patience, 0)

    def scatter(self, views: Sequence[memoryview], patience: Patience) -> None:
        """Fill several runs of memory, one after the other.

        Raises:
            DeadlineError, UnavailableError: see `receive`.
        """
        if len(views) == 1:
            self.receive(views[0], patience)
            return
        begin = 0
        while begin < len(views):
            some: Sequence[memoryview] = views[begin : begin + PIECES_MAX]
            begin += len(some)
            left = sum(map(len, some))
            while left:
                got = self._scatter_some(some, patience)
                left -= got
                if left:
                    some = behind(some, got)

    def _scatter_some(self, views: Sequence[memoryview], patience: Patience) -> int:
        got = self._look(lambda flags: self._sock.recvmsg_into(views, 0, flags)[0], patience.end)
        if got:
            return got
        until = self._bound(_RCV, patience)
        while True:
            try:
                if self._wrapped:
                    got = self._records(self._sock.recv_into, views)
                else:
                    got = self._sock.recvmsg_into(views, 0, _ALL)[0]
            except (BlockingIOError, TimeoutError):
                self._waits_on(_RCV, until, patience)
                continue
            except OSError as error:
                self._fail(error)
            if not got:
                self._fail(None)
            return got

    def receive_with_descriptors(
        self, into: memoryview, patience: Patience, descriptors_max: int
    ) -> list[int]:
        """Fill `into`; return the file descriptors that came with its first byte.

        The caller owns the descriptors.

        Raises:
            DeadlineError, UnavailableError: see `receive`.
        """
        got, ancillary = self._receive_message(into, patience, descriptors_max)
        found: list[int] = []
        for level, kind, data in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                whole = len(data) - len(data) % struct.calcsize("i")
                found += struct.unpack(f"{whole // struct.calcsize('i')}i", data[:whole])
        if not got:
            self._fail(None)
        if got < len(into):
            self.receive(into[got:], patience)
        return found

    def _receive_message(
        self, into: memoryview, patience: Patience, descriptors_max: int
    ) -> tuple[int, list[tuple[int, int, bytes]]]:
        until = self._bound(_RCV, patience)
        room = socket.CMSG_SPACE(descriptors_max * struct.calcsize("i"))
        while True:
            try:
                return self._sock.recvmsg_into([into], room, socket.MSG_CMSG_CLOEXEC)[:2]
            except BlockingIOError:
                self._waits_on(_RCV, until, patience)
            except OSError as error:
                self._fail(error)

    # ------------------------------------------------------------ trouble

    def _bound(self, option: int, patience: Patience) -> float:
        """Bound the next wait, and return when it is over, in seconds of the monotonic clock.

        The kernel's bound is a little shorter, so that it holds for many waits without a system
        call for each: who wakes up early waits on, see `_waits_on`.
        """
        now = time.monotonic()
        wait_s = min(patience.end - now, patience.stall_s)
        if wait_s <= 0:
            self._fail_late(patience)
        if not wait_s * (1 - _SLACK) <= self._timeouts[option] <= wait_s:
            self._set_timeout(option, wait_s * (1 - _SLACK / 2))
        return now + wait_s

    def _waits_on(self, option: int, until: float, patience: Patience) -> None:
        """The kernel's bound passed: wait on for the rest of the time, if there is any.

        Raises:
            DeadlineError: there is none.
        """
        left_s = until - time.monotonic()
        if left_s <= 0:
            self._fail_late(patience)
        self._set_timeout(option, left_s)

    def _set_timeout(self, option: int, wait_s: float) -> None:
        wait_s = max(wait_s, WAIT_S_MIN)
        if self._wrapped:
            self._timeouts = dict.fromkeys(self._timeouts, wait_s)  # one bound for both ways
            self._sock.settimeout(wait_s)  # Python's TLS waits on through the kernel's
            return
        self._timeouts[option] = wait_s
        seconds, rest = divmod(wait_s, 1)
        value = struct.pack("@ll", int(seconds), int(rest * 1e6))
        self._sock.setsockopt(socket.SOL_SOCKET, option, value)

    def _fail_late(self, patience: Patience) -> NoReturn:
        self.open = False
        if time.monotonic() >= patience.end:
            raise DeadlineError(f"the time for the transfer with {self.peer} is over")
        raise DeadlineError(f"{self.peer} made no progress for {patience.stall_s:g} s")

    def _fail(self, error: OSError | None) -> NoReturn:
        self.open = False
        if self._given_up:
            raise UnavailableError(f"the transfer with {self.peer} was given up") from error
        why = "was closed by it" if error is None else f"broke: {error.strerror or error}"
        raise UnavailableError(f"the bulk connection to {self.peer} {why}") from error


def behind(pieces: Sequence[bytes | memoryview], count: int) -> list[memoryview]:
    """Return what is left of pieces of memory behind their first `count` bytes."""
    for index, piece in enumerate(pieces):
        if count < len(piece):
            return [memoryview(piece)[count:], *(memoryview(rest) for rest in pieces[index + 1 :])]
        count -= len(piece)
    return []
