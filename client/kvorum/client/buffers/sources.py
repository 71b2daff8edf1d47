"""Sources of a store: the caller's tensor or buffers, read in place.

A block is a list of runs (see `kvorum.core.structures.runs`) in layout order. They are views of
the caller's memory, unless they are so short that one copy is cheaper.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter
from typing import Any, ClassVar, Final, Protocol, TypeGuard

import numpy as np

from kvorum.client.buffers.deferred import DeferredBlocks
from kvorum.client.buffers.tensors import (
    Array,
    Kv,
    Tensor,
    as_rows,
    byte_view,
    check_kv,
    host_array,
    is_array,
)
from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.layout import BlockLayout

_RUN_BYTES_MIN: Final = 4_096  # handling a run costs about as much as copying this many bytes
_LISTS: Final = (list, tuple)
_BYTE_TYPES: Final = {bytes, bytearray}
_LAYOUT: Final = attrgetter("format", "ndim", "contiguous")
_BYTE_LAYOUT: Final = {("B", 1, True)}


class Source(Protocol):
    """The blocks of one store, by position from 0."""

    @property
    def codec(self) -> int:
        """Wire number of the frames' codec; 0 for raw."""

    def frame_sizes(self, position: int, /) -> tuple[int, ...]:
        """Return the bytes of each layer frame of a block."""

    def runs(self, position: int, /) -> Sequence[memoryview]:
        """Return the bytes of a block as runs."""


class BufferSource:
    """Blocks in the caller's buffers, given the frame sizes and the runs of each."""

    __slots__ = ("frame_sizes", "runs")
    codec: ClassVar[int] = 0

    def __init__(
        self, shapes: Sequence[tuple[int, ...]], blocks: Sequence[Sequence[memoryview]]
    ) -> None:
        # Not methods, which would cost a Python call for each block.
        self.frame_sizes: Callable[[int], tuple[int, ...]] = shapes.__getitem__
        self.runs: Callable[[int], Sequence[memoryview]] = blocks.__getitem__

    @classmethod
    def of(cls, buffers: Sequence[memoryview]) -> BufferSource:
        """Return opaque blocks, each of which is one buffer of bytes."""
        return cls(list(zip(map(len, buffers))), list(zip(buffers)))


@dataclass(frozen=True)
class TensorSource:
    """A tensor [layers, 2, kv_heads, tokens, head_size] with any strides, covering all blocks."""

    array: Array
    layout: BlockLayout
    codec: ClassVar[int] = 0

    def frame_sizes(self, position: int) -> tuple[int, ...]:  # noqa: ARG002  # all are equal
        """Return the bytes of each layer frame of a block."""
        return self._frame_sizes

    def runs(self, position: int) -> list[memoryview]:
        """Return the runs of a block: views of the tensor, or one copy if runs would be short."""
        if (rows := self._rows) is not None:
            width = self._run_bytes
            return [rows[:, position * width : (position + 1) * width].data]
        tokens = self.layout.block_tokens
        block = self.array[:, :, :, position * tokens : (position + 1) * tokens]
        by_row = block.strides[3:] == (block.shape[4] * block.itemsize, block.itemsize)
        if self._run_bytes < _RUN_BYTES_MIN or not by_row:
            return [np.ascontiguousarray(block).reshape(-1).view(np.uint8).data]
        heads = block.view(np.uint8).reshape(*block.shape[:3], self._run_bytes)
        return [half.data for layer in heads for half in layer]

    @cached_property
    def _frame_sizes(self) -> tuple[int, ...]:
        return (self.layout.frame_bytes,) * self.layout.layers

    @cached_property
    def _run_bytes(self) -> int:
        return self.layout.block_tokens * self.layout.head_size * self.layout.item_bytes

    @cached_property
    def _rows(self) -> Array | None:
        return as_rows(self.array) if self._run_bytes >= _RUN_BYTES_MIN else None


def positions_of(indices: Sequence[int], first_block: int) -> Sequence[int]:
    """Return the positions of the blocks at `indices` in a source that starts at `first_block`."""
    return [index - first_block for index in indices] if first_block else indices


