"""The node's fast path for parsing single-item requests and packing their responses.

The general parsers cost 3 to 12 µs for one item. These functions make the same checks and return
the same values, or None for anything unusual, which the general parser then handles.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.v1.bulk.frame_sizes import CRC_BYTES, equal_size, repeated
from kvorum.v1.bulk.header import (
    DESCRIBE,
    HEADER_BYTES,
    LOCATE,
    MAGIC,
    VERSION,
    Octets,
    Opcode,
)
from kvorum.v1.bulk.reads import LEASE_MS_MAX, GetItem, Part, ReadArgs
from kvorum.v1.bulk.writes import (
    IF_ABSENT,
    IF_GROUP,
    INDEX_MAX,
    PutArgs,
    PutItem,
    PutResult,
    pack_results,
)

ParsedLookup: TypeAlias = "tuple[int, int, int, int, int, tuple[bytes, ...], int]"
"""Flags, request id, epoch, incarnation, handle, keys, and the lease in milliseconds."""

ParsedGet: TypeAlias = "tuple[int, int, int, int, ReadArgs]"
"""Request id, epoch, incarnation, handle, and the items to read."""

_HEADER: Final = "<4sBBHQQQIIIIQII"
_LOOKUP: Final = struct.Struct(_HEADER + "II")
_LOOKUP_CODE: Final = int(Opcode.LOOKUP)
_CRC_AT: Final = HEADER_BYTES - 4
_ASKED: Final = DESCRIBE | LOCATE
_FOUND: Final = struct.Struct("<IIQBxHIQQ")
_PLACE: Final = struct.Struct("<BxHIIIQ")
_READ: Final = struct.Struct(f"<QII{limits.KEY_BYTES}sI4xQHHH2x")
_GET: Final = struct.Struct(_HEADER + _READ.format.removeprefix("<"))
_GET_CODE: Final = int(Opcode.GET)
_PUT: Final = struct.Struct(f"<BxHI{limits.KEY_BYTES}s{limits.KEY_BYTES}sQQIIB3xHHHH4x")
_PART: Final = struct.Struct("<IIIIQBBHIQQ")
_GROUP: Final = struct.Struct("<Q")
_GROUP_AT: Final = 16
"""Offset of the first result's group: 8 bytes of head plus 8 bytes into the record."""
_WRITER_BYTES_MAX: Final = 4 * limits.NAME_CHARS_MAX
"""Bounds the memory of the writer-name cache."""

_NEW: Final = tuple.__new__  # `_make` without its length check


def parse_lookup_fast(frame: memoryview) -> ParsedLookup | None:
    """Parse a `frame` that is exactly one LOOKUP; see `parse_header` and `parse_lookup`."""
    size = len(frame)
    if size < _LOOKUP.size:
        return None
    (
        magic, version, opcode, flags, number, epoch, incarnation, handle, count, body_bytes, _,
        payload_bytes, body_crc, head_crc, lease_ms, _,
    ) = _LOOKUP.unpack_from(frame)  # fmt: skip
    if (
        opcode != _LOOKUP_CODE
        or flags & ~_ASKED
        or payload_bytes
        or not 0 < count <= limits.LOOKUP_BLOCKS_MAX
        or size != _LOOKUP.size + count * limits.KEY_BYTES
        or body_bytes != size - HEADER_BYTES
        or lease_ms > LEASE_MS_MAX
        or magic != MAGIC
        or version != VERSION
        or crc32c(frame[:_CRC_AT]) != head_crc
        or crc32c(frame[HEADER_BYTES:]) != body_crc
    ):
        return None
    data, step = bytes(frame[_LOOKUP.size :]), limits.KEY_BYTES
    if count == 1:
        return flags, number, epoch, incarnation, handle, (data,), lease_ms
    keys = tuple([data[at : at + step] for at in range(0, len(data), step)])
    return flags, number, epoch, incarnation, handle, keys, lease_ms


def parse_get_fast(frame: memoryview) -> ParsedGet | None:
    """Parse a `frame` that is exactly one single-item GET; see `read_one`."""
    if len(frame) != _GET.size:
        return None
    (
        magic, version, opcode, flags, number, epoch, incarnation, handle, count, body_bytes, _,
        payload_bytes, body_crc, head_crc, lease, view_ms, _, key, part, group, slot, begin, end,
    ) = _GET.unpack(frame)  # fmt: skip
    if (
        opcode != _GET_CODE
        or flags
        or payload_bytes
        or count != 1
        or body_bytes != _READ.size
        or view_ms > LEASE_MS_MAX
        or part >= limits.PARTS_MAX
        or slot >= limits.SLOTS
        or begin
        or end
        or magic != MAGIC
        or version != VERSION
        or crc32c(frame[:_CRC_AT]) != head_crc
        or crc32c(frame[HEADER_BYTES:]) != body_crc
    ):
        return None
    item = _NEW(GetItem, (key, part, group, slot, 0, 0))
    return number, epoch, incarnation, handle, _NEW(ReadArgs, (lease, view_ms, [item]))


