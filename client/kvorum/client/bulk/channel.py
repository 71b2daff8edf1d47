"""Channel: one connection to a node's bulk plane; one request at a time, one thread at a time."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Final

from kvorum.client.bulk.endpoints import Endpoint, connect
from kvorum.client.bulk.framing import close_all
from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.requests import Requests
from kvorum.client.bulk.shared import SharedMemory, Stage
from kvorum.client.bulk.stream import Stream
from kvorum.client.question import Question
from kvorum.client.settings import Transport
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
    LOCATE,
    MODE,
    MODE_SHIFT,
    QUIET,
    TRAILER,
    Found,
    Header,
    Opcode,
    Welcome,
    pack_auth,
    pack_lookup,
    pack_open,
    pack_stage,
    parse_error,
    parse_found,
    parse_stage,
    parse_welcome,
    usual_found,
)

_LOG: Final = logging.getLogger(__name__)


_UNIX: Final = Transport.UNIX.value
_LOOKUP: Final = int(Opcode.LOOKUP)
_LOCATED: Final = DESCRIBE | LOCATE
_WORDS_S: Final = 0.01

UNREAD_MAX: Final = 256
"""Lookups without a read after which places are not asked for: that saves the node 2 us of each."""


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
