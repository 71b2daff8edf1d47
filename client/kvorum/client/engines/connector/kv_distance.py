"""Compares KV that an engine has just computed with stored KV of the same tokens.

The two are rarely equal: rounding depends on the batch, and a mixture of experts then routes a few
tokens differently. So a layer's *distance* is the upper quartile of |a - b| / (|a| + |b|) over a
sample of its elements. It is 0 for equal KV and about 1 for unrelated KV. It needs no knowledge of
the layout, ignores outliers in less than a quarter of the tokens, and notices a change of only the
keys or only the values.
"""

from __future__ import annotations

import functools
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt

_SAMPLES_PER_LAYER: Final = 2_048
_QUANTILE: Final = 0.75


class FloatFormat(NamedTuple):
    """A floating-point type. Its bias does not matter, because distances are relative."""

    size_bytes: int
    mantissa_bits: int


FORMATS: Final = {
    "float32": FloatFormat(4, 23),
    "float16": FloatFormat(2, 10),
    "bfloat16": FloatFormat(2, 7),
    "e4m3": FloatFormat(1, 3),
    "e5m2": FloatFormat(1, 2),
}


class Span(NamedTuple):
    """The bytes of a block that have one layer's KV."""

    layer: str
    offset: int
    size_bytes: int
    format: FloatFormat


class Distance(NamedTuple):
    """The least and the greatest distance among the layers of a block."""

    least: float
    greatest: float

    @classmethod
    def of(cls, layers: Iterable[float]) -> Self | None:
        """Summarize the distances of all layers; None if none was compared."""
        distances = list(layers)
        return cls(min(distances), max(distances)) if distances else None

    def exceeds(self, tolerance: Distance) -> bool:
        """Return whether either distance is above its limit."""
        return self.least > tolerance.least or self.greatest > tolerance.greatest

    def __str__(self) -> str:
        return f"{self.least:.2g} in the closest layer and {self.greatest:.2g} in the farthest"


TOLERANCES: Final = {16: Distance(0.05, 0.25), 8: Distance(0.16, 0.45), 4: Distance(0.5, 0.8)}
"""By the bits of an engine's coarsest arithmetic. bench/README.md has the noise.

Rounding errors grow from layer to layer, but training changes the first layers too. So the closest
layer has a tighter limit.
"""


class Sample:
    """Elements from fixed positions of each layer, which is spread over `pieces` calls of `add`."""

    def __init__(self, pieces: int = 1) -> None:
        self._pieces = pieces
        self.layers: dict[tuple[str, FloatFormat], list[npt.NDArray[np.int64]]] = defaultdict(list)

    def add(self, memory: memoryview, spans: Sequence[Span]) -> None:
        """Copy elements out of a block."""
        spans_per_layer = Counter(span.layer for span in spans)
        for span in spans:
            piece = memory[span.offset : span.offset + span.size_bytes]
            elements = np.frombuffer(piece, f"<u{span.format.size_bytes}")
            count = -(-_SAMPLES_PER_LAYER // (self._pieces * spans_per_layer[span.layer]))
            bits = elements[_positions(len(elements), count)].astype(np.int64)
            self.layers[span.layer, span.format].append(bits)

    def distances(self, other: Sample) -> list[float]:
        """Return the distance of each layer from a sample of the same spans."""
        distances = []
        for (layer, float_format), pieces in self.layers.items():
            ours, our_step = _decode(np.concatenate(pieces), float_format)
            their_bits = np.concatenate(other.layers[layer, float_format])
            theirs, their_step = _decode(their_bits, float_format)
            # Any noise can round to the neighbouring value, which in FP8 is up to a quarter away.
            gaps = np.maximum(0.0, np.abs(ours - theirs) - np.maximum(our_step, their_step))
            sizes = np.abs(ours) + np.abs(theirs)
            is_used = sizes > 0  # some backends pad heads with zeros
            if is_used.any():
                distances.append(float(np.quantile(gaps[is_used] / sizes[is_used], _QUANTILE)))
        return distances


@functools.lru_cache(maxsize=64)
def _positions(elements: int, count: int) -> npt.NDArray[np.int64]:
    """Return scattered positions. Evenly spaced ones could all fall on one channel."""
    return np.sort(np.random.default_rng(0).integers(elements, size=count))


def _decode(
    bits: npt.NDArray[np.int64], float_format: FloatFormat
) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return the values and the steps to the next ones. NaN and infinity become large numbers."""
    implicit_bit = 1 << float_format.mantissa_bits
    is_negative, magnitude = np.divmod(bits, 1 << (8 * float_format.size_bytes - 1))
    exponent, mantissa = np.divmod(magnitude, implicit_bit)
    steps = np.exp2(np.maximum(exponent, 1))
    values = np.where(exponent > 0, mantissa + implicit_bit, mantissa) * steps
    return np.where(is_negative, -values, values), steps