def read_one(body: Octets) -> ReadArgs | None:
    """Return a GET, VIEW or REPORT of one item; see `parse_read`."""
    if len(body) != _READ.size:
        return None
    incarnation, view_ms, _, key, part, group, slot, begin, end = _READ.unpack(body)
    if view_ms > LEASE_MS_MAX or part >= limits.PARTS_MAX or slot >= limits.SLOTS or begin or end:
        return None
    item = _NEW(GetItem, (key, part, group, slot, 0, 0))
    return _NEW(ReadArgs, (incarnation, view_ms, [item]))


def put_one(body: Octets) -> PutArgs | None:
    """Return a PUT or COMMIT of one item whose frames are of one size; see `parse_put`."""
    start = _PUT.size
    if len(body) <= start:
        return None
    (
        condition, name_bytes, _, key, parent, if_group, at, index, frame_bytes, codec, slot, part,
        parts, frames,
    ) = _PUT.unpack_from(body)  # fmt: skip
    name_at, size = start + CRC_BYTES * frames, frames * frame_bytes
    if (
        not IF_ABSENT <= condition <= IF_GROUP
        or (if_group > 0) is not (condition == IF_GROUP)
        or name_at + name_bytes != len(body)
        or name_bytes > _WRITER_BYTES_MAX
        or not 0 < size <= limits.PART_BYTES_MAX
        or frames > limits.PART_FRAMES_MAX
        or index > INDEX_MAX
        or slot >= limits.SLOTS
        or not part < parts <= limits.PARTS_MAX
    ):
        return None
    tail = bytes(body[start:])
    writer = _writer(tail[-name_bytes:]) if name_bytes else ""
    if not writer:
        return None
    sizes, checksums = repeated(frame_bytes, frames), tail[:-name_bytes]
    item = _NEW(
        PutItem,
        (key, parent, index, slot, part, parts, sizes, checksums, if_group, codec, at, size),
    )
    return _NEW(PutArgs, (condition, writer, [item], size))


def pack_present(
    shard: int, size_bytes: int, group: int, lease_ms: int, lease_expires_unix_ms: int
) -> bytes:
    """Pack a LOOKUP response with DESCRIBE for one present single-part block; see `pack_found`."""
    return _FOUND.pack(1, lease_ms, lease_expires_unix_ms, 0, shard, 1, size_bytes, group)


def pack_place(  # noqa: PLR0913, PLR0917  # the fields
    codec: int,
    frames: int,
    frame_bytes: int,
    slot: int,
    generation: int,
    offset: int,
    checksums: bytes,
) -> bytes:
    """Pack the location that LOCATE appends to that response; see `pack_places`."""
    return _PLACE.pack(codec, frames, frame_bytes, slot, generation, offset) + checksums


def pack_part(part: Part, lease: tuple[int, int, int, int] = (0, 0, 0, 0)) -> bytes | None:
    """Pack a single-item GET or VIEW response; see `pack_parts`.

    `lease` is a view's slot, generation, duration and expiry time.
    """
    miss, codec, group, offset, _, frame_sizes, checksums = part
    frame_bytes = 0 if miss else equal_size(frame_sizes)
    if not frame_bytes:
        return None
    at = offset if lease[1] else 0  # only views need the offset
    head = _PART.pack(0, *lease, 0, codec, len(frame_sizes), frame_bytes, group, at)
    return head + checksums


def pack_result(result: PutResult) -> bytes:
    """Pack a single-item PUT or COMMIT response; see `pack_results`."""
    outcome, error, tier, group, zones, replicas = result
    if error is not None:
        return pack_results([result])
    usual = _usual_result(outcome, tier, zones, replicas)
    return b"".join((usual[:_GROUP_AT], _GROUP.pack(group), usual[_GROUP_AT + 8 :]))


@lru_cache(maxsize=64)
def _usual_result(outcome: int, tier: int, zones: tuple[str, ...], replicas: int) -> bytes:
    return pack_results([PutResult(outcome, None, tier, 0, zones, replicas)])


@lru_cache(maxsize=256)
def _writer(data: bytes) -> str:
    """Return a writer's name, or "" if it is invalid."""
    try:
        name = data.decode()
    except UnicodeDecodeError:
        return ""
    return name if len(name) <= limits.NAME_CHARS_MAX else ""
