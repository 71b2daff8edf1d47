"""One authenticated bulk connection: framing, request ids and response validation."""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NoReturn, TypeVar

from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InternalError,
    KvorumError,
    ProtocolVersionError,
    UnavailableError,
)
from kvorum.core.structures.runs import byte_count
from kvorum.wire.connections.endpoints import Endpoint, connect
from kvorum.wire.connections.stream import SocketStream, Timeouts
from kvorum.wire.frames.errors import parse_error
from kvorum.wire.frames.header import (
    CALLS,
    FATAL,
    FDS,
    LAST,
    MULTIPLE,
    NODE_FEATURES,
    REPLY,
    STRIPES,
    STRONG_PUTS,
    TALLIES,
    Header,
    Opcode,
    pack_plain,
    parse_frame,
)
from kvorum.wire.frames.session import (
    AuthResult,
    ViewLease,
    pack_auth,
    pack_open,
    pack_release,
    pack_stage,
    parse_stage,
    parse_welcome,
)
from kvorum.wire.options import Transport
from kvorum.wire.stream import RawFrame

if TYPE_CHECKING:  # these load NumPy, which a node's control process does without
    from kvorum.wire.connections.one_sided import RemoteArena
    from kvorum.wire.connections.shared_memory import SharedMemory, StagingArea

T = TypeVar("T")

_DESCRIPTORS_MAX: Final = 8
_LOG: Final = logging.getLogger(__name__)

LATE_RESPONSES_MAX: Final = 4
_ERROR: Final = int(Opcode.ERROR)
_RELEASE: Final = int(Opcode.RELEASE)
_FLUSH_S: Final = 0.1
_LATE_S: Final = 0.01
"""Time allowed for the rest of a late response once its first bytes have arrived."""
_DEADLINE_MS_MAX: Final = 2**32 - 1
_UNIX: Final = Transport.UNIX.value
_ERROR_WAIT_S: Final = 0.01
_FIRST_WAIT_S: Final = 0.02
"""How long a request waits for its response before the checks of `Timeouts` begin."""

TLS_BYTES_MAX: Final = 128 << 30
"""Bytes after which a TLS connection is replaced; a third of what RFC 8446 allows per key."""


