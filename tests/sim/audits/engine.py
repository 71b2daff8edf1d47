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
from kvorum.client.engines.vllm.formats.row_audit import AuditedGroups, TierAudit
from kvorum.client.engines.vllm.formats.row_store import Row, RowGroup, RowStore, Run
from kvorum.client.engines.vllm.request_state import LoadPhase, Lookup, RequestState
from tests.sim.audits.cluster import RIGHT, SEGMENT_TOKENS, HostStore, Link, tag_after

FULL, SPARSE = 0, 1
CACHED_PROMPTS = 3


class Layout(NamedTuple):
    """How a route stores a model's KV: the tokens of a row, and the rows of a window."""

    row_tokens: int
    window_rows: int = 0
    is_state: bool = False


LAYOUTS = {
    "direct": Layout(128),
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
        self.store = HostStore(cluster, gpu.host)
        self._cluster = cluster
        self._layout = layout
        self._size = layout.row_tokens
        groups = {FULL: RowGroup(self._size, False, 0)}
        if layout.window_rows:
            groups[SPARSE] = RowGroup(self._size, True, 0)
        self._rows = RowStore(self.store, groups, 1, 0, {SPARSE: layout.window_rows})
        states = {SPARSE} if layout.is_state else set()
        keys = SimpleNamespace(is_cached=lambda *_: False)
        audited = AuditedGroups(set(groups) - states, states)
        self._audit = TierAudit(self.auditor, self._rows, keys, audited)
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
            num_prompt_tokens=len(prompt), mm_features=[], kv_transfer_params=None
        )
        state = RequestState(request, 0, 0, len(prompt) - 1, futures.Future(), 0.0)
        lookup = state.lookup = self._look_up(request, prompt)
        found = lookup.found
        tags = self._own_hit(found.names[FULL], state.usable_tokens)
        state.local_tokens = len(tags) * self._size
        saved_tokens = found.tokens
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
        kept = self._kept_rows(state, start * self._size)
        if state.audit:
            self._compare(state, tags, kept, start)
            if state.audit.has_deleted and not self._layout.window_rows:
                lookup = self._look_up(request, prompt)
                saved_tokens = lookup.found.tokens
        if not state.is_disputed:
            self._save(lookup, tags, kept, saved_tokens)
        if state.load is not LoadPhase.AUDITED:
            self._cached.append((found.names[FULL], tags))
        return len(prompt) - start * self._size, taint

    def _look_up(self, request, prompt):
        found, ledger = self._rows.find(prompt, KeyExtras()), self.link.ledger
        hidden_keys = functools.partial(self._rows.hidden_keys, found.names)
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
        end = lookup.found.restorable(self._rows.hit_end(state.usable_tokens))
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
        return version.tags[row.number - self._rows.run_of(found.names, row).first]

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

    def _kept_rows(self, state, start):
        """Return the windows that vLLM offers: at the prompt's end, and at one more position."""
        if not self._layout.window_rows:
            return []
        found = state.lookup.found
        is_shared = start < found.tokens and found.restorable(found.tokens) < found.tokens
        boundary = found.tokens if is_shared else self._audit.boundary(state, found)
        boundary = next(iter(self._audit.suspect_boundaries(state, found)), boundary)
        ends = {boundary, self._rows.hit_end(state.usable_tokens)}
        rows = (Row(SPARSE, at) for at in range(start // self._size, len(found.names[SPARSE])))
        return [row for row in rows if any(self._rows.needs(row, end) for end in ends)]

    def _compare(self, state, tags, kept, start):
        audit, found = state.audit, state.lookup.found
        rows = [*(Row(FULL, at) for at in range(start, len(tags))), *kept]
        audit.copied = set(rows)
        parts = self._audit.select(audit, state.lookup, {row: (row, 0) for row in rows})
        distances = []
        for part in parts.values():
            layers = []
            for group in {row.group for row in part}:
                some = [row for row in part if row.group == group]
                stored = [self._stored_tag(found, row) for row in some]
                layers.append(float(_differs(stored, [tags[row.number] for row in some])))
            distances.append(layers)
        audit.add(self._audit.contents(found, parts), distances)
        self.auditor.conclude("", audit)

    def _save(self, lookup, tags, kept, saved_tokens):
        found, size = lookup.found, self._rows.pack_rows[FULL]
        if not self._layout.window_rows:
            for blocks, writer in self.auditor.writers(
                lookup, range(saved_tokens // 128, len(tags))
            ):
                for at in blocks:
                    has_parent = at * 128 % SEGMENT_TOKENS
                    parent = self._key(found, Run(FULL, at - 1, 1)) if has_parent else None
                    run = Run(FULL, at, 1)
                    if self.gpu.host not in self._cluster.blocks.get(self._key(found, run), ()):
                        self._put(found, run, writer, tags, parent)
            return
        firsts = range(found.packed(FULL) // size * size, len(tags) - size + 1, size)
        runs = [Run(FULL, first, size) for first in firsts]
        if self.auditor.marks_replacements(lookup):
            runs = [run for run in runs if self._key(found, run) not in self._cluster.blocks]
        tails = {row for end in self._ends_of(kept) for row in self._rows.tail(end)}
        runs += [Run(*row, 1) for row in (*sorted(tails), *kept) if row not in found]
        for run in runs:
            self._put(found, run, self.auditor.writer(lookup.epoch), tags)

    def _ends_of(self, kept):
        return [self._rows.end_of(row) for row in kept if Row(SPARSE, row.number + 1) not in kept]

    def _key(self, found, run):
        return self._rows._block_keys(found.names, [run])[0]

    def _put(self, found, run, writer, tags, parent=None):
        stored = tuple(tags[run.first : run.first + run.size])
        if self.gpu.fault and self.gpu.only_stores:
            stored = (self.gpu.fault,) * run.size
        self._cluster.put(self._key(found, run), self.gpu.host, writer, stored, parent)


def _differs(first, second):
    """As the real distance does, ignore a difference in less than a quarter of the rows."""
    return 4 * sum(a != b for a, b in zip(first, second, strict=True)) >= len(first)
