"""Destinations of a fetch: the caller's tensor or buffer, or newly allocated memory.

Bytes are written before they are verified, so the contents are valid only after `finish` has zeroed
everything beyond the intact prefix.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final, Protocol

import numpy as np

from kvorum.client.buffers.tensors import (
    STORAGE_DTYPE,
    Array,
    Into,
    as_rows,
    byte_view,
    check_kv,
    host_array,
    is_array,
    slice_runs,
)
from kvorum.core.errors import ChecksumError, FingerprintError, InvalidArgumentError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.layout import BlockLayout
from kvorum.wire.frames.frame_sizes import repeated

_AXES: Final = 5


class Destination(Protocol):
    """Memory for the blocks of one fetch, by position from 0."""

    def begin(
        self, position: int, size: int, codec: int = 0, frame_sizes: Sequence[int] = ()
    ) -> None:
        """Prepare for a block of `size` bytes on the wire; may be repeated after a failure.

        `codec` is 0 for raw frames; `frame_sizes` matter only for encoded ones.

        Raises:
            ChecksumError: the size or codec is not valid for this position.
        """

    def write(self, position: int, offset: int, data: memoryview) -> None:
        """Write bytes at `offset` of a begun block. The caller ensures that they fit."""

    def runs(self, begin: int, end: int) -> list[memoryview]:
        """Return writable runs for consecutive begun blocks, as an alternative to `write`."""

    def place(self, begin: int, end: int, size: int) -> list[memoryview]:
        """`begin` consecutive raw blocks of `size` bytes each and return their `runs`."""
        for position in range(begin, end):
            self.begin(position, size)
        return self.runs(begin, end)

    def finish(self, blocks: int) -> None:
        """Keep the first `blocks` blocks and zero the rest."""

    def kv(self, blocks: int) -> Array | None:  # noqa: ARG002  # for those with a shape
        """Return the first blocks as [layers, 2, kv_heads, tokens, head_size]; None if opaque."""
        return None

    def views(self, blocks: int) -> list[memoryview]:
        """Return the bytes of each of the first blocks."""


class TensorDestination(Destination):
    """A writable tensor [layers, 2, kv_heads, tokens, head_size] with any strides."""

    def __init__(self, array: Array, layout: BlockLayout, blocks: int) -> None:
        self.array = array[:, :, :, : blocks * layout.block_tokens]
        self.layout = layout
        self.blocks = blocks
        self._rows: dict[int, Array] = {}

    def begin(
        self,
        position: int,
        size: int,
        codec: int = 0,
        frame_sizes: Sequence[int] = (),  # noqa: ARG002  # raw frame sizes follow from the layout
    ) -> None:
        """Prepare for a block; see `Destination`."""
        _check_raw(codec)
        _check_size(size, self.layout.part_bytes)
        if position not in self._rows:
            self._rows[position] = self._open(position)

    def _block(self, position: int) -> Array:
        tokens = self.layout.block_tokens
        return self.array[:, :, :, position * tokens : (position + 1) * tokens]

    def _open(self, position: int) -> Array:
        """Return a block as rows of bytes: a view if the strides allow, else a scratch buffer."""
        rows = as_rows(self._block(position))
        if rows is not None:
            return rows
        row_bytes = self.layout.block_tokens * self.layout.head_size * self.layout.item_bytes
        return np.zeros((self.layout.part_bytes // row_bytes, row_bytes), dtype=np.uint8)

    def write(self, position: int, offset: int, data: memoryview) -> None:
        """Scatter bytes over the rows of a block; see `Destination`."""
        rows = self._rows[position]
        width = rows.shape[1]
        flat = np.frombuffer(data, dtype=np.uint8)
        row, column = divmod(offset, width)
        if column:
            head = flat[: width - column]
            rows[row, column : column + head.size] = head
            flat, row = flat[head.size :], row + 1
        full = flat.size // width
        rows[row : row + full] = flat[: full * width].reshape(full, width)
        tail = flat[full * width :]
        if tail.size:
            rows[row + full, : tail.size] = tail

    def runs(self, begin: int, end: int) -> list[memoryview]:
        """Return one run per block."""
        blocks = [self._rows[position] for position in range(begin, end)]
        return [(rows.reshape(-1) if rows.flags.c_contiguous else rows).data for rows in blocks]

    def finish(self, blocks: int) -> None:
        """Keep the first blocks; see `Destination`."""
        for position in range(blocks):
            rows, block = self._rows[position], self._block(position)
            if not np.may_share_memory(rows, block):
                block[...] = rows.reshape(-1).view(block.dtype).reshape(block.shape)
        self._rows.clear()
        self.array[:, :, :, blocks * self.layout.block_tokens :] = 0

    def kv(self, blocks: int) -> Array:
        """Return a view of the first blocks."""
        return self.array[:, :, :, : blocks * self.layout.block_tokens]

    def views(self, blocks: int) -> list[memoryview]:
        """Return copies: in the tensor, a block's bytes are not contiguous."""
        copies = self.layout.split(self.kv(blocks), blocks) if blocks else ()
        return [byte_view(copy, "kv", writable=False) for copy in copies]


