"""Channel: one connection to a node's bulk plane; one request at a time, one thread at a time.

Requests: what is sent on one connection, numbered, and the answers, each checked to be one.

Framing: frames off one connection, each checked before anything in it counts.
"""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NoReturn, TypeVar

from kvorum.client.settings import Transport
from kvorum.client.transport.bulk.endpoints import Endpoint, connect
from kvorum.client.transport.bulk.shm import SharedMemory, Stage
from kvorum.client.transport.bulk.stream import Patience, Stream
from kvorum.client.transport.messages import Question
from kvorum.core import limits
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InternalError,
    KvorumError,
)
from kvorum.core.lookup_mode import LookupMode
from kvorum.v1.bulk import (
    DESCRIBE,
    FATAL,
    FDS,
    HEADER_BYTES,
    LAST,
    LOCATE,
    MODE,
    MODE_SHIFT,
    QUIET,
    REPLY,
    TRAILER,
    Found,
    Header,
    Opcode,
    Same,
    ViewLease,
    Welcome,
    answer_bytes,
    check_body,
    pack_auth,
    pack_lookup,
    pack_open,
    pack_plain,
    pack_release,
    pack_stage,
    parse_error,
    parse_found,
    parse_header,
    parse_stage,
    parse_welcome,
    usual_found,
    usual_parts,
)

T = TypeVar("T")

ROOM_BYTES: Final = 16 << 10
_DESCRIPTORS_MAX: Final = 8
_LOG: Final = logging.getLogger(__name__)

OWED_MAX: Final = 4
_ERROR: Final = int(Opcode.ERROR)
_RELEASE: Final = int(Opcode.RELEASE)
_FLUSH_S: Final = 0.1
_LATE_S: Final = 0.01
"""Seconds that the rest of a late answer may take once its first bytes are there."""
_DEADLINE_MS_MAX: Final = 2**32 - 1
_UNIX: Final = Transport.UNIX.value
_LOOKUP: Final = int(Opcode.LOOKUP)
_LOCATED: Final = DESCRIBE | LOCATE
_WORDS_S: Final = 0.01

UNREAD_MAX: Final = 256
"""Lookups without a read after which places are not asked for: that saves the node 2 us of each."""


