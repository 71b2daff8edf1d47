"""Copies and verifies the bytes of a block's parts, in the threads of any tier."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import numpy as np

from kvorum import native
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_CHECK_BYTES: Final = 1 << 20


def copy(target: memoryview, source: memoryview) -> None:
    """Copy bytes without the GIL."""
    np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(source, np.uint8))


def check_part(
    data: memoryview,
    sizes: Sequence[int],
    checksums: Sequence[int],
    offloader: Offloader | None = None,
) -> None:
    """Verify every frame of a part; raise `ChecksumError` on a mismatch or truncation."""
    if offloader is not None and offloader.is_intact(data, sizes, checksums):
        return
    sums = FrameSums(sizes)
    step = max(data.nbytes, 1) if native.ENABLED else _CHECK_BYTES
    for at in range(0, data.nbytes, step):
        if at:
            time.sleep(0)  # the Python code holds the GIL, so let the event loop run
        sums.update(data[at : at + step])
    verify_sums(sums, checksums)


def verify_sums(sums: FrameSums, checksums: Sequence[int]) -> None:
    """Raise `ChecksumError` unless `sums` has exactly these checksums."""
    sums.verify(checksums)
    if len(sums.values) != len(checksums):
        raise ChecksumError(
            f"truncated part: expected {len(checksums)} frames, got {len(sums.values)}",
            field="cold_dir",
        )
