"""Copies and verifies the bytes of a block's parts, in the threads of any tier."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

import numpy as np

from kvorum import native
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError
from kvorum.core.structures.columns import flattened

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_CHECK_BYTES: Final = 1 << 20
_GIL_FREE_BYTES_MIN: Final = 64 << 10
"""A shorter copy takes less time than getting the GIL back."""

Frames: TypeAlias = "tuple[Sequence[int], Sequence[int]]"
"""The size and the checksum of each frame of a part."""


def copy(target: memoryview, source: memoryview) -> None:
    """Copy bytes, many of them without the GIL."""
    if source.nbytes < _GIL_FREE_BYTES_MIN:
        target[:] = source
    else:
        np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(source, np.uint8))


def private_copy(data: memoryview) -> memoryview:
    """Return a copy that cannot change, as bytes in a writable arena can."""
    private = np.empty(data.nbytes, np.uint8).data
    copy(private, data)
    return private


def check_part(
    data: memoryview,
    sizes: Sequence[int],
    checksums: Sequence[int],
    offloader: Offloader | None = None,
) -> None:
    """Verify every frame of a part; raise `ChecksumError` on a mismatch or truncation."""
    check_parts([data], [(sizes, checksums)], offloader)


def check_parts(
    parts: Sequence[memoryview], frames: Sequence[Frames], offloader: Offloader | None = None
) -> None:
    """`check_part` for many parts, in one pass that releases the GIL once."""
    pairs = list(zip(parts, frames, strict=True))
    if offloader is not None:
        pairs = [(data, one) for data, one in pairs if not offloader.is_intact(data, *one)]
    sums = FrameSums(flattened(sizes for _, (sizes, _) in pairs))
    if native.ENABLED:
        sums.update(*[data for data, _ in pairs])
    else:
        for data, _ in pairs:
            for at in range(0, data.nbytes, _CHECK_BYTES):
                sums.update(data[at : at + _CHECK_BYTES])
                time.sleep(0)  # the Python code holds the GIL, so let the event loop run
    verify_sums(sums, flattened(checksums for _, (_, checksums) in pairs))


def verify_sums(sums: FrameSums, checksums: Sequence[int]) -> None:
    """Raise `ChecksumError` unless `sums` has exactly these checksums."""
    sums.verify(checksums)
    if len(sums.values) != len(checksums):
        raise ChecksumError(
            f"truncated part: expected {len(checksums)} frames, got {len(sums.values)}",
            field="cold_dir",
        )
