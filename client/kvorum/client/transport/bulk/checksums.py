"""Checksum and copy routines for bulk transfers.

Bytes are checksummed in chunks of at most `CHUNK_BYTES` right after they are received or copied.
They are still in the CPU cache then, which makes CRC-32C three times faster.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvorum.client.buffers.tensors import Array
from kvorum.core.checksum import FrameSums, crc32c

CHUNK_BYTES: Final = 256 << 10


def corrupt_frames(sums: FrameSums, expected: bytes) -> list[int]:
    """Return the indices of frames that differ from `expected`, 4 little-endian bytes each."""
    if sums.packed == expected:
        return []
    return sums.mismatches(struct.unpack(f"<{len(expected) // 4}I", expected))


def packed_checksums(runs: Sequence[memoryview], sizes: Sequence[int]) -> bytes:
    """Return the CRC-32C of each frame of a block, 4 little-endian bytes each."""
    if len(runs) == len(sizes) == 1:
        return crc32c(runs[0]).to_bytes(4, "little")
    sums = FrameSums(sizes)
    sums.update(*runs)
    return sums.packed


def copy_with_checksums(target: Array, runs: Sequence[memoryview], sizes: Sequence[int]) -> bytes:
    """Copy a block to `target` and return its `packed_checksums`.

    Checksumming each chunk while it is cached saves a third of the time for a 4 MiB block.
    """
    sums, output, at = FrameSums(sizes), target.data, 0
    for chunk in chunks(runs):
        begin = at
        for piece in chunk:
            end = at + len(piece)
            output[at:end] = piece
            at = end
        sums.update(output[begin:at])
    return sums.packed


def chunks(
    pieces: Iterable[memoryview], chunk_bytes: int = CHUNK_BYTES
) -> Iterator[list[memoryview]]:
    """Regroup buffers into chunks of `chunk_bytes`; only the last chunk may be smaller."""
    group: list[memoryview] = []
    room = chunk_bytes
    for piece in pieces:
        at, size = 0, len(piece)
        while size - at >= room:
            group.append(piece[at : at + room])
            at += room
            yield group
            group, room = [], chunk_bytes
        if at < size:
            group.append(piece[at:] if at else piece)
            room -= size - at
    if group:
        yield group


def paired(
    sources: Iterable[memoryview], targets: Iterable[memoryview]
) -> Iterator[tuple[memoryview, memoryview]]:
    """Yield (source, target) slices of at most `CHUNK_BYTES`. Both sides have equal totals."""
    pending = iter(targets)
    target = next(pending)
    for source in sources:
        at = 0
        while at < len(source):
            size = min(len(source) - at, len(target), CHUNK_BYTES)
            yield source[at : at + size], target[:size]
            at, target = at + size, target[size:]
            if not target:
                target = next(pending, target)
