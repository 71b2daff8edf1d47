"""Parsers of release 0.1.0 that Kvorum itself no longer uses, on top of the general ones.

The `usual_*` functions read the first `size` bytes of `data`, a frame without its payload. They
return None unless it is a whole, successful response with the given request id, node incarnation
and item count.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from kvorum.core.errors import KvorumError
from kvorum.v1.bulk.frame_sizes import CRC_BYTES, equal_size, repeated
from kvorum.v1.bulk.header import (
    DESCRIBE,
    HEADER_BYTES,
    LAST,
    LOCATE,
    REPLY,
    Header,
    Opcode,
    check_body,
    parse_header,
)
from kvorum.v1.bulk.lookups import LookupResult, parse_found
from kvorum.v1.bulk.reads import Part, Parts, parse_parts
from kvorum.v1.bulk.writes import REFUSED, PutResult, parse_results

T = TypeVar("T")


class Same(NamedTuple):
    """A `Parts` frame in columns, for items that are all present and have the same layout."""

    first: int
    slot: int
    generation: int
    lease_ms: int
    lease_expires_unix_ms: int
    codec: int
    frames: int
    frame_bytes: int
    groups: tuple[int, ...]
    offsets: tuple[int, ...]
    checksums: bytes

    def parts(self) -> Parts:
        """Convert to the general form."""
        sizes, step = repeated(self.frame_bytes, self.frames), CRC_BYTES * self.frames
        checksums = [self.checksums[at : at + step] for at in range(0, len(self.checksums), step)]
        parts = [
            Part(0, self.codec, group, offset, sum(sizes), sizes, packed)
            for group, offset, packed in zip(self.groups, self.offsets, checksums, strict=True)
        ]
        return Parts(*self[:5], parts)


def answer_bytes(count: int, frames: int) -> int:
    """Return the header and body size of a `Same` response with `frames` frames per item."""
    return HEADER_BYTES + 24 + count * (24 + CRC_BYTES * frames)


def parse_same(header: Header, body: bytes) -> Same | None:
    """Parse a response frame whose items have the same layout; None for any other frame."""
    try:
        frame = parse_parts(header, body)
    except KvorumError:
        return None
    misses, codecs, groups, offsets, _, sizes, checksums = zip(*frame.parts, strict=True)
    if any(misses) or len({*zip(codecs, sizes, strict=True)}) > 1 or not equal_size(sizes[0]):
        return None
    layout = codecs[0], len(sizes[0]), sizes[0][0]
    return Same(*frame[:5], *layout, groups, offsets, b"".join(checksums))


def usual_found(
    data: memoryview, size: int, request_id: int, incarnation: int, count: int
) -> LookupResult | None:
    """Parse the response to a LOOKUP with DESCRIBE."""
    expected = (Opcode.LOOKUP, request_id, incarnation, count)
    return _parse(parse_found, data[:size], expected, DESCRIBE)


def usual_parts(
    data: memoryview, size: int, opcode: int, request_id: int, incarnation: int, count: int
) -> Same | None:
    """Parse a GET or VIEW response in which all items have the same layout."""
    same = _parse(parse_same, data[:size], (opcode, request_id, incarnation, count))
    return None if same is None or same.first else same


def usual_results(
    data: memoryview, size: int, opcode: int, request_id: int, incarnation: int, count: int
) -> list[PutResult] | None:
    """Parse a PUT or COMMIT response without refused items."""
    results = _parse(parse_results, data[:size], (opcode, request_id, incarnation, count))
    return None if results is None or any(one.outcome == REFUSED for one in results) else results


def _parse(
    parse: Callable[[Header, bytes], T],
    frame: memoryview,
    expected: tuple[int, int, int, int],
    flags: int = 0,
) -> T | None:
    with contextlib.suppress(KvorumError):
        header, body = parse_header(frame), bytes(frame[HEADER_BYTES:])
        check_body(header, body)
        if (
            (header.opcode, header.request_id, header.incarnation, header.count) == expected
            and header.flags & ~LOCATE == REPLY | LAST | flags
            and (parse is parse_same or not header.payload_bytes)
        ):
            return parse(header, body)
    return None