class PackedDestination(Destination):
    """One contiguous buffer of consecutive blocks. `layout` is None for opaque blocks."""

    def __init__(
        self, buffer: memoryview, sizes: Sequence[int], layout: BlockLayout | None, dtype: str
    ) -> None:
        self.sizes = tuple(sizes)
        self.layout = layout
        self._dtype = dtype
        self._starts = [0, *itertools.accumulate(sizes)]
        self.buffer = buffer[: self._starts[-1]]

    @cached_property
    def _array(self) -> Array:
        """The buffer as an array; created lazily because most fetches do not need it."""
        return np.frombuffer(self.buffer, dtype=np.uint8)

    def begin(
        self,
        position: int,
        size: int,
        codec: int = 0,
        frame_sizes: Sequence[int] = (),  # noqa: ARG002  # raw frame sizes follow from the layout
    ) -> None:
        """Prepare for a block; see `Destination`."""
        _check_raw(codec)
        _check_size(size, self.sizes[position])

    def write(self, position: int, offset: int, data: memoryview) -> None:
        """Copy bytes to their place; see `Destination`."""
        start = self._starts[position] + offset
        self._array[start : start + data.nbytes] = np.frombuffer(data, dtype=np.uint8)

    def runs(self, begin: int, end: int) -> list[memoryview]:
        """Return the single buffer that covers the blocks; see `Destination`."""
        return [self.buffer[self._starts[begin] : self._starts[end]]]

    def place(self, begin: int, end: int, size: int) -> list[memoryview]:
        """Begin raw blocks; see `Destination`."""
        if self.sizes[begin:end].count(size) != end - begin:
            for position in range(begin, end):
                _check_size(size, self.sizes[position])
        if not begin and end == len(self.sizes):
            return [self.buffer]
        return [self.buffer[self._starts[begin] : self._starts[end]]]

    def finish(self, blocks: int) -> None:
        """Keep the first blocks; see `Destination`."""
        if blocks < len(self.sizes):
            self._array[self._starts[blocks] :] = 0

    def kv(self, blocks: int) -> Array | None:
        """Return a copy of the first blocks as one tensor; None for opaque blocks."""
        if self.layout is None:
            return None
        flat = self._array[: self._starts[blocks]]
        return self.layout.join(
            flat.view(STORAGE_DTYPE[self._dtype]).reshape(blocks, *self.layout.shape)
        )

    def views(self, blocks: int) -> list[memoryview]:
        """Return views of the buffer."""
        return [
            self.buffer[start : start + size]
            for start, size in zip(self._starts, self.sizes[:blocks], strict=False)
        ]


class PerBlockDestination(Destination):
    """Allocates each opaque block separately, up to `size_max` bytes, when its size is known."""

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        self._blocks: dict[int, Array] = {}

    def begin(
        self,
        position: int,
        size: int,
        codec: int = 0,
        frame_sizes: Sequence[int] = (),  # noqa: ARG002  # opaque blocks are never encoded
    ) -> None:
        """Allocate a block; see `Destination`."""
        _check_raw(codec)
        if not 0 < size <= self.size_max:
            raise ChecksumError(
                f"a block has {size} bytes", field="frame_sizes", limit=f"{self.size_max} bytes"
            )
        self._blocks[position] = np.empty(size, dtype=np.uint8)

    def write(self, position: int, offset: int, data: memoryview) -> None:
        """Copy bytes to their place; see `Destination`."""
        flat = np.frombuffer(data, dtype=np.uint8)
        self._blocks[position][offset : offset + data.nbytes] = flat

    def runs(self, begin: int, end: int) -> list[memoryview]:
        """Return the memory of each block; see `Destination`."""
        return [self._blocks[position].data for position in range(begin, end)]

    def finish(self, blocks: int) -> None:
        """Keep the first blocks and free the others."""
        self._blocks = {position: self._blocks[position] for position in range(blocks)}

    def views(self, blocks: int) -> list[memoryview]:
        """Return the blocks' memory."""
        return [self._blocks[position].data for position in range(blocks)]


