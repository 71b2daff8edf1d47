"""Finds rows in the cluster, and derives the keys of their blocks.

A lookup takes the leading packs of each full-attention group, and continues with single rows. That
prefix usually ends at a checkpoint; otherwise it is searched for one, from its end. `row_names` has
the terms.

Each request that has a miss makes a host node search the cluster, so the usual case has only two.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, TypeAlias

from kvorum.client import KeyExtras, MissReason
from kvorum.client.engines.shared.keyed import count_pieces, piece_names
from kvorum.client.engines.shared.losses import lost_tokens
from kvorum.client.engines.shared.request_contexts import StoredPrefix
from kvorum.client.engines.vllm.formats.row_names import Names, Row, RowGrid, Run, part_names
from kvorum.client.engines.vllm.formats.stored_rows import Chain, StoredRows
from kvorum.client.engines.vllm.formats.whole_rows import value_keys
from kvorum.client.lowlevel.opaque import OpaqueOps
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits

_ENDS_CHECKED: Final = 3
"""Windows that a lookup checks from the back. An earlier one is a fallback for an evicted row."""
_SAMPLES_FIRST: Final = 2
"""Stored windows around which a lookup searches before all others. The last may end too late."""
_ABSENT_S: Final = 30.0
"""How long lookups rely on the absence of whole rows. An older engine may still be saving some."""
_ABSENT_STARTS_MAX: Final = 4_096

NeedsEarlier: TypeAlias = Callable[[Names, int], bool]
"""Is called with the names of a prompt's rows and the end of its hit."""


