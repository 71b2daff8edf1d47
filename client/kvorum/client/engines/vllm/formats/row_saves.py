"""Chooses a request's checkpoints, and the rows that it saves in each step.

A request saves the packs of its prompt as they are completed. At each checkpoint it also saves the
window or state, and the rows after the last pack. Its checkpoints are:

- the end of its longest hit, for the next turn;
- where it leaves the stored prompts, for a shared system prompt;
- its pins;
- those that vLLM retains itself, for conversations that branch;
- where audits can start; see `row_audit`.

vLLM keeps a window's pages until the step after its end, so any position can be a checkpoint.
State exists only where a step ends. vLLM ends one at a request's `shared_prefix_boundary`, so that
is set to each in turn.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from kvorum.client.engines.vllm.formats.row_names import Names, RowGrid, Run
from kvorum.client.engines.vllm.formats.row_pages import ComputedRows, RowModel
from kvorum.client.engines.vllm.formats.stored_rows import StoredRows
from kvorum.client.engines.vllm.messages.transfers import RowValues, Segment
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.stored_format import RequestPages
from kvorum.client.engines.vllm.request_state import Lookup, RequestState
from kvorum.client.ops.calls import SINGLE_WRITER
from kvorum.core import limits
from kvorum.core.audit.stamps import Stamp
from kvorum.core.owners import with_owner


class _SegmentKind(NamedTuple):
    """What the runs of one segment have in common. `chain` is None for runs that are no packs."""

    group: int
    size: int
    chain: int | None
    writer: str
    replaces: bool


class RowSaves:
    """Plans the saves of one engine. It keeps their progress in each request's state."""

    def __init__(self, grid: RowGrid, model: RowModel, auditor: Auditor) -> None:
        self._grid = grid
        self._model = model
        self._auditor = auditor

    def plan_checkpoints(
        self, state: RequestState[StoredRows], start: int, for_audits: Iterable[int]
    ) -> None:
        """Set the checkpoints of a request that computes from the token `start` on."""
        grid, request = self._grid, state.request
        own_last = grid.hit_end(request.num_prompt_tokens - 1)
        last = min(own_last, grid.hit_end(state.save_tokens_max))
        pins = {
            min(last, grid.hit_end(pin.pin_tokens)) if pin.pin_tokens is not None else last
            for pin in state.params.pins
        }
        # vLLM has set its own where its cached prompts diverge.
        shared = {grid.hit_end(request.shared_prefix_boundary + grid.lookahead), *for_audits}
        stored = None
        if state.lookup is not None:
            stored = state.lookup.found.as_parts or state.lookup.found
            shared.update(self._common_ends(state.lookup.found, start))

        def missing(ends: Iterable[int]) -> set[int]:
            within = (end for end in ends if 0 < end <= last)
            return {end for end in within if stored is None or stored.restorable(end) < end}

        retained = self._retained_ends(start, last)
        state.checkpoints.ends = sorted(missing({*shared, *retained, last}) | pins - {0})
        boundaries = missing(shared | pins) | {request.shared_prefix_boundary}
        if self._model.state_groups:
            boundaries |= missing(retained)
        if self._model.needs_last_boundary or last < own_last:
            boundaries.add(last)
        state.checkpoints.boundaries = sorted(boundaries)

    def savable_end(self, state: RequestState[StoredRows], end: int) -> int:
        """Return up to where a request saves the tokens that it has computed up to `end`."""
        request = state.request
        # Generated tokens would lack the checkpoint that a hit needs.
        tokens = request.num_prompt_tokens if self._grid.sparse else request.num_tokens
        return max(0, min(end, tokens - self._grid.lookahead))

    def plan(
        self,
        state: RequestState[StoredRows],
        lookup: Lookup[StoredRows],
        pages: RequestPages,
        end: int,
    ) -> list[Segment]:
        """Return the segments that the cluster lacks up to the token `end`."""
        grid, request, names = self._grid, state.request, lookup.found.names
        end = self.savable_end(state, end)
        if any(end // group.tokens > len(names[at]) for at, group in grid.groups.items()):
            names = grid.names(request.all_token_ids[:], lookup.extras)
        computed = ComputedRows(grid, self._model, state, pages)
        stored = lookup.found.as_parts or lookup.found
        runs = dict(self._packs(computed, stored, end))
        runs |= self._checkpoint_runs(computed, stored, end)
        state.checkpoints.planned.update(runs)
        unsaved = {run: own for run, own in runs.items() if not pages.is_saved(own[-1])}
        return list(self._segments(state, lookup, names, unsaved))

    def _common_ends(self, found: StoredRows, start: int) -> Sequence[int]:
        """Return where a prompt may leave the stored ones.

        A lookup shows that only to a pack. With checkpoints all through that pack, the next lookup
        finds its single rows, and so the exact place.
        """
        grid, end = found.grid, found.grid.round_down(found.tokens)
        if found.restorable(found.tokens) == found.tokens:
            return [end]
        if grid.pack_start(start) == found.tokens < start:  # vLLM's own hit is more exact
            return [grid.round_down(start)]
        if any(count > found.packed(index) for index, count in found.leading.items()):
            return [end]
        return range(end, end + grid.pack_tokens, grid.round_up(limits.BLOCK_TOKENS_DEFAULT))

    def _retained_ends(self, start: int, last: int) -> range:
        """Return the positions after `start` at which vLLM's own cache keeps a window or state."""
        interval = self._model.retention_tokens
        if interval is None and not self._model.state_groups:  # all; a branch is found to a pack
            interval = self._grid.pack_tokens
        if not (interval and self._grid.sparse):
            return range(0)
        interval = self._grid.round_up(interval)
        return range(start - start % interval + interval, last, interval)

    def _packs(
        self, computed: ComputedRows, stored: StoredRows, end: int
    ) -> Iterator[tuple[Run, Sequence[int]]]:
        """Yield the new packs of full attention, with their pages."""
        grid, state = self._grid, computed.state
        for index in grid.full:
            size, row_tokens = grid.pack_rows[index], grid.groups[index].tokens
            first = max(state.saved_tokens // row_tokens, stored.packed(index))
            for at in range(first - first % size, end // row_tokens - size + 1, size):
                run = Run(index, at, size)
                if run not in state.checkpoints.planned and (pages := computed.pages_of(run)):
                    yield run, pages

    def _checkpoint_runs(
        self, computed: ComputedRows, stored: StoredRows, end: int
    ) -> dict[Run, Sequence[int]]:
        """Return the single rows of the checkpoints up to `end`, with their pages."""
        grid, checkpoints = self._grid, computed.state.checkpoints
        offered = (at for _, at in computed.pages.states if at == grid.round_down(at) <= end)
        runs: dict[Run, Sequence[int]] = {}
        later = []
        for at in sorted({*checkpoints.ends, *offered}):
            if at > end:
                later.append(at)
                continue
            # A shorter prompt does not find a tail's rows in their pack.
            rows = [
                x for x in grid.tail(at) if x not in stored or x.number < stored.packed(x.group)
            ]
            rows += [row for row in grid.window(at) if row not in stored]
            ready = [Run(*row, 1) for row in rows if grid.end_of(row) <= end]
            new = [run for run in ready if run not in checkpoints.planned and run not in runs]
            pages = {run: computed.pages_of(run) for run in new}
            if all(pages.values()):
                runs |= pages
                if len(ready) < len(rows):  # those of a draft model follow in the next step
                    later.append(at)
        is_prefilled = computed.state.end_tokens >= computed.state.request.num_prompt_tokens
        checkpoints.ends = [] if is_prefilled else later
        return runs

    def _segments(
        self,
        state: RequestState[StoredRows],
        lookup: Lookup[StoredRows],
        names: Names,
        runs: dict[Run, Sequence[int]],
    ) -> Iterator[Segment]:
        grid = self._grid
        may_replace = not (lookup.is_late or self._auditor.marks_replacements(lookup))

        def is_pack(run: Run) -> bool:
            return run.group in grid.full and run.size == grid.pack_rows[run.group]

        def kind_of(numbered: tuple[int, Run]) -> _SegmentKind:
            position, run = numbered
            end = grid.end_of(run.last)
            owner = lookup.owners.until(end + grid.lookahead)
            # A run that the lookup lacks may have stray parts of a save that was refused on another
            # rank. The others may be pinned.
            found_end = state.found_tokens if run.group in grid.full else state.loadable_tokens
            chain = run.first // run.size - position if is_pack(run) else None
            replaces = may_replace and end > found_end
            writer = with_owner(self._writer(state, lookup, run), owner)
            return _SegmentKind(run.group, run.size, chain, writer, replaces)

        ordered = sorted(runs, key=lambda run: (not is_pack(run), run))
        for kind, numbered in itertools.groupby(enumerate(ordered), kind_of):
            own = [run for _, run in numbered]
            earlier = None
            if kind.chain is not None:
                firsts = range(0, own[0].first, kind.size)
                earlier = [Run(kind.group, at, kind.size).name(names) for at in firsts]
            tokens = kind.size * grid.groups[kind.group].tokens
            values = RowValues([run.name(names) for run in own], tokens, earlier, kind.replaces)
            pages = [page for run in own for page in runs[run]]
            block_pages = kind.size * self._model.row_pages
            yield Segment(
                kind.group, block_pages, pages, values, kind.writer, grid.start_of(own[0])
            )

    def _writer(self, state: RequestState[StoredRows], lookup: Lookup[StoredRows], run: Run) -> str:
        """A copy of whole rows names the engine that computed them, which audits may yet blame."""
        found, grid = lookup.found, self._grid
        if not found.as_parts or grid.end_of(run.last) > (state.start_tokens or 0):
            return self._auditor.writer(lookup.epoch)
        if grid.start_of(run) < state.local_tokens or run.last not in found:
            return SINGLE_WRITER
        (engine,) = lookup.blocks().writers_of([found.first_block(run.last)])
        return Stamp(engine, 0).writer
