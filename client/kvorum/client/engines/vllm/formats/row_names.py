"""The rows of a prompt: their names, and which of them a hit needs.

A *row* has the KV of one group for a range of tokens. The rows of a full-attention group are stored
as a prompt, so that eviction takes their tail first. The other groups are *sparse*: their window or
recurrent state is stored only at a few positions, the *checkpoints*, and each such row by itself.

Much of a node's work is per block, so consecutive rows of full attention are stored as one *pack*.
A hit ends at a checkpoint, which may be inside a pack, so the rows before it are also stored
singly. With rows of 16 tokens and packs of 512, 1,060 tokens are:

    [rows 0-31] [rows 32-63] [64] [65]

Each pack or single row is stored as several *parts*, and is present only if all of them are. A part
is one block, with some layers of one rank.

Names are derived from the tokens, not from vLLM's hashes, which identify an adapter by its path and
may differ between processes.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from kvorum.client import KeyExtras
from kvorum.client.types.metadata import KeyCache
from kvorum.core import limits
from kvorum.core.keys import KnownKeys, chain_of

_PART_BIT: Final = 1 << 31
"""Keeps the names of parts from those of a `KeyedStore`, which start with the number of a piece."""
_LONG_PACK_TOKENS: Final = 512
"""Longer packs save little more work, and each checkpoint stores half a pack a second time."""

Names: TypeAlias = Mapping[int, Sequence[bytes]]
"""The names of rows, by group and number."""


class RowGroup(NamedTuple):
    """One KV cache group.

    Attributes:
        tokens: tokens per row.
        is_sparse: see the module's description.
        extra_rows: rows after a hit that must be stored too, for a draft model's KV.
    """

    tokens: int
    is_sparse: bool
    extra_rows: int


class Row(NamedTuple):
    """A row of a request: its group, and its number within the group from 0."""

    group: int
    number: int


class Run(NamedTuple):
    """Rows that are stored together: a pack or a single row."""

    group: int
    first: int
    size: int

    @property
    def last(self) -> Row:
        """The row whose name identifies all tokens of the run."""
        return Row(self.group, self.first + self.size - 1)

    def name(self, names: Names) -> bytes:
        """Return its name. That of a single row is the row's."""
        name = names[self.group][self.first + self.size - 1]
        if self.size > 1:  # in the upper half of the group's number
            name = name[:2] + self.size.to_bytes(2, "little") + name[4:]
        return name


def part_names(names: Sequence[bytes], part: int) -> list[bytes]:
    """Return the name of one part's block for each of some runs."""
    head = (_PART_BIT | part).to_bytes(4, "little")
    return [head + name for name in names]


def _pack_tokens_max(groups: Iterable[RowGroup]) -> int:
    """Without checkpoints, a hit ends where a pack does. So those of such a model stay short."""
    has_checkpoints = any(group.is_sparse for group in groups)
    return _LONG_PACK_TOKENS if has_checkpoints else limits.BLOCK_TOKENS_DEFAULT


