"""Getting: one GET or VIEW on one channel, from the request to the last byte, checked.

Bytes go straight into the caller's memory, and count only when every frame has the checksum that
its writer announced. The same code runs in the caller's thread and in a transfer thread.

Answers: the frames that answer a GET or VIEW, each item once, none that was not asked.

Reads: what a GET or VIEW asks of one node, and where what comes goes.

Alike: blocks of one layout, asked for and taken in one go instead of one by one.

Viewing: blocks of one node's shared memory, where they lie, with the leases that keep them.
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
from kvorum.client.errors import miss_of
from kvorum.client.results import LocatedBlock
from kvorum.client.transport.bulk.checksums import CHUNK_BYTES, Checker, chunks, paired
from kvorum.client.transport.bulk.connection import Channel
from kvorum.client.transport.bulk.shm import SharedMemory
from kvorum.client.transport.bulk.stream import Patience
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.core.miss_reason import MissReason
from kvorum.v1.bulk import (
    LAST,
    GetItem,
    Opcode,
    Part,
    Parts,
    Same,
    ViewLease,
    pack_read,
    parse_parts,
    parse_same,
)
from kvorum.v1.bulk.frame_sizes import CRC_BYTES, repeated

# What the body of a frame mostly has: a record and one checksum for each item.
_HEAD_BYTES: Final = 24
_ITEM_BYTES: Final = 28
_FRAME_ITEMS: Final = limits.BULK_REPLY_ITEMS_MAX
_now = time.monotonic
_GET: Final = int(Opcode.GET)
_VIEW: Final = int(Opcode.VIEW)
_NEW: Final = tuple.__new__  # without a check of a length that is sure

_Usual: TypeAlias = tuple[Same, list[memoryview]]

VIEW_MS: Final = 5_000
"""How long the node is asked to keep what is being copied out of shared memory."""
_VIEW_BYTES_MAX: Final = 16 << 20
_ARENA_SHARES: Final = 16
_FROM: Final = int.from_bytes


def answers(
    channel: Channel, request: int, opcode: Opcode, count: int, patience: Patience
) -> Iterator[Parts | Same]:
    """Yield the frames that answer a GET or VIEW of so many items, each item once.

    The caller takes the payload of a frame before it asks for the next.

    Raises:
        KvorumError: see `Channel`.
    """
    at = 0  # the next item
    odd: set[int] | None = None  # all that are open, once frames came in another order
    last = False
    while not last:
        guess = _HEAD_BYTES + _ITEM_BYTES * min(count - at, _FRAME_ITEMS)
        header, body = channel.receive(request, opcode, patience, guess)
        last = bool(header.flags & LAST)
        parts = parse_same(header, body) or channel.parsed(parse_parts, header, body)
        first, end = parts.first, parts.first + header.count
        if odd is None and first == at and end <= count:
            at = end
        else:
            odd = set(range(at, count)) if odd is None else odd
            indices = set(range(first, end))
            if not indices <= odd:
                channel.refuse(
                    ChecksumError("an item came twice, or was not asked for", field="items")
                )
            odd -= indices
        if opcode == Opcode.VIEW and header.payload_bytes:
            channel.refuse(ChecksumError("a view came with a payload", field="payload"))
        yield parts
    if channel.ahead:
        channel.refuse(ChecksumError(f"{channel.node} sent more than it was asked for"))
    if at < count if odd is None else odd:
        channel.refuse(ChecksumError(f"{channel.node} cut the answer short", field="items"))


def views(channel: Channel, request: int, count: int, patience: Patience) -> Iterator[Parts | Same]:
    """Yield the frames that answer a VIEW, all of which lies inside the shared memory.

    Raises:
        KvorumError: see `Channel`.
    """
    for parts in answers(channel, request, Opcode.VIEW, count, patience):
        if channel.shared is None or not channel.shared.holds(parts):
            channel.refuse(ChecksumError("a view lies outside the shared memory", field="parts"))
        yield parts


class Blocks(Sequence[GetItem]):
    """The items of a request that reads the same part of every block; made when looked at.

    Attributes:
        groups: the group of each block that must come.

    Args:
        blocks: the blocks.
        part: which part of them.
        frames: range of layer frames; (0, 0) for all.
    """

    def __init__(self, blocks: Sequence[LocatedBlock], part: int, frames: tuple[int, int]) -> None:
        self._blocks = blocks
        self._part = part
        self._frames = frames
        self.groups = tuple([block.group for block in blocks])

    def __len__(self) -> int:
        return len(self._blocks)

    def __getitem__(self, index: int) -> GetItem:  # type: ignore[override]  # nobody cuts it
        _, key, slot, group, _, _, _ = self._blocks[index]
        return GetItem(key, self._part, group, slot, *self._frames)

    def packed(self, lease_incarnation: int, view_ms: int) -> bytes:
        """Return the body of a GET or VIEW."""
        part, (begin, end) = self._part, self._frames
        items = [
            (key, part, group, slot, begin, end) for _, key, slot, group, _, _, _ in self._blocks
        ]
        return pack_read(items, lease_incarnation, view_ms)


class Whole(NamedTuple):
    """A request all of whose items may be written, as nobody else does.

    Attributes:
        items: the items; the position of each in the destination is its index.
        done: is told of consecutive positions, from one to behind another, that all arrived.
    """

    items: Blocks
    done: Callable[[int, int], None]


def same_checker(same: Same) -> Checker:
    """Return what checks all frames of items that are alike."""
    return Checker((same.frame_bytes,) * (same.frames * len(same.groups)), same.checksums)


def check_run(
    run: memoryview, size: int, checksums: bytes, receive: Callable[[memoryview], None]
) -> list[int]:
    """Fill a run of equal frames, and return the indices of those that are not as announced.

    Args:
        run: the memory.
        size: bytes of each frame.
        checksums: CRC-32C of each, 4 little-endian bytes.
        receive: fills a piece of the run. Pieces are checked while the processor has them cached.
    """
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


class Request(NamedTuple):
    """What is asked of one node.

    Attributes:
        items: what to read; each names the group that must come.
        positions: position of each item in the destination.
        frame_sizes: bytes of each frame that must come; None if the answer alone knows.
        handle: the namespace on the channel.
        lease_incarnation: incarnation that granted the lease of the hit; 0 without one.
        destination: where the bytes go.
        claim: says whether a position may be written now.
        done: is told what became of a position: True, or why it did not come, or False for one
            that was left to another answer.
        whole: what else there is to know if nobody else writes to the destination; None otherwise.
        item_bytes_max: size of the largest item.
    """

    items: Sequence[GetItem]
    positions: Sequence[int]
    frame_sizes: tuple[int, ...] | None
    handle: int
    lease_incarnation: int
    destination: Destination
    claim: Callable[[int], bool]
    done: Callable[[int, MissReason | bool], None]
    whole: Whole | None = None
    item_bytes_max: int = 1


@dataclass(slots=True)
class _Batch:
    """The items of one frame of an answer that have bytes.

    Attributes:
        wanted: (index of the item, its part, whether its bytes are kept), in their order.
        pieces: where the bytes go.
        sizes: bytes of all layer frames.
        sums: their checksums.
    """

    wanted: list[tuple[int, Part, bool]] = field(default_factory=list)
    pieces: list[memoryview] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    sums: list[bytes] = field(default_factory=list)


class Getting:
    """One request and its answer.

    Attributes:
        payload_bytes: bytes that came.
        corrupt: items whose bytes or headers were not what was announced.
        spoiled: those whose bytes had another checksum than their writer's.
        progress_at: when the last bytes came, in seconds of the monotonic clock.
        begun: whether anything came.
        first_s: seconds until the first bytes came.
        complete: whether the whole answer came.
        transport: how it came.

    Args:
        channel: where to ask; nobody else uses it meanwhile.
        request: what to ask for.
        patience: how long it may take.
        first_wait_s: seconds that the first bytes may take.
    """

    def __init__(
        self, channel: Channel, request: Request, patience: Patience, first_wait_s: float
    ) -> None:
        self.payload_bytes = 0
        self.corrupt = 0
        self.spoiled: list[GetItem] = []
        self.progress_at = _now()
        self.begun = self.complete = False
        self.first_s = 0.0
        self.transport = channel.way
        self._channel = channel
        self._request = request
        self._patience = patience
        self._first_wait_s = first_wait_s

    def run(self) -> None:
        """Ask, and take the whole answer.

        Raises:
            KvorumError: see `Channel`; what had come by then stays, the rest was not `done`.
        """
        shared = self._channel.shared
        if shared is None:
            self._get()
        else:
            self._view_in_batches(shared)
        self.complete = True
        if self.spoiled:
            self._report()

    def _ask(self, opcode: int, view_ms: int, shared: SharedMemory | None) -> _Usual | None:
        """Send the request, and take the first bytes of the answer.

        Returns the answer's frame, and where it goes, if it is as usual: the only one, with all
        items, which are alike. Any other is left for those to receive who look at every item.
        """
        items, _, sizes, handle, incarnation, _, _, _, whole, _ = self._request
        channel, patience, count = self._channel, self._patience, len(items)
        if whole is None:
            body = pack_read(items, incarnation, view_ms)
        else:
            body = whole.items.packed(incarnation, view_ms)
        frames = 1 if sizes is None else len(sizes)
        wait_s = min(self._first_wait_s, patience.wait_s())
        same = channel.ask_parts(opcode, handle, count, frames, body, patience.end, wait_s)
        if same is None:
            return None
        if shared is None or (same.generation and shared.holds(same)):
            runs = self._runs(same)
            if runs is not None:
                self._note_progress()
                return same, runs
        channel.put_back()
        return None

    def _get(self) -> None:
        usual = self._ask(_GET, 0, None)
        if usual is not None:
            self._receive_alike(*usual)
            return
        number, count = self._channel.number, len(self._request.items)
        for parts in answers(self._channel, number, Opcode.GET, count, self._patience):
            self._note_progress()
            runs = self._runs(parts)
            if isinstance(parts, Same) and runs is not None:
                self._receive_alike(parts, runs)
            else:
                self._receive(parts.parts() if isinstance(parts, Same) else parts)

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
            self._first_wait_s = self._patience.stall_s

    def _view(self, shared: SharedMemory) -> None:
        shared.unread = 0
        usual = self._ask(_VIEW, VIEW_MS, shared)
        if usual is not None:
            lease = _NEW(ViewLease, (usual[0].slot, usual[0].generation))
            try:
                self._copy_alike(*usual, shared)
            finally:  # the node is told with what is asked next, or soon
                self._channel.over.append(lease)
            return
        channel, leases = self._channel, list[ViewLease]()
        number, count = channel.number, len(self._request.items)
        try:
            for parts in views(channel, number, count, self._patience):
                self._note_progress()
                if parts.generation:
                    leases.append(ViewLease(parts.slot, parts.generation))
                runs = self._runs(parts)
                if isinstance(parts, Same) and runs is not None:
                    self._copy_alike(parts, runs, shared)
                else:
                    self._copy(parts.parts() if isinstance(parts, Same) else parts, shared)
        finally:
            channel.over.extend(leases)

    # ------------------------------------------------------------ frames of equal items

    def _runs(self, same: Parts | Same) -> list[memoryview] | None:
        """Return where a frame goes as a whole; None if its items have to be looked at."""
        request = self._request
        whole, sizes = request.whole, request.frame_sizes
        if whole is None or not isinstance(same, Same) or same.codec:
            return None
        if sizes is not None and sizes != repeated(same.frame_bytes, same.frames):
            return None
        begin, end = same.first, same.first + len(same.groups)
        if same.groups != whole.items.groups[begin:end]:
            return None
        try:
            return request.destination.place(begin, end, same.frames * same.frame_bytes)
        except ChecksumError:
            return None

    def _receive_alike(self, same: Same, runs: list[memoryview]) -> None:
        """Take the payload of a frame straight to where it belongs."""
        channel, patience = self._channel, self._patience
        if len(runs) == 1 and not channel.ahead and same.frame_bytes <= CHUNK_BYTES:
            bad = check_run(runs[0], same.frame_bytes, same.checksums, self._receive_piece)
            self._end_alike(same, bad)
            return
        checker = same_checker(same)
        for group in chunks(runs):
            channel.fill(group, patience)
            self.progress_at = _now()
            for piece in group:
                checker.take(piece)
        self._end_alike(same, checker.bad)

    def _receive_piece(self, piece: memoryview) -> None:
        self._channel.stream.receive(piece, self._patience)
        self.progress_at = _now()

    def _copy_alike(self, same: Same, runs: list[memoryview], shared: SharedMemory) -> None:
        """Copy a frame's items out of shared memory; they count if the lease held until the end."""
        checker = same_checker(same)
        pieces = shared.pieces(same.offsets, same.frames * same.frame_bytes)
        for source, target in paired(pieces, runs):
            if not self._channel.open:
                raise DeadlineError(f"the transfer with {self._channel.node} was given up")
            target[:] = source
            checker.take(target)
            self.progress_at = _now()
        if shared.holds_still(same.slot, same.generation):
            self._end_alike(same, checker.bad)
            return
        for at in range(same.first, same.first + len(same.groups)):
            self._request.done(at, MissReason.TIMEOUT)

    def _end_alike(self, same: Same, bad: Sequence[int]) -> None:
        request, count = self._request, len(same.groups)
        self.payload_bytes += count * same.frames * same.frame_bytes
        if request.whole is not None:
            request.whole.done(same.first, same.first + count)
        if not bad:
            return
        for at in sorted({same.first + frame // same.frames for frame in bad}):
            self.corrupt += 1
            self.spoiled.append(request.items[at])
            request.done(at, MissReason.CHECKSUM)

    # ------------------------------------------------------------ frames

    def _sort(self, parts: Parts) -> _Batch:
        """Settle the items without bytes, and find the place of the others."""
        batch = _Batch()
        run = range(0)
        for index, part in enumerate(parts.parts, parts.first):
            if part.miss:
                self._done(index, miss_of(part.miss) or MissReason.NODE_DOWN)
                continue
            kept = self._accept(index, part)
            batch.wanted.append((index, part, kept))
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
        """Return whether an item is what was asked for and may be written."""
        request = self._request
        position = request.positions[index]
        try:
            if part.group != request.items[index].group:
                raise ChecksumError("another group came than was asked for", field="group")
            # Encoded frames have any size; the destination bounds them.
            wanted = None if part.codec else request.frame_sizes
            if wanted is not None and part.frame_sizes != wanted:
                raise ChecksumError("frames of another size came", field="frame_sizes")
            if not request.claim(position):
                self._done(index, outcome=False)
                return False
            request.destination.begin(position, part.size, part.codec, part.frame_sizes)
        except KvorumError:
            self.corrupt += 1
            self._done(index, MissReason.CHECKSUM)
            return False
        return True

    def _done(self, index: int, outcome: MissReason | bool) -> None:
        self._request.done(self._request.positions[index], outcome)

    # ------------------------------------------------------------ bytes

    def _receive(self, parts: Parts) -> None:
        """Take the payload of a frame off the connection, all of it, wanted or not."""
        batch = self._sort(parts)
        checker = Checker(batch.sizes, b"".join(batch.sums))
        for group in chunks(batch.pieces):
            self._channel.fill(group, self._patience)
            self._note_progress()
            for piece in group:
                checker.take(piece)
        self._settle(batch, checker)

    def _copy(self, parts: Parts, shared: SharedMemory) -> None:
        """Copy items out of shared memory; they count if the lease held until the end."""
        lease = ViewLease(parts.slot, parts.generation)
        batch = _Batch()
        for index, part in enumerate(parts.parts, parts.first):
            if part.miss:
                self._done(index, miss_of(part.miss) or MissReason.NODE_DOWN)
                continue
            if self._accept(index, part):
                batch.wanted.append((index, part, True))
                batch.sizes += part.frame_sizes
                batch.sums.append(part.frame_crc32c)
        if not batch.wanted:
            return
        checker = Checker(batch.sizes, b"".join(batch.sums))
        for index, part, _ in batch.wanted:
            position = self._request.positions[index]
            self._copy_part(
                part, self._request.destination.runs(position, position + 1), checker, shared
            )
        if shared.valid((lease,)):
            self._settle(batch, checker)
            return
        for index, _, _ in batch.wanted:
            self._done(index, MissReason.TIMEOUT)

    def _copy_part(
        self, part: Part, runs: Sequence[memoryview], checker: Checker, shared: SharedMemory
    ) -> None:
        at = part.offset
        for group in chunks(runs):
            if not self._channel.open:
                raise DeadlineError(f"the transfer with {self._channel.node} was given up")
            for piece in group:
                size = len(piece)
                np.copyto(np.frombuffer(piece, dtype=np.uint8), shared.arena[at : at + size])
                checker.take(piece)
                at += size
            self._note_progress()

    def _settle(self, batch: _Batch, checker: Checker) -> None:
        """Say what became of the items of a frame, all of whose bytes are here."""
        self.payload_bytes += sum(batch.sizes)
        done, positions = self._request.done, self._request.positions
        if not checker.bad:
            for index, _, kept in batch.wanted:
                if kept:
                    done(positions[index], True)
            return
        bad, frame = set(checker.bad), 0
        for index, part, kept in batch.wanted:
            end = frame + len(part.frame_sizes)
            wrong = not bad.isdisjoint(range(frame, end))
            frame = end
            if kept and wrong:
                self.corrupt += 1
                self.spoiled.append(self._request.items[index])
            if kept:
                done(positions[index], MissReason.CHECKSUM if wrong else True)

    def _note_progress(self) -> None:
        now = time.monotonic()
        if not self.begun:
            self.begun = True
            self.first_s = now - self.progress_at
        self.progress_at = now

    def _report(self) -> None:
        """Tell the node which of its blocks have another checksum than their writer's."""
        self._channel.ask(
            Opcode.REPORT,
            pack_read(self.spoiled),
            self._patience,
            handle=self._request.handle,
            count=len(self.spoiled),
        )


@dataclass(slots=True)
class Viewed:
    """What a node showed.

    Attributes:
        shared: its memory.
        until: when the leases end by themselves, in seconds of the monotonic clock.
        leases: what keeps the blocks; to be released on the same channel.
        octets: bytes of the blocks, in the order of their positions; all of them if it is `whole`.
        spoiled: blocks that have another checksum than their writer's.
        whole: whether every block is there, raw, of the size that was asked for, and valid.
    """

    shared: SharedMemory
    until: float
    leases: list[ViewLease]
    octets: list[Array]
    spoiled: list[GetItem] = field(default_factory=list)
    whole: bool = True


class Look(NamedTuple):
    """What is to be seen.

    Attributes:
        positions: positions of the blocks in the hit.
        blocks: the blocks.
        part: which part of them.
        frames: range of layer frames; (0, 0) for all.
        frame_sizes: bytes of each frame; None for any.
        lease_ms: for how long, in milliseconds.
        verify: whether to compare checksums.
    """

    positions: Sequence[int]
    blocks: Sequence[LocatedBlock]
    part: int
    frames: tuple[int, int]
    frame_sizes: tuple[int, ...] | None
    lease_ms: int
    verify: bool


def look(channel: Channel, handle: int, wanted: Look, patience: Patience) -> Viewed | None:
    """Return views of blocks; None if the channel shares no memory.

    Raises:
        KvorumError: see `Channel`.
    """
    shared = channel.shared
    if shared is None:
        return None
    until, shared.unread = _now() + wanted.lease_ms / 1000, 0
    usual = _ask(channel, shared, handle, wanted, patience)
    if usual is not None:
        return Viewed(shared, until, *usual)
    items = Blocks(wanted.blocks, wanted.part, wanted.frames)
    viewed, octets = Viewed(shared, until, [], []), dict[int, Array]()
    try:
        for parts in views(channel, channel.number, len(items), patience):
            _take(viewed, octets, parts, wanted, items)
    except KvorumError:
        channel.over += viewed.leases  # those that came before the error are of no use
        raise
    viewed.whole &= shared.valid(viewed.leases)
    viewed.octets = [octets[at] for at in sorted(octets)]
    if viewed.spoiled:
        report, count = pack_read(viewed.spoiled), len(viewed.spoiled)
        channel.ask(Opcode.REPORT, report, patience, handle=handle, count=count)
    return viewed


def _ask(
    channel: Channel, shared: SharedMemory, handle: int, wanted: Look, patience: Patience
) -> tuple[list[ViewLease], list[Array]] | None:
    """Ask for views; return the lease, and the bytes of all blocks, if the answer is as usual.

    That is one frame, with all blocks, which are alike, raw and whole. Anything else is left to be
    received by those who look at every block.
    """
    _, blocks, part, (begin, end), sizes, lease_ms, verify = wanted
    items = [(key, part, group, slot, begin, end) for _, key, slot, group, _, _, _ in blocks]
    body = pack_read(items, 0, lease_ms)
    frames = 1 if sizes is None else len(sizes)
    wait_s = patience.wait_s()
    same = channel.ask_parts(_VIEW, handle, len(items), frames, body, patience.end, wait_s)
    if same is None:
        return None
    groups, octets = tuple([block.group for block in blocks]), None
    if same.generation and shared.holds(same) and _as_wanted(same, wanted, groups):
        octets = _octets(shared.arena, same, verify=verify)
    if octets is None or not shared.holds_still(same.slot, same.generation):
        channel.put_back()
        return None
    return [_NEW(ViewLease, (same.slot, same.generation))], octets


def _as_wanted(same: Same, wanted: Look, groups: tuple[int, ...]) -> bool:
    """Return whether items that are alike are the groups that must come, raw, in raw frames."""
    sizes = wanted.frame_sizes
    if same.codec or same.groups != groups:
        return False
    return sizes is None or sizes == repeated(same.frame_bytes, same.frames)


def _octets(arena: Array, same: Same, *, verify: bool) -> list[Array] | None:
    """Return the bytes of items that are alike; None if some are not what their writer wrote."""
    size = same.frames * same.frame_bytes
    octets = [arena[offset : offset + size] for offset in same.offsets]
    if not verify:
        return octets
    if len(same.checksums) == CRC_BYTES:
        return octets if crc32c(octets[0].data) == _FROM(same.checksums, "little") else None
    checker = same_checker(same)
    for piece in octets:
        checker.take(piece.data)
    return None if checker.bad else octets


def _take(
    viewed: Viewed, octets: dict[int, Array], parts: Parts | Same, wanted: Look, items: Blocks
) -> None:
    """Take one frame of the answer."""
    positions = wanted.positions
    lease = ViewLease(parts.slot, parts.generation)
    if parts.generation:
        viewed.leases.append(lease)
    if isinstance(parts, Same):
        begin, end = parts.first, parts.first + len(parts.groups)
        if _as_wanted(parts, wanted, items.groups[begin:end]):
            alike = _octets(viewed.shared.arena, parts, verify=wanted.verify)
            if alike is not None:
                octets.update(zip(positions[begin:end], alike, strict=True))
                return
        parts = parts.parts()
    for index, part in enumerate(parts.parts, parts.first):
        if part.miss or part.group != items[index].group or not _fits(part, wanted):
            viewed.whole = False
            continue
        found = viewed.shared.arena[part.offset : part.offset + part.size]
        if wanted.verify and not _intact(part, found):
            viewed.whole = False
            if viewed.shared.valid((lease,)):
                viewed.spoiled.append(items[index])
        octets[positions[index]] = found


def _fits(part: Part, wanted: Look) -> bool:
    sizes = wanted.frame_sizes
    return not part.codec and (sizes is None or part.frame_sizes == sizes)


def _intact(part: Part, octets: Array) -> bool:
    checker = Checker(part.frame_sizes, part.frame_crc32c)
    checker.take(octets.data)
    return not checker.bad
