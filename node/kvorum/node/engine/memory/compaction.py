"""Joins scattered free memory into one extent by moving blocks.

A part is contiguous, but the policy's victims lie anywhere in the arena. Evicting a hole's
neighbours instead would drop new blocks and the heads of prompts, and waiting for holes to merge
would empty the arena. So a hole grows upwards, one run at a time:

    [hole][a][b][hole]...[hole]     a fits the last hole and moves there
    [hole   ][b][hole]...[a   ]     b fits none and slides down
    [b][hole         ]...[a   ]

A run stays in place while it is written, read or viewed. Pins and holds do not refer to an offset.
"""

from __future__ import annotations

from heapq import nlargest
from itertools import islice
from typing import Final

from kvorum.core.structures.columns import take
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.table import NO_ROW
from kvorum.node.engine.memory.allocator import FREE, GRANULE_BYTES

_HOLES_TRIED: Final = 32
# Runs above a hole from which the cost of growing it is estimated.
_LOOKAHEAD_RUNS: Final = 256


class Compactor:
    """Chooses a hole and grows it."""

    def __init__(self, context: EngineContext, retention: Retention) -> None:
        self._allocator = context.parts.allocator
        self._runs = context.parts.runs
        self._retention = retention
        self._counters = context.counters

    def choose(self, need: int, copy_bytes_max: int) -> int:
        """Return a hole that can probably grow to `need` bytes within the limit, or `NO_ROW`.

        The largest is tried first, so a later call continues with the same hole.
        """
        if not copy_bytes_max or self._allocator.free_bytes < need:
            return NO_ROW
        holes = list(islice(self._allocator.holes(), _HOLES_TRIED))
        sizes = self._runs.size
        # A hole's neighbours move to the largest other hole.
        first, second = nlargest(2, [0, 0, *take(sizes, holes)])
        for hole in holes:
            spare = second if sizes[hole] == first else first
            if self._can_grow(hole, need // GRANULE_BYTES, spare, copy_bytes_max // GRANULE_BYTES):
                return hole
        return NO_ROW

    def grow(self, hole: int, need: int, copy_bytes_max: int, moves_max: int) -> int:
        """Grow a hole to `need` bytes, or until a limit is reached; return the bytes copied."""
        runs, copied = self._runs, 0
        for _ in range(moves_max):
            if runs.size[hole] * GRANULE_BYTES >= need or copied >= copy_bytes_max:
                break
            run = runs.above[hole]
            if not self._is_movable(run):
                break
            self._allocator.vacate(run)
            copied += runs.size[run] * GRANULE_BYTES
        self._counters.compacted_bytes += copied
        return copied

    def _can_grow(self, hole: int, need: int, spare: int, copied_max: int) -> bool:
        """Estimate `grow`, given that another hole has size `spare`. Sizes are in granules."""
        runs, run = self._runs, hole
        lacking = need - runs.size[hole]
        gained = copied = 0
        for _ in range(_LOOKAHEAD_RUNS):
            if gained >= lacking:
                return True
            run = runs.above[run]
            if run != NO_ROW and runs.state[run] == FREE:
                gained += runs.size[run]
                continue
            if not self._is_movable(run):
                return False
            copied += runs.size[run]
            if copied > copied_max:
                return False
            if runs.size[run] <= spare:
                gained += runs.size[run]
        return copied * lacking <= copied_max * gained

    def _is_movable(self, run: int) -> bool:
        """Whether an allocated run belongs to a visible block whose bytes are not in use."""
        owner = NO_ROW if run == NO_ROW else self._runs.owner[run]
        return owner != NO_ROW and not self._retention.is_accessed(owner)