class RowStore:
    """The rows of one model in the cluster. Thread-safe.

    Args:
        ops: the calls to its namespace.
        grid: its rows.
        parts: by group, the number of parts of a row.
        whole: its `whole_rows`, which a lookup falls back to.
    """

    def __init__(
        self,
        ops: OpaqueOps,
        grid: RowGrid,
        parts: Mapping[int, int],
        whole: WholeRowStore | None = None,
    ) -> None:
        self.grid = grid
        self.parts = parts
        self.whole = whole
        self._ops = ops

    def saved_keys(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the block keys of every run that these tokens could have, by position."""
        names, runs = self.grid.names(tokens, extras), list[Run]()
        for index, pack_rows in self.grid.pack_rows.items():
            for size in {1, pack_rows}:
                firsts = range(0, len(names[index]) - size + 1, size)
                runs += [Run(index, first, size) for first in firsts]
        return self.block_keys(names, sorted(runs, key=self._position))

    def restored_keys(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the block keys of the runs that the longest hit needs, the sparse ones last."""
        grid = self.grid
        if not (end := grid.hit_end(len(tokens))):
            return []
        runs = [Run(*row, 1) for row in grid.tail(end)]
        for index, size in grid.pack_rows.items():
            numbers = grid.numbers(index, end)
            firsts = range(numbers.start, numbers.stop - size + 1, size)
            runs += [Run(index, first, size) for first in firsts]
        runs.sort(key=lambda run: (grid.groups[run.group].is_sparse, self._position(run)))
        return self.block_keys(grid.names(tokens, extras), runs)

    def stored_prefix(self, tokens: Sequence[int], extras: KeyExtras) -> StoredPrefix:
        """Return the longest hit within the common prefix of some prompts."""
        found = self.find(tokens, extras, limits.LOOKUP_BUDGET_S_CAP, is_counted=False)
        end = found.restorable(self.grid.hit_end(len(tokens)))
        # A hit leaves diverging prompts at a pack, and equal ones before their last token.
        is_complete = end >= self.grid.pack_start(self.grid.hit_end(len(tokens) - 1))
        return StoredPrefix(end, [block.key for block in found.blocks_until(end)], is_complete)

    def pack_keys(self, index: int, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        """Return the key of the first block of each pack that one group has for these tokens."""
        names, size = self.grid.names(tokens, extras), self.grid.pack_rows[index]
        firsts = range(0, len(names[index]) - size + 1, size)
        packs = [Run(index, first, size).name(names) for first in firsts]
        return self._ops.keys(self._block_names(packs, 0)) if packs else []

    def hidden_keys(self, found: StoredRows, token: int) -> list[bytes]:
        """Return the keys of the blocks that a lookup would find without those at a position."""
        own = self.owner_of(found)
        other = self.whole if own is self else self
        keys, copies = [], []
        for index in self.grid.full:
            row = Row(index, token // self.grid.groups[index].tokens)
            if row.number >= len(found.names[index]):
                continue
            run = found.run_of(row)
            rows = [Row(index, run.first + at) for at in range(run.size)]
            singles = [Run(*one, 1) for one in rows]
            if run.size > 1:
                keys += own.block_keys(found.names, singles)
            if other:  # the whole rows and the parts may be copies of each other
                runs = {*singles, *map(other.grid.pack_of, rows)}
                named = [x for x in sorted(runs) if x.last.number < len(found.names[index])]
                copies += other.block_keys(found.names, named)
        return keys + copies

    def block_keys(self, names: Names, runs: Sequence[Run]) -> list[bytes]:
        """Return the keys of all blocks of each run."""
        blocks = [name for run in runs for name in self._all_block_names(names, run)]
        return self._ops.keys(blocks) if blocks else []

    def find(
        self,
        tokens: Sequence[int],
        extras: KeyExtras,
        budget_s: float | None = None,
        *,
        is_counted: bool = True,
        needs_earlier: NeedsEarlier | None = None,
    ) -> StoredRows:
        """Look tokens up.

        With `is_counted`, the client's metrics count them. If `needs_earlier` rejects the longest
        hit of a request with these tokens, the result may lack the checkpoints before it.
        """
        names = self.grid.names(tokens, extras)
        found = self.find_names(
            names, len(tokens), budget_s, is_counted=is_counted, needs_earlier=needs_earlier
        )
        end = found.restorable(len(tokens))
        if self.whole is None or not self.whole.may_continue(names, end):
            return found
        whole = self.whole.find_names(names, len(tokens), budget_s, is_counted=False)
        if whole.restorable(len(tokens)) <= end:
            return found
        whole.as_parts = found
        return whole

    def find_names(
        self,
        names: Names,
        tokens: int,
        budget_s: float | None,
        *,
        is_counted: bool,
        needs_earlier: NeedsEarlier | None = None,
    ) -> StoredRows:
        """Look up the full-attention prefix of `tokens`, and then the last windows within it."""
        found = StoredRows(self.grid, names)
        for index in self.grid.full:
            self._find_leading(found, index, tokens if is_counted else 0, budget_s)
        if not self.grid.sparse:
            return found
        end_max = found.tokens if found.leading else tokens
        last = min(self.grid.round_down(found.tokens), self.grid.hit_end(tokens - 1))
        if last and needs_earlier and not needs_earlier(names, last):
            self._check_windows(found, [last])
            if found.restorable(last):
                return found
        absent = self.add_checkpoints(found, end_max)
        if is_counted and not found.lost.end:
            self._recall_window(found, self._probed_group(), absent, end_max)
        return found

    def owner_of(self, found: StoredRows) -> RowStore:
        """Return the store whose rows a result of `find` has: this one, or `whole`."""
        return self.whole if self.whole and found.as_parts else self

    def add_checkpoints(self, found: StoredRows, end_max: int) -> set[int]:
        """Add the last checkpoints up to `end_max`. Returns sampled positions without a window."""
        if not self.grid.sparse:
            return set()
        index, names = self._probed_group(), found.names
        end_max = min(end_max, found.tokens) if found.leading else end_max
        sampled = self._sampled_ends(index, end_max)
        shown = self._probe_ends(names, index, sampled)
        for some in (shown[-_SAMPLES_FIRST:], shown[:-_SAMPLES_FIRST]):
            if some and not found.restorable(end_max):
                near = self._probe_ends(names, index, self._ends_near(some, sampled, end_max))
                self._check_windows(found, self._last_windows(index, shown + near))
        return set(sampled).difference(shown)

    def add_earlier_windows(self, found: StoredRows) -> None:
        """Add one group's rows of all checkpoints. Later rows may have been computed on those."""
        if not self.grid.sparse:
            return
        index, names = self._probed_group(), found.names
        group = self.grid.groups[index]
        end_max = found.tokens if found.leading else len(names[index]) * group.tokens
        sampled = self._sampled_ends(index, end_max)
        shown = self._probe_ends(names, index, sampled)
        ends = shown + self._ends_near(shown, sampled, end_max)
        numbers = {end // group.tokens - 1 + group.extra_rows for end in ends}
        found.sparse |= self._locate_rows(names, index, numbers)

    def _probed_group(self) -> int:
        """Each window has a last row in every sparse group, so one shows where windows end."""
        return max(self.grid.sparse, key=lambda index: self.grid.groups[index].tokens)

    def _pieces(self, size: int, part: int) -> int:
        """Return the number of blocks in one part of a run."""
        return 1

    def _block_names(self, runs: Sequence[bytes], part: int, pieces: int = 1) -> list[bytes]:
        """Return the names of the first `pieces` blocks of one part of each run."""
        return part_names(runs, part)

    def _all_block_names(self, names: Names, run: Run) -> list[bytes]:
        name, size = [run.name(names)], run.size
        return [
            block
            for part in range(self.parts[run.group])
            for block in self._block_names(name, part, self._pieces(size, part))
        ]

    def _position(self, run: Run) -> tuple[int, int, int]:
        return self.grid.end_of(run.last), run.group, run.size

    def _find_leading(
        self, found: StoredRows, index: int, tokens: int, budget_s: float | None
    ) -> None:
        """Look up the rows from the start of one group that have all their parts."""
        size, count = self.grid.pack_rows[index], len(found.names[index])
        end = self._find_runs(found, Run(index, 0, size), count, tokens, budget_s)
        found.in_packs[index] = end
        if size > 1:
            # Without its single rows, a hit lacks its window. So they are worth a longer wait.
            if end:
                budget_s = max(budget_s or 0.0, limits.LOOKUP_BUDGET_S_CAP)
            uncounted = tokens if count < size else 0
            pack_end = end + size
            end = self._find_runs(found, Run(index, end, 1), pack_end, uncounted, budget_s)
            if end == pack_end:  # releases up to 0.5.0 have stored no packs
                end = self._find_runs(
                    found, Run(index, end, 1), count, 0, limits.LOOKUP_BUDGET_S_CAP
                )
        found.leading[index] = end

    def _find_runs(
        self, found: StoredRows, start: Run, end: int, tokens: int, budget_s: float | None
    ) -> int:
        """Look up consecutive runs like `start` before the row `end`; return where they end."""
        group, first, size = start
        firsts = range(first, min(end, len(found.names[group])) - size + 1, size)
        runs = [Run(group, at, size).name(found.names) for at in firsts]
        run_tokens = size * self.grid.groups[group].tokens
        start_token = self.grid.start_of(start)
        ends = range(start_token + run_tokens, limits.PROMPT_TOKENS_MAX + run_tokens, run_tokens)
        located = []
        for part in range(self.parts[group]):
            if not runs:
                break
            pieces = self._pieces(size, part)
            names = self._block_names(runs, part, pieces)
            hit = self._ops.lookup_prefix(names, tokens, budget_s)
            located.append((pieces, hit.blocks))
            count = len(hit.blocks) // pieces
            if hit.reason is MissReason.INVALIDATED and count < len(runs):
                # An engine that reuses only the start of a long pack must not store that again.
                excess = max(0, run_tokens - limits.BLOCK_TOKENS_DEFAULT) if size > 1 else 0
                found.deleted_ends.append(ends[count] - excess)
            lost = lost_tokens(hit, ends[count : len(runs)], pieces)
            found.lost = max(found.lost, lost, key=lambda one: one.end)
            runs = runs[:count]
            tokens = 0  # the metrics count the prompt's tokens once
            budget_s = limits.LOOKUP_BUDGET_S_CAP
        for pieces, blocks in located:
            found.chains.append(Chain(start, pieces, blocks[: len(runs) * pieces]))
        return first + len(runs) * size

    def _sampled_ends(self, index: int, end_max: int) -> range:
        """Return positions up to `end_max` of which every window of a sparse group has one."""
        step = self.grid.step
        window_tokens = self.grid.windows.get(index, 1) * self.grid.groups[index].tokens
        return range(step, end_max + 1, max(1, window_tokens // step) * step)

    def _ends_near(self, ends: Iterable[int], sampled: range, end_max: int) -> list[int]:
        """Return the other positions that a window may have if it has one of some sampled ones."""
        stride, step = sampled.step, self.grid.step
        near = {at for end in ends for at in range(end - stride, end + stride, step)}
        return [end for end in near if 0 < end <= end_max and end not in sampled]

    def _last_rows(self, names: Names, index: int, ends: Iterable[int]) -> dict[int, bytes]:
        """Return for each end the name of the first block of a sparse group's last row."""
        group = self.grid.groups[index]
        numbers = {end: end // group.tokens - 1 + group.extra_rows for end in ends}
        rows = {end: names[index][at] for end, at in numbers.items() if at < len(names[index])}
        return dict(zip(rows, self._block_names([*rows.values()], 0), strict=True))

    def _probe_ends(self, names: Names, index: int, ends: Iterable[int]) -> list[int]:
        """Return those of the positions at which a sparse group may have a row of a window."""
        rows = self._last_rows(names, index, ends)
        return list(itertools.compress(rows, self._ops.lookup([*rows.values()], 0, 0.0)))

    def _last_windows(self, index: int, ends: list[int]) -> list[int]:
        """Return the ends of the last windows of which one group has all rows at `ends`."""
        grid, present = self.grid, set(ends)
        whole, run_start = [], 0
        for end in sorted(present):
            if end - grid.step not in present:
                run_start = end
            if run_start <= grid.round_up(grid.end_of(Row(index, grid.numbers(index, end).start))):
                whole.append(end)
        before_audit = [end for end in whole if end <= whole[-1] - grid.audit_tokens]
        return [*whole[-_ENDS_CHECKED:], *before_audit[-1:]]

    def _check_windows(self, found: StoredRows, ends: Iterable[int]) -> None:
        """Look up all blocks of the windows that end at some positions."""
        windows = {end: self.grid.window(end) for end in ends}
        found.windows |= windows
        rows = set().union(*windows.values()) - found.sparse.keys()
        for group in self.grid.sparse:
            numbers = (row.number for row in rows if row.group == group)
            found.sparse |= self._locate_rows(found.names, group, numbers)

    def _locate_rows(
        self, names: Names, group: int, numbers: Iterable[int]
    ) -> dict[Row, list[LocatedBlock]]:
        """Return those of a sparse group's rows that have all their blocks."""
        numbers = sorted(at for at in numbers if at < len(names[group]))
        runs, wanted = [names[group][at] for at in numbers], []
        pieces = [self._pieces(1, part) for part in range(self.parts[group])]
        for part, count in enumerate(pieces):
            wanted += self._block_names(runs, part, count)
        located = iter(self._ops.lookup(wanted, 0, 0.0))
        blocks: dict[int, list[LocatedBlock]] = {number: [] for number in numbers}
        for count in pieces:
            for own in blocks.values():
                own.extend(filter(None, itertools.islice(located, count)))
        total = sum(pieces)
        return {Row(group, at): own for at, own in blocks.items() if len(own) == total}

    def _recall_window(self, found: StoredRows, index: int, ends: set[int], end_max: int) -> None:
        """Find out whether a missing window or state that would extend the hit was stored once.

        Nodes report that only for prompts, so the rows at `ends` are looked up as such.
        """
        start = found.restorable(end_max)
        rows = self._last_rows(found.names, index, sorted(end for end in ends if end > start))
        if rows:
            hit = self._ops.lookup_prefix([*rows.values()], 0, None)
            # With full attention, its stored rows show more exactly where that prompt ended.
            found.lost = lost_tokens(hit, [end_max if found.leading else end for end in rows])


class WholeRowStore(RowStore):
    """The `whole_rows` of one model, whose parts have `part_bytes` in every group."""

    def __init__(self, ops: OpaqueOps, grid: RowGrid, part_bytes: Sequence[int]) -> None:
        super().__init__(ops, grid, dict.fromkeys(grid.groups, len(part_bytes)))
        self.part_bytes = part_bytes
        self._absent_until_s: dict[bytes, float] = {}
        """By the last name of their first pack, the prompts that have no whole rows."""

    def may_continue(self, names: Names, end: int) -> bool:
        """Return whether these rows may have a longer hit than `end`."""
        if not self.grid.full:
            return True
        index = self.grid.full[0]
        if end:  # prompts with a hit mostly share their start, so that takes no request
            first = names[index][: self.grid.pack_rows[index]][-1]
            now_s = time.monotonic()
            if now_s < self._absent_until_s.get(first, 0.0):
                return False
            if not self._has_row(names, Row(index, 0)):
                if len(self._absent_until_s) >= _ABSENT_STARTS_MAX:
                    self._absent_until_s.clear()
                self._absent_until_s[first] = now_s + _ABSENT_S
                return False
        return self._has_row(names, Row(index, end // self.grid.groups[index].tokens))

    def _has_row(self, names: Names, row: Row) -> bool:
        runs = {self.grid.pack_of(row), Run(*row, 1)}
        named = [run.name(names) for run in runs if run.last.number < len(names[row.group])]
        return any(self._ops.lookup(self._block_names(named, 0), 0, 0.0))

    def _pieces(self, size: int, part: int) -> int:
        return count_pieces(size * self.part_bytes[part])

    def _block_names(self, runs: Sequence[bytes], part: int, pieces: int = 1) -> list[bytes]:
        return piece_names(value_keys(runs, part), pieces)
