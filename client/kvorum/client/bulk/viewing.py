"""Viewing: blocks of one node's shared memory, where they lie, with the leases that keep them."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvorum.client.bulk.alike import Blocks, same_checker
from kvorum.client.bulk.answers import views
from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.checking import Checker
from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.shared import SharedMemory
from kvorum.client.results import LocatedBlock
from kvorum.client.tensors import Array
from kvorum.core.checksum import crc32c
from kvorum.core.errors import KvorumError
from kvorum.v1.bulk import GetItem, Opcode, Part, Parts, Same, ViewLease, pack_read
from kvorum.v1.bulk.frame_sizes import CRC_BYTES, repeated

_VIEW: Final = int(Opcode.VIEW)
_FROM: Final = int.from_bytes
_now: Final = time.monotonic
_NEW: Final = tuple.__new__  # without a check of a length that is sure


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
