"""Requests: what is sent on one connection, numbered, and the answers, each checked to be one."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Sequence
from typing import Final

from kvorum.client.bulk.framing import Framing
from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.stream import Stream
from kvorum.core import limits
from kvorum.core.errors import ChecksumError, DeadlineError, IncarnationError, KvorumError
from kvorum.v1.bulk import (
    FATAL,
    LAST,
    REPLY,
    Header,
    Opcode,
    Same,
    ViewLease,
    answer_bytes,
    pack_plain,
    pack_release,
    parse_error,
    usual_parts,
)

_LOG: Final = logging.getLogger(__name__)

OWED_MAX: Final = 4
_ERROR: Final = int(Opcode.ERROR)
_RELEASE: Final = int(Opcode.RELEASE)
_FLUSH_S: Final = 0.1
_LATE_S: Final = 0.01
"""Seconds that the rest of a late answer may take once its first bytes are there."""
_DEADLINE_MS_MAX: Final = 2**32 - 1


class Requests(Framing):
    """The requests of a connection, one at a time.

    Attributes:
        incarnation: birth number of the node.
        number: of the last request.
        over: views that are over; the node is told with the next request, or by `flush`.
        refusal: the last error that was an answer, after which the channel is as good as before.

    Args:
        stream: the connection.
        with_descriptors: whether file descriptors may come.
        epoch: first 8 bytes, little-endian, of the digest of the caller's cluster map.
    """

    def __init__(self, stream: Stream, *, with_descriptors: bool, epoch: int) -> None:
        super().__init__(stream, with_descriptors=with_descriptors)
        self.incarnation = 0
        self.number = 0
        self.over: deque[ViewLease] = deque()
        self.refusal: KvorumError | None = None
        self._epoch = epoch
        self._owed: set[int] = set()

    def send(  # noqa: PLR0913  # the fields of a request
        self,
        opcode: Opcode,
        body: bytes,
        patience: Patience,
        *,
        handle: int = 0,
        count: int = 0,
        flags: int = 0,
        payload: Sequence[memoryview] = (),
        payload_bytes: int = 0,
    ) -> int:
        """Send a request; return its number."""
        frame = self.frame(opcode, flags, handle, count, body, patience.end, payload_bytes)
        if payload:
            self.stream.send((frame, *payload), patience)
        else:
            self.stream.send_short(frame)
        return self.number

    def frame(  # noqa: PLR0913, PLR0917  # the fields of a request, of which one goes with every call
        self,
        opcode: int,
        flags: int,
        handle: int,
        count: int,
        body: bytes,
        end: float,
        payload_bytes: int = 0,
    ) -> bytes:
        """Return header and body of the next request, behind what else the node is to be told."""
        endings = self._endings() if self.over else b""
        self.number += 1
        left_ms = int((end - time.monotonic()) * 1000) + 1
        if not 0 < left_ms <= _DEADLINE_MS_MAX:
            left_ms = 1 if left_ms < 1 else _DEADLINE_MS_MAX
        frame = pack_plain(
            opcode, flags, self.number, self._epoch, 0, handle, count, left_ms, payload_bytes, body
        )
        return endings + frame if endings else frame

    def receive(
        self, request: int, opcode: Opcode, patience: Patience, guess: int = 0
    ) -> tuple[Header, bytes]:
        """Return header and body of the next frame that answers a request, not its payload.

        For `guess` see `receive_frame`.
        """
        return self.check(*self.next_frame(patience, guess), request, opcode)

    def next_frame(self, patience: Patience, guess: int = 0) -> tuple[Header, bytes]:
        """Return header and body of the next frame that somebody waits for."""
        while True:
            header, body = self.receive_frame(patience, guess)
            if header.request_id not in self._owed:
                return header, body
            self._owed.discard(header.request_id)

    def ask(
        self,
        opcode: Opcode,
        body: bytes,
        patience: Patience,
        *,
        handle: int = 0,
        count: int = 0,
    ) -> tuple[Header, bytes]:
        """Send a request without payload, and return its only answer, which has none either."""
        request = self.send(opcode, body, patience, handle=handle, count=count)
        header, answer = self.receive(request, opcode, patience)
        self.check_small(header)
        return header, answer

    def flush(self) -> None:
        """Tell the node which views are over; a channel that cannot be told is closed."""
        frames = self._endings()
        if frames and self.open:
            try:
                self.stream.send((frames,), Patience(time.monotonic() + _FLUSH_S, _FLUSH_S))
            except KvorumError as error:
                _LOG.info("views end with their connection: node=%s: %s", self.node, error)
                self.close()

    def _endings(self) -> bytes:
        """Return the frames that tell the node which views are over."""
        leases: list[ViewLease] = []
        while self.over:  # any thread may add to it meanwhile
            leases.append(self.over.popleft())
        most = limits.BATCH_ITEMS_MAX
        if 0 < len(leases) <= most:
            return self._release(leases)
        begins = range(0, len(leases), most)
        return b"".join([self._release(leases[begin : begin + most]) for begin in begins])

    def _release(self, leases: Sequence[ViewLease]) -> bytes:
        self.number += 1
        body, count = pack_release(leases), len(leases)
        return pack_plain(_RELEASE, 0, self.number, self._epoch, 0, 0, count, 0, 0, body)

    def ask_parts(  # noqa: PLR0913, PLR0917  # the fields of a request, and how long it may take
        self,
        opcode: int,
        handle: int,
        count: int,
        frames: int,
        body: bytes,
        end: float,
        wait_s: float,
    ) -> Same | None:
        """Send a GET or VIEW, and take the first bytes of the answer.

        Returns the answer's frame, not its payload, if it is the only one, with all items, which
        are alike; `put_back` undoes that. Any other is left to be received.

        Args:
            opcode: GET or VIEW.
            handle: the namespace.
            count: items.
            frames: layer frames that each probably has.
            body: the request's.
            end: when its time is over, in seconds of the monotonic clock.
            wait_s: seconds that the first bytes may take.
        """
        frame = self.frame(opcode, 0, handle, count, body, end)
        # No more than the node puts into one frame, so that no payload comes with it.
        items = min(count, limits.BULK_REPLY_ITEMS_MAX)
        into = self.room[: answer_bytes(items, frames)]
        got = self.came = self.stream.ask(frame, into, wait_s)
        if not got:
            self.refuse(DeadlineError(f"{self.node} did not begin to answer in time"))
        same = usual_parts(into, got, opcode, self.number, self.incarnation, count)
        if same is None:
            self.put_back()
        return same

    def check(self, header: Header, body: bytes, request: int, opcode: int) -> tuple[Header, bytes]:
        """Return header and body of a frame if they answer a request."""
        if header.request_id != request or not header.flags & REPLY:
            self.refuse(ChecksumError(f"{self.node} answered another request", field="header"))
        if header.incarnation != self.incarnation:
            self.refuse(IncarnationError(f"{self.node} was born again on one connection"))
        if header.opcode == _ERROR:
            if header.payload_bytes:
                self.refuse(ChecksumError("an error has a payload", field="header.payload_bytes"))
            error = self.parsed(lambda _, data: parse_error(data), header, body)
            if header.flags & FATAL:
                self.refuse(error)
            self.refusal = error
            raise error
        if header.opcode != opcode:
            self.refuse(ChecksumError(f"{self.node} answered {header.opcode}", field="header"))
        return header, body

    def check_small(self, header: Header) -> None:
        """Check that a frame is a whole answer, and has no payload."""
        if header.payload_bytes or not header.flags & LAST:
            self.refuse(ChecksumError(f"{self.node} sent more than an answer", field="header"))

    def owe(self) -> None:
        """The answer to the last request is late: pass over it when it comes."""
        self._owed.add(self.number)
        if len(self._owed) > OWED_MAX:
            self.stream.close()

    def catch_up(self) -> bool:
        """Pass over the late answers that have come; return whether nothing else has."""
        patience = Patience(time.monotonic() + _LATE_S, _LATE_S)
        try:
            while self._owed and self.open and self.stream.wait(0):
                header, _ = self.receive_frame(patience)
                if header.request_id not in self._owed:
                    return False
                self._owed.remove(header.request_id)
        except KvorumError:
            return False
        return self.stream.idle()
