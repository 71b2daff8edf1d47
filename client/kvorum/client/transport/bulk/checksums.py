"""Checker: compares the checksums of frames with what was announced, as the bytes arrive.

Bytes are checked in runs of at most `CHUNK_BYTES`, right after they were received or copied: they
are in the processor's cache then, where CRC-32C costs a third of what it costs from memory.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvorum.client.buffers.tensors import Array
from kvorum.core.checksum import FrameSums, crc32c

CHUNK_BYTES: Final = 256 << 10


class Checker:
    """Walks along frames that lie one behind the other.

    Attributes:
        bad: indices of the frames that are not what was announced.

    Args:
        sizes: bytes of each frame, none 0.
        sums: CRC-32C of each frame, 4 little-endian bytes each.
    """

    def __init__(self, sizes: Sequence[int], sums: bytes) -> None:
        self.bad: list[int] = []
        self._sizes = sizes
        self._sums = struct.unpack(f"<{len(sizes)}I", sums)
        self._index = 0
        self._left = sizes[0] if sizes else 0
        self._crc = 0

    def take(self, piece: memoryview) -> None:
        """Take the next bytes."""
        at, size, left = 0, len(piece), self._left
        while at < size:
            if left > size - at:
                self._crc = crc32c(piece[at:], self._crc)
                left -= size - at
                break
            crc = crc32c(piece[at : at + left], self._crc)
            at += left
            if crc != self._sums[self._index]:
                self.bad.append(self._index)
            self._crc = 0
            self._index += 1
            left = self._sizes[self._index] if self._index < len(self._sizes) else 0
        self._left = left


def frame_sums(runs: Sequence[memoryview], sizes: Sequence[int]) -> bytes:
    """Return the CRC-32C of the frames of a block whose bytes are `runs`, 4 bytes each.

    The sizes add up to the bytes of the runs.
    """
    if len(runs) == len(sizes) == 1:
        return crc32c(runs[0]).to_bytes(4, "little")
    sums = FrameSums(sizes)
    sums.update(*runs)
    return sums.packed


def copy_summed(target: Array, runs: Sequence[memoryview], sizes: Sequence[int]) -> bytes:
    """Copy a block whose bytes are `runs`; return the checksums of its frames as `frame_sums`.

    The copy's checksums, piece by piece while it is in the processor's cache: for 4 MiB that takes
    two thirds of what checksums first and a copy afterwards take.
    """
    sums, octets, at = FrameSums(sizes), target.data, 0
    for chunk in chunks(runs):
        begin = at
        for piece in chunk:
            end = at + len(piece)
            octets[at:end] = piece
            at = end
        sums.update(octets[begin:at])
    return sums.packed


def chunks(
    pieces: Iterable[memoryview], chunk_bytes: int = CHUNK_BYTES
) -> Iterator[list[memoryview]]:
    """Yield pieces of memory in groups of so many bytes; only the last one may be smaller."""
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
    """Yield pieces of memory and where they go, of `CHUNK_BYTES` at most; both are equally long."""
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
