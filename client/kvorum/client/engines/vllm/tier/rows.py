"""Names the rows of vLLM's host cache, and finds and moves them in the cluster.

A *row* has the KV of one group for a range of tokens, from all ranks. The rows of a full-attention
group are stored as a prompt, so that eviction takes their tail first. The other groups are
*sparse*: vLLM offers their window or recurrent state only at a few positions, and each such row is
an independent value.

Much of a node's work is per value, so the short rows of 128 tokens of full attention are stored as
one value, a *pack*. A hit ends where vLLM has kept a window, which may be inside a pack, so the
rows before such a position are also stored singly. With rows of 16 tokens, 300 tokens are:

    [rows 0-7] [rows 8-15] [16] [17]

A lookup takes the leading packs and continues with single rows. Releases up to 0.5.0 stored only
those.

If an engine's host cache is divided, a row is stored as several *parts*, and is present only if all
of them are.

Names are derived from the tokens, not from vLLM's hashes, which identify an adapter by its path and
may differ between processes.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast

import numpy as np

from kvorum.client import KeyExtras, MissReason
from kvorum.client.engines.shared.audit.hit_blocks import Placed
from kvorum.client.engines.shared.keyed import PIECE_BYTES, KeyedStore, Value, count_pieces
from kvorum.client.engines.shared.request_contexts import StoredPrefix
from kvorum.client.engines.shared.request_owners import NO_OWNERS, RequestOwners
from kvorum.client.engines.vllm.losses import NOTHING_LOST, LostTokens, lost_tokens
from kvorum.client.lowlevel import access
from kvorum.client.ops.calls import require_writer, writing_as
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.keys import KnownKeys, chain_of
from kvorum.core.owners import with_owner

_ENDS_CHECKED: Final = 3
"""Windows that a lookup checks from the back. An earlier one is a fallback for an evicted row."""


class Names(dict[int, Sequence[bytes] | Mapping[int, bytes]]):
    """The names of rows, by group and number.

    Attributes:
        packed: by group, the leading rows that a lookup has found in packs.
    """

    packed: Mapping[int, int] = {}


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


class Run(NamedTuple):
    """The rows of one stored value: a pack or a single row."""

    group: int
    first: int
    size: int

    @property
    def last(self) -> Row:
        """The row whose name identifies all tokens of the run."""
        return Row(self.group, self.first + self.size - 1)

    def rows(self) -> list[Row]:
        """Return all of them, in order."""
        return [Row(self.group, number) for number in range(self.first, self.first + self.size)]


class _Chain(NamedTuple):
    """The blocks of one part of consecutive runs like `start`; `pieces` for each run."""

    start: Run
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
        chains: the blocks of each part of the full-attention groups, packs before single rows.
        sparse_blocks: the blocks of the rows in `sparse`.
        deleted_ends: the ends of the runs at which a chain stops because they were deleted.
        lost: what became of the rows that would extend the longest hit.
    """

    groups: Mapping[int, RowGroup]
    names: Names
    leading: dict[int, int] = field(default_factory=dict)
    sparse: set[Row] = field(default_factory=set)
    windows: dict[int, list[Row]] = field(default_factory=dict)
    chains: list[_Chain] = field(default_factory=list)
    sparse_blocks: dict[Row, list[LocatedBlock]] = field(default_factory=dict)
    deleted_ends: list[int] = field(default_factory=list)
    lost: LostTokens = NOTHING_LOST

    def __contains__(self, row: Row) -> bool:
        return row.number < self.leading.get(row.group, 0) or row in self.sparse

    def packed(self, group: int) -> int:
        """Return the number of leading rows of a group that are stored in packs."""
        return min(self.leading.get(group, 0), self.names.packed.get(group, 0))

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

    def discard_blocks(self, keys: set[bytes]) -> None:
        """Discard the rows that have a block with one of these keys."""
        for row in self.rows_with(lambda block: block.key in keys):
            self.discard(row)
        for row in list(self.sparse):
            if any(block.key in keys for block in self.sparse_blocks[row]):
                self.discard(row)

    def start_of(self, row: Row) -> int:
        """Return the position of a row's first token."""
        return row.number * self.groups[row.group].tokens

    def first_block(self, row: Row) -> LocatedBlock:
        """Return the first block of a row that was found."""
        return next(self.blocks_of(row))

    def blocks_of(self, row: Row) -> Iterator[LocatedBlock]:
        """Yield the blocks of all parts of the value in which a row was found."""
        for start, pieces, blocks in self.chains:
            at = (row.number - start.first) // start.size * pieces
            if start.group == row.group and at >= 0:
                yield from blocks[at : at + pieces]
        yield from self.sparse_blocks.get(row, ())

    def tokens_before(self, is_selected: Callable[[LocatedBlock], bool]) -> int:
        """Return the prefix in which no block of full attention is selected."""
        return min([self.tokens, *map(self.start_of, self.rows_with(is_selected))])

    def rows_with(self, is_selected: Callable[[LocatedBlock], bool]) -> Iterator[Row]:
        """Yield the first row of each chain that has a selected block."""
        for start, pieces, blocks in self.chains:
            at = next((at for at, block in enumerate(blocks) if is_selected(block)), None)
            if at is not None:
                yield Row(start.group, start.first + at // pieces * start.size)

    def blocks_until(self, end: int) -> list[LocatedBlock]:
        """Return the blocks that a hit of `end` tokens needs, those of its window last."""
        blocks: list[LocatedBlock] = []
        for (group, first, size), pieces, chain in self.chains:
            rows = min(self.leading[group], -(-end // self.groups[group].tokens))
            blocks += chain[: len(range(first, rows, size)) * pieces]
        for row in self.windows.get(end, ()):
            blocks += self.sparse_blocks.get(row, ())
        return blocks

    def placed(self) -> Placed:
        """Return the blocks of all rows."""
        blocks: list[LocatedBlock] = []
        starts: list[int] = []
        sizes: list[int] = []
        for (group, first, size), pieces, chain in self.chains:
            runs = len(range(first, self.leading[group], size))
            kept = chain[: runs * pieces]
            numbers = first + np.arange(len(kept)) // pieces * size
            blocks += kept
            starts += (numbers * self.groups[group].tokens).tolist()
            sizes += [size * self.groups[group].tokens] * len(kept)
        is_chained = [True] * len(blocks)
        for row in sorted(self.sparse):
            count = len(self.sparse_blocks[row])
            blocks += self.sparse_blocks[row]
            starts += [self.start_of(row)] * count
            sizes += [self.groups[row.group].tokens] * count
        # Without full attention, only earlier windows show what a later one depends on.
        is_chained += [not self.leading] * (len(blocks) - len(is_chained))
        return Placed(blocks, starts, np.add(starts, sizes), is_chained)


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
        self.pack_rows = {
            index: 1 if group.is_sparse else max(1, limits.BLOCK_TOKENS_DEFAULT // group.tokens)
            for index, group in groups.items()
        }
        """By group, the rows of a pack; 1 if it has no packs."""
        self.windows = windows or {}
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

    def names(self, tokens: Sequence[int], extras: KeyExtras) -> Names:
        """Return the names of all rows of these tokens, by group."""
        return row_names(self.groups, self.lookahead, tokens, extras)

    def pack_of(self, row: Row) -> Run:
        """Return the pack that a row belongs to, or the row alone if its group has no packs."""
        size = self.pack_rows[row.group]
        return Run(row.group, row.number - row.number % size, size)

    def pack_start(self, token: int) -> int:
        """Return the first token of the packs that have a position; itself if there are none."""
        sizes = (n * self.groups[index].tokens for index, n in self.pack_rows.items() if n > 1)
        return token - max((token % size for size in sizes), default=0)

    def run_of(self, names: Names, row: Row) -> Run:
        """Return the value in which a lookup has found a row."""
        if row.number < names.packed.get(row.group, 0):
            return self.pack_of(row)
        return Run(*row, 1)

    def by_run(self, names: Names, rows: Iterable[Row]) -> dict[Run, list[Row]]:
        """Group rows by `run_of`."""
        runs: dict[Run, list[Row]] = {}
        for row in rows:
            runs.setdefault(self.run_of(names, row), []).append(row)
        return runs

    def tail(self, end: int) -> list[Row]:
        """Return the rows of full attention after the last whole pack of a hit of `end` tokens."""
        rows = []
        for index, size in self.pack_rows.items():
            count = self._numbers(index, 0, end).stop
            rows += [Row(index, number) for number in range(count - count % size, count)]
        return rows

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
            first = max(first, count - self.windows.get(index, 1))
        return range(first, count + group.extra_rows)

    def saved_keys(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the block keys of every value that these tokens could have, by position."""
        names, runs = self.names(tokens, extras), list[Run]()
        for index, pack_rows in self.pack_rows.items():
            for size in {1, pack_rows}:
                firsts = range(0, len(names[index]) - size + 1, size)
                runs += [Run(index, first, size) for first in firsts]
        return self._block_keys(names, sorted(runs, key=self._position))

    def restored_keys(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the block keys of the values that the longest hit needs, the sparse ones last."""
        if not (end := self.hit_end(len(tokens))):
            return []
        runs = [Run(*row, 1) for row in self.tail(end)]
        for index, size in self.pack_rows.items():
            numbers = self._numbers(index, 0, end)
            firsts = range(numbers.start, numbers.stop - size + 1, size)
            runs += [Run(index, first, size) for first in firsts]
        runs.sort(key=lambda run: (self.groups[run.group].is_sparse, self._position(run)))
        return self._block_keys(self.names(tokens, extras), runs)

    def stored_prefix(self, tokens: Sequence[int], extras: KeyExtras) -> StoredPrefix:
        """Return the longest hit within the common prefix of some prompts."""
        found = self.find(tokens, extras, limits.LOOKUP_BUDGET_S_CAP, is_counted=False)
        end = found.restorable(self.hit_end(len(tokens)))
        # A hit leaves diverging prompts at a pack, and equal ones before their last token.
        is_complete = end >= self.pack_start(self.hit_end(len(tokens) - 1))
        return StoredPrefix(end, [block.key for block in found.blocks_until(end)], is_complete)

    def pack_keys(self, index: int, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the key of the first block of each pack that one group has for these tokens."""
        names, size = self.names(tokens, extras), self.pack_rows[index]
        firsts = range(0, len(names[index]) - size + 1, size)
        values = [_name(names, Run(index, first, size), 0) for first in firsts]
        return self.store.block_keys(values, 1) if values else []

    def block_bytes_max(self) -> int:
        """Return the size of the largest block, without its trailer."""
        return min(max(self.part_bytes) * max(self.pack_rows.values()), PIECE_BYTES)

    def _position(self, run: Run) -> tuple[int, int, int]:
        return self.end_of(run.last), run.group, run.size

    def _block_keys(self, names: Names, runs: Sequence[Run]) -> list[bytes]:
        by_run: dict[Run, list[bytes]] = {run: [] for run in runs}
        for part, size in itertools.product(range(len(self.part_bytes)), {x.size for x in runs}):
            equal, value_bytes = [x for x in runs if x.size == size], size * self.part_bytes[part]
            keys = iter(self.store.block_keys([_name(names, x, part) for x in equal], value_bytes))
            for run in equal:
                by_run[run].extend(itertools.islice(keys, count_pieces(value_bytes)))
        return [key for run_keys in by_run.values() for key in run_keys]

    def find(
        self,
        tokens: Sequence[int],
        extras: KeyExtras,
        budget_s: float | None = None,
        capacity_tokens: int = limits.PROMPT_TOKENS_MAX,
        *,
        is_counted: bool = True,
    ) -> StoredRows:
        """Look up the full-attention prefix, and then the last windows within it.

        The last window within `capacity_tokens` is among them. With `is_counted`, the client's
        metrics count the tokens.
        """
        found = StoredRows(self.groups, self.names(tokens, extras))
        for index, group in self.groups.items():
            if not group.is_sparse:
                self._find_leading(found, index, len(tokens) if is_counted else 0, budget_s)
        sparse = [index for index, group in self.groups.items() if group.is_sparse]
        if not sparse:
            return found
        # Each window has a last row in every group, so one group shows where windows end.
        index = max(sparse, key=lambda index: self.groups[index].tokens)
        end_max = found.tokens if found.leading else len(tokens)
        ends = self._find_ends(found, index, end_max)
        for end in self._ends_to_check(ends, index, capacity_tokens):
            found.windows[end] = [
                Row(group, number) for group in sparse for number in self._numbers(group, 0, end)
            ]
        self._probe(found, {row for rows in found.windows.values() for row in rows} - found.sparse)
        if is_counted and not found.lost.end:
            self._recall_window(found, index, end_max)
        return found

    def _recall_window(self, found: StoredRows, index: int, end_max: int) -> None:
        """Find out whether a window or state that would extend the hit was stored once.

        Nodes report that only for prompts, so the rows that could show one are looked up as such.
        """
        start = found.restorable(end_max)
        ends = [end for end in self._sampled_ends(index, end_max) if end > start]
        rows = [self._last_row(index, end) for end in ends]
        missing = [row for row in rows if row.number < len(found.names[index]) and row not in found]
        names = [_name(found.names, Run(*row, 1), 0) for row in missing]
        # With full attention, its stored rows show more exactly where that prompt ended.
        ends = [end_max if found.leading else self.end_of(row) for row in missing]
        found.lost = lost_tokens(self.store.locate_prefix(names, 1, 0), ends)

    def _find_leading(
        self, found: StoredRows, index: int, tokens: int, budget_s: float | None
    ) -> None:
        """Look up the rows from the start of one group that have all their parts."""
        size, count = self.pack_rows[index], len(found.names[index])
        end = self._find_runs(found, Run(index, 0, size), count, tokens, budget_s)
        found.names.packed = {**found.names.packed, index: end}
        if size > 1:
            # Without its single rows, a hit lacks its window. So they are worth a longer wait.
            if end:
                budget_s = max(budget_s or 0.0, limits.LOOKUP_BUDGET_S_CAP)
            uncounted = tokens if count < size else 0
            pack_end = end + size
            end = self._find_runs(found, Run(index, end, 1), pack_end, uncounted, budget_s)
            if end == pack_end:  # an earlier release has stored them
                end = self._find_runs(
                    found, Run(index, end, 1), count, 0, limits.LOOKUP_BUDGET_S_CAP
                )
        found.leading[index] = end

    def _find_runs(
        self, found: StoredRows, start: Run, end: int, tokens: int, budget_s: float | None
    ) -> int:
        """Look up consecutive runs like `start` before the row `end`; return where they end."""
        group, first, size = start
        end = min(end, len(found.names[group]))
        runs = [Run(group, at, size) for at in range(first, end - size + 1, size)]
        located = []
        for part, part_bytes in enumerate(self.part_bytes):
            names = [_name(found.names, run, part) for run in runs]
            hit = self.store.locate_prefix(names, size * part_bytes, tokens, budget_s)
            pieces = count_pieces(size * part_bytes)
            located.append((pieces, hit.blocks))
            count = len(hit.blocks) // pieces
            if hit.reason is MissReason.INVALIDATED and count < len(runs):
                found.deleted_ends.append(self.end_of(runs[count].last))
            ends = [self.end_of(run.last) for run in runs[count:]]
            lost = lost_tokens(hit, ends, pieces)
            found.lost = max(found.lost, lost, key=lambda one: one.end)
            runs = runs[:count]
            tokens = 0  # the metrics count the prompt's tokens once
            budget_s = limits.LOOKUP_BUDGET_S_CAP
        for pieces, blocks in located:
            found.chains.append(_Chain(start, pieces, blocks[: len(runs) * pieces]))
        return first + len(runs) * size

    def _find_ends(self, found: StoredRows, index: int, end_max: int) -> list[int]:
        """Return the positions up to `end_max` at which a sparse group has a row of a window.

        A window spans several positions. One of them shows that it exists, and only then are those
        around it probed.
        """

        def probe(ends: Iterable[int]) -> list[int]:
            rows = {end: self._last_row(index, end) for end in ends}
            self._probe(found, rows.values())
            return [end for end, row in rows.items() if row in found.sparse]

        sampled = self._sampled_ends(index, end_max)
        ends, stride = probe(sampled), sampled.step
        near = {at for end in ends for at in range(end - stride, end + stride, self._step)}
        rest = (end for end in near if 0 < end <= end_max and end not in sampled)
        return sorted(ends + probe(rest))

    def _sampled_ends(self, index: int, end_max: int) -> range:
        """Return positions up to `end_max` of which every window of a sparse group has one."""
        window_tokens = self.windows.get(index, 1) * self.groups[index].tokens
        return range(self._step, end_max + 1, max(1, window_tokens // self._step) * self._step)

    def _last_row(self, index: int, end: int) -> Row:
        """Return the last row of a sparse group that a hit of `end` tokens needs."""
        group = self.groups[index]
        return Row(index, end // group.tokens - 1 + group.extra_rows)

    def _ends_to_check(self, ends: list[int], index: int, capacity_tokens: int) -> set[int]:
        """Select the positions, of those with a row of one group, that have its whole window."""
        present = set(ends)
        window_tokens = (self.windows.get(index, 1) - 1) * self.groups[index].tokens
        whole = [
            end
            for end in ends
            if present.issuperset(range(end, max(0, end - window_tokens - 1), -self._step))
        ]
        fitting = whole[: bisect.bisect(whole, capacity_tokens)]
        before_audit = [end for end in whole if end <= whole[-1] - self.audit_tokens]
        return {*whole[-_ENDS_CHECKED:], *fitting[-1:], *before_audit[-1:]}

    def _probe(self, found: StoredRows, rows: Iterable[Row]) -> None:
        named = [Run(*row, 1) for row in rows if row.number < len(found.names[row.group])]
        blocks: dict[Run, list[LocatedBlock]] = {run: [] for run in named}
        for part in range(len(self.part_bytes)):
            present = self.present(found.names, blocks, part)
            blocks = {run: blocks[run] + pieces for run, pieces in present.items()}
        found.sparse_blocks.update({run.last: pieces for run, pieces in blocks.items()})
        found.sparse.update(run.last for run in blocks)

    def present(
        self, names: Names, runs: Collection[Run], part: int
    ) -> dict[Run, list[LocatedBlock]]:
        """Return those of the runs of which the cluster has one part, with that part's blocks."""
        if not runs:
            return {}
        located = self.store.locate([_name(names, run, part) for run in runs])
        return {run: blocks for run, blocks in zip(runs, located, strict=True) if blocks}

    def hidden_keys(self, names: Names, token: int) -> list[bytes]:
        """Return the keys of the single rows that a lookup would find without a position's pack."""
        if access.metadata(self.store.client) is None:  # the client's loop must not wait for it
            return []
        runs = []
        for index, packed in names.packed.items():
            row = Row(index, token // self.groups[index].tokens)
            if self.pack_rows[index] > 1 and row.number < packed:
                runs += [Run(*single, 1) for single in self.pack_of(row).rows()]
        return self._block_keys(names, runs)

    def needed_names(self, names: Names, rows: Collection[Row]) -> Names:
        """Return the names that a move of these rows uses. A long prompt has thousands more."""
        numbers = defaultdict[int, set[int]](set)
        for group, number in rows:
            numbers[group].add(number)
        needed = Names()
        needed.packed = names.packed
        for group, moved in numbers.items():
            if not self.groups[group].is_sparse:  # its pack, and those before it
                size = self.pack_rows[group]
                moved.update(range(size - 1, min(max(moved) + size, len(names[group])), size))
            needed[group] = {number: names[group][number] for number in moved}
        return needed

    def get(
        self, names: Names, rows: Mapping[Row, memoryview], until_s: float = math.inf, part: int = 0
    ) -> list[Row]:
        """Read one part of rows, and return those that arrived by the time `until_s`."""

        def memory(row: Row) -> memoryview:
            """The other rows of a pack are read too, because its checksum covers them."""
            return rows[row] if row in rows else memoryview(bytearray(self.part_bytes[part]))

        runs = self.by_run(names, rows)
        values = [Value(_name(names, run, part), [*map(memory, run.rows())]) for run in runs]
        arrived = self.store.get(values, until_s, self._tokens_in(runs))
        return [row for some in itertools.compress(runs.values(), arrived) for row in some]

    def put(  # noqa: PLR0913  # keyword-only
        self,
        names: Names,
        rows: Mapping[Row, memoryview],
        part: int = 0,
        tails: Collection[Row] = (),
        *,
        keeps_packs: bool = False,
        writer: str | None = None,
        owners: RequestOwners = NO_OWNERS,
    ) -> bool:
        """Store one part of rows, and return whether all were accepted.

        Whole packs are stored as such, and the other rows singly. Those in `tails` are stored
        singly even if their pack is whole, unless the cluster has them: they may be pinned.
        With `keeps_packs`, a pack that the cluster has is not replaced either.
        Each value gets the stamp of `writer`, and the owner of the last token that it depends on.
        """
        writer = require_writer(writer, self.store.client.fingerprint)

        def owner_of(run: Run) -> bytes:
            return owners.until(self.end_of(run.last) + self.lookahead)

        def store(runs: Sequence[Run], after: Sequence[bytes] | None = None) -> bool:
            for owner, group in itertools.groupby(runs, owner_of):
                owned = list(group)
                values = [
                    Value(_name(names, x, part), [rows[at] for at in x.rows()]) for x in owned
                ]
                with writing_as(with_owner(writer, owner)):
                    if not all(self.store.put(values, after, self._tokens_in(owned))):
                        return False
                if after is not None:
                    after = [*after, *(value.key for value in values)]
            return True

        counts = Counter(self.pack_of(row) for row in rows if not self.groups[row.group].is_sparse)
        packs = sorted(pack for pack, count in counts.items() if count == pack.size)
        kept = self.present(names, packs, part) if keeps_packs else {}
        for chain in _consecutive(pack for pack in packs if pack not in kept):
            group, first, size = chain[0]
            earlier = [_name(names, Run(group, at, size), part) for at in range(0, first, size)]
            if not store(chain, earlier):
                return False
        wanted = [Run(*row, 1) for row in tails]
        present = self.present(names, wanted, part)
        others = rows.keys() - {row for pack in packs for row in pack.rows()} - set(tails)
        singles = [Run(*row, 1) for row in sorted(others)]
        return store(singles + [run for run in wanted if run not in present])

    def _tokens_in(self, runs: Iterable[Run]) -> int:
        return sum(run.size for run in runs) * self.store.tokens_per_key


def row_names(
    groups: Mapping[int, RowGroup], extra: int, tokens: Sequence[int], extras: KeyExtras
) -> Names:
    """Return the names of all rows of these tokens, each of which depends on `extra` later ones."""
    ids = np.array(tokens, "<u4")
    hashed, prefixes = ids[: max(0, len(ids) - extra)].tobytes(), {}
    for size in {group.tokens for group in groups.values()}:
        keys = enumerate(chain_of(b"", size, hashed, extras).keys, 1)
        prefixes[size] = [
            key + ids[count * size : count * size + extra].tobytes() if extra else key
            for count, key in keys
        ]
    names = Names()
    for index, group in groups.items():
        head = index.to_bytes(4, "little")
        names[index] = [head + prefix for prefix in prefixes[group.tokens]]
    return names


def billed_keys(groups: Mapping[int, RowGroup], names: Names) -> KnownKeys:
    """Return what stands for a prompt in the hot pool: the names of its shortest rows.

    The keys of its blocks would not do, because they depend on where packs and windows end.
    """
    index = min(groups, key=lambda index: (groups[index].tokens, index))
    return KnownKeys(tuple(cast("Sequence[bytes]", names[index])), groups[index].tokens)


def _consecutive(packs: Iterable[Run]) -> list[list[Run]]:
    """Split sorted packs wherever one does not continue the one before it."""
    chains: list[list[Run]] = []
    for pack in packs:
        if not chains or chains[-1][-1].last != (pack.group, pack.first - 1):
            chains.append([])
        chains[-1].append(pack)
    return chains


def _name(names: Names, run: Run, part: int) -> bytes:
    """Return the key of a value. That of an undivided single row is the row's name."""
    group, first, size = run
    name = names[group][first + size - 1]
    if size > 1:  # in the upper half of the group's number
        name = name[:2] + size.to_bytes(2, "little") + name[4:]
    return name + part.to_bytes(4, "little") if part else name
