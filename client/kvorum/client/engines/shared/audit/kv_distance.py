"""Compares KV that an engine has just computed with stored KV of the same tokens.

The two are rarely equal: rounding depends on the batch, and a mixture of experts then routes a few
tokens differently. So a layer's *distance* is the upper quartile of |a - b| / (|a| + |b|) over a
sample of its elements. It is 0 for equal KV and about 1 for unrelated KV. It needs no knowledge of
the layout, ignores outliers in less than a quarter of the tokens, and notices a change of only the
keys or only the values. A layer with a non-finite value on either side, sampled or not, is at 1.

This runs in a thread of an engine's worker, where each NumPy call competes with the engine's step
for the GIL. So each call covers all layers.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Self, TypeAlias

import numpy as np
import numpy.typing as npt

from kvorum.client.engines.shared.floats import Bits, FloatFormat, has_non_finite

NON_FINITE: Final = 1.0
"""The distance of a layer with a NaN or an infinity. It is above every tolerance."""

_SAMPLES_PER_LAYER: Final = 2_048
_QUANTILE: Final = 0.75

_Layer: TypeAlias = tuple[str, FloatFormat]
_Floats: TypeAlias = npt.NDArray[np.float64]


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


def merge_ranks(ranks: Iterable[Sequence[Sequence[float]]]) -> list[list[float]]:
    """Join the layers' distances of each block, for the leading blocks that all ranks compared."""
    blocks = zip(*ranks, strict=False)
    return [[distance for layers in block for distance in layers] for block in blocks]


class Sample:
    """Elements from fixed positions of each layer, which is spread over `pieces` calls of `add`."""

    def __init__(self, pieces: int = 1) -> None:
        self._pieces = pieces
        self._non_finite: set[_Layer] = set()
        self.layers: dict[_Layer, bytes] = {}

    def add(self, memory: memoryview, spans: Sequence[Span]) -> None:
        """Copy elements out of a block, and search all of its spans for non-finite values."""
        for float_format, extents, offsets, layers in _plans(tuple(spans), self._pieces):
            if any(has_non_finite(memory[extent], float_format) for extent in extents):
                self._non_finite.update(
                    (span.layer, float_format)
                    for span in spans
                    if span.format == float_format
                    and has_non_finite(memory[span.offset :][: span.size_bytes], float_format)
                )
            # An element starts at every byte, because a span need not be aligned.
            count = len(memory) - float_format.size_bytes + 1
            elements: Bits = np.ndarray(count, float_format.bits_dtype, memory, strides=(1,))
            sampled = elements[offsets].tobytes()
            for layer, part in layers.items():
                self.layers[layer] = self.layers.get(layer, b"") + sampled[part]

    def distances(self, other: Sample) -> list[float]:
        """Return the distance of each layer from a sample of the same spans."""
        groups: dict[tuple[FloatFormat, int], list[_Layer]] = defaultdict(list)
        for (name, float_format), sampled in self.layers.items():
            groups[float_format, len(sampled)].append((name, float_format))
        found: dict[_Layer, float] = {}
        for (float_format, _), layers in groups.items():
            ours, theirs = self._rows(layers, float_format), other._rows(layers, float_format)
            for row, distance in _row_distances(ours, theirs, float_format).items():
                found[layers[row]] = distance
        found |= dict.fromkeys(self._non_finite | other._non_finite, NON_FINITE)
        return [found[layer] for layer in self.layers if layer in found]

    def _rows(self, layers: Sequence[_Layer], float_format: FloatFormat) -> Bits:
        joined = b"".join(self.layers[layer] for layer in layers)
        return np.frombuffer(joined, float_format.bits_dtype).reshape(len(layers), -1)


class _Plan(NamedTuple):
    """How to read the spans of one format, in bytes.

    Attributes:
        extents: the spans, with adjacent ones merged.
        offsets: where the sampled elements are in the block.
        layers: where each layer is among the sampled elements.
    """

    format: FloatFormat
    extents: list[slice]
    offsets: npt.NDArray[np.int64]
    layers: dict[_Layer, slice]