class Connection:
    """A bulk connection to one node, used by one thread at a time.

    An error that the node sent leaves it usable. Any other error closes it: `UnavailableError`
    for a broken socket, `DeadlineError` for a stall, and `ChecksumError` or another
    `InvalidArgumentError` for a protocol violation.

    Attributes:
        transport_name: the transport in use, as `ClientStats` names it.
        request_id: id of the last request.
        pending_releases: leases to release with the next request or `flush`.
        node_error: the last error that left the connection usable.
        welcome: the node's limits, from the AUTH response.
        supports_calls: whether the node serves CALL, which an edge does not.
        supports_strong_puts: whether it serves the strong tier, which only a member does.
        store_bytes: how much a store should have in flight, as the node last said; 0 if unknown.
        handles: handles of open namespaces, by name and fingerprint digest.
        element_type: see `ClientSettings`; sent with each OPEN.
        is_temporary: whether its pool closes it after one use.
        late_ids: the requests whose responses are overdue, and will be discarded.
    """

    welcome: AuthResult

    def __init__(self, stream: SocketStream, endpoint: Endpoint, map_digest: bytes) -> None:
        self.node = stream.peer
        self.stream = stream
        self.endpoint = endpoint
        self.incarnation = self.request_id = 0
        self.pending_releases: deque[ViewLease] = deque()
        self.node_error: KvorumError | None = None
        self.supports_calls = self.supports_strong_puts = self.allows_stripes = False
        self.store_bytes = 0
        self.element_type = ""
        self.is_temporary = False
        self.shared: SharedMemory | None = None
        self.remote: RemoteArena | None = None
        self.stage: StagingArea | None = None
        self.handles: dict[tuple[str, bytes], int] = {}
        self._is_unix = endpoint.is_unix
        self.transport_name = _UNIX if endpoint.is_unix else endpoint.transport.value
        self._map_digest = map_digest
        self._epoch = int.from_bytes(map_digest[:8], "little")
        self._frame: RawFrame | None = None  # received, but not returned yet
        self.late_ids: set[int] = set()

    @classmethod
    def connect(  # noqa: PLR0913  # connection parameters
        cls,
        endpoint: Endpoint,
        node: str,
        token: bytes,
        map_digest: bytes,
        timeouts: Timeouts,
        mapped: SharedMemory | None = None,
        *,
        poll_s: float = 0.0,
    ) -> Connection:
        """Connect and authenticate. `mapped` is reused if it is still the node's shared memory.

        Raises:
            IncarnationError: a node other than `node` responded.
        """
        stream = SocketStream(connect(endpoint, timeouts.wait_s(), node), node, poll_s)
        conn = cls(stream, endpoint, map_digest)
        try:
            conn._authenticate(token, timeouts, mapped)
        except BaseException:
            conn.close()
            raise
        return conn

    def discard(self) -> None:
        """Close and drop shared memory, which an error's traceback could otherwise keep alive."""
        self.close()
        if self.stage is not None:
            self.stage.close()
        self.shared = self.stage = None

    @property
    def open(self) -> bool:
        """Whether the connection is usable."""
        return self.stream.open

    @property
    def needs_new_keys(self) -> bool:
        """Whether the connection must be replaced, because its TLS keys have been used enough."""
        return self.stream.moved_bytes >= TLS_BYTES_MAX and self.endpoint.tls is not None

    def close(self) -> None:
        """Close the connection. No other thread may be using it."""
        self.stream.close()

    def abort(self) -> None:
        """Make the request that another thread is running fail immediately."""
        self.stream.abort()

    # Framing

    def wait_for_response(self, wait_s: float) -> bool:
        """Return whether the next frame begins within `wait_s`."""
        self._frame = self._frame or self.stream.frame_within(wait_s)
        return self._has_input()

    def _has_input(self) -> bool:
        return self._frame is not None or self.stream.has_buffered_bytes

    def receive_frame(self, timeouts: Timeouts) -> tuple[Header, bytes]:
        """Receive the header and body of the next frame, but not its payload."""
        head, body = self._frame or self.stream.receive_frame(timeouts)
        self._frame = None
        try:
            return parse_frame(head, body), body
        except KvorumError as error:
            self.fail(error)

    def receive_with_descriptors(self, timeouts: Timeouts) -> tuple[Header, bytes, list[int]]:
        """Receive a frame without its payload, and the file descriptors attached to it."""
        if not self._is_unix or self._has_input():
            return (*self.receive_frame(timeouts), [])
        descriptors = self.stream.peek_descriptors(timeouts, _DESCRIPTORS_MAX)
        try:
            header, body = self.receive_frame(timeouts)
            if descriptors and not header.flags & FDS:
                self.fail(
                    ChecksumError(
                        f"{self.node} sent descriptors without the FDS flag", field="header.flags"
                    )
                )
        except BaseException:
            _close_all(descriptors)
            raise
        return header, body, descriptors

    def fill(
        self, pieces: Sequence[memoryview], timeouts: Timeouts, sums: FrameSums | None = None
    ) -> None:
        """Receive payload into `pieces`, and add it to `sums`."""
        self.stream.receive(pieces, timeouts, sums)

    def check_consumed(self) -> None:
        """Check that no bytes were received beyond the end of a response."""
        if self.stream.has_buffered_bytes:
            self.fail(ChecksumError(f"{self.node} sent extra bytes after the response"))

    def parse_body(self, parse: Callable[[Header, bytes], T], header: Header, body: bytes) -> T:
        """Parse a body; a malformed one closes the connection."""
        try:
            return parse(header, body)
        except KvorumError as error:
            self.fail(error)

    def fail(self, error: KvorumError) -> NoReturn:
        """Close the connection and raise `error`."""
        self.close()
        raise error

    # Requests and responses

    def request(  # noqa: PLR0913, PLR0917  # header fields; positional for speed
        self,
        opcode: int,
        flags: int,
        handle: int,
        count: int,
        body: bytes,
        timeouts: Timeouts,
        wait_s: float | None = None,
        payload: Sequence[memoryview] = (),
        sums: FrameSums | None = None,
        trailer_bytes: int = 0,
    ) -> tuple[Header, bytes] | None:
        """Send a request and return the first frame of its response, as `receive` does.

        That is normally one native call. With `sums`, the payload's checksums are computed while it
        is sent, and follow it as a trailer of `trailer_bytes`. Returns None if the response has not
        begun `wait_s` after the request; without `wait_s`, `timeouts` apply.
        """
        size = byte_count(payload) + trailer_bytes if payload else 0
        frame = self.frame(opcode, flags, handle, count, body, timeouts.deadline, size)
        first_wait_s = _FIRST_WAIT_S if wait_s is None else wait_s
        try:
            raw = self.stream.request(
                (frame, *payload), len(frame) + size, sums, timeouts, first_wait_s
            )
        except (DeadlineError, UnavailableError):
            self.raise_node_error()
            raise
        if raw is None:
            if wait_s is not None and not self.stream.has_buffered_bytes:
                return None
            return self.receive(self.request_id, opcode, timeouts)
        try:
            header = parse_frame(*raw)
        except KvorumError as error:
            self.fail(error)
        is_expected = header.request_id == self.request_id and header.opcode == opcode
        if is_expected and header.flags & REPLY and header.incarnation == self.incarnation:
            return header, raw[1]
        self._frame = raw  # late, or an error
        return self.receive(self.request_id, opcode, timeouts)

    def send(  # noqa: PLR0913  # header fields
        self,
        opcode: int,
        body: bytes,
        timeouts: Timeouts,
        *,
        handle: int = 0,
        count: int = 0,
        flags: int = 0,
        payload: Sequence[memoryview] = (),
        payload_bytes: int = 0,
    ) -> int:
        """Send a request and return its id."""
        frame = self.frame(opcode, flags, handle, count, body, timeouts.deadline, payload_bytes)
        self.stream.send((frame, *payload), timeouts)
        return self.request_id

    def frame(  # noqa: PLR0913, PLR0917  # header fields; positional for speed
        self,
        opcode: int,
        flags: int,
        handle: int,
        count: int,
        body: bytes,
        deadline: float,
        payload_bytes: int = 0,
    ) -> bytes:
        """Encode the header and body of the next request, preceded by any pending releases."""
        releases = self._release_frames() if self.pending_releases else b""
        self.request_id += 1
        left_ms = int((deadline - time.monotonic()) * 1000) + 1
        if not 0 < left_ms <= _DEADLINE_MS_MAX:
            left_ms = 1 if left_ms < 1 else _DEADLINE_MS_MAX
        frame = pack_plain(
            opcode,
            flags,
            self.request_id,
            self._epoch,
            0,
            handle,
            count,
            left_ms,
            payload_bytes,
            body,
        )
        return releases + frame if releases else frame

    def receive(self, request: int, opcode: int, timeouts: Timeouts) -> tuple[Header, bytes]:
        """Receive and validate the next response frame of `request`, without its payload."""
        header, body = self.receive_frame(timeouts)
        if header.request_id in self.late_ids:
            self.late_ids.discard(header.request_id)
            return self.receive(request, opcode, timeouts)
        return self.check(header, body, request, opcode)

    def next_frame(self, timeouts: Timeouts) -> tuple[Header, bytes]:
        """Receive the next frame, skipping late responses."""
        while True:
            header, body = self.receive_frame(timeouts)
            if header.request_id not in self.late_ids:
                return header, body
            self.late_ids.discard(header.request_id)

    def call(
        self,
        opcode: Opcode,
        body: bytes,
        timeouts: Timeouts,
        *,
        handle: int = 0,
        count: int = 0,
    ) -> tuple[Header, bytes]:
        """Send a request and return its single response frame. Neither has a payload."""
        request = self.send(opcode, body, timeouts, handle=handle, count=count)
        header, response = self.receive(request, opcode, timeouts)
        self.check_single_frame(header)
        return header, response

    def flush(self) -> None:
        """Send the pending lease releases; on failure, close the connection."""
        frames = self._release_frames()
        if frames and self.open:
            try:
                self.stream.send((frames,), Timeouts(time.monotonic() + _FLUSH_S, _FLUSH_S))
            except KvorumError as error:
                _LOG.info(
                    "lease release failed, closing the connection: node=%s: %s", self.node, error
                )
                self.close()

    def _release_frames(self) -> bytes:
        """Drain `pending_releases` into RELEASE frames."""
        leases: list[ViewLease] = []
        while self.pending_releases:  # other threads may append concurrently
            leases.append(self.pending_releases.popleft())
        batch_max = limits.BATCH_ITEMS_MAX
        if 0 < len(leases) <= batch_max:
            return self._release(leases)
        begins = range(0, len(leases), batch_max)
        return b"".join([self._release(leases[begin : begin + batch_max]) for begin in begins])

    def _release(self, leases: Sequence[ViewLease]) -> bytes:
        self.request_id += 1
        body, count = pack_release(leases), len(leases)
        return pack_plain(_RELEASE, 0, self.request_id, self._epoch, 0, 0, count, 0, 0, body)

    def check(self, header: Header, body: bytes, request: int, opcode: int) -> tuple[Header, bytes]:
        """Validate a frame as a response to `request`; raise the error that it carries, if any."""
        if header.request_id != request or not header.flags & REPLY:
            self.fail(
                ChecksumError(
                    f"unexpected frame from {self.node}: expected a reply to request {request}, "
                    f"got request {header.request_id} with flags {header.flags:#x}",
                    field="header",
                )
            )
        if header.incarnation != self.incarnation:
            self.fail(
                IncarnationError(
                    f"incarnation of {self.node} changed on one connection: expected "
                    f"{self.incarnation}, got {header.incarnation}"
                )
            )
        if header.opcode == _ERROR:
            if header.payload_bytes:
                self.fail(
                    ChecksumError(
                        f"error frame from {self.node} has a payload", field="header.payload_bytes"
                    )
                )
            error = self.parse_body(lambda _, data: parse_error(data), header, body)
            if header.flags & FATAL:
                self.fail(error)
            self.node_error = error
            raise error
        if header.opcode != opcode:
            self.fail(
                ChecksumError(
                    f"opcode mismatch from {self.node}: expected {opcode}, got {header.opcode}",
                    field="header",
                )
            )
        return header, body

    def check_single_frame(self, header: Header) -> None:
        """Check that a frame is the last of its response and has no payload."""
        if header.payload_bytes or not header.flags & LAST:
            self.fail(
                ChecksumError(
                    f"expected one frame without payload from {self.node}", field="header"
                )
            )

    def mark_late(self) -> None:
        """Discard the response to the last request when it arrives."""
        self.late_ids.add(self.request_id)
        if len(self.late_ids) > LATE_RESPONSES_MAX:
            self.stream.close()

    def drain_late_responses(self) -> bool:
        """Discard late responses that have arrived; return whether the connection is idle."""
        timeouts = Timeouts(time.monotonic() + _LATE_S, _LATE_S)
        try:
            while self.late_ids and self.open and self.stream.wait(0):
                header, _ = self.receive_frame(timeouts)
                if header.request_id not in self.late_ids:
                    return False
                self.late_ids.remove(header.request_id)
        except KvorumError:
            return False
        return not self._has_input() and self.stream.idle()

    # Operations

    def handle(self, namespace: str, fingerprint_digest: bytes, timeouts: Timeouts) -> int:
        """Return the handle of a namespace on this connection, opening it on first use."""
        handle = self.handles.get((namespace, fingerprint_digest))
        if handle is None:
            body = pack_open(fingerprint_digest, namespace, self.element_type)
            header, _ = self.call(Opcode.OPEN, body, timeouts)
            handle = self.handles[namespace, fingerprint_digest] = header.handle
        return handle

    def open_stage(self, size: int, timeouts: Timeouts) -> StagingArea | None:
        """Return the staging area; None if unsupported.

        The first call requests `size` bytes, and a node with room grants a multiple of that.
        """
        if self.stage is not None or not self.welcome.stage_bytes_max:
            return self.stage
        from kvorum.wire.connections.shared_memory import StagingArea  # noqa: PLC0415  # loads NumPy

        size = min(size, self.welcome.stage_bytes_max)
        request = self.send(Opcode.STAGE, pack_stage(size), timeouts, flags=MULTIPLE)
        header, body, descriptors = self.receive_with_descriptors(timeouts)
        try:
            self.check(header, body, request, Opcode.STAGE)
            if len(descriptors) != 1:
                self.fail(
                    InternalError(
                        f"expected 1 staging descriptor from {self.node}, got {len(descriptors)}",
                        field="stage",
                    )
                )
            self.stage = StagingArea(
                descriptors[0], self.parse_body(lambda _, data: parse_stage(data), header, body)
            )
        finally:
            _close_all(descriptors)
        return self.stage

    def raise_node_error(self) -> None:
        """After a failed send, close the connection and raise the node's error if it sent one."""
        error = self._read_node_error()
        self.close()
        if error is not None:
            raise error

    def _read_node_error(self) -> KvorumError | None:
        try:
            if not self.stream.wait(0):
                return None
            header, body = self.receive_frame(
                Timeouts(time.monotonic() + _ERROR_WAIT_S, _ERROR_WAIT_S)
            )
            is_error = header.opcode == Opcode.ERROR and header.request_id == self.request_id
            return parse_error(body) if is_error else None
        except KvorumError:
            return None  # the caller raises the send error instead

    def _authenticate(self, token: bytes, timeouts: Timeouts, mapped: SharedMemory | None) -> None:
        request = self.send(
            Opcode.AUTH, pack_auth(token, self._map_digest), timeouts, flags=TALLIES
        )
        header, body, descriptors = self.receive_with_descriptors(timeouts)
        try:
            self.incarnation = header.incarnation
            self.check(header, body, request, Opcode.AUTH)
            self.welcome = self.parse_body(lambda _, data: parse_welcome(data), header, body)
            if header.flags & NODE_FEATURES != NODE_FEATURES:
                message = f"{self.node} runs a release that is too old for this one"
                self.fail(ProtocolVersionError(message, hint="upgrade it"))
            self.supports_calls = bool(header.flags & CALLS)
            self.allows_stripes = bool(header.flags & STRIPES)
            self.supports_strong_puts = bool(header.flags & STRONG_PUTS)
            if self.welcome.node != self.node:
                self.fail(
                    IncarnationError(
                        f"node mismatch: expected {self.node}, got {self.welcome.node}"
                    )
                )
            if not descriptors or self.endpoint.transport is not Transport.SHM:
                return
            is_mapped = mapped is not None and mapped.incarnation == header.incarnation
            self.shared = mapped if is_mapped else self._map(header, descriptors)
            if self.shared is not None:
                self.transport_name = Transport.SHM.value
        finally:
            _close_all(descriptors)

    def _map(self, header: Header, descriptors: Sequence[int]) -> SharedMemory | None:
        from kvorum.wire.connections.shared_memory import SharedMemory  # noqa: PLC0415  # loads NumPy

        try:
            return SharedMemory(self.welcome, header.incarnation, descriptors)
        except InternalError as error:
            _LOG.warning(
                "cannot map shared memory, using the socket: node=%s: %s", self.node, error
            )
            return None


def _close_all(descriptors: Sequence[int]) -> None:
    """Close file descriptors."""
    for descriptor in descriptors:
        os.close(descriptor)
