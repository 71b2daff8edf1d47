"""Reads blocks over the bulk protocol: GET, VIEW with a copy, and zero-copy VIEW.

Bytes go directly into the destination and count as received only when every frame matches its
writer's checksum. Runs in the caller's thread or a transfer thread.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, starmap
from operator import itemgetter
from typing import Final, NamedTuple, Protocol

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.tensors import Array
from kvorum.client.transport.block_outcome import RECEIVED, YIELDED, BlockOutcome
from kvorum.client.transport.errors import parse_miss_reason
from kvorum.client.types.results import LocatedBlock
from kvorum.core.checksum import FrameSums, packed_checksums
from kvorum.core.errors import ChecksumError, DeadlineError, FingerprintError, KvorumError
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.native import accelerated
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.one_sided import Link, OneSidedReader, RemoteArena
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.shared_memory import SharedMemory
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.connections.stripes import StripedTransfer, is_large
from kvorum.wire.frames.header import LAST, Header, Opcode
from kvorum.wire.frames.reads import GetItem, Part, Parts, pack_read, parse_parts
from kvorum.wire.frames.session import ViewLease

_now = time.monotonic
_GET: Final = int(Opcode.GET)
_VIEW: Final = int(Opcode.VIEW)
_RANGE: Final = itemgetter(3, 4)  # of a `Part`, like the following
_SIZE: Final = itemgetter(4)
_FRAME_SIZES: Final = itemgetter(5)
_CHECKSUMS: Final = itemgetter(6)

VIEW_MS: Final = 5_000
"""Lease requested while blocks are copied out of the arena."""
_VIEW_BYTES_MAX: Final = 16 << 20
ARENA_SHARES: Final = 16
"""A view that is copied takes at most one such share of the arena."""
_SCRATCH: Final = memoryview(bytearray(256 << 10))
"""Receives discarded payload, from all threads."""


class ArenaReader(Protocol):
    """Direct access to a node's arena: `SharedMemory`, or `OneSidedReader` for a plug-in."""

    capacity: int
    board_slots: int

    def read(
        self, ranges: Iterable[tuple[int, int]], targets: Sequence[memoryview], sums: FrameSums
    ) -> None:
        """Copy ranges of the arena, as (offset, size), to `targets` and add them to `sums`."""

    def valid(self, leases: Iterable[tuple[int, int]]) -> bool:
        """Return whether the (slot, generation) leases held during all reads so far."""


def contains(arena: ArenaReader, parts: Parts) -> bool:
    """Return whether the parts and their lease slot are within bounds."""
    if max([part.offset + part.size for part in parts.parts]) > arena.capacity:
        return False
    return not parts.generation or parts.slot < arena.board_slots


def read_responses(
    conn: Connection, first_frame: tuple[Header, bytes], count: int, timeouts: Timeouts
) -> Iterator[Parts]:
    """Yield the response frames of a GET or VIEW, checking that each item appears once.

    The caller must consume a frame's payload before taking the next frame.
    """
    at = 0  # next expected item
    missing: set[int] | None = None  # tracked only once frames arrive out of order
    header, body = first_frame
    while True:
        parts = conn.parse_body(parse_parts, header, body)
        first, end = parts.first, parts.first + header.count
        if missing is None and first == at and end <= count:
            at = end
        else:
            missing = set(range(at, count)) if missing is None else missing
            indices = set(range(first, end))
            if not indices <= missing:
                conn.fail(
                    ChecksumError(
                        f"duplicate or unrequested items {first} to {end - 1} of {count}",
                        field="items",
                    )
                )
            missing -= indices
        if header.opcode == _VIEW and header.payload_bytes:
            conn.fail(ChecksumError("VIEW response has a payload", field="payload"))
        yield parts
        if header.flags & LAST:
            break
        header, body = conn.receive(header.request_id, header.opcode, timeouts)
    conn.check_consumed()
    if at < count if missing is None else missing:
        conn.fail(
            ChecksumError(
                f"truncated response from {conn.node}: expected {count} items", field="items"
            )
        )


