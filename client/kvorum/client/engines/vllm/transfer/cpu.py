"""The pages of an engine that computes on a CPU. One pass copies a block and checksums it."""

from __future__ import annotations

import ctypes
import itertools
from operator import attrgetter
from typing import Any

import numpy as np

from kvorum.client.engines.shared.floats import FloatFormat, has_non_finite
from kvorum.client.engines.vllm.messages.transfers import SKIPPED_PAGE
from kvorum.client.engines.vllm.transfer.layout import Layer, PageLayout
from kvorum.client.engines.vllm.transfer.pages import Gathered, Memory, PageTable
from kvorum.client.lowlevel.in_place import ArenaReader, Checksums, Offsets
from kvorum.core.checksum import FrameSums
from kvorum.wire.connections.shared_memory import SharedMemory, StagingArea


class CpuPages:
    """See `Pages`. A CPU can use any memory, and its work has ended when the engine's call has."""

    buffer_reason = ""
    loads_whole_hits = False

    def __init__(self, layout: PageLayout) -> None:
        self.layout = layout
        self._layers = [_LayerMemory(layer, layout.pages) for layer in layout.layers]
        self._checked: list[tuple[int, int, FloatFormat]] = []
        """The start and end in a page of each sequence of layers that have one type of numbers."""
        for numbers, group in itertools.groupby(layout.layers, attrgetter("numbers")):
            layers = list(group)
            if numbers is not None:
                end = layers[-1].offset + layers[-1].shape.page_bytes
                self._checked.append((layers[0].offset, end, numbers))

    def prepare(self, block_pages: int) -> None:
        """See `Pages`."""

    def record_event(self) -> None:
        """See `Pages`."""

    def allocate(self, size_bytes: int) -> Memory:
        """See `Pages`. Filling it faults its pages in."""
        return np.full(size_bytes, 0, np.uint8)

    def can_use(self, _area: StagingArea, /) -> bool:
        """See `Pages`."""
        return True

    def add_arena(self, node: str, shared: SharedMemory) -> None:
        """See `Pages`."""

    def may_read(self, _shared: SharedMemory, /) -> bool:
        """See `Pages`."""
        return True

    def arena_reader(self, table: PageTable, after: Any) -> ArenaReader:
        """See `Pages`."""

        def read(shared: SharedMemory, offsets: Offsets, _expected: Checksums) -> Checksums:
            return self.load(shared.arena, offsets, table[: len(offsets)], after)

        return read

    def load(self, memory: Memory, offsets: Offsets, table: PageTable, _after: Any, /) -> Checksums:
        """See `Pages`."""
        size, octets = table.shape[1] * self.layout.page_bytes, memory.data
        sums = FrameSums([size] * len(table))
        sums.copy([octets[at : at + size] for at in offsets.tolist()], self._runs(table))
        return np.frombuffer(sums.packed, "<u4")

    def gather(self, table: PageTable, memory: Memory, _after: Any, /) -> Gathered:
        """See `Pages`."""
        block_pages = table.shape[1]
        size = block_pages * self.layout.page_bytes
        sums, non_finite_block = FrameSums([size] * len(table)), None
        for at in range(len(table)):  # a block is checked while the CPU's cache has it
            block = memory.data[at * size : (at + 1) * size]
            sums.copy(self._runs(table[at : at + 1]), [block])
            if non_finite_block is None and self._has_non_finite(block, block_pages):
                non_finite_block = at
        return Gathered(np.frombuffer(sums.packed, "<u4"), non_finite_block)

    def close(self) -> None:
        """See `Pages`."""

    def _runs(self, table: PageTable) -> list[memoryview]:
        """Return the memory of whole blocks, in the order in which they are stored."""
        runs: list[memoryview] = []
        for pages in table.tolist():
            for layer in self._layers:
                runs += layer.runs(pages)
        return runs

    def _has_non_finite(self, block: memoryview, block_pages: int) -> bool:
        return any(
            has_non_finite(block[start * block_pages : end * block_pages], numbers)
            for start, end, numbers in self._checked
        )


class _LayerMemory:
    def __init__(self, layer: Layer, pages: int) -> None:
        self._shape = shape = layer.shape
        self._run_offsets: list[int] = shape.run_offsets().tolist()
        size = (pages - 1) * shape.page_stride + max(self._run_offsets) + shape.run_bytes
        self._memory = memoryview((ctypes.c_ubyte * size).from_address(layer.address)).cast("B")

    def runs(self, pages: list[int]) -> list[memoryview]:
        """Return the runs of some pages, and scratch memory for those that are skipped."""
        stride, run_bytes = self._shape.page_stride, self._shape.run_bytes
        runs = []
        for page in pages:
            if page == SKIPPED_PAGE:
                runs.append(memoryview(bytearray(self._shape.page_bytes)))
                continue
            for offset in self._run_offsets:
                start = page * stride + offset
                runs.append(self._memory[start : start + run_bytes])
        return runs
