"""The interface through which a worker moves blocks, whatever device has its pages."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

from kvorum.client.engines.vllm.transfer.layout import PageLayout
from kvorum.client.lowlevel.in_place import ArenaReader, Checksums, Offsets
from kvorum.wire.connections.shared_memory import SharedMemory, StagingArea

Memory: TypeAlias = npt.NDArray[np.uint8]
PageTable: TypeAlias = npt.NDArray[np.int32]
"""[block, position in the block]: the number of a page, or in a load `SKIPPED_PAGE`."""


class Gathered(NamedTuple):
    """The CRC-32C of each block of a save, and the first block that has a NaN or an infinity."""

    checksums: Checksums
    non_finite_block: int | None


class Pages(Protocol):
    """One part of a worker's KV. All parts of a worker can use the same memory. Thread-safe.

    A transfer starts after the engine's work up to `after`, a result of `record_event`. It has
    ended when its method returns or raises.
    """

    layout: PageLayout

    @property
    def buffer_reason(self) -> str:
        """Why the hits of a local node cannot be read in place; empty if they can."""

    @property
    def loads_whole_hits(self) -> bool:
        """Whether one thread that reads a hit in place is as fast as several."""

    def prepare(self, block_pages: int, /) -> None:
        """Do now what would delay the first transfer of blocks of this size."""

    def record_event(self) -> Any:
        """Return an event that follows the work that this thread has launched so far."""

    def allocate(self, size_bytes: int) -> Memory:
        """Return host memory that transfers can use."""

    def can_use(self, area: StagingArea, /) -> bool:
        """Prepare an area for transfers; return whether they can use it."""

    def add_arena(self, node: str, shared: SharedMemory) -> None:
        """Start preparing an arena for `arena_reader`, unless that has happened. Does not block."""

    def may_read(self, shared: SharedMemory, /) -> bool:
        """Return whether an `arena_reader` can read any of an arena."""

    def arena_reader(self, table: PageTable, after: Any) -> ArenaReader:
        """Return a reader that loads blocks into the leading rows of `table`."""

    def load(self, memory: Memory, offsets: Offsets, table: PageTable, after: Any, /) -> Checksums:
        """Copy the blocks at `offsets` into their pages; return the CRC-32C of what arrived."""

    def gather(self, table: PageTable, memory: Memory, after: Any, /) -> Gathered:
        """Copy pages to consecutive blocks at the start of `memory`."""

    def close(self) -> None:
        """Release the arenas and the areas. No transfer may be running."""
