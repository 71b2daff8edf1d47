"""Chooses where audits of rows start, and which rows they compare.

With windows or recurrent state, vLLM can start only at a checkpoint. So some prompts also have one
a block before their end, and an audit with windows waits for such a hit. An audit of another prompt
has to start earlier, perhaps at its first token, and is that much rarer.

The noise of recurrent state is not measured. So its rows are compared only if a faulty writer has
stored them, and they would otherwise be deleted.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.audit.hit_blocks import ids_of
from kvorum.client.engines.vllm.formats.row_names import Names, Row, RowGrid, Run
from kvorum.client.engines.vllm.formats.row_pages import ComputedRows, RowModel
from kvorum.client.engines.vllm.formats.stored_rows import StoredRows
from kvorum.client.engines.vllm.messages.transfers import RowValues, Segment, padded
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.stored_format import Comparison, RequestPages
from kvorum.client.engines.vllm.request_state import (
    Audit,
    Contents,
    LoadPhase,
    Lookup,
    RequestState,
)

_PROMPTS_PER_START: Final = 4
"""One in this many prompts has a checkpoint for audits. It adds a block to their window."""
_PROMPTS_PER_STATE: Final = 16
"""The same with recurrent state, where it costs a whole state and a step."""


class RowAudit:
    """Plans the audits of one engine."""

    def __init__(self, grid: RowGrid, model: RowModel, auditor: Auditor) -> None:
        self._grid = grid
        self._model = model
        self._auditor = auditor
        self._attention = set(model.audited_groups).difference(model.state_groups)

    def may_shorten(self, names: Names, end: int) -> bool:
        """Return whether an audit or a removal may shorten a hit. Lookups call it, in threads."""
        auditor = self._auditor
        if auditor.ledger(is_needed=False).epoch:
            return True
        if not (auditor.is_enabled and auditor.policy.is_due):
            return False
        may_wait = not (auditor.policy.is_urgent or self._model.state_groups)
        return self._has_start(names, end) if may_wait else True

    def shorten(self, state: RequestState[StoredRows], found: StoredRows, hit_end: int) -> int:
        """Choose whether to audit a hit, and return the end of the tokens to load."""
        end = self._grid.round_up(hit_end)
        start_max = end - self._grid.audit_tokens
        if state.load is LoadPhase.WANTED and start_max >= state.local_tokens:
            self._auditor.consider(state, max(found.restorable(start_max), state.local_tokens), end)
        return self._auditor.shorten(state, hit_end)

    def checkpoints(self, state: RequestState[StoredRows]) -> list[int]:
        """Return the checkpoint at which later audits can start, if this prompt has one."""
        if state.lookup is None or state.audit:
            return []
        end = self._grid.hit_end(state.request.num_prompt_tokens - 1)
        found = state.lookup.found
        # The request that stored this end has chosen the same, although the lookup may not show it.
        if (found.as_parts or found).restorable(end) == end:
            return []
        return [end - self._grid.audit_tokens] if self._has_start(found.names, end) else []

    def boundaries(self, state: RequestState[StoredRows]) -> Sequence[int]:
        """Return where a request's audit needs recurrent state."""
        return state.audit.window_ends if state.audit and self._model.state_groups else ()

    def plan(
        self,
        state: RequestState[StoredRows],
        lookup: Lookup[StoredRows],
        pages: RequestPages,
        audit: Audit,
    ) -> list[Comparison]:
        """Return the comparisons after this step. A later one would find its windows freed."""
        grid, start = lookup.found.grid, max(audit.start, audit.planned_end)
        end = audit.end if state.end_tokens >= audit.end else grid.pack_start(state.end_tokens)
        audit.planned_end = max(start, end)
        if audit.blocks not in (None, lookup.blocks()):  # a repeated lookup has found other blocks
            return []
        if audit.suspects:  # it may have no window, and so lack the first layers
            audit.all_groups = len(self._attention)
        found, computed = lookup.found, ComputedRows(self._grid, self._model, state, pages)
        # A part has a whole pack, so that it has the layers of the windows beside it too.
        size = max(grid.audit_tokens, grid.round_down(grid.pack_tokens))
        origin = grid.pack_start(audit.start)
        parts: dict[Part, dict[Run, Segment]] = {}
        for run, rows in self._runs(audit, found, start, end):
            if own := computed.pages_of(rows):
                # A part must include the start of its blocks, by which a difference names them.
                first = self._grid.start_of(run)
                first -= (first - origin) % size
                (writer,) = lookup.blocks().writers_of([found.first_block(rows.last)])
                part = Part(first, min(first + size, audit.end), writer)
                parts.setdefault(part, {})[run] = self._segment(found, run, rows, own)
        if parts:
            audit.blocks = lookup.blocks()
        return [self._comparison(found, part, parts[part], end) for part in sorted(parts)]

    def _has_start(self, names: Names, end: int) -> bool:
        """Return whether a prompt whose last checkpoint is at `end` has one for audits too."""
        if not (self._attention and self._grid.sparse):
            return False
        group = min(self._attention)
        count = min(end // self._grid.groups[group].tokens, len(names[group]))
        prompts = _PROMPTS_PER_STATE if self._model.state_groups else _PROMPTS_PER_START
        return count > 0 and zlib.crc32(names[group][count - 1]) % prompts == 0

    def _runs(
        self, audit: Audit, found: StoredRows, start: int, end: int
    ) -> Iterator[tuple[Run, Run]]:
        """Yield the stored runs to compare, each with its rows that end after `start`, by `end`."""
        grid = self._grid

        def numbers_of(group: int) -> range:
            tokens = grid.groups[group].tokens
            return range(max(-(-audit.start // tokens), start // tokens), end // tokens)

        for group in self._attention.intersection(grid.full):
            numbers = numbers_of(group)
            numbers = range(numbers.start, min(numbers.stop, found.leading[group]))
            for runs in found.runs_of(group, numbers) if numbers else ():
                for run in runs:
                    first = max(run.first, numbers.start)
                    yield run, Run(group, first, min(run.first + run.size, numbers.stop) - first)
        for row in found.sparse:
            if row.number in numbers_of(row.group) and self._is_compared(audit, found, row):
                yield Run(*row, 1), Run(*row, 1)

    def _is_compared(self, audit: Audit, found: StoredRows, row: Row) -> bool:
        if row.group in self._attention or row.group not in self._model.audited_groups:
            return row.group in self._attention
        return any(block in audit.suspects for block in ids_of(found.sparse[row]))

    def _segment(self, found: StoredRows, run: Run, rows: Run, pages: Sequence[int]) -> Segment:
        row_pages = self._model.row_pages
        block_pages, skipped = run.size * row_pages, (rows.first - run.first) * row_pages
        tokens = run.size * self._grid.groups[run.group].tokens
        values = RowValues([run.name(found.names)], tokens, are_whole=found.as_parts is not None)
        return Segment(run.group, block_pages, padded([*pages], skipped, block_pages), values)

    def _comparison(
        self, found: StoredRows, part: Part, segments: dict[Run, Segment], end: int
    ) -> Comparison:
        """Its contents have the blocks of the runs that it covers to their end."""
        covered = [run.last for run in segments if self._grid.end_of(run.last) <= end]
        blocks = [block for row in covered for block in found.blocks_of(row)]
        groups = {run.group for run in segments} & self._attention
        return Comparison(part, Contents(groups, ids_of(blocks)), [*segments.values()])
