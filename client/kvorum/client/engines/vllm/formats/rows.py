"""The format of any KV cache groups; `row_names` describes it."""

# ruff: noqa: D102  # `StoredFormat` and `HitFinder` describe the methods

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.engines.shared.losses import LostTokens
from kvorum.client.engines.shared.request_contexts import ContextBlocks
from kvorum.client.engines.shared.sources import SourceRun, sources_of
from kvorum.client.engines.vllm.formats.key_layout import RowLayout, describe_keys
from kvorum.client.engines.vllm.formats.row_audit import RowAudit
from kvorum.client.engines.vllm.formats.row_names import Row, Run
from kvorum.client.engines.vllm.formats.row_pages import RowModel
from kvorum.client.engines.vllm.formats.row_saves import RowSaves
from kvorum.client.engines.vllm.formats.stored_rows import StoredRows
from kvorum.client.engines.vllm.messages.transfers import RowValues, Segment, padded
from kvorum.client.engines.vllm.planning.actions import BlockKeys, Spans
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.stored_format import (
    Comparison,
    LoadPlan,
    RequestPages,
    Tables,
    Uncopied,
)
from kvorum.client.engines.vllm.request_state import Audit, Lookup, RequestState
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.opaque import OpaqueOps
from kvorum.client.types.results import LocatedBlock


