"""What a lookup has found of a request's rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from kvorum.client.engines.shared.audit.hit_blocks import Placed
from kvorum.client.engines.shared.losses import NOTHING_LOST, LostTokens
from kvorum.client.engines.vllm.formats.row_names import Names, Row, RowGrid, Run
from kvorum.client.types.results import LocatedBlock


class Chain(NamedTuple):
    """The blocks of one part of consecutive runs like `start`; `pieces` for each run."""

    start: Run
    pieces: int
    blocks: Sequence[LocatedBlock]


@dataclass(slots=True)
class StoredRows:
    """The rows of one request that the cluster has.

    Attributes:
        names: those of the rows of the tokens that were looked up.
        leading: by full-attention group, the number of rows from the start.
        in_packs: by full-attention group, how many of those were found in packs.
        sparse: the rows of the other groups that are known to be stored, with their blocks.
        windows: for each position that was checked, the sparse rows that a hit there needs.
        chains: the blocks of each part of the full-attention groups, packs before single rows.
        deleted_ends: for each deleted run at which a chain stops, its end, or its first block's.
        lost: what became of the rows that would extend the longest hit.
        as_parts: set if these are `whole_rows`: the shorter hit in the format that saves have.
    """

    grid: RowGrid
    names: Names
    leading: dict[int, int] = field(default_factory=dict)
    in_packs: dict[int, int] = field(default_factory=dict)
    sparse: dict[Row, list[LocatedBlock]] = field(default_factory=dict)
    windows: dict[int, list[Row]] = field(default_factory=dict)
    chains: list[Chain] = field(default_factory=list)
    deleted_ends: list[int] = field(default_factory=list)
    lost: LostTokens = NOTHING_LOST
    as_parts: StoredRows | None = None

    def __contains__(self, row: Row) -> bool:
        return row.number < self.leading.get(row.group, 0) or row in self.sparse

    @property
    def tokens(self) -> int:
        """The prefix that all full-attention groups have; 0 if there is no such group."""
        groups = self.grid.groups
        ends = (
            max(0, count - groups[index].extra_rows) * groups[index].tokens
            for index, count in self.leading.items()
        )
        return min(ends, default=0)

    def packed(self, group: int) -> int:
        """Return the number of leading rows of a group that are stored in packs."""
        return min(self.leading.get(group, 0), self.in_packs.get(group, 0))

    def restorable(self, tokens_max: int) -> int:
        """Return the longest prefix up to `tokens_max` for which every group has its rows."""
        end_max = min(self.tokens, tokens_max) if self.leading else tokens_max
        if not self.grid.sparse:
            return end_max
        for end in sorted(self.windows, reverse=True):
            if end <= end_max and all(map(self.sparse.__contains__, self.windows[end])):
                return end
        return 0

    def run_of(self, row: Row) -> Run:
        """Return the run in which a row was found."""
        if row.number < self.in_packs.get(row.group, 0):
            return self.grid.pack_of(row)
        return Run(*row, 1)

    def runs_of(self, group: int, numbers: range) -> list[list[Run]]:
        """Return the packs and then the single rows that have some consecutive rows of a group."""
        size = self.grid.pack_rows[group]
        packed_end = min(self.in_packs.get(group, 0), numbers.stop)
        packs = []
        if numbers.start < packed_end:
            firsts = range(numbers.start - numbers.start % size, packed_end, size)
            packs = [Run(group, first, size) for first in firsts]
        singles = [Run(group, at, 1) for at in range(max(numbers.start, packed_end), numbers.stop)]
        return [runs for runs in (packs, singles) if runs]

    def discard_from(self, token: int) -> None:
        """Forget all windows, and the rows of full attention from a position on."""
        self.sparse.clear()
        for index, count in self.leading.items():
            self.leading[index] = min(count, token // self.grid.groups[index].tokens)

    def discard_blocks(self, keys: set[bytes]) -> None:
        """Forget the rows that have a block with one of these keys."""
        for row in self._rows_with(lambda block: block.key in keys):
            self.leading[row.group] = min(self.leading[row.group], row.number)
        for row, blocks in list(self.sparse.items()):
            if any(block.key in keys for block in blocks):
                del self.sparse[row]

    def first_block(self, row: Row) -> LocatedBlock:
        """Return the first block of a row that was found."""
        return next(self.blocks_of(row))

    def blocks_of(self, row: Row) -> Iterator[LocatedBlock]:
        """Yield the blocks of all parts of the run in which a row was found."""
        for start, pieces, blocks in self.chains:
            at = (row.number - start.first) // start.size * pieces
            if start.group == row.group and at >= 0:
                yield from blocks[at : at + pieces]
        yield from self.sparse.get(row, ())

    def tokens_before(self, is_selected: Callable[[LocatedBlock], bool]) -> int:
        """Return the prefix in which no block of full attention is selected."""
        return min([self.tokens, *map(self.grid.start_of, self._rows_with(is_selected))])

    def blocks_until(self, end: int, start: int = 0) -> list[LocatedBlock]:
        """Return the blocks that a hit needs from `start` to `end`, those of its window last."""
        blocks: list[LocatedBlock] = []
        for (group, first, size), pieces, chain in self.chains:
            row_tokens = self.grid.groups[group].tokens
            rows = min(self.leading[group], -(-end // row_tokens))
            skipped_runs = max(0, start // row_tokens - first) // size
            blocks += chain[skipped_runs * pieces : len(range(first, rows, size)) * pieces]
        for row in self.windows.get(end, ()):
            if self.grid.end_of(row) > start:
                blocks += self.sparse.get(row, ())
        return blocks

    def placed(self) -> Placed:
        """Return the blocks of all rows."""
        groups = self.grid.groups
        blocks: list[LocatedBlock] = []
        starts: list[int] = []
        sizes: list[int] = []
        for (group, first, size), pieces, chain in self.chains:
            runs = len(range(first, self.leading[group], size))
            kept = chain[: runs * pieces]
            numbers = first + np.arange(len(kept)) // pieces * size
            blocks += kept
            starts += (numbers * groups[group].tokens).tolist()
            sizes += [size * groups[group].tokens] * len(kept)
        is_chained = [True] * len(blocks)
        for row, parts in sorted(self.sparse.items()):
            blocks += parts
            starts += [self.grid.start_of(row)] * len(parts)
            sizes += [groups[row.group].tokens] * len(parts)
        # Without full attention, only earlier windows show what a later one depends on.
        is_chained += [not self.leading] * (len(blocks) - len(is_chained))
        return Placed(blocks, starts, np.add(starts, sizes), is_chained)

    def _rows_with(self, is_selected: Callable[[LocatedBlock], bool]) -> Iterator[Row]:
        """Yield the first row of each chain that has a selected block."""
        for start, pieces, blocks in self.chains:
            at = next((at for at, block in enumerate(blocks) if is_selected(block)), None)
            if at is not None:
                yield Row(start.group, start.first + at // pieces * start.size)
