"""A bounded pool of the codecs' scratch arrays, keyed by frame shape.

Page faults on fresh memory cost more than a codec's arithmetic, and creating NumPy views costs as
much as a pass over the data, so whole sets of arrays are reused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar

from kvorum.core import limits
from kvorum.core.codecs.frame import FrameShape

_Set = TypeVar("_Set")

_KINDS_MAX: Final = 16
_GROUP_BYTES: Final = 320 << 10
_GROUP_MAX: Final = 8
_idle: dict[tuple[object, FrameShape], list[Any]] = {}


def frames_per_group(shape: FrameShape) -> int:
    """Return how many frames to decode together.

    On a single frame NumPy spends a third of its time in call overhead; larger groups would not fit
    in the L2 cache.
    """
    return min(max(_GROUP_BYTES // max(shape.raw_bytes, 1), 1), _GROUP_MAX)


@contextmanager
def scratch_arrays(make: Callable[[FrameShape], _Set], shape: FrameShape) -> Iterator[_Set]:
    """Acquire a set of arrays for the duration of the block."""
    used = acquire(make, shape)
    try:
        yield used
    finally:
        release(make, shape, used)


def acquire(make: Callable[[FrameShape], _Set], shape: FrameShape) -> _Set:
    """Return a set of arrays for exclusive use; pass it to `release` afterwards."""
    try:  # popping from a list is atomic: threads share these without a lock
        kept: _Set = _idle[make, shape].pop()
    except (KeyError, IndexError):
        return make(shape)
    return kept


def release(make: Callable[[FrameShape], _Set], shape: FrameShape, used: _Set) -> None:
    """Return a set of arrays to the pool, unless the pool is full."""
    if shape.raw_bytes > limits.CODEC_SCRATCH_BYTES:
        return
    kept = _idle.get((make, shape))
    if kept is None:
        if len(_idle) >= _KINDS_MAX:
            _idle.clear()
        kept = _idle.setdefault((make, shape), [])
    if len(kept) < limits.CODEC_SCRATCHES_MAX:
        kept.append(used)