class ScatterDestination(Destination):
    """Independent opaque blocks, each with its own runs of the caller's memory.

    The runs of a block that did not arrive have undefined contents.
    """

    def __init__(self, blocks: Sequence[Sequence[memoryview]], sizes: Sequence[int]) -> None:
        self._blocks = blocks
        self._sizes = sizes

    def begin(
        self,
        position: int,
        size: int,
        codec: int = 0,
        frame_sizes: Sequence[int] = (),  # noqa: ARG002  # opaque blocks are never encoded
    ) -> None:
        """Prepare for a block; raises `FingerprintError` if it was stored with another size."""
        _check_raw(codec)
        if size != self._sizes[position]:
            raise FingerprintError(
                f"a block has {size} bytes", field="into", limit=f"{self._sizes[position]} bytes"
            )

    def write(self, position: int, offset: int, data: memoryview) -> None:
        """Copy bytes to their runs; see `Destination`."""
        at = 0
        for run in slice_runs(self._blocks[position], offset, offset + data.nbytes):
            run[:] = data[at : at + len(run)]
            at += len(run)

    def runs(self, begin: int, end: int) -> list[memoryview]:
        """Return the runs of the blocks; see `Destination`."""
        return [run for runs in self._blocks[begin:end] for run in runs]

    def finish(self, blocks: int) -> None:
        """Do nothing: the caller learns which blocks are valid from the result."""

    def views(self, blocks: int) -> list[memoryview]:
        """Return the runs of the first blocks."""
        return self.runs(0, blocks)


def _check_raw(codec: int) -> None:
    if codec:
        raise ChecksumError(
            f"unexpected codec {codec}", field="codec", limit="raw blocks (codec 0)"
        )


def _check_size(size: int, expected: int) -> None:
    if size != expected:
        raise ChecksumError(
            f"a block has {size} bytes", field="frame_sizes", limit=f"exactly {expected} bytes"
        )


def open_destination(
    into: Into | None,
    fingerprint: Fingerprint,
    sizes: Sequence[int],
    layers: tuple[int, int] | None,
) -> Destination:
    """Return the destination for blocks of `sizes` bytes per part.

    Raises:
        InvalidArgumentError: `into` has the wrong shape or type, or is too small, read-only or not
            contiguous.
    """
    if fingerprint.layout == "opaque":
        return _open_opaque(into, fingerprint, sizes)
    layout = part_layout(fingerprint, layers)
    if into is None:
        shape = layout.sequence_shape(len(sizes))
        fresh = np.empty(shape, dtype=STORAGE_DTYPE[fingerprint.kv_dtype])
        return TensorDestination(fresh, layout, len(sizes))
    if is_array(into) and len(into.shape) == _AXES:
        check_kv(into, "into", fingerprint.kv_dtype, layout, len(sizes))
        array = host_array(into, "into", writable=True)
        return TensorDestination(array, layout, len(sizes))
    packed = [layout.part_bytes] * len(sizes)
    return PackedDestination(_checked_buffer(into, packed), packed, layout, fingerprint.kv_dtype)


def _open_opaque(into: Into | None, fingerprint: Fingerprint, sizes: Sequence[int]) -> Destination:
    if into is None:
        return PerBlockDestination(max(sizes, default=1))
    if isinstance(into, list):
        if len(into) < len(sizes):
            raise InvalidArgumentError(
                f"into has {len(into)} buffers", field="into", limit=f"at least {len(sizes)}"
            )
        views = [byte_view(one, "into", writable=True) for one in into[: len(sizes)]]
        return ScatterDestination([[view] for view in views], [view.nbytes for view in views])
    if fingerprint.parts > 1:
        raise InvalidArgumentError(
            "cannot fetch multi-part opaque blocks into a buffer: part sizes are unknown",
            field="into",
            limit="None, or a list of buffers, for opaque blocks of several parts",
        )
    return PackedDestination(_checked_buffer(into, sizes), sizes, None, fingerprint.kv_dtype)


def _checked_buffer(into: Into, sizes: Sequence[int]) -> memoryview:
    buffer = byte_view(into, "into", writable=True)
    if buffer.nbytes < sum(sizes):
        raise InvalidArgumentError(
            f"into has {buffer.nbytes} bytes", field="into", limit=f"at least {sum(sizes)} bytes"
        )
    return buffer


def part_layout(fingerprint: Fingerprint, layers: tuple[int, int] | None) -> BlockLayout:
    """Return the layout of one rank's part, or of a range of its layers."""
    layout = BlockLayout.of(fingerprint)
    if layers is None:
        return layout
    begin, end = layers
    return replace(layout, layers=end - begin, kv_dtype="")


def frame_sizes_of(
    fingerprint: Fingerprint, layers: tuple[int, int] | None
) -> tuple[int, ...] | None:
    """Return the frame sizes of such a part; None for opaque blocks."""
    if fingerprint.layout == "opaque":
        return None
    layout = BlockLayout.of(fingerprint)
    begin, end = layers or (0, layout.layers)
    return repeated(layout.frame_bytes, end - begin)