class Framing:
    """The reading side of a connection.

    Attributes:
        node: name of the node at the other end.
        stream: the connection.
        room: where frames are received without their payload, for as long as no other is.
        came: bytes that the last call brought there, for who asks for a usual answer.

    Args:
        stream: the connection.
        with_descriptors: whether file descriptors may come.
    """

    def __init__(self, stream: Stream, *, with_descriptors: bool) -> None:
        self.node = stream.peer
        self.stream = stream
        self._with_descriptors = with_descriptors
        self.room = memoryview(bytearray(ROOM_BYTES))
        self.came = 0
        self._head = self.room[:HEADER_BYTES]
        self._ahead = self.room[:0]

    @property
    def open(self) -> bool:
        """Whether the channel can be used."""
        return self.stream.open

    def close(self) -> None:
        """Close the connection; nobody may be using it."""
        self.stream.close()

    def receive_descriptors(self, patience: Patience) -> tuple[Header, bytes, list[int]]:
        """Return a frame without its payload, and the descriptors that came with it."""
        if not self._with_descriptors:
            return (*self.receive_frame(patience), [])
        room = self._head
        descriptors = self.stream.receive_with_descriptors(room, patience, _DESCRIPTORS_MAX)
        try:
            header = self.parsed_head(room)
            if descriptors and not header.flags & FDS:
                self.refuse(ChecksumError("descriptors came unannounced", field="header.flags"))
            return header, self.receive_body(header, patience), descriptors
        except BaseException:
            close_all(descriptors)
            raise

    @property
    def ahead(self) -> int:
        """Bytes that came with a frame and lie behind it."""
        return len(self._ahead)

    def put_back(self) -> None:
        """What came to `room` last was not taken: the next frame begins with it."""
        self._ahead = self.room[: self.came]

    def receive_frame(self, patience: Patience, guess: int = 0) -> tuple[Header, bytes]:
        """Return header and body of the next frame; its payload, if any, is still to come.

        Args:
            patience: how long it may take.
            guess: bytes that the body probably has: header and body then come by one call. What is
                read too much is `ahead`, and `fill` and the next frame begin with it.
        """
        if guess or self._ahead:
            return self._receive_guessed(patience, guess)
        room = self._head
        self.stream.receive(room, patience)
        header = self.parsed_head(room)
        return header, self.receive_body(header, patience)

    def _receive_guessed(self, patience: Patience, guess: int) -> tuple[Header, bytes]:
        room, got = self.room, len(self._ahead)
        if got:
            room[:got] = bytes(self._ahead)
            self._ahead = room[:0]
        want = max(got, min(HEADER_BYTES + guess, ROOM_BYTES))
        while got < HEADER_BYTES:
            got += self.stream.receive_any(room[got:want], patience)
        header = self.parsed_head(self._head)
        end = HEADER_BYTES + header.body_bytes
        if end > ROOM_BYTES:
            large = memoryview(bytearray(end))
            large[:got], room = room[:got], large
        if got < end:
            self.stream.receive(room[got:end], patience)
            got = end
        body = bytes(room[HEADER_BYTES:end])
        self.parsed(check_body, header, body)
        self._ahead = room[end:got]
        return header, body

    def fill(self, pieces: Sequence[memoryview], patience: Patience) -> None:
        """Fill pieces of memory, one after the other, with what follows a frame."""
        while self._ahead and pieces:
            first = pieces[0]
            count = min(len(first), len(self._ahead))
            first[:count] = self._ahead[:count]
            self._ahead = self._ahead[count:]
            pieces = [first[count:], *pieces[1:]] if count < len(first) else pieces[1:]
        if pieces:
            self.stream.scatter(pieces, patience)

    def receive_body(self, header: Header, patience: Patience) -> bytes:
        """Return the body that follows a header."""
        size = header.body_bytes
        room = self.room[:size] if size <= ROOM_BYTES else memoryview(bytearray(size))
        if size:
            self.stream.receive(room, patience)
        body = bytes(room)
        self.parsed(check_body, header, body)
        return body

    def parsed(self, parse: Callable[[Header, bytes], T], header: Header, body: bytes) -> T:
        """Take a body apart; one that is malformed makes the channel useless."""
        try:
            return parse(header, body)
        except KvorumError as error:
            self.refuse(error)

    def parsed_head(self, room: memoryview) -> Header:
        """Return a header, as `parsed`."""
        try:
            return parse_header(room)
        except KvorumError as error:
            self.refuse(error)

    def refuse(self, error: KvorumError) -> NoReturn:
        """Close the channel, on which nothing can be understood any more.

        Raises:
            KvorumError: `error`.
        """
        self.close()
        raise error


def close_all(descriptors: Sequence[int]) -> None:
    """Close file descriptors."""
    for descriptor in descriptors:
        os.close(descriptor)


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


