"""Names the rows of vLLM's host cache, and finds and moves them in the cluster.

A *row* has the KV of one group for a range of tokens, from all ranks. The rows of a full-attention
group are stored as a prompt, so that eviction takes their tail first. The other groups are
*sparse*: vLLM offers their window or recurrent state only at a few positions, and each such row is
an independent value.

Names are derived from the tokens, not from vLLM's hashes, which identify an adapter by its path and
may differ between processes.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from kvorum.client import KeyExtras
from kvorum.client.engines.connector.keyed import KeyedStore, Value
from kvorum.core.keys import chain_of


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


@dataclass(slots=True)
class StoredRows:
    """The rows of one request that the cluster has.

    Attributes:
        groups: all groups, by index.
        names: by group, the names of the rows of the tokens that were looked up.
        leading: by full-attention group, the number of rows from the start.
        sparse: the rows of the other groups.
    """

    groups: Mapping[int, RowGroup]
    names: Mapping[int, list[bytes]]
    leading: dict[int, int] = field(default_factory=dict)
    sparse: set[Row] = field(default_factory=set)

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
        """Return the longest prefix up to `tokens_max` at whose end every group has a row."""
        end = min(self.tokens, tokens_max) if self.leading else tokens_max
        ends = {index: 0 for index, group in self.groups.items() if group.is_sparse}
        for index, number in self.sparse:
            group = self.groups[index]
            if (row_end := (number + 1 - group.extra_rows) * group.tokens) <= end:
                ends[index] = max(ends[index], row_end)
        return min(ends.values(), default=end)

    def discard(self, row: Row) -> None:
        """Record that a row could not be loaded."""
        self.sparse.discard(row)
        if row.group in self.leading:
            self.leading[row.group] = min(self.leading[row.group], row.number)


class RowStore:
    """The rows of one model in the cluster. Thread-safe.

    Args:
        store: where they are.
        groups: the groups that vLLM offloads, by index.
        row_bytes: the size of every row.
        lookahead: tokens after a row that its KV depends on.
        windows: by sparse group, the rows that a hit needs.
    """

    def __init__(
        self,
        store: KeyedStore,
        groups: Mapping[int, RowGroup],
        row_bytes: int,
        lookahead: int,
        windows: Mapping[int, int] | None = None,
    ) -> None:
        self.store = store
        self.groups = groups
        self.row_bytes = row_bytes
        self._lookahead = lookahead
        self._windows = windows or {}

    def names(self, tokens: Sequence[int], extras: KeyExtras) -> dict[int, list[bytes]]:
        """Return the names of all rows of these tokens, by group."""
        ids, extra = np.array(tokens, "<u4"), self._lookahead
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
        step = math.lcm(*(group.tokens for group in self.groups.values()))
        extra = max(group.extra_rows * group.tokens for group in self.groups.values())
        return max(0, tokens - extra - self._lookahead) // step * step

    def saved_keys(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the block keys of every row that these tokens could have, by position."""
        names = self.names(tokens, extras)
        rows = [Row(index, number) for index in names for number in range(len(names[index]))]
        return self._block_keys(names, sorted(rows, key=self._position))

    def restored_keys(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the block keys of the rows that the longest hit needs, the sparse ones last."""
        end, rows = self.hit_end(len(tokens)), list[Row]()
        for index, group in self.groups.items() if end else ():
            count = end // group.tokens
            first = max(0, count - self._windows[index]) if group.is_sparse else 0
            rows += [Row(index, number) for number in range(first, count + group.extra_rows)]
        rows.sort(key=lambda row: (self.groups[row.group].is_sparse, self._position(row)))
        return self._block_keys(self.names(tokens, extras), rows)

    def _position(self, row: Row) -> tuple[int, int]:
        return (row.number + 1) * self.groups[row.group].tokens, row.group

    def _block_keys(self, names: Mapping[int, list[bytes]], rows: Iterable[Row]) -> list[bytes]:
        return self.store.block_keys([names[at][number] for at, number in rows], self.row_bytes)

    def find(self, tokens: Sequence[int], extras: KeyExtras) -> StoredRows:
        """Look up the full-attention prefix, and then the sparse rows within it."""
        found = StoredRows(self.groups, self.names(tokens, extras))
        for index, group in self.groups.items():
            if not group.is_sparse:
                names = found.names[index]
                found.leading[index] = self.store.prefix(names, self.row_bytes, len(tokens))
        end = found.tokens if found.leading else len(tokens)
        rows = [
            Row(index, number)
            for index, group in self.groups.items()
            if group.is_sparse and end
            for number in range(
                min(end // group.tokens + group.extra_rows, len(found.names[index]))
            )
        ]
        sizes = self.store.sizes([found.names[group][number] for group, number in rows])
        found.sparse.update(itertools.compress(rows, sizes))
        return found

    def get(self, names: Mapping[int, list[bytes]], rows: Mapping[Row, memoryview]) -> list[Row]:
        """Read rows into their memory, and return those that arrived."""
        return list(itertools.compress(rows, self.store.get(_values(names, rows, rows))))

    def put(self, names: Mapping[int, list[bytes]], rows: Mapping[Row, memoryview]) -> bool:
        """Store rows, and return whether all were accepted."""
        chained = sorted(row for row in rows if not self.groups[row.group].is_sparse)
        # Consecutive rows have equal differences between their number and their position here.
        runs = itertools.groupby(enumerate(chained), lambda at: (at[1].group, at[1].number - at[0]))
        for _, pairs in runs:
            run = [row for _, row in pairs]
            after = names[run[0].group][: run[0].number]
            if not all(self.store.put(_values(names, rows, run), after)):
                return False
        sparse = (row for row in rows if self.groups[row.group].is_sparse)
        return all(self.store.put(_values(names, rows, sparse)))


def _values(
    names: Mapping[int, list[bytes]], memory: Mapping[Row, memoryview], rows: Iterable[Row]
) -> list[Value]:
    return [Value(names[row.group][row.number], [memory[row]]) for row in rows]
