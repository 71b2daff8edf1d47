"""Bodies of GET, VIEW and REPORT frames and of their responses."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_number, check_range
from kvorum.native import accelerated
from kvorum.wire.frames.frame_sizes import equal_size, pack_sizes, parse_shapes, repeated
from kvorum.wire.frames.header import Header, Octets, check_length, check_payload

LEASE_MS_MAX: Final = round(limits.LEASE_S_MAX * 1000)

_READ: Final = struct.Struct("<QII")
_ITEM: Final = struct.Struct(f"<{limits.KEY_BYTES}sI4xQHHH2x")
_PARTS: Final = struct.Struct("<IIIIQ")
_PART: Final = struct.Struct("<BBHIQQ")


class GetItem(NamedTuple):
    """One part of one block, or a range of its layer frames; like `kvorum.v1.GetItem`.

    The engine uses the first three fields. `frame_end` 0 means all frames, and `group` 0 any group.
    """

    key: bytes
    part: int = 0
    group: int = 0
    slot: int = 0
    frame_begin: int = 0
    frame_end: int = 0


class ReadArgs(NamedTuple):
    """A GET, VIEW or REPORT request.

    Attributes:
        lease_incarnation: the incarnation that granted the lookup's lease; 0 for none.
        view_ms: duration of a VIEW's lease; 0 in GET and REPORT.
        items: what to read.
    """

    lease_incarnation: int
    view_ms: int
    items: list[GetItem]


class Part(NamedTuple):
    """One item of a GET or VIEW response.

    Attributes:
        miss: a `kvorum.v1.MissReason`; 0 if the item is present.
        codec: a `kvorum.core.codecs.Codec`.
        group: the part's group.
        offset: in VIEW, the first frame's offset in the arena; 0 in GET.
        size: total size of the frames.
        frame_sizes: size of each requested frame.
        frame_crc32c: their CRC-32Cs, 4 little-endian bytes each.
    """

    miss: int
    codec: int = 0
    group: int = 0
    offset: int = 0
    size: int = 0
    frame_sizes: tuple[int, ...] = ()
    frame_crc32c: bytes = b""


class Parts(NamedTuple):
    """One frame of a GET or VIEW response.

    Attributes:
        first: request index of the first item; the others are consecutive.
        slot: the view's slot on the lease board; 0 in GET.
        generation: the slot's value while the view is valid; 0 in GET and if all items missed.
        lease_ms: the view's duration, from the response on.
        lease_expires_unix_ms: its end, by the node's clock.
        parts: the items.
    """

    first: int
    slot: int
    generation: int
    lease_ms: int
    lease_expires_unix_ms: int
    parts: list[Part]


@accelerated()
def pack_read(
    items: Sequence[tuple[bytes, int, int, int, int, int]],
    lease_incarnation: int = 0,
    view_ms: int = 0,
) -> bytes:
    """Pack a GET, VIEW or REPORT; the header's `count` is the number of items."""
    packed = [_ITEM.pack(*item) for item in items]
    return b"".join([_READ.pack(lease_incarnation, view_ms, 0), *packed])


@accelerated(ReadArgs, GetItem)
def parse_read(header: Header, body: Octets) -> ReadArgs:
    """Parse a GET, VIEW or REPORT.

    Raises:
        InvalidArgumentError: no items, wrong length, or an item out of range.
        TooLargeError: too many items.
    """
    count = header.count
    check_number(count, limits.BATCH_ITEMS_MAX, "items")
    check_length(body, _READ.size + count * _ITEM.size)
    lease_incarnation, view_ms, _ = _READ.unpack_from(body)
    check_range(view_ms, 0, LEASE_MS_MAX, "lease_ms")
    items = [GetItem(*item) for item in _ITEM.iter_unpack(body[_READ.size :])]
    for _, part, _, slot, begin, end in items:
        if (
            part >= limits.PARTS_MAX
            or slot >= limits.SLOTS
            or begin >= limits.PART_FRAMES_MAX
            or end > limits.PART_FRAMES_MAX
            or 0 < end <= begin
        ):
            _refuse(items)
    return ReadArgs(lease_incarnation, view_ms, items)


@accelerated()
def pack_parts(answer: Parts) -> bytes:
    """Pack one frame of a GET or VIEW response; `count` is the number of parts."""
    pieces = [_PARTS.pack(*answer[:-1])]
    shows_offsets = answer.generation != 0  # only views need offsets
    sizes, checksums = [], []
    pack = _PART.pack
    for miss, codec, group, offset, _, frame_sizes, frame_crc32c in answer.parts:
        if miss:
            pieces.append(pack(miss, 0, 0, 0, group, 0))
            continue
        size = equal_size(frame_sizes)
        at = offset if shows_offsets else 0
        pieces.append(pack(0, codec, len(frame_sizes), size, group, at))
        if not size:
            sizes.append(pack_sizes(frame_sizes))
        checksums.append(frame_crc32c)
    return b"".join(pieces + sizes + checksums)


@accelerated(Parts, Part, repeated)
def parse_parts(header: Header, body: Octets) -> Parts:
    """Parse one frame of a GET or VIEW response.

    Raises:
        InvalidArgumentError: it is malformed, or the payload size does not match the items.
        TooLargeError: too many items, frames or bytes.
    """
    count = header.count
    check_number(count, limits.BATCH_ITEMS_MAX, "items")
    start = _PARTS.size + count * _PART.size
    if len(body) < start:
        check_length(body, start)
    first, slot, generation, lease_ms, expires = _PARTS.unpack_from(body)
    records = list(_PART.iter_unpack(body[_PARTS.size : start]))
    counts = [record[2] for record in records]
    if [not record[0] for record in records] != [count > 0 for count in counts]:
        raise InvalidArgumentError(
            "an item has both frames and a miss reason, or neither",
            field="items.miss",
            limit="exactly one of them",
        )
    shapes = parse_shapes(counts, [record[3] for record in records], body, start)
    parts = [
        Part(miss, codec, group, offset, *shape)
        for (miss, codec, _, _, group, offset), shape in zip(records, shapes, strict=True)
    ]
    if header.payload_bytes or not generation:
        check_payload(header, sum([part.size for part in parts]))
    return Parts(first, slot, generation, lease_ms, expires, parts)


def pack_verdicts(dropped: Sequence[bool]) -> bytes:
    """Pack a REPORT response: 1 for each item whose block was dropped, otherwise 0."""
    return bytes(dropped)


def _refuse(items: Sequence[GetItem]) -> None:
    for index, item in enumerate(items):
        field = f"items[{index}]"
        check_range(item.slot, 0, limits.SLOTS - 1, f"{field}.block.slot")
        check_range(item.part, 0, limits.PARTS_MAX - 1, f"{field}.part")
        check_range(item.frame_begin, 0, limits.PART_FRAMES_MAX - 1, f"{field}.frame_begin")
        if item.frame_end:
            low = item.frame_begin + 1
            check_range(item.frame_end, low, limits.PART_FRAMES_MAX, f"{field}.frame_end")
