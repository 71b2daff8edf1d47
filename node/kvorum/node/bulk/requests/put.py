"""Serves PUT: receives payload directly into the arena, verifies it and commits it.

Checksums are computed as bytes arrive, while they are in the CPU cache. Payload of rejected items
is discarded.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import TooLargeError
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame, Payload
from kvorum.node.bulk.context import ServerContext
from kvorum.node.bulk.requests.batch_write import BatchWrite
from kvorum.node.bulk.role import reply
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.writes import PutArgs

_PUT: Final = int(Opcode.PUT)
_CHECKSUMS: Final = attrgetter("frame_crc32c")


def put(context: ServerContext, write: BatchWrite, request_id: int, trailer_bytes: int) -> Job:
    """Serve PUT, one window at a time. A trailer has the checksums of the only window."""
    trailer = memoryview(bytearray(trailer_bytes))
    start = 0
    try:
        while start < len(write.items):
            if start:
                yield None  # committing one window and opening the next are both slow
            while not write.evict_ahead(start):
                yield None
            start, ranges = write.open(start)
            if write.is_waiting:
                yield write.disk_wait
                continue
            sums = write.new_sums()
            if trailer:
                ranges.append(trailer)  # `FrameSums` ignores bytes after the last frame
            yield from _payloads(ranges, sums)
            write.commit(sums.packed, bytes(trailer))
    except BaseException:
        write.abort()
        raise
    body = write.response()
    yield OutgoingFrame(reply(context.role, _PUT, request_id, body, count=len(write.items)))


def trailer_size(request: PutArgs) -> int:
    """Return the size of the checksum trailer of a PUT.

    Raises:
        TooLargeError: the PUT exceeds one window, so its first items could not be verified.
    """
    count = len(request.items)
    is_large = count > 1 and request.size > limits.BULK_WINDOW_BYTES_MAX
    if is_large or count > limits.BULK_WINDOW_ITEMS:
        raise TooLargeError(
            f"TRAILER is not allowed for {count} items of {request.size} bytes",
            field="header.flags",
            limit=f"1 item, or {limits.BULK_WINDOW_ITEMS} of {limits.BULK_WINDOW_BYTES_MAX} bytes",
        )
    return sum(map(len, map(_CHECKSUMS, request.items)))


def _payloads(ranges: Sequence[memoryview | int], sums: FrameSums) -> list[Payload]:
    """Return the steps that fill the buffers in `ranges`, and drop the byte counts between them."""
    payloads: list[Payload] = []
    targets: list[memoryview] = []
    for destination in ranges:
        if isinstance(destination, memoryview):
            targets.append(destination)
            continue
        if targets:
            payloads.append(Payload(sum(map(len, targets)), targets, sums))
            targets = []
        payloads.append(Payload(destination))
    if targets:
        payloads.append(Payload(sum(map(len, targets)), targets, sums))
    return payloads