class RowGrid:
    """The rows of one model.

    Args:
        groups: the KV cache groups that vLLM reuses, by index.
        lookahead: tokens after a row that its KV depends on.
        windows: by sparse group, the most rows that a hit needs.
        chunks: by group of chunked attention, the tokens of a chunk.
        pack_tokens_max: the limit of a pack; by default that of the packs that engines store.

    Attributes:
        pack_rows: by group, the rows of a pack; 1 if it has no packs.
        pack_tokens: the tokens of the longest pack.
        step: the tokens between the positions at which a hit can end.
        audit_tokens: the least that an audit computes.
    """

    def __init__(
        self,
        groups: Mapping[int, RowGroup],
        lookahead: int = 0,
        windows: Mapping[int, int] | None = None,
        chunks: Mapping[int, int] | None = None,
        pack_tokens_max: int | None = None,
    ) -> None:
        self.groups = groups
        self.lookahead = lookahead
        self.windows = windows or {}
        self.chunks = chunks or {}
        self.full = [index for index, group in groups.items() if not group.is_sparse]
        self.sparse = [index for index, group in groups.items() if group.is_sparse]
        limit = pack_tokens_max or _pack_tokens_max(groups.values())
        self.pack_rows = {
            index: 1 if group.is_sparse else max(1, limit // group.tokens)
            for index, group in groups.items()
        }
        packs = (self.pack_rows[index] * groups[index].tokens for index in self.full)
        self.pack_tokens = max(packs, default=limits.BLOCK_TOKENS_DEFAULT)
        self.step = math.lcm(*(group.tokens for group in groups.values()))
        self._extra_tokens = max(group.extra_rows * group.tokens for group in groups.values())
        self.audit_tokens = self.round_up(limits.BLOCK_TOKENS_DEFAULT + self._extra_tokens)
        self._key_caches = {group.tokens: KeyCache() for group in groups.values()}

    def round_up(self, tokens: int) -> int:
        """Return the first position from `tokens` on at which a row of every group ends."""
        return -(-tokens // self.step) * self.step

    def round_down(self, tokens: int) -> int:
        """Return the last such position up to `tokens`."""
        return tokens - tokens % self.step

    def hit_end(self, tokens: int) -> int:
        """Return the longest hit whose rows depend on no more than the first `tokens`."""
        return self.round_down(max(0, tokens - self._extra_tokens - self.lookahead))

    def start_of(self, row: Row | Run) -> int:
        """Return the position of a row's or a run's first token."""
        return row[1] * self.groups[row.group].tokens

    def end_of(self, row: Row) -> int:
        """Return the position after a row's last token."""
        return (row.number + 1) * self.groups[row.group].tokens

    def pack_of(self, row: Row) -> Run:
        """Return the pack that a row belongs to, or the row alone if its group has no packs."""
        size = self.pack_rows[row.group]
        return Run(row.group, row.number - row.number % size, size)

    def pack_start(self, token: int) -> int:
        """Return the first token of the packs that have a position; itself if there are none."""
        sizes = (n * self.groups[index].tokens for index, n in self.pack_rows.items() if n > 1)
        return token - max((token % size for size in sizes), default=0)

    def numbers(self, index: int, end: int) -> range:
        """Return the numbers of the rows of one group that a hit of `end` tokens needs."""
        group = self.groups[index]
        first, count = 0, -(-end // group.tokens)
        if chunk := self.chunks.get(index):
            first = max(0, end - 1) // chunk * chunk // group.tokens
        elif group.is_sparse:
            first = max(0, count - self.windows.get(index, 1))
        return range(first, count + group.extra_rows)

    def tail(self, end: int) -> list[Row]:
        """Return the rows of full attention after the last whole pack of a hit of `end` tokens."""
        rows = []
        for index in self.full:
            count = self.numbers(index, end).stop
            first = count - count % self.pack_rows[index]
            rows += [Row(index, number) for number in range(first, count)]
        return rows

    def window(self, end: int) -> list[Row]:
        """Return the rows of the sparse groups that a hit of `end` tokens needs."""
        return [Row(index, number) for index in self.sparse for number in self.numbers(index, end)]

    def names(self, tokens: Sequence[int], extras: KeyExtras) -> Names:
        """Return the names of all rows of these tokens."""
        ids, extra = array("I", tokens), self.lookahead
        hashed, prefixes = ids[: max(0, len(ids) - extra)].tobytes(), {}
        for size, cache in self._key_caches.items():
            prefixes[size] = chain_of(b"", size, hashed, extras, cache.hash_segment).keys
            if extra:
                prefixes[size] = tuple(
                    key + ids[count * size : count * size + extra].tobytes()
                    for count, key in enumerate(prefixes[size], 1)
                )
        names = {}
        for index, group in self.groups.items():
            head = index.to_bytes(4, "little")
            names[index] = [head + prefix for prefix in prefixes[group.tokens]]
        return names

    def billed_keys(self, names: Names) -> KnownKeys:
        """Return what stands for a prompt in the hot pool: the names of its shortest rows.

        The keys of its blocks would not do, because they depend on where packs and windows end.
        """
        index = min(self.groups, key=lambda index: (self.groups[index].tokens, index))
        return KnownKeys(tuple(names[index]), self.groups[index].tokens)
