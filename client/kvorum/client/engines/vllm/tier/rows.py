"""Names the rows of vLLM's host cache, and finds and moves them in the cluster.

A *row* has the KV of one group for a range of tokens, from all ranks. The rows of a full-attention
group are stored as a prompt, so that eviction takes their tail first. The other groups are
*sparse*: vLLM offers their window or recurrent state only at a few positions, and each such row is
an independent value.

If an engine's host cache is divided, a row is stored as several *parts*, and is present only if all
of them are.

Names are derived from the tokens, not from vLLM's hashes, which identify an adapter by its path and
may differ between processes.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from kvorum.client import KeyExtras
from kvorum.client.engines.connector.hit_blocks import HitBlocks
from kvorum.client.engines.connector.keyed import KeyedStore, Value, count_pieces
from kvorum.client.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.keys import chain_of

_ENDS_CHECKED: Final = 3
"""Windows that a lookup checks from the back. An earlier one is a fallback for an evicted row."""

Names: TypeAlias = Mapping[int, Sequence[bytes] | Mapping[int, bytes]]
"""The names of rows, by group and number."""


class RowGroup(NamedTuple):
    """One KV cache group.

    Attributes:
        tokens: tokens per row.
        is_sparse: see the module's description.
        extra_rows: rows after a hit that vLLM must find too, for a draft model's KV.
    """

    tokens: int
    is_sparse: bool
    extra_rows: int


class Row(NamedTuple):
    """A row of a request: its group, and its number within the group from 0."""

    group: int
    number: int


class _Chain(NamedTuple):
    """The leading blocks of one part of a full-attention group; `pieces` for each row."""

    group: int
    pieces: int
    blocks: Sequence[LocatedBlock]


@dataclass(slots=True)
class StoredRows:
    """The rows of one request that the cluster has.

    Attributes:
        groups: all groups, by index.
        names: by group, the names of the rows of the tokens that were looked up.
        leading: by full-attention group, the number of rows from the start.
        sparse: the rows of the other groups that are known to be stored.
        windows: for each position that was checked, the sparse rows that a hit there needs.
        chains: the blocks of each part of the full-attention groups.
        sparse_blocks: the blocks of the rows in `sparse`.
    """

    groups: Mapping[int, RowGroup]
    names: Mapping[int, list[bytes]]
    leading: dict[int, int] = field(default_factory=dict)
    sparse: set[Row] = field(default_factory=set)
    windows: dict[int, list[Row]] = field(default_factory=dict)
    chains: list[_Chain] = field(default_factory=list)
    sparse_blocks: dict[Row, list[LocatedBlock]] = field(default_factory=dict)

    def __contains__(self, row: Row) -> bool:
        return row.number < self.leading.get(row.group, 0) or row in self.sparse

    @property
    def tokens(self) -> int:
        """The prefix that all full-attention groups have; 0 if there is no such group."""
        ends = (
            max(0, count - self.groups[group].extra_rows) * self.groups[group].tokens
            for group, count in self.leading.items()
        )
        return min(ends, default=0)

    def restorable(self, tokens_max: int) -> int:
        """Return the longest prefix up to `tokens_max` for which every group has its rows."""
        end_max = min(self.tokens, tokens_max) if self.leading else tokens_max
        if not any(group.is_sparse for group in self.groups.values()):
            return end_max
        ends = (end for end, rows in self.windows.items() if self.sparse.issuperset(rows))
        return max((end for end in ends if end <= end_max), default=0)

    def discard(self, row: Row) -> None:
        """Record that a row could not be loaded."""
        self.sparse.discard(row)
        if row.group in self.leading:
            self.leading[row.group] = min(self.leading[row.group], row.number)

    def cut(self, token: int) -> None:
        """Discard the rows that start at a position or later."""
        for index in self.leading:
            self.discard(Row(index, -(-token // self.groups[index].tokens)))
        self.sparse = {row for row in self.sparse if self.start_of(row) < token}

    def start_of(self, row: Row) -> int:
        """Return the position of a row's first token."""
        return row.number * self.groups[row.group].tokens

    def first_block(self, row: Row) -> LocatedBlock:
        """Return the first block of a row that was found."""
        for group, pieces, blocks in self.chains:
            if group == row.group:
                return blocks[row.number * pieces]
        return self.sparse_blocks[row][0]

    def list_blocks(self, epoch: int) -> HitBlocks:
        """Return the blocks of all rows, for a reader whose audit ledger has this epoch."""
        blocks: list[LocatedBlock] = []
        starts: list[int] = []
        for group, pieces, chain in self.chains:
            count = self.leading[group] * pieces
            blocks += chain[:count]
            starts += (np.arange(count) // pieces * self.groups[group].tokens).tolist()
        is_chained = [True] * len(blocks)
        for row in sorted(self.sparse):
            blocks += self.sparse_blocks[row]
            starts += [self.start_of(row)] * len(self.sparse_blocks[row])
        # Without full attention, only earlier windows show what a later one depends on.
        is_chained += [not self.leading] * (len(blocks) - len(is_chained))
        return HitBlocks(blocks, starts, is_chained, epoch)


class RowStore:
    """The rows of one model in the cluster. Thread-safe.

    Args:
        store: where they are.
        groups: the groups that vLLM offloads, by index.
        row_bytes: the size of every row, or of each of its parts.
        lookahead: tokens after a row that its KV depends on.
        windows: by sparse group, the rows that a hit needs.
    """

    def __init__(
        self,
        store: KeyedStore,
        groups: Mapping[int, RowGroup],
        row_bytes: int | Sequence[int],
        lookahead: int,
        windows: Mapping[int, int] | None = None,
    ) -> None:
        self.store = store
        self.groups = groups
        self.part_bytes = [row_bytes] if isinstance(row_bytes, int) else row_bytes
        self.row_bytes = sum(self.part_bytes)
        self.lookahead = lookahead
        self._windows = windows or {}
        self._step = math.lcm(*(group.tokens for group in groups.values()))
        """Tokens between the positions at which a hit can end."""
        extra = max(group.extra_rows * group.tokens for group in groups.values())
        self.audit_tokens = self.round_up(limits.BLOCK_TOKENS_DEFAULT + extra)
        """The least that an audit computes. vLLM loads a draft model's extra rows even so."""

    def round_up(self, tokens: int) -> int:
        """Return the first position from `tokens` on at which a row of every group ends."""
        return -(-tokens // self._step) * self._step

    def end_of(self, row: Row) -> int:
        """Return the position after a row's last token."""
        return (row.number + 1) * self.groups[row.group].tokens

    def names(self, tokens: Sequence[int], extras: KeyExtras) -> dict[int, list[bytes]]:
        """Return the names of all rows of these tokens, by group."""
        ids, extra = np.array(tokens, "<u4"), self.lookahead
        hashed, prefixes = ids[: max(0, len(ids) - extra)].tobytes(), {}
        for size in {group.tokens for group in self.groups.values()}:
            keys = enumerate(chain_of(b"", size, hashed, extras).keys, 1)
            prefixes[size] = [
                key + ids[count * size : count * size + extra].tobytes() if extra else key
                for count, key in keys
            ]
        return {
            index: [index.to_bytes(4, "little") + prefix for prefix in prefixes[group.tokens]]
            for index, group in self.groups.items()
        }

    def hit_end(self, tokens: int) -> int:
        """Return the longest hit whose rows depend on no more than the first `tokens`."""
        extra = max(group.extra_rows * group.tokens for group in self.groups.values())
        return max(0, tokens - extra - self.lookahead) // self._step * self._step

    def count(self, start: int, end: int) -> int:
        """Return the number of rows of a hit from the token `start` to `end`."""
        return sum(len(self._numbers(index, start, end)) for index in self.groups)

    def needs(self, row: Row, end: int) -> bool:
        """Return whether a hit of `end` tokens needs a row."""
        return row.number in self._numbers(row.group, 0, end)

    def reach(self, start: int, end_max: int, has: Callable[[Row], bool]) -> int:
        """Return the end of the longest hit from the token `start` on whose rows `has` accepts."""
        sparse = [index for index, group in self.groups.items() if group.is_sparse]
        for index in self.groups.keys() - sparse:
            group = self.groups[index]
            for number in self._numbers(index, start, end_max):
                if not has(Row(index, number)):
                    end_max = (number - group.extra_rows) * group.tokens
                    break
        for end in range(end_max // self._step * self._step, start, -self._step):
            rows = (Row(at, number) for at in sparse for number in self._numbers(at, start, end))
            if all(map(has, rows)):
                return end
        return start

    def longest_hit(self, rows: int) -> int:
        """Return the tokens of the longest hit that needs at most `rows` rows."""
        ends = range(self._step, limits.PROMPT_TOKENS_MAX + self._step, self._step)
        return self._step * bisect.bisect(ends, rows, key=lambda end: self.count(0, end))

    def _numbers(self, index: int, start: int, end: int) -> range:
        """Return the numbers of one group's rows in a hit."""
        group = self.groups[index]
        first, count = start // group.tokens, -(-end // group.tokens)
        if group.is_sparse:
            first = max(first, count - self._windows.get(index, 1))
        return range(first, count + group.extra_rows)

    def saved_keys(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the block keys of every row that these tokens could have, by position."""
        names = self.names(tokens, extras)
        rows = [Row(index, number) for index in names for number in range(len(names[index]))]
        return self._block_keys(names, sorted(rows, key=self._position))

    def restored_keys(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the block keys of the rows that the longest hit needs, the sparse ones last."""
        end, rows = self.hit_end(len(tokens)), list[Row]()
        for index in self.groups if end else ():
            rows += [Row(index, number) for number in self._numbers(index, 0, end)]
        rows.sort(key=lambda row: (self.groups[row.group].is_sparse, self._position(row)))
        return self._block_keys(self.names(tokens, extras), rows)

    def _position(self, row: Row) -> tuple[int, int]:
        return self.end_of(row), row.group

    def _block_keys(self, names: Mapping[int, list[bytes]], rows: Iterable[Row]) -> list[bytes]:
        by_row: dict[Row, list[bytes]] = {row: [] for row in rows}
        for part, size in enumerate(self.part_bytes):
            keys = iter(self.store.block_keys([_name(names, row, part) for row in by_row], size))
            for row_keys in by_row.values():
                row_keys.extend(itertools.islice(keys, count_pieces(size)))
        return [key for row_keys in by_row.values() for key in row_keys]

    def find(
        self,
        tokens: Sequence[int],
        extras: KeyExtras,
        budget_s: float | None = None,
        capacity_tokens: int = limits.PROMPT_TOKENS_MAX,
    ) -> StoredRows:
        """Look up the full-attention prefix, and then the last windows within it.

        The last window within `capacity_tokens` is among them.
        """
        found = StoredRows(self.groups, self.names(tokens, extras))
        for index, group in self.groups.items():
            if not group.is_sparse:
                self._find_leading(found, index, len(tokens), budget_s)
        sparse = [index for index, group in self.groups.items() if group.is_sparse]
        if not sparse:
            return found
        # Each window has a last row in every group, so one group shows where windows end.
        index = max(sparse, key=lambda index: self.groups[index].tokens)
        end_max = found.tokens if found.leading else len(tokens)
        last_rows = {
            end: Row(index, self._numbers(index, 0, end)[-1])
            for end in range(self._step, end_max + 1, self._step)
        }
        self._probe(found, last_rows.values())
        ends = [end for end, row in last_rows.items() if row in found.sparse]
        for end in self._ends_to_check(ends, index, capacity_tokens):
            found.windows[end] = [
                Row(group, number) for group in sparse for number in self._numbers(group, 0, end)
            ]
        self._probe(found, {row for rows in found.windows.values() for row in rows} - found.sparse)
        return found

    def _find_leading(
        self, found: StoredRows, index: int, tokens: int, budget_s: float | None
    ) -> None:
        """Look up the rows from the start of one group that have all their parts."""
        names = found.names[index]
        for part, size in enumerate(self.part_bytes):
            if part:  # the metrics count the prompt's tokens once
                part_names = [name + _suffix(part) for name in names]
                blocks = self.store.locate_prefix(part_names, size, 0, limits.LOOKUP_BUDGET_S_CAP)
            else:
                blocks = self.store.locate_prefix(names, size, tokens, budget_s)
            found.chains.append(_Chain(index, count_pieces(size), blocks))
            names = names[: len(blocks) // count_pieces(size)]
        found.leading[index] = len(names)

    def _ends_to_check(self, ends: list[int], index: int, capacity_tokens: int) -> set[int]:
        """Select the positions, of those with a row of one group, that have its whole window."""
        present = set(ends)
        window_tokens = (self._windows.get(index, 1) - 1) * self.groups[index].tokens
        whole = [
            end
            for end in ends
            if present.issuperset(range(end, max(0, end - window_tokens - 1), -self._step))
        ]
        fitting = whole[: bisect.bisect(whole, capacity_tokens)]
        before_audit = [end for end in whole if end <= whole[-1] - self.audit_tokens]
        return {*whole[-_ENDS_CHECKED:], *fitting[-1:], *before_audit[-1:]}

    def _probe(self, found: StoredRows, rows: Iterable[Row]) -> None:
        named = [row for row in rows if row.number < len(found.names[row.group])]
        blocks: dict[Row, list[LocatedBlock]] = {row: [] for row in named}
        for part in range(len(self.part_bytes)):
            present = self.present(found.names, list(blocks), part)
            blocks = {row: blocks[row] + pieces for row, pieces in present.items()}
        found.sparse.update(blocks)
        found.sparse_blocks.update(blocks)

    def present(
        self, names: Names, rows: Sequence[Row], part: int
    ) -> dict[Row, list[LocatedBlock]]:
        """Return those of the rows of which the cluster has one part, with that part's blocks."""
        located = self.store.locate([_name(names, row, part) for row in rows])
        return {row: blocks for row, blocks in zip(rows, located, strict=True) if blocks}

    def needed_names(self, names: Names, rows: Iterable[Row]) -> Names:
        """Leave out the sparse rows that are not moved. DeepSeek V4 has one for every 4 tokens."""
        chained, sparse = {}, defaultdict[int, dict[int, bytes]](dict)
        for group, number in rows:
            if self.groups[group].is_sparse:
                sparse[group][number] = names[group][number]
            else:
                chained[group] = names[group]
        return {**chained, **sparse}

    def get(
        self, names: Names, rows: Mapping[Row, memoryview], until_s: float = math.inf, part: int = 0
    ) -> list[Row]:
        """Read one part of rows, and return those that arrived by the time `until_s`."""
        arrived = self.store.get(_values(names, rows, rows, part), until_s)
        return list(itertools.compress(rows, arrived))

    def put(self, names: Names, rows: Mapping[Row, memoryview], part: int = 0) -> bool:
        """Store one part of rows, and return whether all were accepted."""
        chained = sorted(row for row in rows if not self.groups[row.group].is_sparse)
        # Consecutive rows have equal differences between their number and their position here.
        runs = itertools.groupby(enumerate(chained), lambda at: (at[1].group, at[1].number - at[0]))
        suffix = _suffix(part)
        for _, pairs in runs:
            run = [row for _, row in pairs]
            group, first = run[0]
            after = [names[group][number] + suffix for number in range(first)]
            if not all(self.store.put(_values(names, rows, run, part), after)):
                return False
        sparse = (row for row in rows if self.groups[row.group].is_sparse)
        return all(self.store.put(_values(names, rows, sparse, part)))


def _suffix(part: int) -> bytes:
    """The first part has none, so an undivided row has its plain name."""
    return part.to_bytes(4, "little") if part else b""


def _name(names: Names, row: Row, part: int) -> bytes:
    return names[row.group][row.number] + _suffix(part)


def _values(
    names: Names, memory: Mapping[Row, memoryview], rows: Iterable[Row], part: int
) -> list[Value]:
    return [Value(_name(names, row, part), [memory[row]]) for row in rows]
