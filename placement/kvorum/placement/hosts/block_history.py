"""A sample of the blocks that hosts have had, which tells a lost block from a new one.

An id selects one *cell*, and replaces what that held. So an old prompt keeps only some of its
blocks, and the last of those, with their density, gives its length. One id in 16 has its cell in a
second half of the table, where it lasts 15 times as long.

Time is counted in *turnovers*: one has passed when the hosts have removed as many blocks as they
hold. Hosts of twice the size would still have what was removed less than about one turnover ago.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core.lookups.loss import Loss
from kvorum.core.status.account import Cause

_STAMP_BITS: Final = 11
_STAMPS: Final = (1 << _STAMP_BITS) - 1
"""A cell's stamp is the time of the block's removal, from 1, and wraps around."""
_LISTED: Final = 0
"""The stamp of a block that a host has added, and none has removed since."""
_TICKS_PER_TURNOVER: Final = 32
_RECENT_TICKS: Final = 36
"""One turnover would be exact for LRU. The default policy keeps the blocks that return longer."""
_TAG_BITS: Final = 20
_USED: Final = 1 << _TAG_BITS
_SAMPLE_BITS: Final = 4


class BlockHistory:
    """The latest event of some blocks, in a fixed number of cells."""

    def __init__(self, cells: int) -> None:
        self._half = max(cells // 2, 1)
        self._cells = np.zeros(2 * self._half, np.uint32)
        self._turnovers = 0.0

    def add(self, ids: Sequence[int]) -> None:
        """Record that a host has these blocks."""
        cells, tags = self._place(ids)
        self._cells[cells] = tags << _STAMP_BITS | _LISTED

    def remove(self, ids: Sequence[int], held_blocks: int) -> None:
        """Record that a host has dropped these blocks, of the `held_blocks` of all hosts."""
        self._turnovers += len(ids) / max(held_blocks, len(ids), 1)
        cells, tags = self._place(ids)
        self._cells[cells] = tags << _STAMP_BITS | self._stamp()

    def recall(self, ids: Sequence[int]) -> Loss:
        """Return what became of a prompt's blocks, from the first that no usable host has."""
        cells, tags = self._place(ids)
        found = self._cells[cells]
        (known,) = (found >> _STAMP_BITS == tags).nonzero()
        if not len(known):
            return Loss(Cause.NEW, 0)
        stamps = found[known] & _STAMPS
        blocks = _run_length(known, len(ids))
        if stamps[0] == _LISTED:  # its host has left, restarted or stopped responding
            return Loss(Cause.UNREACHABLE, blocks)
        # A hit ends at its first missing block, so the recent ones after an old one add nothing.
        (old,) = self._is_old(stamps).nonzero()
        recent_blocks = _run_length(known[: old[0]], known[old[0]]) if len(old) else blocks
        return Loss(Cause.EVICTED, blocks, recent_blocks)

    def _is_old(self, stamps: NDArray[Any]) -> NDArray[np.bool_]:
        """Return which blocks even hosts of twice the size would have removed."""
        ticks = (self._stamp() - stamps.astype(np.int64)) % _STAMPS
        is_old: NDArray[np.bool_] = (stamps != _LISTED) & (ticks >= _RECENT_TICKS)
        return is_old

    def _stamp(self) -> int:
        return 1 + int(self._turnovers * _TICKS_PER_TURNOVER) % _STAMPS

    def _place(self, ids: Sequence[int]) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return the cell and the tag of each id."""
        numbers = np.asarray(ids, np.uint64)
        tags = (numbers % _USED | _USED).astype(np.uint32)
        is_sampled = (numbers >> _TAG_BITS) % (1 << _SAMPLE_BITS) == 0
        cells = ((numbers >> _TAG_BITS + _SAMPLE_BITS) % self._half).astype(np.intp)
        return cells + is_sampled * self._half, tags


def _run_length(positions: NDArray[Any], length_max: int) -> int:
    """Estimate the length of a run from a sample of its positions: the last, plus the mean gap."""
    if not len(positions):
        return 0
    end = int(positions[-1]) + 1
    return min(round(end + end / len(positions)) - 1, int(length_max))
