"""CRC-32C of payload frames: computed by the writer, checked by the node and by every reader."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from fastcrc import crc32

from kvorum import native
from kvorum.core.errors import ChecksumError, InvalidArgumentError
from kvorum.core.structures.runs import byte_count, split_rows


class _Sum(Protocol):
    def __call__(self, data: bytes | bytearray | memoryview, initial: int = 0, /) -> int: ...


_EMPTY: Final = memoryview(b"")
_COPY_BYTES: Final = 256 << 10
"""Bytes copied before they are checksummed, small enough to stay in the CPU cache."""


crc32c: Final[_Sum] = crc32.iscsi  # not wrapped: a call costs as much as a short sum
"""Returns the CRC-32C (Castagnoli, RFC 3720 appendix B.4) of bytes, continuing from `initial`."""


class PythonFrameSums:
    """Computes the CRC-32C of consecutive frames that arrive in chunks of any size.

    The native module has the same class, which releases the GIL for large chunks.

    Attributes:
        remaining: bytes left of the current frame; negative once bytes follow the last frame.

    Args:
        frame_sizes: size of each frame in bytes, all above 0.
    """

    def __init__(self, frame_sizes: Iterable[int]) -> None:
        self._sizes = iter(frame_sizes)
        self._crc = 0
        self._packed = bytearray()
        self.remaining = next(self._sizes, 0)

    @property
    def packed(self) -> bytes:
        """The checksums of the frames completed so far, 4 little-endian bytes each."""
        return bytes(self._packed)

    def update(self, *chunks: memoryview) -> None:
        """Add the next bytes of the payload."""
        for chunk in split_rows(chunks):
            rest = chunk
            while 0 < self.remaining <= len(rest):
                self._packed += crc32c(rest[: self.remaining], self._crc).to_bytes(4, "little")
                rest, self.remaining, self._crc = rest[self.remaining :], next(self._sizes, 0), 0
            self.remaining, self._crc = self.remaining - len(rest), crc32c(rest, self._crc)

    def copy(self, sources: Sequence[memoryview], targets: Sequence[memoryview], /) -> None:
        """Copy the next bytes of the payload and add the copy; both sides have the same total."""
        size, room = byte_count(sources), byte_count(targets)
        if size != room:
            raise ValueError(f"cannot copy {size} bytes to {room}")
        pending, target = iter(split_rows(targets)), _EMPTY
        for source in split_rows(sources):
            rest = source
            while rest:
                target = target or next(pending)
                size = min(len(rest), len(target), _COPY_BYTES)
                if size:
                    target[:size] = rest[:size]
                    self.update(target[:size])
                rest, target = rest[size:], target[size:]


if TYPE_CHECKING or not native.ENABLED:  # noqa: SIM108  # mypy needs the statement
    _Base = PythonFrameSums
else:
    _Base = native.extension.FrameSums


class FrameSums(_Base):
    """Computes and verifies the CRC-32C of consecutive frames; see `PythonFrameSums`."""

    _verified = 0

    @property
    def complete(self) -> bool:
        """Whether all frames have arrived."""
        return self.remaining <= 0

    @property
    def values(self) -> list[int]:
        """The checksums of the frames completed so far."""
        return _unpack(self.packed)

    def verify(self, expected: Sequence[int]) -> None:
        """Check the frames completed since the last call; check `complete` at the end.

        Raises:
            ChecksumError: a checksum differs, or bytes followed the last frame.
        """
        fresh = _unpack(self.packed[4 * self._verified :])
        if fresh != list(expected[self._verified : self._verified + len(fresh)]):
            for index, actual in enumerate(fresh, self._verified):
                if actual != expected[index]:
                    raise _mismatch(index, expected, actual)
        self._verified += len(fresh)
        if self.remaining < 0:
            raise ChecksumError(
                f"payload is {-self.remaining} bytes longer than declared", field="payload"
            )


def packed_checksums(runs: Sequence[memoryview], frame_sizes: Iterable[int]) -> bytes:
    """Return `FrameSums.packed` for a whole payload."""
    sums = FrameSums(frame_sizes)
    sums.update(*runs)
    return sums.packed


def _unpack(packed: bytes) -> list[int]:
    return list(struct.unpack(f"<{len(packed) // 4}I", packed))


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
