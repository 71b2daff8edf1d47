"""An engine that serves one request at a time, around the real auditor and the real layout of rows.

It makes the planner's calls in the planner's order. Its prefix cache keeps its latest prompts.
"""

import functools
from collections import deque
from concurrent import futures
from types import SimpleNamespace
from typing import NamedTuple

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.engines.shared.audit.sampler import AuditMode
from kvorum.client.engines.vllm.formats.row_audit import RowAudit
from kvorum.client.engines.vllm.formats.row_names import Row, RowGrid, RowGroup, Run, part_names
from kvorum.client.engines.vllm.formats.row_pages import RowModel
from kvorum.client.engines.vllm.formats.row_saves import RowSaves
from kvorum.client.engines.vllm.formats.row_store import RowStore
from kvorum.client.engines.vllm.messages.transfers import SKIPPED_PAGE
from kvorum.client.engines.vllm.planning.stored_format import RequestPages
from kvorum.client.engines.vllm.request_state import LoadPhase, Lookup, RequestState
from tests.sim.audits.cluster import RIGHT, SEGMENT_TOKENS, HostOps, Link, key_of, tag_after

FULL, SPARSE = 0, 1
CACHED_PROMPTS = 3


class Layout(NamedTuple):
    """How a model's KV is stored: the tokens of a row, and the rows of a window."""

    row_tokens: int
    window_rows: int = 0
    is_state: bool = False


LAYOUTS = {
    "blocks": Layout(128),
    "windows": Layout(32, window_rows=6),
    "state": Layout(64, window_rows=1, is_state=True),
}


