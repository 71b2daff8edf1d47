"""The histogram of reuse distances from which a miss-ratio curve is computed."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

_BUCKETS_PER_OCTAVE: Final = 8
BUCKETS: Final = 64 * _BUCKETS_PER_OCTAVE
HOST_GROWTH_MAX: Final = 4
"""A host node measures distances up to this multiple of its cold tier."""


def bucket_of(distance_bytes: float) -> int:
    """Return the bucket of a distance of at least one byte."""
    return math.ceil(_BUCKETS_PER_OCTAVE * math.log2(distance_bytes))


def bound_bytes(bucket: int) -> float:
    """Return the largest distance in a bucket."""
    return math.exp2(bucket / _BUCKETS_PER_OCTAVE)


@dataclass(frozen=True, slots=True)
class ReuseSample:
    """Recently looked-up tokens by reuse distance; see `kvorum.v1.ReuseSample`."""

    tokens: float = 0.0
    compulsory_tokens: float = 0.0
    samples: float = 0.0
    first_bucket: int = 0
    reused_tokens: tuple[float, ...] = ()
