"""CRC-32C of payload frames: computed by the writer, checked by the node and by every reader."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from fastcrc import crc32

from kvorum.core.errors import ChecksumError, InvalidArgumentError


class _Sum(Protocol):
    def __call__(self, data: bytes | bytearray | memoryview, initial: int = 0, /) -> int: ...


_EMPTY: Final = memoryview(b"")


crc32c: Final[_Sum] = crc32.iscsi  # not wrapped: a call costs as much as a short sum
"""Returns the CRC-32C (Castagnoli, RFC 3720 appendix B.4) of bytes, continuing from `initial`."""


class FrameSums:
    """Computes and verifies the CRC-32C of consecutive frames that arrive in chunks of any size.

    Attributes:
        values: checksums of the frames completed so far.

    Args:
        frame_sizes: size of each frame in bytes, all above 0.
    """

    __slots__ = ("_crc", "_remaining", "_sizes", "_verified", "values")

    def __init__(self, frame_sizes: Iterable[int]) -> None:
        self.values: list[int] = []
        self._sizes = iter(frame_sizes)
        self._remaining = next(self._sizes, 0)  # negative once bytes follow the last frame
        self._crc = 0
        self._verified = 0

    @property
    def complete(self) -> bool:
        """Whether all frames have arrived."""
        return self._remaining <= 0

    @property
    def packed(self) -> bytes:
        """`values` in wire form: 4 little-endian bytes each."""
        return struct.pack(f"<{len(self.values)}I", *self.values)

    def update(self, *chunks: memoryview) -> None:
        """Add the next bytes of the payload."""
        remaining, crc = self._remaining, self._crc
        for chunk in chunks:
            rest = chunk
            while 0 < remaining <= len(rest):
                self.values.append(crc32c(rest[:remaining], crc))
                rest, remaining, crc = rest[remaining:], next(self._sizes, 0), 0
            if rest:
                remaining, crc = remaining - len(rest), crc32c(rest, crc)
        self._remaining, self._crc = remaining, crc

    def mismatches(self, expected: Sequence[int]) -> list[int]:
        """Return the indices of the completed frames whose checksum differs from `expected`."""
        return [index for index, crc in enumerate(self.values) if crc != expected[index]]

    def verify(self, expected: Sequence[int]) -> None:
        """Check the frames completed since the last call; check `complete` at the end.

        Raises:
            ChecksumError: a checksum differs, or bytes followed the last frame.
        """
        for index in range(self._verified, len(self.values)):
            if self.values[index] != expected[index]:
                raise _mismatch(index, expected, self.values[index])
        self._verified = len(self.values)
        if self._remaining < 0:
            raise ChecksumError(
                f"payload is {-self._remaining} bytes longer than declared", field="payload"
            )


def _mismatch(index: int, expected: Sequence[int], actual: int) -> ChecksumError:
    return ChecksumError(
        f"CRC-32C mismatch in frame {index} of {len(expected)}: "
        f"expected {expected[index]:#010x}, got {actual:#010x}",
        field="payload",
    )


def frame_views(data: memoryview, frame_sizes: Iterable[int]) -> list[memoryview]:
    """Split `data` into consecutive frames without copying.

    Raises:
        InvalidArgumentError: the sizes do not add up to `data`, or `data` is not contiguous.
    """
    if not data.c_contiguous:
        raise InvalidArgumentError(
            "payload is not contiguous", field="payload", limit="one contiguous buffer"
        )
    octets = data.cast("B") if data.nbytes else _EMPTY  # an empty view cannot be cast
    sizes = list(frame_sizes)
    views, start = [], 0
    for size in sizes:
        views.append(octets[start : start + size])
        start += size
    if start != octets.nbytes or any(size < 0 for size in sizes):
        raise InvalidArgumentError(
            f"frame sizes add up to {start} bytes, but the payload has {octets.nbytes}",
            field="frame_sizes",
        )
    return views


def frame_checksums(data: memoryview, frame_sizes: Iterable[int]) -> tuple[int, ...]:
    """Return the CRC-32C of each consecutive frame of `data`.

    Raises:
        InvalidArgumentError: see `frame_views`.
    """
    return tuple(crc32c(frame) for frame in frame_views(data, frame_sizes))


def verify(data: memoryview, frame_sizes: Sequence[int], checksums: Sequence[int]) -> None:
    """Check every frame of `data`.

    Raises:
        ChecksumError: a frame's CRC-32C differs; the message names the frame.
        InvalidArgumentError: see `frame_views`; or frames and checksums differ in number.
    """
    frames = frame_views(data, frame_sizes)
    if len(frames) != len(checksums):
        raise InvalidArgumentError(
            f"{len(frames)} frames have {len(checksums)} checksums",
            field="frame_crc32c",
            limit="one for each frame",
        )
    for index, actual in enumerate(map(crc32c, frames)):
        if actual != checksums[index]:
            raise _mismatch(index, checksums, actual)