class Engine:
    """One run of an engine on a GPU.

    Attributes:
        gpu: its `fault` is 0 while it computes correctly, and outlasts a restart.
    """

    def __init__(self, cluster, layout, gpu, auditor_class):
        self.gpu = gpu
        self.auditor = auditor_class(AuditMode.STOP, 16, is_enabled=True)
        self.link = self.auditor.link = Link(cluster, self.auditor.engine)
        self.store = HostOps(cluster, gpu.host)
        self._cluster = cluster
        self._layout = layout
        self._size = layout.row_tokens
        groups = {FULL: RowGroup(self._size, False, 0)}
        if layout.window_rows:
            groups[SPARSE] = RowGroup(self._size, True, 0)
        self._grid = RowGrid(groups, 0, {SPARSE: layout.window_rows})
        self._rows = RowStore(self.store, self._grid, dict.fromkeys(groups, 1))
        model = RowModel(1, 1, {SPARSE} if layout.is_state else (), audited_groups=set(groups))
        self._audit = RowAudit(self._grid, model, self.auditor)
        self._saves = RowSaves(self._grid, model, self.auditor)
        self._cached = deque(maxlen=CACHED_PROMPTS)
        """The names and the tags of the rows of full attention."""

    def serve(self, prompt, *, declines_remote=False):
        """Return the tokens that it computed, and the first wrong tag of the KV that it used."""
        if self.auditor.refresh():
            self._cluster.counts["own_caches_dropped"] += 1
            self._cached.clear()
        if self.auditor.must_stop:
            return len(prompt), RIGHT
        self._cluster.writers[self.gpu.fault].add(self.auditor.engine)
        request = SimpleNamespace(
            num_prompt_tokens=len(prompt),
            num_tokens=len(prompt),
            num_computed_tokens=0,
            shared_prefix_boundary=0,
            mm_features=[],
            kv_transfer_params=None,
        )
        state = RequestState(request, 0, 0, len(prompt) - 1, futures.Future(), 0.0)
        lookup = state.lookup = self._look_up(request, prompt)
        found = lookup.found
        tags = self._own_hit(found.names[FULL], state.usable_tokens)
        state.local_tokens = len(tags) * self._size
        saved_tokens = state.found_tokens = found.tokens
        state.loadable_tokens = found.restorable(state.usable_tokens)
        end = self._choose_hit(state)
        if state.load is LoadPhase.AUDITED:
            tags = []
        taint = next(filter(None, tags), RIGHT)
        if end and declines_remote and self._at_home(found) < end:
            state.audit, saved_tokens = None, self._at_home(found)
        elif end > len(tags) * self._size:
            tags, taint = self._load(lookup, tags, end)
        start = len(tags)
        fault = 0 if self.gpu.only_stores else self.gpu.fault
        computed = tag_after(taint, fault)
        tags += [computed] * (len(found.names[FULL]) - start)
        pages = self._compute(state, start * self._size)
        if state.audit:
            self._compare(state, tags, pages)
            if state.audit.has_deleted and not self._layout.window_rows:
                lookup = state.lookup = self._look_up(request, prompt)
                saved_tokens = lookup.found.tokens
        if not state.is_disputed:
            self._save(state, tags, pages, saved_tokens)
        if state.load is not LoadPhase.AUDITED:
            self._cached.append((found.names[FULL], tags))
        return len(prompt) - start * self._size, taint

    def _look_up(self, request, prompt):
        found, ledger = self._rows.find(prompt, KeyExtras()), self.link.ledger
        if ledger.faulty_writers():
            self._rows.add_earlier_windows(found)
        hidden_keys = functools.partial(self._rows.hidden_keys, found)
        blocks, suspects = HitBlocks.of(found.placed(), ledger.epoch, hidden_keys), ()
        if ledger.epoch:
            blocks, unusable, suspects = self.auditor.screen(request, blocks, ledger)
            found.discard_blocks(unusable)
        return Lookup(found, KeyExtras(), 0.0, ledger.epoch, lambda: blocks, suspects)

    def _own_hit(self, names, usable_tokens):
        best = []
        for cached_names, tags in self._cached:
            pairs = enumerate(zip(names[: usable_tokens // self._size], cached_names, strict=False))
            count = max((at + 1 for at, (ours, theirs) in pairs if ours == theirs), default=0)
            has_window = count == len(cached_names) or not self._layout.window_rows
            if has_window and count > len(best):
                best = tags[:count]
        return best

    def _choose_hit(self, state):
        """Return the end of the tokens to load."""
        lookup, auditor = state.lookup, self.auditor
        end = lookup.found.restorable(self._grid.hit_end(state.usable_tokens))
        state.is_disputed = auditor.is_disputed(state)
        would_load = end > state.local_tokens
        if (would_load or (state.is_disputed and end)) and (
            auditor.consider_suspects(state) or auditor.consider_whole(state, end)
        ):
            state.load = LoadPhase.AUDITED
            return 0
        if not would_load or state.is_disputed or lookup.suspects:
            return 0
        state.load = LoadPhase.WANTED
        return self._audit.shorten(state, lookup.found, end)

    def _at_home(self, found):
        blocks = self._cluster.blocks
        return found.tokens_before(lambda block: self.gpu.host not in blocks.get(block.key, ()))

    def _stored_tag(self, found, row):
        version = self._cluster.find(found.first_block(row).key, self.gpu.host)
        return version.tags[row.number - found.run_of(row).first]

    def _load(self, lookup, own_tags, end):
        """Return the tags of full attention up to `end`, and the first wrong one of all groups."""
        self.auditor.observe_load(lookup)
        self.auditor.policy.observe_hit(end - len(own_tags) * self._size)
        found, faulty = lookup.found, self.link.ledger.faulty_writers()
        rows = [Row(FULL, at) for at in range(len(own_tags), end // self._size)]
        window = found.windows.get(end, [])
        for row in (*rows, *window):
            block = found.first_block(row)
            version = self._cluster.find(block.key, self.gpu.host)
            self._cluster.blocks[block.key][self.gpu.host] = version
            is_known = lookup.blocks().writers_of([block])[0] in faulty
            if (
                is_known
                and not self.gpu.fault
                and _differs(version.tags, [RIGHT] * len(version.tags))
            ):
                self._cluster.counts["wrong_rows_of_faulty_writers_loaded"] += 1
        tags = own_tags + [self._stored_tag(found, row) for row in rows]
        inputs = [*tags, *(self._stored_tag(found, row) for row in window)]
        return tags, next(filter(None, inputs), RIGHT)

    def _compute(self, state, start):
        """Return the pages of a prefill from the token `start`. A row's is its number plus 1."""
        state.start_tokens = state.request.num_computed_tokens = start
        state.end_tokens = state.request.num_prompt_tokens
        self._saves.plan_checkpoints(state, start, self._audit.checkpoints(state))
        table = list(range(1, state.end_tokens // self._size + 1))
        freed = max(0, start // self._size - self._layout.window_rows)
        ends = (*state.checkpoints.boundaries, *self._audit.boundaries(state))
        states = {
            (SPARSE, end): end // self._size
            for end in (*ends, self._grid.hit_end(state.usable_tokens))
            if end > start and self._layout.is_state
        }
        return RequestPages([table, [0] * freed + table[freed:]], states, lambda _: False)

    def _compare(self, state, tags, pages):
        audit, found = state.audit, state.lookup.found
        comparisons, distances = self._audit.plan(state, state.lookup, pages, audit), []
        for comparison in comparisons:
            layers = []
            for group in {segment.group for segment in comparison.segments}:
                own = (x for x in comparison.segments if x.group == group)
                rows = [
                    Row(group, page - 1) for x in own for page in x.pages if page != SKIPPED_PAGE
                ]
                stored = [self._stored_tag(found, row) for row in rows]
                layers.append(float(_differs(stored, [tags[row.number] for row in rows])))
            distances.append(layers)
        audit.add({x.part: x.contents for x in comparisons}, distances)
        self.auditor.conclude("", audit)

    def _save(self, state, tags, pages, saved_tokens):
        lookup, found = state.lookup, state.lookup.found
        if not self._layout.window_rows:
            numbers = range(saved_tokens // 128, len(tags))
            for blocks, writer in self.auditor.writers(lookup, numbers):
                for at in blocks:
                    parent = self._key(found, at - 1) if at * 128 % SEGMENT_TOKENS else None
                    self._put(self._key(found, at), tags[at : at + 1], writer, parent=parent)
            return
        for segment in self._saves.plan(state, lookup, pages, state.end_tokens):
            values, size = segment.blocks, segment.block_pages
            for name, page in zip(part_names(values.names, 0), segment.pages[::size], strict=True):
                own = tags[page - 1 : page - 1 + size]
                self._put(key_of(name), own, segment.writer, replaces=values.replaces)

    def _key(self, found, number):
        return self._rows.block_keys(found.names, [Run(FULL, number, 1)])[0]

    def _put(self, key, tags, writer, *, parent=None, replaces=False):
        if self.gpu.fault and self.gpu.only_stores:
            tags = [self.gpu.fault] * len(tags)
        if replaces or self.gpu.host not in self._cluster.blocks.get(key, ()):
            self._cluster.put(key, self.gpu.host, writer, tuple(tags), parent)


def _differs(first, second):
    """As the real distance does, ignore a difference in less than a quarter of the rows."""
    return 4 * sum(a != b for a, b in zip(first, second, strict=True)) >= len(first)
