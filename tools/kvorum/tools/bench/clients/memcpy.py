"""Baseline: one in-process copy, the limit of any transport that copies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from kvorum.tools.bench.clients.base import Blocks, Buffers, Checksums, cut
from kvorum.tools.bench.results import Cell


class MemcpyClient:
    """Copies slots to and from pre-faulted memory."""

    def __init__(self, store: memoryview) -> None:
        self._store = store
        self._cell = Cell(size_bytes=1, count=1)
        self._slots: Sequence[Blocks] = ()
        self._checksums = Checksums()

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Remember the blocks."""
        self._cell, self._slots = cell, slots

    def put(self, slot: int) -> None:
        """Copy the blocks into the store."""
        for kept, block in zip(self._kept(slot), self._slots[slot], strict=True):
            _copy(kept, block)
        if self._cell.crc:
            self._checksums.record(slot, self._slots[slot])

    def locate(self) -> None:
        """Do nothing."""

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Copy the blocks into the caller's buffer."""
        blocks = cut(into, self._cell.size_bytes)
        for kept, block in zip(self._kept(slot), blocks, strict=True):
            _copy(block, kept)
        if self._cell.crc:
            self._checksums.check(slot, blocks)
        return blocks

    def lookup(self, slot: int) -> None:
        """Locate a slot in the store."""
        self._kept(slot)

    def load(self) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Do nothing."""

    def _kept(self, slot: int) -> list[memoryview]:
        size = self._cell.call_bytes
        return cut(self._store[slot * size : (slot + 1) * size], self._cell.size_bytes)


def _copy(target: memoryview, source: memoryview) -> None:
    np.copyto(np.frombuffer(target, dtype=np.uint8), np.frombuffer(source, dtype=np.uint8))


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> MemcpyClient:  # noqa: ARG001  # common signature
    """Allocate and pre-fault the store."""
    store = np.zeros(buffers.source.nbytes, dtype=np.uint8)
    store.fill(1)
    return MemcpyClient(store.data)
