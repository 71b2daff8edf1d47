"""Blocks that their owner gathers only once the store knows where they go.

An engine's KV is scattered over pages, often on a GPU, so it is copied once in any case. For a node
on the same host, that copy goes straight to the connection's staging area. The owner computes the
checksums as it reads its pages, so they cover every later copy.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, ClassVar, overload

if TYPE_CHECKING:
    from kvorum.wire.connections.shared_memory import StagingArea


class BufferTooSmallError(Exception):
    """The blocks to gather do not fit in their owner's memory."""


class DeferredBlocks(Sequence[memoryview]):
    """A `Source` of `count` opaque blocks. Reading one as an item gathers them all.

    `Client.store` calls the two functions in its caller's thread. It may call `gather` after
    `gather_to_stage` but not before, so the latter may use the memory that the former returns.

    Args:
        count: the number of blocks.
        block_bytes: the size of each.
        gather: copies all blocks to the owner's memory, and returns them and the CRC-32C of each.
        gather_to_stage: copies the blocks at some positions to an offset of a staging area, and
            returns the CRC-32C of each.

    If either raises, so does the store, which may have stored some of the blocks.
    """

    codec: ClassVar[int] = 0

    def __init__(
        self,
        count: int,
        block_bytes: int,
        gather: Callable[[], tuple[Sequence[memoryview], Sequence[int]]],
        gather_to_stage: Callable[[Sequence[int], StagingArea, int], Sequence[int]],
    ) -> None:
        self.block_bytes = block_bytes
        self.gather_to_stage = gather_to_stage
        self._count = count
        self._gather = gather
        self._lock = threading.Lock()
        self._blocks: Sequence[memoryview] | None = None
        self._checksums: Sequence[int] = ()

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, position: int) -> memoryview: ...
    @overload
    def __getitem__(self, position: slice) -> Sequence[memoryview]: ...
    def __getitem__(self, position: int | slice) -> memoryview | Sequence[memoryview]:
        return self.gathered()[position]

    @property
    def is_gathered(self) -> bool:
        """Whether the blocks were copied to the owner's memory."""
        return self._blocks is not None

    def fits_stage(self, count: int, stage_bytes: int) -> bool:
        """Return whether `gather_to_stage` can take `count` blocks to an area of this size."""
        return not self.is_gathered and count * self.block_bytes <= stage_bytes

    def gathered(self) -> Sequence[memoryview]:
        """Return the blocks in the owner's memory. Only the first call copies them."""
        with self._lock:
            if self._blocks is None:
                self._blocks, self._checksums = self._gather()
            return self._blocks

    def checksum(self, position: int) -> int:
        """Return the CRC-32C of one of the `gathered` blocks."""
        self.gathered()
        return self._checksums[position]

    def frame_sizes(self, _position: int, /) -> tuple[int, ...]:
        """See `Source`."""
        return (self.block_bytes,)

    def runs(self, position: int, /) -> Sequence[memoryview]:
        """See `Source`."""
        return (self[position],)
