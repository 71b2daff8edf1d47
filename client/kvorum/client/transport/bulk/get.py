"""Reads blocks over one bulk connection: GET, VIEW with a copy, and zero-copy VIEW.

Bytes go directly into the destination and count as received only when every frame matches its
writer's checksum. A response frame whose items are all raw and of equal size (uniform) is handled
as a whole; other frames are handled item by item. Runs in the caller's thread or a transfer thread.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.tensors import Array
from kvorum.client.errors import parse_miss_reason
from kvorum.client.results import LocatedBlock
from kvorum.client.transport.bulk.checksums import (
    CHUNK_BYTES,
    chunks,
    corrupt_frames,
    packed_checksums,
    paired,
)
from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.shm import SharedMemory
from kvorum.client.transport.bulk.stream import CHECK_S, Timeouts
from kvorum.core import limits
from kvorum.core.checksum import FrameSums, crc32c
from kvorum.core.errors import ChecksumError, DeadlineError, FingerprintError, KvorumError
from kvorum.core.miss_reason import MissReason
from kvorum.v1.bulk import (
    LAST,
    GetItem,
    Opcode,
    Part,
    Parts,
    UniformParts,
    ViewLease,
    pack_read,
    parse_parts,
    parse_uniform_parts,
)
from kvorum.v1.bulk.frame_sizes import CRC_BYTES, repeated

# Typical response body: a head, then one record and one checksum per item.
_HEAD_BYTES: Final = 24
_ITEM_BYTES: Final = 28
_FRAME_ITEMS: Final = limits.BULK_REPLY_ITEMS_MAX
_now = time.monotonic
_GET: Final = int(Opcode.GET)
_VIEW: Final = int(Opcode.VIEW)
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor

_Uniform: TypeAlias = tuple[UniformParts, list[memoryview]]

VIEW_MS: Final = 5_000
"""Lease requested while blocks are copied out of shared memory."""
_VIEW_BYTES_MAX: Final = 16 << 20
_ARENA_SHARES: Final = 16
_COPY_CHUNK_BYTES: Final = 1 << 20
"""Chunk of a copy that releases the GIL; with smaller ones, threads spend their time on that."""
_from_bytes: Final = int.from_bytes


def read_responses(
    conn: Connection, request: int, opcode: Opcode, count: int, timeouts: Timeouts
) -> Iterator[Parts | UniformParts]:
    """Yield the response frames of a GET or VIEW, checking that each item appears once.

    The caller must consume a frame's payload before taking the next frame.
    """
    at = 0  # next expected item
    missing: set[int] | None = None  # tracked only once frames arrive out of order
    last = False
    while not last:
        body_hint = _HEAD_BYTES + _ITEM_BYTES * min(count - at, _FRAME_ITEMS)
        header, body = conn.receive(request, opcode, timeouts, body_hint)
        last = bool(header.flags & LAST)
        parts = parse_uniform_parts(header, body) or conn.parse_body(parse_parts, header, body)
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
        if opcode == Opcode.VIEW and header.payload_bytes:
            conn.fail(ChecksumError("VIEW response has a payload", field="payload"))
        yield parts
    if conn.buffered:
        conn.fail(ChecksumError(f"{conn.node} sent extra bytes after the response"))
    if at < count if missing is None else missing:
        conn.fail(
            ChecksumError(
                f"truncated response from {conn.node}: expected {count} items", field="items"
            )
        )


def view_responses(
    conn: Connection, request: int, count: int, timeouts: Timeouts
) -> Iterator[Parts | UniformParts]:
    """Yield the response frames of a VIEW, checking that they point into shared memory."""
    for parts in read_responses(conn, request, Opcode.VIEW, count, timeouts):
        if conn.shared is None or not conn.shared.contains(parts):
            conn.fail(ChecksumError("VIEW response points outside shared memory", field="parts"))
        yield parts


class GetItems(Sequence[GetItem]):
    """Lazily built request items for the same part and layer range of each block.

    `frames` is (0, 0) for all layers. `groups` holds each block's expected group, or 0 for any.
    """

    def __init__(self, blocks: Sequence[LocatedBlock], part: int, frames: tuple[int, int]) -> None:
        self._blocks = blocks
        self._part = part
        self._frames = frames
        self.groups = tuple([block.group for block in blocks])

    def __len__(self) -> int:
        return len(self._blocks)

    def __getitem__(self, index: int) -> GetItem:  # type: ignore[override]  # never sliced
        _, key, slot, group, _, _, _ = self._blocks[index]
        return GetItem(key, self._part, group, slot, *self._frames)

    def packed(self, lease_incarnation: int, view_ms: int) -> bytes:
        """Encode the body of a GET or VIEW."""
        part, (begin, end) = self._part, self._frames
        items = [
            (key, part, group, slot, begin, end) for _, key, slot, group, _, _, _ in self._blocks
        ]
        return pack_read(items, lease_incarnation, view_ms)


class ExclusiveWrite(NamedTuple):
    """Enables the uniform fast path: no other request writes to the destination.

    Item i goes to position i. `done(begin, end)` reports a range of received positions.
    """

    items: GetItems
    done: Callable[[int, int], None]


def _uniform_sums(same: UniformParts) -> FrameSums:
    return FrameSums((same.frame_bytes,) * (same.frames * len(same.groups)))


def check_run(
    run: memoryview, size: int, checksums: bytes, receive: Callable[[memoryview], None]
) -> list[int]:
    """Receive equal frames of `size` bytes into `run`; return the indices of corrupt ones."""
    if len(run) == size:
        receive(run)
        return [] if crc32c(run) == int.from_bytes(checksums, "little") else [0]
    sums = struct.unpack(f"<{len(checksums) // 4}I", checksums)
    bad: list[int] = []
    step = max(CHUNK_BYTES // size, 1) * size
    index = 0
    for begin in range(0, len(run), step):
        piece = run[begin : begin + step]
        receive(piece)
        for at in range(0, len(piece), size):
            if crc32c(piece[at : at + size]) != sums[index]:
                bad.append(index)
            index += 1
    return bad


class GetRequest(NamedTuple):
    """A read from one node.

    Attributes:
        positions: destination position of each item.
        frame_sizes: expected size of each frame; None accepts any.
        lease_incarnation: incarnation that granted the hit's lease; 0 without a lease.
        claim: returns whether this request may write to a position.
        done: receives each position's outcome: True, a miss reason, or False if another request
            holds the claim.
    """

    items: Sequence[GetItem]
    positions: Sequence[int]
    frame_sizes: tuple[int, ...] | None
    handle: int
    lease_incarnation: int
    destination: Destination
    claim: Callable[[int], bool]
    done: Callable[[int, MissReason | bool], None]
    whole: ExclusiveWrite | None = None
    item_bytes_max: int = 1


@dataclass(slots=True)
class _Batch:
    """The non-missing items of one response frame, as (index, part, keep), and their buffers."""

    items: list[tuple[int, Part, bool]] = field(default_factory=list)
    pieces: list[memoryview] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    sums: list[bytes] = field(default_factory=list)


class BulkGet:
    """One read request and its response. `first_wait_s` bounds the wait for the first byte.

    Attributes:
        corrupt: number of items with a wrong header or checksum.
        corrupt_items: the items with a wrong checksum, which are reported to the node.
        progress_at: when the last bytes arrived.
        after_send: runs after each request is sent, while the node processes it.
    """

    def __init__(
        self, conn: Connection, request: GetRequest, timeouts: Timeouts, first_wait_s: float
    ) -> None:
        self.payload_bytes = 0
        self.corrupt = 0
        self.corrupt_items: list[GetItem] = []
        self.progress_at = _now()
        self.begun = self.complete = False
        self.first_byte_s = 0.0
        self.after_send: Callable[[], None] | None = None
        self.transport = conn.transport_name
        self._conn = conn
        self._request = request
        self._timeouts = timeouts
        self._first_wait_s = first_wait_s

    def run(self) -> None:
        """Send the request and read the response. After an error, items already done stay valid."""
        shared = self._conn.shared
        if shared is None:
            self._get()
        else:
            self._view_in_batches(shared)
        self.complete = True
        if self.corrupt_items:
            self._report()

    def _send_request(
        self, opcode: int, view_ms: int, shared: SharedMemory | None
    ) -> _Uniform | None:
        """Send the request; return frame and buffers if the response is one uniform frame."""
        items, _, sizes, handle, incarnation, _, _, _, whole, _ = self._request
        conn, timeouts, count = self._conn, self._timeouts, len(items)
        if whole is None:
            body = pack_read(items, incarnation, view_ms)
        else:
            body = whole.items.packed(incarnation, view_ms)
        frames = 1 if sizes is None else len(sizes)
        wait_s = min(self._first_wait_s, timeouts.wait_s())
        same = conn.request_parts(
            opcode, handle, count, frames, body, timeouts.deadline, wait_s, None, self.after_send
        )
        if same is None:
            return None
        if shared is None or (same.generation and shared.contains(same)):
            runs = self._runs(same)
            if runs is not None:
                self._record_progress()
                return same, runs
        conn.unread()
        return None

    def _get(self) -> None:
        uniform = self._send_request(_GET, 0, None)
        if uniform is not None:
            self._receive_uniform(*uniform)
            return
        request_id, count = self._conn.request_id, len(self._request.items)
        for parts in read_responses(self._conn, request_id, Opcode.GET, count, self._timeouts):
            self._record_progress()
            runs = self._runs(parts)
            if isinstance(parts, UniformParts) and runs is not None:
                self._receive_uniform(parts, runs)
            else:
                self._receive(parts.parts() if isinstance(parts, UniformParts) else parts)

    def _view_in_batches(self, shared: SharedMemory) -> None:
        """Stay below the node's limit on open views: each request releases the previous one."""
        request = self._request
        batch_bytes = min(_VIEW_BYTES_MAX, len(shared.arena) // _ARENA_SHARES)
        step = max(1, batch_bytes // request.item_bytes_max)
        if len(request.items) <= step:
            self._view(shared)
            return
        items = list(request.items)
        for begin in range(0, len(items), step):
            batch = slice(begin, begin + step)
            self._request = request._replace(
                items=items[batch], positions=request.positions[batch], whole=None
            )
            self._view(shared)
            self._first_wait_s = self._timeouts.stall_s

    def _view(self, shared: SharedMemory) -> None:
        shared.lookups_since_read = 0
        uniform = self._send_request(_VIEW, VIEW_MS, shared)
        if uniform is not None:
            lease = _NEW(ViewLease, (uniform[0].slot, uniform[0].generation))
            try:
                self._copy_uniform(*uniform, shared)
            finally:  # sent with the next request, or by a timer
                self._conn.pending_releases.append(lease)
            return
        conn, leases = self._conn, list[ViewLease]()
        request_id, count = conn.request_id, len(self._request.items)
        try:
            for parts in view_responses(conn, request_id, count, self._timeouts):
                self._record_progress()
                if parts.generation:
                    leases.append(ViewLease(parts.slot, parts.generation))
                runs = self._runs(parts)
                if isinstance(parts, UniformParts) and runs is not None:
                    self._copy_uniform(parts, runs, shared)
                else:
                    self._copy(parts.parts() if isinstance(parts, UniformParts) else parts, shared)
        finally:
            conn.pending_releases.extend(leases)

    def _runs(self, same: Parts | UniformParts) -> list[memoryview] | None:
        """Return the buffers for a uniform frame; None if it must be handled item by item."""
        request = self._request
        whole, sizes = request.whole, request.frame_sizes
        if whole is None or not isinstance(same, UniformParts) or same.codec:
            return None
        if sizes is not None and sizes != repeated(same.frame_bytes, same.frames):
            return None
        begin, end = same.first, same.first + len(same.groups)
        groups = whole.items.groups[begin:end]
        if same.groups != groups and any(groups):
            return None
        try:
            return request.destination.place(begin, end, same.frames * same.frame_bytes)
        except (ChecksumError, FingerprintError):
            return None

    def _receive_uniform(self, same: UniformParts, runs: list[memoryview]) -> None:
        conn, timeouts = self._conn, self._timeouts
        if len(runs) == 1 and not conn.buffered and same.frame_bytes <= CHUNK_BYTES:
            bad = check_run(runs[0], same.frame_bytes, same.checksums, self._receive_piece)
            self._finish_uniform(same, bad)
            return
        sums = _uniform_sums(same)
        for group in chunks(runs):
            conn.fill(group, timeouts)
            self.progress_at = _now()
            sums.update(*group)
        self._finish_uniform(same, corrupt_frames(sums, same.checksums))

    def _receive_piece(self, piece: memoryview) -> None:
        self._conn.stream.receive(piece, self._timeouts)
        self.progress_at = _now()

    def _copy_uniform(
        self, same: UniformParts, runs: list[memoryview], shared: SharedMemory
    ) -> None:
        """Copy a uniform frame out of shared memory; valid only if the lease holds afterwards."""
        sums = _uniform_sums(same)
        pieces = shared.pieces(same.offsets, same.frames * same.frame_bytes)
        for source, target in paired(pieces, runs):
            if not self._conn.open:
                raise DeadlineError(f"transfer with {self._conn.node} was aborted")
            target[:] = source
            sums.update(target)
            self.progress_at = _now()
        if shared.lease_valid(same.slot, same.generation):
            self._finish_uniform(same, corrupt_frames(sums, same.checksums))
            return
        for at in range(same.first, same.first + len(same.groups)):
            self._request.done(at, MissReason.TIMEOUT)

    def _finish_uniform(self, same: UniformParts, bad: Sequence[int]) -> None:
        request, count = self._request, len(same.groups)
        self.payload_bytes += count * same.frames * same.frame_bytes
        if request.whole is not None:
            request.whole.done(same.first, same.first + count)
        if not bad:
            return
        for at in sorted({same.first + frame // same.frames for frame in bad}):
            self.corrupt += 1
            self.corrupt_items.append(request.items[at])
            request.done(at, MissReason.CHECKSUM)

    def _plan_batch(self, parts: Parts) -> _Batch:
        """Report the missing items and assign buffers to the others."""
        batch = _Batch()
        run = range(0)
        for index, part in enumerate(parts.parts, parts.first):
            if part.miss:
                self._done(index, parse_miss_reason(part.miss) or MissReason.NODE_DOWN)
                continue
            kept = self._accept(index, part)
            batch.items.append((index, part, kept))
            batch.sizes += part.frame_sizes
            batch.sums.append(part.frame_crc32c)
            position = self._request.positions[index]
            if kept and run and run.stop == position:
                run = range(run.start, position + 1)
                continue
            self._place(batch, run)
            run = range(position, position + 1) if kept else range(0)
            if not kept:
                batch.pieces.append(memoryview(bytearray(part.size)))
        self._place(batch, run)
        return batch

    def _place(self, batch: _Batch, run: range) -> None:
        if run:
            batch.pieces += self._request.destination.runs(run.start, run.stop)

    def _accept(self, index: int, part: Part) -> bool:
        """Return whether an item matches the request and this request may write it."""
        request = self._request
        position = request.positions[index]
        try:
            if request.items[index].group not in (0, part.group):
                raise ChecksumError(
                    f"expected group {request.items[index].group}, got {part.group}", field="group"
                )
            # Encoded frames have any size; the destination bounds them.
            sizes = None if part.codec else request.frame_sizes
            if sizes is not None and part.frame_sizes != sizes:
                raise ChecksumError(
                    f"expected frames {sizes}, got {part.frame_sizes}", field="frame_sizes"
                )
            if not request.claim(position):
                self._done(index, outcome=False)
                return False
            request.destination.begin(position, part.size, part.codec, part.frame_sizes)
        except FingerprintError:
            self._done(index, MissReason.FINGERPRINT)
            return False
        except KvorumError:
            self.corrupt += 1
            self._done(index, MissReason.CHECKSUM)
            return False
        return True

    def _done(self, index: int, outcome: MissReason | bool) -> None:
        self._request.done(self._request.positions[index], outcome)

    def _receive(self, parts: Parts) -> None:
        """Receive a frame's whole payload, including items that are discarded."""
        batch = self._plan_batch(parts)
        sums = FrameSums(batch.sizes)
        for group in chunks(batch.pieces):
            self._conn.fill(group, self._timeouts)
            self._record_progress()
            sums.update(*group)
        self._finish_batch(batch, sums)

    def _copy(self, parts: Parts, shared: SharedMemory) -> None:
        """Copy items out of shared memory; valid only if the lease holds afterwards."""
        lease = ViewLease(parts.slot, parts.generation)
        batch = _Batch()
        for index, part in enumerate(parts.parts, parts.first):
            if part.miss:
                self._done(index, parse_miss_reason(part.miss) or MissReason.NODE_DOWN)
                continue
            if self._accept(index, part):
                batch.items.append((index, part, True))
                batch.sizes += part.frame_sizes
                batch.sums.append(part.frame_crc32c)
        if not batch.items:
            return
        sums = FrameSums(batch.sizes)
        for index, part, _ in batch.items:
            position = self._request.positions[index]
            self._copy_part(
                part, self._request.destination.runs(position, position + 1), sums, shared
            )
        if shared.valid((lease,)):
            self._finish_batch(batch, sums)
            return
        for index, _, _ in batch.items:
            self._done(index, MissReason.TIMEOUT)

    def _copy_part(
        self, part: Part, runs: Sequence[memoryview], sums: FrameSums, shared: SharedMemory
    ) -> None:
        at = part.offset
        for group in chunks(runs, _COPY_CHUNK_BYTES):
            if not self._conn.open:
                raise DeadlineError(f"transfer with {self._conn.node} was aborted")
            for piece in group:
                size = len(piece)
                np.copyto(np.frombuffer(piece, dtype=np.uint8), shared.arena[at : at + size])
                sums.update(piece)
                at += size
            self._record_progress()

    def _finish_batch(self, batch: _Batch, sums: FrameSums) -> None:
        """Report the outcome of each item of a fully received frame."""
        self.payload_bytes += sum(batch.sizes)
        done, positions = self._request.done, self._request.positions
        bad = set(corrupt_frames(sums, b"".join(batch.sums)))
        if not bad:
            for index, _, kept in batch.items:
                if kept:
                    done(positions[index], True)
            return
        frame = 0
        for index, part, kept in batch.items:
            end = frame + len(part.frame_sizes)
            wrong = not bad.isdisjoint(range(frame, end))
            frame = end
            if kept and wrong:
                self.corrupt += 1
                self.corrupt_items.append(self._request.items[index])
            if kept:
                done(positions[index], MissReason.CHECKSUM if wrong else True)

    def _record_progress(self) -> None:
        now = time.monotonic()
        if not self.begun:
            self.begun = True
            self.first_byte_s = now - self.progress_at
        self.progress_at = now

    def _report(self) -> None:
        """Report blocks with a wrong checksum to the node."""
        self._conn.call(
            Opcode.REPORT,
            pack_read(self.corrupt_items),
            self._timeouts,
            handle=self._request.handle,
            count=len(self.corrupt_items),
        )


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


def view_blocks(
    conn: Connection, handle: int, request: ViewRequest, timeouts: Timeouts
) -> ViewResponse | None:
    """Map blocks without copying; None if the connection has no shared memory."""
    shared = conn.shared
    if shared is None:
        return None
    until, shared.lookups_since_read = _now() + request.lease_ms / 1000, 0
    uniform = _send_request(conn, shared, handle, request, timeouts)
    if uniform is not None:
        return ViewResponse(shared, until, *uniform)
    items = GetItems(request.blocks, request.part, request.frames)
    response, arrays = ViewResponse(shared, until, [], []), dict[int, Array]()
    try:
        for parts in view_responses(conn, conn.request_id, len(items), timeouts):
            _add_frame(response, arrays, parts, request, items)
    except KvorumError:
        conn.pending_releases += response.leases  # release the leases granted before the error
        raise
    response.whole &= shared.valid(response.leases)
    response.arrays = [arrays[at] for at in sorted(arrays)]
    if response.corrupt_items:
        report, count = pack_read(response.corrupt_items), len(response.corrupt_items)
        conn.call(Opcode.REPORT, report, timeouts, handle=handle, count=count)
    return response


def _send_request(
    conn: Connection, shared: SharedMemory, handle: int, request: ViewRequest, timeouts: Timeouts
) -> tuple[list[ViewLease], list[Array]] | None:
    """Send a VIEW; return leases and blocks if the response is one intact uniform frame."""
    _, blocks, part, (begin, end), sizes, lease_ms, verify = request
    items = [(key, part, group, slot, begin, end) for _, key, slot, group, _, _, _ in blocks]
    body = pack_read(items, 0, lease_ms)
    frames = 1 if sizes is None else len(sizes)
    wait_s, deadline = min(timeouts.wait_s(), CHECK_S), timeouts.deadline
    same = conn.request_parts(_VIEW, handle, len(items), frames, body, deadline, wait_s, timeouts)
    if same is None:
        return None
    groups, arrays = tuple([block.group for block in blocks]), None
    if same.generation and shared.contains(same) and _matches_request(same, request, groups):
        arrays = _uniform_blocks(shared.arena, same, verify=verify)
    if arrays is None or not shared.lease_valid(same.slot, same.generation):
        conn.unread()
        return None
    return [_NEW(ViewLease, (same.slot, same.generation))], arrays


def _matches_request(same: UniformParts, request: ViewRequest, groups: tuple[int, ...]) -> bool:
    """Return whether uniform items are raw and have the expected groups and frame sizes."""
    sizes = request.frame_sizes
    if same.codec or same.groups != groups:
        return False
    return sizes is None or sizes == repeated(same.frame_bytes, same.frames)


def _uniform_blocks(arena: Array, same: UniformParts, *, verify: bool) -> list[Array] | None:
    """Return the bytes of uniform items; None on a checksum mismatch."""
    size = same.frames * same.frame_bytes
    arrays = [arena[offset : offset + size] for offset in same.offsets]
    if not verify:
        return arrays
    if len(same.checksums) == CRC_BYTES:
        return arrays if crc32c(arrays[0].data) == _from_bytes(same.checksums, "little") else None
    sums = _uniform_sums(same)
    sums.update(*[array.data for array in arrays])
    return None if corrupt_frames(sums, same.checksums) else arrays


def _add_frame(
    response: ViewResponse,
    arrays: dict[int, Array],
    parts: Parts | UniformParts,
    request: ViewRequest,
    items: GetItems,
) -> None:
    positions = request.positions
    lease = ViewLease(parts.slot, parts.generation)
    if parts.generation:
        response.leases.append(lease)
    if isinstance(parts, UniformParts):
        begin, end = parts.first, parts.first + len(parts.groups)
        if _matches_request(parts, request, items.groups[begin:end]):
            uniform = _uniform_blocks(response.shared.arena, parts, verify=request.verify)
            if uniform is not None:
                arrays.update(zip(positions[begin:end], uniform, strict=True))
                return
        parts = parts.parts()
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