def view_responses(
    conn: Connection,
    arena: ArenaReader,
    first_frame: tuple[Header, bytes],
    count: int,
    timeouts: Timeouts,
) -> Iterator[Parts]:
    """Yield the response frames of a VIEW, checking that they point into the arena."""
    for parts in read_responses(conn, first_frame, count, timeouts):
        if not contains(arena, parts):
            conn.fail(ChecksumError("VIEW response points outside shared memory", field="parts"))
        yield parts


def report_corrupt(
    conn: Connection, handle: int, items: Sequence[GetItem], timeouts: Timeouts
) -> None:
    """Report corrupt blocks to the node that has sent them."""
    conn.call(Opcode.REPORT, pack_read(items), timeouts, handle=handle, count=len(items))


@accelerated(GetItem)
def get_items(blocks: Sequence[LocatedBlock], part: int, frames: tuple[int, int]) -> list[GetItem]:
    """Return request items for the same part of each block; `frames` is (0, 0) for all layers."""
    return [GetItem(block.key, part, block.group, block.slot, *frames) for block in blocks]


@accelerated()
def uniform_parts(
    parts: Sequence[Part], items: Sequence[GetItem], first: int, shape: tuple[int, ...] | None
) -> bytes | None:
    """Return the joined checksums of the parts that answer `items[first:]`.

    Returns None unless all are raw, of the requested group, and have the frame sizes `shape`, or
    without that the same ones.
    """
    shape = parts[0].frame_sizes if shape is None else shape
    for part, item in zip(parts, items[first : first + len(parts)], strict=True):
        if part.miss or part.codec or part.group != item.group or part.frame_sizes != shape:
            return None
    return b"".join(map(_CHECKSUMS, parts))


class GetRequest(NamedTuple):
    """A read from one node.

    Attributes:
        positions: destination position of each item.
        frame_sizes: expected size of each frame; None accepts any.
        lease_incarnation: incarnation that granted the hit's lease; 0 without a lease.
        claim: returns whether this request may write to a position; None if it has no rival.
        done: receives each position's outcome.
        checksums: see `FetchCall`.
    """

    items: Sequence[GetItem]
    positions: Sequence[int]
    frame_sizes: tuple[int, ...] | None
    handle: int
    lease_incarnation: int
    destination: Destination
    claim: Callable[[int], bool] | None
    done: Callable[[int, BlockOutcome], None]
    item_bytes_max: int = 1
    checksums: dict[int, bytes] | None = None


@dataclass(slots=True)
class _Payload:
    """The payload of one response frame.

    Attributes:
        indices: the index in the request of each of `parts`.
        kept: those of the parts that go to the destination.
        targets: the buffers for the bytes of all parts.
        size: the total of those bytes.
        checksums: what `sums` must yield for them.
    """

    indices: Sequence[int]
    parts: Sequence[Part]
    kept: Collection[int]
    targets: Sequence[memoryview]
    sums: FrameSums
    size: int
    checksums: bytes