@functools.lru_cache(maxsize=64)
def _plans(spans: tuple[Span, ...], pieces: int) -> list[_Plan]:
    formats = dict.fromkeys(span.format for span in spans)
    return [_plan([span for span in spans if span.format == kind], pieces) for kind in formats]


def _plan(spans: Sequence[Span], pieces: int) -> _Plan:
    float_format = spans[0].format
    size = float_format.size_bytes
    by_layer = defaultdict(list)
    for span in spans:
        by_layer[span.layer].append(span)
    offsets, layers, end = [], {}, 0
    for name, own in by_layer.items():
        count = -(-_SAMPLES_PER_LAYER // (pieces * len(own)))
        offsets += [span.offset + size * _positions(span.size_bytes // size, count) for span in own]
        begin, end = end, end + size * count * len(own)
        layers[name, float_format] = slice(begin, end)
    return _Plan(float_format, _extents(spans), np.concatenate(offsets), layers)


def _extents(spans: Sequence[Span]) -> list[slice]:
    extents: list[slice] = []
    for span in sorted(spans, key=lambda span: span.offset):
        is_adjacent = extents and extents[-1].stop == span.offset
        begin = extents.pop().start if is_adjacent else span.offset
        extents.append(slice(begin, span.offset + span.size_bytes))
    return extents


@functools.lru_cache(maxsize=64)
def _positions(elements: int, count: int) -> npt.NDArray[np.int64]:
    """Return scattered positions. Evenly spaced ones could all fall on one channel."""
    return np.sort(np.random.default_rng(0).integers(elements, size=count))


def _row_distances(our_bits: Bits, their_bits: Bits, float_format: FloatFormat) -> dict[int, float]:
    """Return the distance of each row that is not all zeros."""
    ours, our_step = _look_up(our_bits, float_format)
    theirs, their_step = _look_up(their_bits, float_format)
    # Any noise can round to the neighbouring value, which in FP8 is up to a quarter away.
    gaps = np.abs(ours - theirs) - np.maximum(our_step, their_step)
    # Some backends pad heads with zeros. Those become -inf, and are left out of the quartile.
    with np.errstate(divide="ignore"):
        gaps /= np.abs(ours) + np.abs(theirs)
    gaps.sort()
    zeros, last = (gaps == -np.inf).sum(axis=1), gaps.shape[1] - 1
    rows = np.flatnonzero(zeros <= last)
    ranks = np.rint(zeros + _QUANTILE * (last - zeros)).astype(np.int64)
    quartiles = np.maximum(0.0, gaps[rows, ranks[rows]])
    return dict(zip(rows.tolist(), quartiles.tolist(), strict=True))


def _look_up(bits: Bits, float_format: FloatFormat) -> tuple[_Floats, _Floats]:
    """Return what `_decode` does, from a table if the format is small enough for one."""
    if float_format.size_bytes > 2:
        return _decode(bits.astype(np.int64), float_format)
    pairs = _table(float_format).take(bits, axis=0)
    return pairs[..., 0], pairs[..., 1]


@functools.cache
def _table(float_format: FloatFormat) -> _Floats:
    return np.stack(_decode(np.arange(2 * float_format.sign_bit), float_format), axis=1)


def _decode(bits: npt.NDArray[np.int64], float_format: FloatFormat) -> tuple[_Floats, _Floats]:
    """Return the values and the steps to the next ones, as finite numbers.

    The bias does not matter, because distances are relative.
    """
    implicit_bit = 1 << float_format.mantissa_bits
    exponent = (bits & (float_format.sign_bit - 1)) >> float_format.mantissa_bits
    mantissa = bits & (implicit_bit - 1)
    steps = np.exp2(np.maximum(exponent, 1))
    values = np.where(exponent > 0, mantissa + implicit_bit, mantissa) * steps
    return np.where(bits >= float_format.sign_bit, -values, values), steps
