"""The client's fast path for parsing common responses in one step.

The general parsers cost 25 µs for one block, as much as receiving 64 KiB. These functions make the
same checks but return None for any other frame, which the general parsers then handle.

Each reads the first `size` bytes of `data`, the frame without its payload, and requires the given
request id, node incarnation and item count.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import KvorumError
from kvorum.core.validation import check_name
from kvorum.v1.bulk.frame_sizes import CRC_BYTES
from kvorum.v1.bulk.header import (
    DESCRIBE,
    HEADER_BYTES,
    LAST,
    LOCATE,
    MAGIC,
    REPLY,
    VERSION,
    Opcode,
)
from kvorum.v1.bulk.reads import BlockState, LookupResult, UniformParts
from kvorum.v1.bulk.writes import REFUSED, PutResult

_HEADER: Final = "<4sBBHQQQIIIIQII"
_FOUND: Final = struct.Struct(_HEADER + "IIQ")
_STATE: Final = struct.Struct("<BxHIQQ")
_PARTS: Final = struct.Struct(_HEADER + "IIIIQ")
_PART: Final = struct.Struct("<BBHIQQ")
_RESULTS: Final = struct.Struct(_HEADER + "HHI")
_RESULT: Final = struct.Struct("<BBHIQ")
_NAME: Final = struct.Struct("<H")

_LOOKUP: Final = int(Opcode.LOOKUP)
_ANSWERED: Final = REPLY | LAST
_DESCRIBED: Final = REPLY | LAST | DESCRIBE
_LOCATED: Final = _DESCRIBED | LOCATE
_CRC_AT: Final = HEADER_BYTES - 4
_PARTS_AT: Final = _PARTS.size
_RESULTS_AT: Final = _RESULTS.size
_TAIL_BYTES_MAX: Final = 256
_NEW: Final = tuple.__new__  # `_make` without its length check


def answer_bytes(count: int, frames: int) -> int:
    """Return the header and body size of a uniform response with `frames` frames per item."""
    return _PARTS_AT + count * (_PART.size + CRC_BYTES * frames)


def parse_lookup_result_fast(
    data: memoryview, size: int, request_id: int, incarnation: int, count: int
) -> LookupResult | None:
    """Parse the response to a LOOKUP with DESCRIBE."""
    end = _FOUND.size + count * _STATE.size
    if size < end:
        return None
    (
        magic, version, opcode, flags, number, _, responder, _, items, body_bytes, _, payload_bytes,
        body_crc, head_crc, present, lease_ms, expires,
    ) = _FOUND.unpack_from(data)  # fmt: skip
    if (
        number != request_id
        or opcode != _LOOKUP
        or flags != (_DESCRIBED if size == end else _LOCATED)
        or responder != incarnation
        or items != count
        or body_bytes != size - HEADER_BYTES
        or payload_bytes
        or present > count
        or magic != MAGIC
        or version != VERSION
        or crc32c(data[:_CRC_AT]) != head_crc
        or crc32c(data[HEADER_BYTES:size]) != body_crc
    ):
        return None
    if count == 1:
        states = [_NEW(BlockState, _STATE.unpack_from(data, _FOUND.size))]
    else:
        states = [_NEW(BlockState, state) for state in _STATE.iter_unpack(data[_FOUND.size : end])]
    places = bytes(data[end:size]) if size > end else b""
    return _NEW(LookupResult, (present, lease_ms, expires, states, places))


def parse_parts_fast(
    data: memoryview, size: int, opcode: int, request_id: int, incarnation: int, count: int
) -> UniformParts | None:
    """Parse a single-frame GET or VIEW response in which all items have the same layout."""
    start = _PARTS_AT + count * _PART.size
    if size <= start or count > limits.BATCH_ITEMS_MAX:
        return None
    (
        magic, version, code, flags, number, _, responder, _, items, body_bytes, _, payload_bytes,
        body_crc, head_crc, first, slot, generation, lease_ms, expires,
    ) = _PARTS.unpack_from(data)  # fmt: skip
    if (
        number != request_id
        or code != opcode
        or flags != _ANSWERED
        or responder != incarnation
        or items != count
        or first
        or body_bytes != size - HEADER_BYTES
        or magic != MAGIC
        or version != VERSION
        or crc32c(data[:_CRC_AT]) != head_crc
        or crc32c(data[HEADER_BYTES:size]) != body_crc
    ):
        return None
    miss, codec, frames, frame_bytes, group, offset = _PART.unpack_from(data, _PARTS_AT)
    groups, offsets = (group,), (offset,)
    if count > 1:
        columns = list(zip(*_PART.iter_unpack(data[_PARTS_AT:start]), strict=True))
        if any(column.count(column[0]) != count for column in columns[:4]):
            return None
        groups, offsets = columns[4], columns[5]
    total = frames * frame_bytes
    if (
        miss
        or not 0 < total <= limits.PART_BYTES_MAX
        or frames > limits.PART_FRAMES_MAX
        or size != start + CRC_BYTES * count * frames
        or payload_bytes != (0 if generation else count * total)
    ):
        return None
    checksums = bytes(data[start:size])
    return _NEW(
        UniformParts,
        (
            first, slot, generation, lease_ms, expires, codec, frames, frame_bytes, groups,
            offsets, checksums,
        ),
    )  # fmt: skip


def parse_results_fast(
    data: memoryview, size: int, opcode: int, request_id: int, incarnation: int, count: int
) -> list[PutResult] | None:
    """Parse a PUT or COMMIT response without refused items."""
    start = _RESULTS_AT + count * _RESULT.size
    if not start <= size <= start + _TAIL_BYTES_MAX or count > limits.BATCH_ITEMS_MAX:
        return None
    (
        magic, version, code, flags, number, _, responder, _, items, body_bytes, _, payload_bytes,
        body_crc, head_crc, zones, errors, _,
    ) = _RESULTS.unpack_from(data)  # fmt: skip
    if (
        number != request_id
        or code != opcode
        or flags != _ANSWERED
        or responder != incarnation
        or items != count
        or body_bytes != size - HEADER_BYTES
        or payload_bytes
        or errors
        or magic != MAGIC
        or version != VERSION
        or crc32c(data[:_CRC_AT]) != head_crc
        or crc32c(data[HEADER_BYTES:size]) != body_crc
    ):
        return None
    names = _names(bytes(data[start:size]), zones)
    if names is None:
        return None
    results, everywhere = [], (1 << zones) - 1
    for outcome, tier, bits, replicas, group in _RESULT.iter_unpack(data[_RESULTS_AT:start]):
        if outcome == REFUSED or bits > everywhere:
            return None
        here = names
        if bits != everywhere:
            here = tuple([name for place, name in enumerate(names) if bits >> place & 1])
        results.append(_NEW(PutResult, (outcome, None, tier, group, here, replicas)))
    return results


@lru_cache(maxsize=64)
def _names(tail: bytes, count: int) -> tuple[str, ...] | None:
    """Parse the zone names after the records; None if they are malformed."""
    names, at = [], 0
    for _ in range(min(count, limits.ZONES_MAX)):
        if at + _NAME.size > len(tail):
            return None
        (size,) = _NAME.unpack_from(tail, at)
        at += _NAME.size
        names.append(tail[at : at + size].decode(errors="replace"))
        at += size
    if at != len(tail) or count > limits.ZONES_MAX:
        return None
    try:
        return tuple([check_name(name, "zones") for name in names])
    except KvorumError:
        return None