class BulkGet:
    """One read request and its response. `first_wait_s` bounds the wait for the first byte.

    With the `pool` of `conn`, a large read over TCP is striped.

    Attributes:
        corrupt: number of items with a wrong header or checksum.
        corrupt_items: the items with a wrong checksum, which are reported to the node.
        after_send: runs after each request is sent, while the node processes it.
    """

    def __init__(
        self,
        conn: Connection,
        request: GetRequest,
        timeouts: Timeouts,
        first_wait_s: float,
        pool: ConnectionPool | None = None,
    ) -> None:
        self.payload_bytes = 0
        self.corrupt = 0
        self.corrupt_items: list[GetItem] = []
        self.begun = self.complete = False
        self.first_byte_s = 0.0
        self.after_send: Callable[[], None] | None = None
        self._transport = conn.transport_name
        self._one_sided_bytes: dict[str, int] = {}
        self._started_at = _now()
        self._conn = conn
        self._request = request
        self._timeouts = timeouts
        self._first_wait_s = first_wait_s
        self._pool = pool
        self._striped: StripedTransfer | None = None
        self._whole: BulkGet | None = None  # the read that this is a window of

    @property
    def progress_at(self) -> float:
        """When the last bytes were sent or received."""
        of_stripes = 0.0 if self._striped is None else self._striped.progress_at
        return max(self._started_at, self._conn.stream.progress_at, of_stripes)

    @property
    def bytes_by_transport(self) -> dict[str, int]:
        """`payload_bytes` by the name of the transport that carried them."""
        if not self._one_sided_bytes:
            return {self._transport: self.payload_bytes}
        rest = self.payload_bytes - sum(self._one_sided_bytes.values())
        return self._one_sided_bytes | ({self._transport: rest} if rest else {})

    def run(self) -> None:
        """Send the request and read the response. After an error, items already done stay valid."""
        conn = self._conn
        if conn.shared is not None:
            conn.shared.lookups_since_read = 0
            self._view_in_batches(conn.shared)
        elif conn.remote and (link := conn.remote.link) and link.incarnation == conn.incarnation:
            self._read_one_sided(conn.remote, link)
        elif self._pool is not None and (sizes := self._striped_sizes()):
            self._get_striped(self._pool, sizes)
        else:
            self._get()
        self.complete = True
        if self.corrupt_items:
            report_corrupt(conn, self._request.handle, self.corrupt_items, self._timeouts)

    def _send_request(self, opcode: int, view_ms: int) -> tuple[Header, bytes]:
        """Send the request, and return the first frame of its response."""
        request, conn, timeouts = self._request, self._conn, self._timeouts
        body = pack_read(request.items, request.lease_incarnation, view_ms)
        count, wait_s = len(request.items), min(self._first_wait_s, timeouts.wait_s())
        if self.after_send is None:
            frame = conn.request(opcode, 0, request.handle, count, body, timeouts, wait_s)
        else:
            request_id = conn.send(opcode, body, timeouts, handle=request.handle, count=count)
            self.after_send()
            has_begun = conn.wait_for_response(min(wait_s, timeouts.wait_s()))
            frame = conn.receive(request_id, opcode, timeouts) if has_begun else None
        if frame is None:
            conn.fail(DeadlineError(f"no response from {conn.node} within {wait_s:g} s"))
        return frame

    def _get(self) -> None:
        conn, count = self._conn, len(self._request.items)
        for parts in read_responses(conn, self._send_request(_GET, 0), count, self._timeouts):
            payload = self._accept_frame(parts)
            conn.fill(payload.targets, self._timeouts, payload.sums)
            self._finish(payload)

    def _striped_sizes(self) -> Sequence[int]:
        """Return the estimated size of each item; nothing if one connection is enough."""
        request, count = self._request, len(self._request.items)
        if not is_large(count, request.item_bytes_max) or self._conn.endpoint.is_unix:
            return ()
        size = sum(request.frame_sizes or ()) or request.item_bytes_max  # may be a layer range
        return [size] * count if is_large(count, size) else ()

    def _get_striped(self, pool: ConnectionPool, sizes: Sequence[int]) -> None:
        """Read windows in parallel, and then GET the items that a failed stripe left."""
        request, timeouts, lock = self._request, self._timeouts, threading.Lock()
        namespace = next(key for key, at in self._conn.handles.items() if at == request.handle)
        finished: set[int] = set()

        def move(conn: Connection, window: slice) -> bool:
            if striped.width == 1:
                self._get()
                return True
            outcomes: dict[int, BlockOutcome] = {}
            part = request._replace(
                items=request.items[window],
                positions=request.positions[window],
                handle=conn.handle(*namespace, timeouts),
                done=outcomes.__setitem__,
            )
            wait_s = timeouts.stall_s if window.start else self._first_wait_s
            stripe = BulkGet(conn, part, timeouts, wait_s)
            stripe._whole = self
            try:
                stripe._get()
            finally:
                with lock:
                    finished.update(outcomes)
                    deque(starmap(request.done, outcomes.items()), 0)  # without a Python loop
                    self.payload_bytes += stripe.payload_bytes
                    self.corrupt += stripe.corrupt
                    self.corrupt_items += stripe.corrupt_items
            return True

        striped = StripedTransfer(pool, self._conn, pool.read_width, sizes, timeouts)
        self._striped = striped
        striped.run(move)
        if striped.width > 1 and len(finished) < len(request.items):
            pairs = zip(request.positions, request.items, strict=True)
            left = {position: item for position, item in pairs if position not in finished}
            self._request = request._replace(items=list(left.values()), positions=list(left))
            self._first_wait_s = timeouts.stall_s
            self._get()

    def _read_one_sided(self, remote: RemoteArena, link: Link) -> None:
        """Read through a plug-in, and then GET the items that it did not deliver intact."""
        request, conn = self._request, self._conn
        left = dict(zip(request.positions, request.items, strict=True))

        def done(position: int, outcome: BlockOutcome) -> None:
            if outcome not in (MissReason.TIMEOUT, MissReason.CHECKSUM):
                del left[position]
                request.done(position, outcome)

        self._request = request._replace(done=done)
        try:
            self._view_in_batches(
                OneSidedReader(remote, link, conn.stream, self._timeouts.deadline)
            )
        except KvorumError as error:
            if error is not conn.node_error:  # a node may refuse a view and still serve a GET
                raise
        finally:
            if self.payload_bytes:
                self._one_sided_bytes = {remote.name: self.payload_bytes}
            was_corrupt, self.corrupt, self.corrupt_items = bool(self.corrupt_items), 0, []
        if left:
            self._request = request._replace(items=list(left.values()), positions=list(left))
            self._get()
        if was_corrupt and not self.corrupt_items:
            remote.disconnect(link, "it read wrong bytes")

    def _view_in_batches(self, arena: ArenaReader) -> None:
        """Stay below the node's limit on open views: each request releases the previous one."""
        request = self._request
        batch_bytes = min(_VIEW_BYTES_MAX, arena.capacity // ARENA_SHARES)
        step = max(1, batch_bytes // request.item_bytes_max)
        for begin in range(0, len(request.items), step):
            batch = slice(begin, begin + step)
            self._request = request._replace(
                items=request.items[batch], positions=request.positions[batch]
            )
            self._view(arena)
            self._first_wait_s = self._timeouts.stall_s

    def _view(self, arena: ArenaReader) -> None:
        conn, count, leases = self._conn, len(self._request.items), list[ViewLease]()
        first_frame = self._send_request(_VIEW, VIEW_MS)
        try:
            for parts in view_responses(conn, arena, first_frame, count, self._timeouts):
                if parts.generation:
                    leases.append(ViewLease(parts.slot, parts.generation))
                self._copy(parts, arena)
        finally:  # sent with the next request, or by a timer
            conn.pending_releases.extend(leases)

    def _copy(self, parts: Parts, arena: ArenaReader) -> None:
        """Copy items out of the arena; valid only if the lease holds afterwards."""
        payload = self._accept_frame(parts, skips=True)
        if not payload.kept:
            return
        if not self._conn.open:
            raise DeadlineError(f"transfer with {self._conn.node} was aborted")
        arena.read(map(_RANGE, payload.parts), payload.targets, payload.sums)
        if parts.generation and arena.valid(((parts.slot, parts.generation),)):
            self._finish(payload)
            return
        for index in payload.kept:
            self._done(index, MissReason.TIMEOUT)

    def _accept_frame(self, frame: Parts, *, skips: bool = False) -> _Payload:
        """Report a frame's misses, and prepare for the payload of its other items.

        With `skips`, that payload omits the items that are not kept.
        """
        whole = self._whole or self
        if not whole.begun:
            whole.begun, whole.first_byte_s = True, _now() - whole._started_at  # noqa: SLF001  # same class
        payload = self._accept_alike(frame)
        if payload is not None:
            return payload
        present, kept = {}, {}
        for index, part in enumerate(frame.parts, frame.first):
            if part.miss:
                self._done(index, parse_miss_reason(part.miss) or MissReason.NODE_DOWN)
                continue
            present[index] = part
            if self._accept(index, part):
                kept[index] = part
        if skips:
            present = kept
        parts = list(present.values())
        sums = FrameSums(chain.from_iterable(map(_FRAME_SIZES, parts)))
        size, checksums = sum(map(_SIZE, parts)), b"".join(map(_CHECKSUMS, parts))
        targets = self._targets(present, kept)
        return _Payload(list(present), parts, kept, targets, sums, size, checksums)

    def _accept_alike(self, frame: Parts) -> _Payload | None:
        """Accept a frame at once if it has only the expected raw blocks, all of one shape."""
        request, parts = self._request, frame.parts
        checksums = uniform_parts(parts, request.items, frame.first, request.frame_sizes)
        if checksums is None:
            return None
        count, size = len(parts), parts[0].size
        indices = range(frame.first, frame.first + count)
        positions = request.positions[indices.start : indices.stop]
        places = range(positions[0], positions[0] + count)
        is_consecutive = positions == places or list(positions) == list(places)
        if not is_consecutive or (request.claim and not all(map(request.claim, positions))):
            return None
        try:
            targets = request.destination.place(places.start, places.stop, size)
        except KvorumError:
            return None  # each item gets its own outcome
        sums = FrameSums(parts[0].frame_sizes * count)
        return _Payload(indices, parts, indices, targets, sums, size * count, checksums)

    def _accept(self, index: int, part: Part) -> bool:
        """Return whether an item matches the request and this request may write it."""
        request = self._request
        position, expected = request.positions[index], request.items[index].group
        _, codec, group, _, size, frame_sizes, _ = part
        try:
            if expected and expected != group:
                raise ChecksumError(f"expected group {expected}, got {group}", field="group")
            # Encoded frames have any size; the destination bounds them.
            sizes = None if codec else request.frame_sizes
            if sizes is not None and frame_sizes != sizes:
                raise ChecksumError(
                    f"expected frames {sizes}, got {frame_sizes}", field="frame_sizes"
                )
            if request.claim and not request.claim(position):
                self._done(index, YIELDED)
                return False
            request.destination.begin(position, size, codec, frame_sizes)
        except FingerprintError:
            self._done(index, MissReason.FINGERPRINT)
            return False
        except KvorumError:
            self.corrupt += 1
            self._done(index, MissReason.CHECKSUM)
            return False
        return True

    def _targets(self, present: dict[int, Part], kept: dict[int, Part]) -> list[memoryview]:
        """Return the buffers for the payload of `present`; those not kept get scratch memory."""
        positions, runs = self._request.positions, self._request.destination.runs
        targets: list[memoryview] = []
        begin = end = 0  # consecutive positions whose buffers are not in `targets` yet
        for index, part in present.items():
            position, is_kept = positions[index], index in kept
            if not is_kept or position != end:
                targets += runs(begin, end) if end > begin else ()
                begin = end = position
            if is_kept:
                end += 1
            else:
                targets += [_SCRATCH[: part.size - at] for at in range(0, part.size, len(_SCRATCH))]
        return targets + runs(begin, end) if end > begin else targets

    def _finish(self, payload: _Payload) -> None:
        """Report the outcome of each kept item of a fully received frame."""
        done, positions, actual = self._request.done, self._request.positions, payload.sums.packed
        self.payload_bytes += payload.size
        if (checksums := self._request.checksums) is not None:
            for index, part in zip(payload.indices, payload.parts, strict=True):
                if index in payload.kept:
                    checksums[positions[index]] = part.frame_crc32c
        if actual == payload.checksums:
            for index in payload.kept:
                done(positions[index], RECEIVED)
            return
        at = 0
        for index, part in zip(payload.indices, payload.parts, strict=True):
            is_intact = actual.startswith(part.frame_crc32c, at)
            at += len(part.frame_crc32c)
            if index not in payload.kept:
                continue
            if not is_intact:
                self.corrupt += 1
                self.corrupt_items.append(self._request.items[index])
            done(positions[index], RECEIVED if is_intact else MissReason.CHECKSUM)

    def _done(self, index: int, outcome: BlockOutcome) -> None:
        self._request.done(self._request.positions[index], outcome)


@dataclass(slots=True)
class ViewResponse:
    """Blocks mapped from one node's shared memory.

    Attributes:
        until: when the leases expire.
        leases: must be released on the same connection.
        whole: whether every block is present, raw, of the expected size and still leased.
    """

    shared: SharedMemory
    until: float
    leases: list[ViewLease]
    arrays: list[Array]
    corrupt_items: list[GetItem] = field(default_factory=list)
    whole: bool = True


class ViewRequest(NamedTuple):
    """Blocks to map, with their `positions` in the hit. `frames` is (0, 0) for all layers."""

    positions: Sequence[int]
    blocks: Sequence[LocatedBlock]
    part: int
    frames: tuple[int, int]
    frame_sizes: tuple[int, ...] | None
    lease_ms: int
    verify: bool


def request_view(  # the fields of the request
    conn: Connection,
    shared: SharedMemory,
    handle: int,
    items: Sequence[GetItem],
    lease_ms: int,
    timeouts: Timeouts,
) -> Iterator[Parts]:
    """Send a VIEW, and return its response frames. The caller consumes all, and releases them."""
    body = pack_read(items, 0, lease_ms)
    request_id = conn.send(_VIEW, body, timeouts, handle=handle, count=len(items))
    first_frame = conn.receive(request_id, _VIEW, timeouts)
    return view_responses(conn, shared, first_frame, len(items), timeouts)


def view_blocks(
    conn: Connection, handle: int, request: ViewRequest, timeouts: Timeouts
) -> ViewResponse | None:
    """Map blocks without copying; None if the connection has no shared memory."""
    shared = conn.shared
    if shared is None:
        return None
    until, shared.lookups_since_read = _now() + request.lease_ms / 1000, 0
    items = get_items(request.blocks, request.part, request.frames)
    frames = request_view(conn, shared, handle, items, request.lease_ms, timeouts)
    response, arrays = ViewResponse(shared, until, [], []), dict[int, Array]()
    try:
        for parts in frames:
            _add_frame(response, arrays, parts, request, items)
    except KvorumError:
        conn.pending_releases += response.leases  # release the leases granted before the error
        raise
    response.whole &= shared.valid(response.leases)
    response.arrays = [arrays[at] for at in sorted(arrays)]
    if response.corrupt_items:
        report_corrupt(conn, handle, response.corrupt_items, timeouts)
    return response


def _add_frame(
    response: ViewResponse,
    arrays: dict[int, Array],
    parts: Parts,
    request: ViewRequest,
    items: Sequence[GetItem],
) -> None:
    positions = request.positions
    lease = ViewLease(parts.slot, parts.generation)
    if parts.generation:
        response.leases.append(lease)
    for index, part in enumerate(parts.parts, parts.first):
        if part.miss or part.group != items[index].group or not _fits(part, request):
            response.whole = False
            continue
        found = response.shared.arena[part.offset : part.offset + part.size]
        if (
            request.verify
            and packed_checksums((found.data,), part.frame_sizes) != part.frame_crc32c
        ):
            response.whole = False
            if response.shared.valid((lease,)):
                response.corrupt_items.append(items[index])
        arrays[positions[index]] = found


def _fits(part: Part, request: ViewRequest) -> bool:
    sizes = request.frame_sizes
    return not part.codec and (sizes is None or part.frame_sizes == sizes)