class Channel(Requests):
    """A connection that has shown its session.

    Every method raises `UnavailableError` if the connection broke, `DeadlineError` if the node made
    no progress or the time was over, `ChecksumError` or another `InvalidArgumentError` if what came
    is not the protocol, and what the node itself answered. After all but the last the channel is
    not `open` any more and must not be used again.

    Attributes:
        node: name of the node.
        endpoint: where it is connected to.
        welcome: what the connection may do; set once the session was shown.
        takes_trailers: whether checksums may follow the bytes of a store.
        has_modes: whether the node supports lookup modes.
        shared: the node's shared memory, if it came with the connection.
        stage: the connection's staging area, once opened.
        handles: numbers of the namespaces that it has opened, by name and fingerprint.

    Args:
        stream: the connection.
        endpoint: where it is connected to.
        map_digest: digest of the caller's cluster map.
    """

    welcome: Welcome

    def __init__(self, stream: Stream, endpoint: Endpoint, map_digest: bytes) -> None:
        epoch = int.from_bytes(map_digest[:8], "little")
        super().__init__(stream, with_descriptors=endpoint.is_unix, epoch=epoch)
        self.endpoint = endpoint
        self._is_unix, self._way = endpoint.is_unix, endpoint.transport.value
        self.takes_trailers = self.has_modes = False
        self.shared: SharedMemory | None = None
        self.stage: Stage | None = None
        self._map_digest = map_digest
        self.handles: dict[tuple[str, bytes], int] = {}

    @classmethod
    def connect(  # noqa: PLR0913  # what there is to know of a connection
        cls,
        endpoint: Endpoint,
        node: str,
        token: bytes,
        map_digest: bytes,
        patience: Patience,
        known: SharedMemory | None = None,
        *,
        poll_s: float = 0.0,
    ) -> Channel:
        """Return a channel that is connected and authenticated.

        Args:
            endpoint: where to connect to.
            node: name of the node that must answer.
            token: the session.
            map_digest: digest of the caller's cluster map.
            patience: how long it may take.
            known: shared memory of this node that is mapped already, if it is still the node's.
            poll_s: see `Stream`.

        Raises:
            KvorumError: see the class; `IncarnationError` if another node answers.
        """
        stream = Stream(connect(endpoint, patience.wait_s(), node), node, poll_s)
        channel = cls(stream, endpoint, map_digest)
        try:
            channel._authenticate(token, patience, known)
        except BaseException:
            channel.close()
            raise
        return channel

    @property
    def transport(self) -> Transport:
        """How bytes travel on it."""
        if self.shared is None and self.endpoint.is_unix:
            return Transport.UNIX
        return self.endpoint.transport

    @property
    def way(self) -> str:
        """Name of the transport, as it is counted."""
        if self.shared is None and self._is_unix:
            return _UNIX
        return self._way

    def discard(self) -> None:
        """Close it, and let go of the node's memory: an error's traceback may keep it for long."""
        self.close()
        self.shared = self.stage = None

    def give_up(self) -> None:
        """End the request that another thread has under way; it fails there at once."""
        self.stream.give_up()

    # ------------------------------------------------------------ requests

    def handle(self, namespace: str, fingerprint_digest: bytes, patience: Patience) -> int:
        """Return the number of a namespace on this connection; opens it the first time."""
        handle = self.handles.get((namespace, fingerprint_digest))
        if handle is None:
            header, _ = self.ask(Opcode.OPEN, pack_open(fingerprint_digest, namespace), patience)
            handle = self.handles[namespace, fingerprint_digest] = header.handle
        return handle

    def ask_lookup(self, handle: int, keys: Sequence[bytes], lease_ms: int, end: float) -> None:
        """Ask which blocks are present; `found` must follow.

        Args:
            handle: the namespace.
            keys: keys of the blocks.
            lease_ms: milliseconds for which to lease them.
            end: when the caller's time is over, in seconds of the monotonic clock.
        """
        flags, body = self._describe_flags(), pack_lookup(keys, lease_ms)
        self.stream.send_short(self.frame(_LOOKUP, flags, handle, len(keys), body, end))

    def send_lookup(self, handle: int, question: Question, end: float) -> int | None:
        """Send a lookup of any mode.

        A node without modes serves it as a plain lookup, and gets no quiet request.

        Returns:
            The number of blocks that the response describes; None if no response follows.
        """
        keys, mode = question.keys, question.mode
        if not mode or not self.has_modes:
            if question.quiet:
                return None
            self.ask_lookup(handle, keys, question.lease_ms, end)
            return len(keys)
        is_peek = mode is LookupMode.PEEK
        if is_peek:
            flags = DESCRIBE if question.is_partial else self._describe_flags()
        else:
            flags = QUIET if question.quiet else 0
        body = pack_lookup(keys + question.successors, question.lease_ms)
        self.send(
            Opcode.LOOKUP,
            body,
            Patience(end, limits.CALL_S_MAX),
            handle=handle,
            count=len(keys),
            flags=flags | mode << MODE_SHIFT,
        )
        if question.quiet:
            return None
        return len(keys) if is_peek else 0

    def _describe_flags(self) -> int:
        shared = self.shared
        if shared is None:
            return DESCRIBE
        shared.unread += 1
        return _LOCATED if shared.unread <= UNREAD_MAX else DESCRIBE

    def found(self, count: int, patience: Patience, wait_s: float) -> Found | None:
        """Return which of so many blocks are present; None if no answer came within `wait_s`.

        A late answer is passed over when it comes: the channel stays good.
        """
        got = self.came = self.stream.answer(self.room, wait_s)
        if not got:
            self.owe()
            return None
        found = usual_found(self.room, got, self.number, self.incarnation, count)
        if found is not None:
            return found
        self.put_back()
        header, answer = self.receive(self.number, Opcode.LOOKUP, patience)
        self.check_small(header)
        if self.ahead:
            self.refuse(ChecksumError(f"{self.node} sent more than it was asked for"))
        found = self.parsed(parse_found, header, answer)
        if len(found.states) != count:
            self.refuse(ChecksumError(f"{self.node} described {len(found.states)} blocks"))
        return found

    def late(self, wait_s: float) -> DeadlineError:
        """Return the error of a lookup whose answer is late: the channel is as good as before."""
        self.refusal = error = DeadlineError(f"{self.node} did not answer within {wait_s:g} s")
        return error

    def open_stage(self, size: int, patience: Patience) -> Stage | None:
        """Return this connection's staging area, of about `size` bytes; None if there is none."""
        if self.stage is not None or not self.welcome.stage_bytes_max:
            return self.stage
        size = min(size, self.welcome.stage_bytes_max)
        request = self.send(Opcode.STAGE, pack_stage(size), patience)
        header, body, descriptors = self.receive_descriptors(patience)
        try:
            self.check(header, body, request, Opcode.STAGE)
            if len(descriptors) != 1:
                self.refuse(InternalError(f"{self.node} sent no staging area", field="stage"))
            self.stage = Stage(
                descriptors[0], self.parsed(lambda _, data: parse_stage(data), header, body)
            )
        finally:
            close_all(descriptors)
        return self.stage

    def explain(self) -> None:
        """The last request could not be sent to its end: close, and raise what the node said.

        Raises:
            KvorumError: why the node did not take it, if it said so before it stopped reading.
        """
        error = self._last_words()
        self.close()
        if error is not None:
            raise error

    def _last_words(self) -> KvorumError | None:
        try:
            if not self.stream.wait(0):
                return None
            header, body = self.receive_frame(Patience(time.monotonic() + _WORDS_S, _WORDS_S))
            said = header.opcode == Opcode.ERROR and header.request_id == self.number
            return parse_error(body) if said else None
        except KvorumError:
            return None  # the caller raises why the request could not be sent

    # ------------------------------------------------------------ answers

    def _authenticate(self, token: bytes, patience: Patience, known: SharedMemory | None) -> None:
        request = self.send(Opcode.AUTH, pack_auth(token, self._map_digest), patience)
        header, body, descriptors = self.receive_descriptors(patience)
        try:
            self.incarnation = header.incarnation
            self.check(header, body, request, Opcode.AUTH)
            self.welcome = self.parsed(lambda _, data: parse_welcome(data), header, body)
            self.takes_trailers = bool(header.flags & TRAILER)
            self.has_modes = bool(header.flags & MODE)
            if self.welcome.node != self.node:
                self.refuse(
                    IncarnationError(f"{self.welcome.node} answers where {self.node} was asked")
                )
            if not descriptors or self.endpoint.transport is not Transport.SHM:
                return
            if known is not None and known.incarnation == header.incarnation:
                self.shared = known
                return
            self.shared = self._map(header, descriptors)
        finally:
            close_all(descriptors)

    def _map(self, header: Header, descriptors: Sequence[int]) -> SharedMemory | None:
        try:
            return SharedMemory(self.welcome, header.incarnation, descriptors)
        except InternalError as error:
            _LOG.warning("shared memory is of no use: node=%s: %s", self.node, error)
            return None  # the same connection carries frames