class RowFormat:
    """A `StoredFormat`."""

    loads_in_part = False

    def __init__(
        self, client: Client, auditor: Auditor, layout: RowLayout, model: RowModel
    ) -> None:
        self._layout = layout
        self._model = model
        self._auditor = auditor
        self.use(client)
        self._grid = self.store.grid
        self._saves = RowSaves(self._grid, model, auditor)
        self._audit = RowAudit(self._grid, model, auditor)

    def use(self, client: Client) -> None:
        self.client = client
        self.store = self._layout.store(OpaqueOps(client))

    # Lookups.

    def find(
        self,
        tokens: list[int],
        extras: KeyExtras,
        budget_s: float | None = None,
        load_tokens: int | None = None,
    ) -> StoredRows:
        store = self.store
        if load_tokens is None or load_tokens >= len(tokens):
            return store.find(tokens, extras, budget_s, needs_earlier=self._audit.may_shorten)
        found = store.find(tokens, extras, budget_s)
        store.owner_of(found).add_checkpoints(found, load_tokens)
        return found

    def extent(self, found: StoredRows, usable_tokens: int) -> tuple[int, int]:
        return min(found.tokens, self._grid.hit_end(usable_tokens)), found.restorable(usable_tokens)

    def saved_end(self, found: StoredRows) -> int:
        return (found.as_parts or found).tokens

    def deleted_end(self, found: StoredRows) -> int:
        return min(found.deleted_ends, default=0)

    def lost(self, found: StoredRows) -> Sequence[LostTokens]:
        return [found.lost]

    def describe_keys(self, variant: str) -> str:
        return describe_keys(self._layout, variant)

    def list_blocks(self, found: StoredRows, epoch: int) -> HitBlocks:
        client, store = self.client, self.store
        # With an epoch, a lookup's thread calls this.
        if epoch and self._auditor.ledger(is_needed=False).faulty_writers():
            store.owner_of(found).add_earlier_windows(found)

        def hidden_keys(token: int) -> list[bytes]:
            # The client's own loop calls this, and must not wait for the metadata.
            return [] if access.metadata(client) is None else store.hidden_keys(found, token)

        return HitBlocks.of(found.placed(), epoch, hidden_keys)

    def without(self, found: StoredRows, keys: set[bytes]) -> StoredRows:
        found.discard_blocks(keys)
        return found

    def at_home(self, found: StoredRows) -> int:
        meta = access.metadata(self.client)
        return found.tokens_before(lambda block: meta is not None and meta.is_remote(block.nodes))

    def blocks_to_load(self, found: StoredRows, usable_tokens: int) -> Sequence[LocatedBlock]:
        if self._model.spans_hosts:  # each host needs only the parts of its own ranks
            return ()
        return found.blocks_until(found.restorable(usable_tokens))

    def block_keys(self) -> BlockKeys:
        store, block_bytes = self.store, self._model.block_bytes
        contexts = ContextBlocks(self._grid.step, store.stored_prefix)
        return BlockKeys(
            store.saved_keys, store.restored_keys, block_bytes, contexts, last_tokens=1
        )

    def spans(self) -> Spans | None:
        if not self._grid.full:
            return None
        index = self._grid.full[0]
        tokens = self._grid.groups[index].tokens * self._grid.pack_rows[index]
        return Spans(index, tokens, lambda *prompt: self.store.pack_keys(index, *prompt))

    # Loads.

    def usable_end(self, tokens: int) -> int:
        """Even with a hit of its own, a request needs its lookup to choose its checkpoints."""
        return tokens - 1

    def round_down(self, tokens: int) -> int:
        return self._grid.round_down(tokens)

    def pages_for(self, tokens: int) -> int:
        rows = (len(self._grid.numbers(index, tokens)) for index in self._grid.groups)
        return sum(rows) * self._model.row_pages + 1

    def whole_audit_end(self, state: RequestState[StoredRows], found: StoredRows) -> int:
        return self._grid.round_up(state.loadable_tokens)

    def shorten_for_audit(
        self, state: RequestState[StoredRows], found: StoredRows, end: int
    ) -> int:
        return self._audit.shorten(state, found, end)

    def shared_keys(
        self, state: RequestState[StoredRows], found: StoredRows, end: int
    ) -> Collection[bytes]:
        grid = self._grid
        if not grid.sparse:
            index = grid.full[0]
            first = state.local_tokens // grid.groups[index].tokens
            return found.names[index][first : -(-end // grid.groups[index].tokens)]
        # vLLM's own cache keeps a loaded window or state only at the end of its prompt.
        if end < grid.hit_end(state.request.num_prompt_tokens - 1):
            return ()
        index = grid.sparse[0]
        return [found.names[index][end // grid.groups[index].tokens - 1]]

    def uncopied(
        self, state: RequestState[StoredRows], found: StoredRows, end: int
    ) -> Uncopied | None:
        needed = found.blocks_until(end, state.local_tokens)
        if not (missing := state.prefetch.missing(needed)):
            return None
        tokens = end - state.local_tokens  # a hit needs its last window
        return Uncopied(tokens, sum(block.size_bytes for block in missing), hit_end=0)

    def plan_load(
        self, state: RequestState[StoredRows], found: StoredRows, tables: Tables, end: int
    ) -> LoadPlan:
        """Load every page that vLLM has allocated. A row that is not stored then fails the load."""
        segments = [
            segment
            for index in (*self._grid.full, *self._grid.sparse)
            for segment in self._group_segments(
                found, index, tables[index], state.local_tokens, end
            )
        ]
        sources = self._sources(state, found, end)
        return LoadPlan(segments, sources, self._grid.billed_keys(found.names))

    # Saves and audits.

    def plan_checkpoints(
        self, state: RequestState[StoredRows], start: int, *, may_save: bool
    ) -> None:
        checkpoints = state.checkpoints
        checkpoints.boundaries = []
        if may_save:
            self._saves.plan_checkpoints(state, start, self._audit.checkpoints(state))
        checkpoints.boundaries = sorted({*checkpoints.boundaries, *self._audit.boundaries(state)})
        checkpoints.advance(state.request, start)

    def save_again(
        self, state: RequestState[StoredRows], found: StoredRows, start: int | None = None
    ) -> None:
        stored = found.as_parts or found
        if start is None:
            start = self.at_home(stored)
            if start == stored.tokens or self._model.spans_hosts:
                return
        stored.discard_from(start)
        state.saved_tokens = min(state.saved_tokens, start)
        self._saves.plan_checkpoints(state, state.local_tokens, ())

    def save_end(self, state: RequestState[StoredRows], end: int) -> int:
        return self._grid.round_down(self._saves.savable_end(state, end))

    def plan_save(
        self,
        state: RequestState[StoredRows],
        lookup: Lookup[StoredRows],
        pages: RequestPages,
        end: int,
    ) -> list[Segment]:
        return self._saves.plan(state, lookup, pages, end)

    def plan_audit(
        self,
        state: RequestState[StoredRows],
        lookup: Lookup[StoredRows],
        pages: RequestPages,
        audit: Audit,
    ) -> list[Comparison]:
        return self._audit.plan(state, lookup, pages, audit)

    def _group_segments(
        self, found: StoredRows, index: int, table: list[int], start: int, end: int
    ) -> Iterator[Segment]:
        """Yield the segments of one group's new pages, from the token `start` to `end`."""
        row_pages, row_tokens = self._model.row_pages, self._grid.groups[index].tokens
        page_tokens = row_tokens // row_pages
        first_page, end_page = start // page_tokens, -(-end // page_tokens)
        while first_page < end_page and not table[first_page]:  # before a window or state
            first_page += 1
        numbers = range(first_page // row_pages, -(-end_page // row_pages))
        # If vLLM has shortened the hit, the state of its last page is that of a later token.
        is_stored = index not in self._model.state_groups or not end % row_tokens
        for runs in found.runs_of(index, numbers) if first_page < end_page else ():
            size, run_start = runs[0].size * row_pages, runs[0].first * row_pages
            own_start = max(first_page, run_start)
            own = table[own_start : min(end_page, run_start + len(runs) * size)]
            names = [run.name(found.names) if is_stored else b"" for run in runs]
            values = RowValues(names, size * page_tokens, are_whole=found.as_parts is not None)
            yield Segment(index, size, padded(own, own_start - run_start, size), values)

    def _sources(
        self, state: RequestState[StoredRows], found: StoredRows, end: int
    ) -> list[SourceRun]:
        """Without full attention, a window or state stands for all tokens before it."""
        grid = self._grid
        if grid.full:
            index = grid.full[0]
            row_tokens = grid.groups[index].tokens
            numbers = range(state.local_tokens // row_tokens, -(-end // row_tokens))
            runs = [run for some in found.runs_of(index, numbers) for run in some]
        else:
            runs = [Run(*row, 1) for row in grid.window(end)[-1:] if row in found]
        blocks = [found.first_block(Row(run.group, run.first)) for run in runs]
        sources = sources_of(self.client, state.prefetch.as_found(blocks))
        return list(map(SourceRun, map(grid.start_of, runs), sources))