def block_sizes(source: Source, indices: Sequence[int], first_block: int) -> list[int]:
    """Return the bytes of the blocks at `indices`; the source starts at `first_block`."""
    return list(map(sum, map(source.frame_sizes, positions_of(indices, first_block))))


def checksums(runs: Sequence[memoryview], frame_sizes: Sequence[int]) -> tuple[int, ...]:
    """Return the CRC-32C of each frame of a block whose bytes are `runs`.

    `frame_sizes` add up to the bytes of the runs.
    """
    sums = FrameSums(frame_sizes)
    sums.update(*runs)
    return tuple(sums.values)


def open_source(kv: Kv, fingerprint: Fingerprint, blocks: int) -> Source:
    """Return the source for the `blocks` blocks in `kv`.

    Raises:
        InvalidArgumentError: `kv` has the wrong shape, element type or number of buffers.
        TooLargeError: a block exceeds `limits.PART_BYTES_MAX`.
    """
    shaped = fingerprint.layout != "opaque"
    if is_array(kv):
        if not shaped:
            raise InvalidArgumentError(
                "kv is a single array, but the layout is opaque",
                field="kv",
                limit="a sequence of buffers, one for each block",
            )
        return _tensor_source(kv, fingerprint, blocks)
    if not _is_list(kv):
        raise InvalidArgumentError(
            f"kv is a {type(kv).__name__}",
            field="kv",
            limit="an array, a tensor, or a sequence of buffers, one for each block",
        )
    if len(kv) != blocks:
        raise InvalidArgumentError(
            f"kv has {len(kv)} buffers for {blocks} blocks",
            field="kv",
            limit="one buffer for each full block from first_block on",
        )
    if isinstance(kv, DeferredBlocks) and not shaped and kv.block_bytes <= limits.PART_BYTES_MAX:
        return kv
    buffers = _byte_views(kv)
    sizes = None
    if shaped:
        layout = BlockLayout.of(fingerprint)
        sizes = (layout.frame_bytes,) * layout.layers
    _check_sizes(buffers, sum(sizes) if sizes else None)
    return BufferSource([sizes] * blocks, list(zip(buffers))) if sizes else BufferSource.of(buffers)


def _byte_views(kv: Sequence[Any]) -> tuple[memoryview, ...]:
    kinds = set(map(type, kv))
    if kinds == {memoryview} and set(map(_LAYOUT, kv)) == _BYTE_LAYOUT:
        return tuple(kv)
    if kinds <= _BYTE_TYPES:
        return tuple(map(memoryview, kv))
    return tuple([byte_view(item, f"kv[{at}]", writable=False) for at, item in enumerate(kv)])


def _is_list(kv: object) -> TypeGuard[Sequence[object]]:
    if type(kv) in _LISTS:
        return True
    return isinstance(kv, Sequence) and not isinstance(kv, str | bytes | bytearray | memoryview)


def _check_sizes(buffers: Sequence[memoryview], expected: int | None) -> None:
    sizes = set(map(len, buffers))
    is_bounded = 0 not in sizes and max(sizes, default=0) <= limits.PART_BYTES_MAX
    if is_bounded and (expected is None or sizes == {expected}):
        return
    for at, buffer in enumerate(buffers):
        if expected is not None and buffer.nbytes != expected:
            raise InvalidArgumentError(
                f"kv[{at}] has {buffer.nbytes} bytes", field=f"kv[{at}]", limit=f"{expected} bytes"
            )
        if not buffer.nbytes:
            raise InvalidArgumentError(
                f"kv[{at}] is empty", field=f"kv[{at}]", limit="at least 1 byte"
            )
        if buffer.nbytes > limits.PART_BYTES_MAX:
            raise TooLargeError(
                f"kv[{at}] has {buffer.nbytes} bytes",
                field=f"kv[{at}]",
                limit=f"{limits.PART_BYTES_MAX} bytes",
            )


def _tensor_source(kv: Array | Tensor, fingerprint: Fingerprint, blocks: int) -> TensorSource:
    layout = BlockLayout.of(fingerprint)
    check_kv(kv, "kv", fingerprint.kv_dtype, layout, blocks)
    return TensorSource(host_array(kv, "kv", writable=False), layout)
