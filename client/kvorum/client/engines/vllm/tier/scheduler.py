"""The scheduler side of the tier route: answers vLLM's lookups and gives its jobs to movers.

A job moves rows between vLLM's host cache and the cluster. vLLM neither reuses nor reads a job's
rows until it has the result, so every job must have one. The calls of one step are, in order:

1. For each waiting request: `match`; `has` for each row that the host cache lacks; `check_hit`
   and `plan_boundaries` once all rows are there; and `allocated` if it gets pages.
2. `observe_step`; `load` for the rows that `has` found; `observe_copy`; `save` for rows that the
   host cache already had; and `end_step`.
3. After the forward pass: `save` for the rows that the workers have copied; `finished`; `forget`.

vLLM calls `take_results` at least once in between, and `drain` before it empties the host cache.
"""

from __future__ import annotations

import functools
import itertools
import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from kvorum.client import Client, Fingerprint, KeyExtras
from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.engines.shared.keyed import KeyedStore
from kvorum.client.engines.shared.request_contexts import ContextBlocks
from kvorum.client.engines.shared.sources import SourceRun, sources_of
from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.key_layout import describe_keys
from kvorum.client.engines.vllm.losses import LostTokens
from kvorum.client.engines.vllm.planning.actions import BlockKeys, Spans
from kvorum.client.engines.vllm.planning.planner import (
    RETRY_STEPS,
    EngineContext,
    Planner,
)
from kvorum.client.engines.vllm.planning.policies import SAVE_QUEUE_S_MAX
from kvorum.client.engines.vllm.request_state import (
    Audit,
    Contents,
    LoadPhase,
    Lookup,
    Phase,
    RequestState,
    SavePhase,
)
from kvorum.client.engines.vllm.routes import Options
from kvorum.client.engines.vllm.tier.audit import AuditedGroups, TierAudit
from kvorum.client.engines.vllm.tier.host_cache import HIT_SHARE, HostCache
from kvorum.client.engines.vllm.tier.host_keys import HostKeys, PrimaryTier
from kvorum.client.engines.vllm.tier.mover import Move, MoveKind, MoveResult, Movers
from kvorum.client.engines.vllm.tier.packer import Packer, Places, Selection
from kvorum.client.engines.vllm.tier.rows import Row, RowStore, StoredRows, billed_keys
from kvorum.client.lowlevel import access
from kvorum.client.monitoring.metrics import Unloaded
from kvorum.client.types.results import LocatedBlock
from kvorum.core.status.supply import Source

_LOG: Final = logging.getLogger("vllm.kvorum")

_HELD_SHARE_MAX: Final = 0.5
"""Share of the host cache that saves keep even if loads wait for room."""
_LONGER_HIT_WAIT_S: Final = 0.025
"""Least wait for a longer hit than the host cache's. A healthy cluster responds within it."""
_NOT_MOVED: Final = MoveResult(move_id=-1)


class Match(Enum):
    """Whether vLLM can go on with a waiting request."""

    READY = auto()
    """Its hit is decided, and may be empty."""
    RETRY = auto()
    """vLLM must repeat its call in a later step."""


class JobEnd(NamedTuple):
    """The fields of vLLM's `JobResult`. `loaded_keys` are those that a failed load has filled."""

    job_id: int
    is_complete: bool
    loaded_keys: list[bytes] | None = None


@dataclass(slots=True)
class _Job:
    """A job of vLLM.

    Attributes:
        rows: those that Kvorum moves, with their key and slot in the cache.
        sources: where the lookup has found the rows of a load.
        offered: the rows of a save, while it is unknown which of them the cluster lacks.
        selection: what is saved of those.
        resets: the value of `Deletions.resets` when that was decided.
        move_id: the load or save, once it is queued.
        unfinished: the moves that still read or write its rows, including an audit.
        audit: the audit that compares its `parts`, which have these `contents`.
    """

    job: Any
    state: RequestState[StoredRows] | None
    rows: Places = field(default_factory=dict)
    sources: dict[Row, Source] = field(default_factory=dict)
    offered: Places = field(default_factory=dict)
    selection: Selection = field(default_factory=Selection)
    resets: int = 0
    key_count: int = 0
    move_id: int | None = None
    result: MoveResult | None = None
    unfinished: int = 0
    queued_s: float = 0.0
    audit: Audit | None = None
    parts: dict[Part, list[Row]] = field(default_factory=dict)
    contents: dict[Part, Contents] = field(default_factory=dict)


class _RowFinder:
    """The tier route's `HitFinder`."""

    def __init__(self, rows: RowStore, capacity_tokens: int, *, moves_here: bool) -> None:
        self._rows = rows
        self._capacity_tokens = capacity_tokens
        self._moves_here = moves_here

    @property
    def client(self) -> Client:
        return self._rows.store.client

    def find(
        self, tokens: list[int], extras: KeyExtras, budget_s: float | None = None
    ) -> StoredRows:
        return self._rows.find(tokens, extras, budget_s, self._capacity_tokens)

    def extent(self, found: StoredRows, usable_tokens: int) -> tuple[int, int]:
        return min(found.tokens, self._rows.hit_end(usable_tokens)), found.restorable(usable_tokens)

    def deleted_end(self, found: StoredRows) -> int:
        return min(found.deleted_ends, default=0)

    def lost(self, found: StoredRows) -> Sequence[LostTokens]:
        return [found.lost]

    def describe_keys(self, variant: str) -> str:
        return describe_keys(self._rows, variant)

    def list_blocks(self, found: StoredRows, epoch: int) -> HitBlocks:
        hidden_keys = functools.partial(self._rows.hidden_keys, found.names)
        return HitBlocks.of(found.placed(), epoch, hidden_keys)

    def without(self, found: StoredRows, keys: set[bytes]) -> StoredRows:
        found.discard_blocks(keys)
        return found

    def at_home(self, found: StoredRows) -> int:
        meta = access.metadata(self.client)
        return found.tokens_before(lambda block: meta is not None and meta.is_remote(block.nodes))

    def blocks_to_load(self, found: StoredRows, usable_tokens: int) -> Sequence[LocatedBlock]:
        if not self._moves_here:  # each host's mover needs only its own part
            return ()
        return found.blocks_until(found.restorable(min(usable_tokens, self._capacity_tokens)))

    def block_keys(self) -> BlockKeys:
        rows = self._rows
        contexts = ContextBlocks(rows.round_up(1), rows.stored_prefix)
        block_bytes = rows.block_bytes_max()
        return BlockKeys(rows.saved_keys, rows.restored_keys, block_bytes, contexts, last_tokens=1)

    def spans(self) -> Spans | None:
        for index, group in self._rows.groups.items():
            if not group.is_sparse:
                tokens = group.tokens * self._rows.pack_rows[index]
                return Spans(index, tokens, functools.partial(self._rows.pack_keys, index))
        return None


class TierScheduler(Planner[StoredRows]):
    """The transfers of one engine.

    Attributes:
        capacity_tokens: the longest hit that the host cache can hold.
    """

    def __init__(
        self,
        options: Options,
        rows: RowStore,
        engine: EngineContext,
        *,
        primary: PrimaryTier,
        movers: Movers,
        audited_groups: AuditedGroups,
    ) -> None:
        self.capacity_tokens = rows.longest_hit(int(HIT_SHARE * primary.slots))
        finder = _RowFinder(rows, self.capacity_tokens, moves_here=movers.are_local)
        super().__init__(options, finder, engine)
        self._rows = rows
        self._host = HostCache(primary.slots, primary.available)
        self._host_keys = HostKeys(primary, rows)
        self._audit = TierAudit(engine.auditor, rows, self._host_keys, audited_groups)
        self._movers = movers
        self.idle.must_poll = not self._movers.are_local
        if self._movers.are_local:
            access.locate_parts(self.client)
        self._move_ids = itertools.count()
        self._moves: dict[int, _Job] = {}
        self._jobs: list[_Job] = []
        self._unallocated: list[Any] = []
        """Loads whose promised rows vLLM's own copies have taken for now."""
        self._loaded: dict[str, dict[Row, Source]] = {}
        self._boundaries: dict[str, list[int]] = {}
        """For each request in its prefill: where vLLM is still to keep a window or state."""
        self._admitted: dict[str, RequestState[StoredRows]] = {}
        """The requests whose whole prompt is to be saved."""
        self._ended: list[RequestState[StoredRows]] = []
        """Finished requests whose saves wait for their lookup."""
        self._held_rows = 0
        self._packer = Packer(rows, self._host_keys)

    def match(self, request: Request, local_tokens: int) -> Match:
        """Decide up to which token `has` finds rows."""
        if (state := self.prepare_match(request, local_tokens)) is None:
            return Match.RETRY
        state.hit_tokens = 0
        if not self.lookups.is_needed(state, request.num_tokens - 1):
            return Match.READY
        if self._prefers_host_cache(state):
            state.unloaded = Unloaded.LOOKUP_LATE
        elif self.lookups.is_waiting(state):
            return Match.RETRY
        may_load = self.load_policy.allows(state)
        if may_load and self.starts_whole_audit(state, self._rows.round_up(state.loadable_tokens)):
            return Match.RETRY
        end = self._choose_hit(state) if may_load else 0
        return self._offer_hit(state, end) if end > local_tokens else Match.READY

    def _is_loading(self, state: RequestState[StoredRows]) -> bool:
        self._end_moves()
        loads = (running for running in self._moves.values() if running.job.is_promotion)
        return any(running.state is state for running in loads)

    def may_use_host_cache(self, request_id: str) -> bool:
        """Return whether vLLM may copy a request's KV from and to the host cache."""
        state = self.states.get(request_id)
        if state is None or state.load is LoadPhase.REMOTE or self.lookups.is_suspended:
            return False
        return self.provenance.is_known(state)

    def copyable_tokens(self, request_id: str) -> int:
        """Return the leading tokens of a request that may enter the host cache.

        Its pages have them once its steps have succeeded.
        """
        state = self.states[request_id]
        if state.preemptions != state.request.num_preemptions:
            return 0
        # An audit compares rows of the host cache, and only for tokens that the cluster has.
        allowed = max(state.save_tokens_max, state.audit.end if state.audit else 0)
        return min(state.end_tokens, allowed)

    def settled_ends(self, request_id: str) -> dict[int, range]:
        """Return, by group, the ends of the rows of a hit that both caches are known to have."""
        state = self.states[request_id]
        if state.lookup is None or state.start_tokens is None:
            return {}
        found, first = state.lookup.found, state.local_tokens + 1
        return {
            index: range(first, min(state.start_tokens, found.packed(index) * group.tokens) + 1)
            for index, group in self._rows.groups.items()
        }

    def refuse(self, request_id: str) -> None:
        """Record that a request's KV is not finite."""
        if state := self.states.get(request_id):
            state.is_finite = False

    def observe_offer(self, keys: Iterable[bytes], context: Any) -> None:
        """Record the rows that the host cache already has. vLLM saves those, not the new pages."""
        state = self.states[context.req_id]
        if not self.deletions.needs_reuse(state):
            return
        for key in keys:
            end = context.get_offload_key_position(key) or 0
            if end > state.reused_tokens and self._host_keys.primary.has(key, context.req_id):
                state.reused_tokens = end

    def observe_copy(self, request_id: str, keys: Iterable[bytes]) -> None:
        """Record that vLLM fills these rows from a request's pages."""
        state = self.states[request_id]
        if (
            state.audit
            and state.start_tokens is not None
            and state.start_tokens <= state.audit.start
        ):
            state.audit.copied.update(keys)

    def check_hit(self, request: Request, computed_tokens: int) -> Match:
        """Make a request wait if vLLM has shortened its hit for lack of room."""
        state = self.state(request)
        if computed_tokens >= state.hit_tokens:
            return Match.READY
        rows = self._rows.count(state.local_tokens, state.hit_tokens)
        if self._host.available() >= rows:
            return Match.READY
        state.unloaded = Unloaded.HOST_CACHE
        should_wait = self._host.should_wait(request.request_id, rows, time.monotonic())
        return Match.RETRY if should_wait else Match.READY

    def has(self, key: bytes, context: Any) -> bool:
        """Return whether vLLM should load a row from the cluster."""
        state, row = self.states.get(context.req_id), self._row(key, context)
        if state is None or state.lookup is None or row is None or not state.hit_tokens:
            return False
        group = self._rows.groups[row.group]
        is_needed = (row.number - group.extra_rows) * group.tokens < state.hit_tokens
        return is_needed and row in state.lookup.found

    def plan_boundaries(self, request: Request, computed_tokens: int, *, adds_last: bool) -> None:
        """Choose where else vLLM keeps a window or state, which a later hit needs at its end.

        With `adds_last`, vLLM must also be told where the prompt's longest hit ends.
        """
        state = self.state(request)
        if state.lookup is None:
            return
        found = state.lookup.found

        def is_missing(end: int) -> bool:
            return computed_tokens <= end < request.num_tokens and found.restorable(end) < end

        # vLLM has set its own where its cached prompts diverge. One step can keep only one.
        pins = sorted(self._rows.hit_end(pin.pin_tokens or 0) for pin in state.params.pins)
        shared = [
            end for end in (*pins, self._common_end(found, computed_tokens)) if is_missing(end)
        ]
        first = next((end for end in shared if end > computed_tokens), 0)
        ends = {max(first, request.shared_prefix_boundary)}
        if is_missing(self.capacity_tokens):
            ends.add(self.capacity_tokens)
        if not shared and max(ends) <= computed_tokens:
            ends.add(self._audit.boundary(state, found))
        if audited := self._audit.suspect_boundaries(state, found):
            ends = set(audited)
        if adds_last:
            ends.add(self._rows.hit_end(request.num_prompt_tokens - 1))
        if state.save_tokens_max < request.num_prompt_tokens and not state.audit:
            ends = {end for end in ends if end < state.save_tokens_max}
            if is_missing(last := self._rows.hit_end(state.save_tokens_max)):
                ends.add(last)
        later = sorted(end for end in ends if end > computed_tokens)
        # The window of vLLM's own hit is still in its pages, even if the cluster has lost it.
        boundaries = self._boundaries[request.request_id] = later or shared[:1]
        self._packer.expect_hits(request.request_id, [*shared, *boundaries])
        if boundaries:
            request.shared_prefix_boundary = boundaries[0]

    def ends_a_hit(self, key: bytes, context: Any) -> bool:
        """Return whether a row is in the window at the end of its prompt or at a boundary."""
        state, row = self.states.get(context.req_id), self._row(key, context)
        if state is None or row is None:
            return True
        ends = (
            self._rows.hit_end(state.request.num_prompt_tokens - 1),
            state.request.shared_prefix_boundary,
            *self._boundaries.get(context.req_id, ()),
        )
        return any(self._rows.needs(row, end) for end in ends)

    def lacks_first_state(self, request_id: str) -> int:
        """Return where a request starts in this step, if the cluster has all but the state."""
        state = self.states[request_id]
        start = state.request.num_computed_tokens
        if state.lookup is None or start != state.start_tokens:
            return 0
        found = state.lookup.found
        return start if found.restorable(start) < start == self._common_end(found, start) else 0

    def _common_end(self, found: StoredRows, computed_tokens: int) -> int:
        """Return where a prompt leaves the stored ones. A lookup shows that only to a pack."""
        is_in_next_pack = self._rows.pack_start(computed_tokens) == found.tokens
        if is_in_next_pack and found.restorable(found.tokens) < found.tokens:
            return computed_tokens
        return found.tokens

    def end_step(self, output: Any) -> None:
        """Act on a step for which vLLM has planned its copies."""
        for request_id, tokens in output.num_scheduled_tokens.items():
            state = self.states[request_id]
            request = state.request
            end = request.num_computed_tokens + tokens
            if later := [at for at in self._boundaries.pop(request_id, ()) if at > end]:
                self._boundaries[request_id] = later
                request.shared_prefix_boundary = later[0]
            if self.save_policy.allows(state) and state.lookup is not None:
                # To count the rows that vLLM never offers, because the host cache is full.
                saved_end = min(end, request.num_prompt_tokens - 1, state.save_tokens_max)
                state.complete_tokens = self._rows.hit_end(saved_end)
        jobs, self._unallocated = self._unallocated, []
        for job in jobs:
            self.load(job)
        self._give_up_loads(output.total_num_scheduled_tokens)
        self._host.end_step()
        if any(not running.unfinished for running in self._jobs):
            self.idle.stay_awake()  # vLLM has yet to take their results
        if self._host.wanted_rows or self.is_paused():
            self._drop_saves()

    def allocated(self, request: Request, external_tokens: int) -> None:
        """Record which of a request's `external_tokens` came from the cluster."""
        state = self.record_pages(request, external_tokens)
        self._host.release(request.request_id, time.monotonic())
        state.sources = [SourceRun(0, Source.MEMORY)]  # the host cache has what was not loaded
        if loaded := self._loaded.pop(request.request_id, None):
            groups = self._rows.groups
            runs = sorted(
                SourceRun(number * groups[at].tokens, source)
                for (at, number), source in loaded.items()
                if not groups[at].is_sparse
            )
            # A window or state alone stands for all tokens before it.
            runs = runs or [SourceRun(0, next(iter(loaded.values())))]
            state.sources += runs
            start = max(state.local_tokens, runs[0].start)
            billed = billed_keys(groups, state.lookup.found.names) if state.lookup else ()
            self.meter.record_load(state, start, state.local_tokens + external_tokens, billed)

    def load(self, job: Any) -> None:
        """Start fetching a job's rows, or else retry in each step until there is room."""
        request_id, needed = job.req_context.req_id, releases.unallocated_rows(job)
        if needed > self._host.available() and self._host.should_wait(
            request_id, needed, time.monotonic()
        ):
            self._unallocated.append(job)
            return
        running = self._accept(job) if releases.allocate_rows(job) else _Job(job, None)
        self._jobs.append(running)
        self._host.loading_rows += len(running.rows)
        state, rows = running.state, list(running.rows)
        if state is None and request_id in self.states:
            self.states[request_id].unloaded = Unloaded.HOST_CACHE
        if state is None or state.lookup is None or state.lookup.suspects or not rows:
            return
        found = state.lookup.found
        known = [row for row in rows if row in found]  # a later lookup may lack some
        blocks = state.prefetch.as_found([*map(found.first_block, known)])
        sources = sources_of(self.client, blocks)
        running.sources = dict(zip(known, sources, strict=True))
        timeout_s = self.load_policy.start_load(state, job.job_id, len(rows) * self._rows.row_bytes)
        running.move_id = self._move(running, MoveKind.LOAD, rows, state.lookup, timeout_s)

    def save(self, job: Any) -> None:
        """Start storing those of a job's rows that the cluster lacks, if they are admitted."""
        running = self._accept(job)
        self._jobs.append(running)
        state = running.state
        if state is None or not self.provenance.is_known(state):
            running.rows = {}
            return
        self._start_audit(running, state)
        end_max = state.save_tokens_max  # an audit may have copied rows beyond it
        rows, running.rows = running.rows, {}
        running.offered = {row: rows[row] for row in rows if self._rows.end_of(row) <= end_max}
        self._start_saves()

    def _start_saves(self, *, may_wait: bool = True) -> None:
        """Decide on the offered rows, in order, once their request's lookup has ended."""
        may_wait = may_wait and not self._host.wanted_rows
        for running in self._jobs:
            state = running.state
            if state is None or not running.offered:
                continue
            if not (may_wait and self.lookups.is_expected(state)):
                self._start_save(running, state)

    def _start_save(self, running: _Job, state: RequestState[StoredRows]) -> None:
        offered, running.offered = running.offered, {}
        lookup = self.lookups.poll(state)
        if not (self.save_policy.allows(state) and (lookup or state.pending)):
            return
        end = max(map(self._rows.end_of, offered), default=0)
        if lookup and self.provenance.is_known(state):
            self.deletions.check_reuse(state, lookup, end, time.monotonic())
        if not self.provenance.is_known(state):  # as after a removal while its lookup ran
            return
        rows = offered
        if lookup:
            running.selection = self._packer.select(state, lookup, offered, running.job.req_context)
            rows = running.selection.rows
        if rows and lookup and self.refuses_owner(state, lookup):
            self.token_report.count_unerasable(self._tokens_in(rows))
            rows = {}
        is_saving = state.save is SavePhase.SAVING
        is_admitted = rows and lookup and is_saving and self._admits(state, len(rows), end)
        state.saved_tokens = max(state.saved_tokens, end)
        if not rows:
            return
        if not (is_admitted and lookup):
            state.stop_saving()  # vLLM offers a row once, and later rows need the earlier ones
            self.token_report.count_unsaved(self._tokens_in(rows))
            return
        running.rows = rows
        running.resets = self.deletions.resets
        self._held_rows += len(rows)
        self._packer.start(running.selection)
        running.move_id = self._move(running, MoveKind.SAVE, rows, lookup, SAVE_QUEUE_S_MAX)

    def take_results(self) -> Iterator[JobEnd]:
        """Yield the results of the jobs that have ended."""
        self._start_saves()
        ended, self._ended = self._ended, []
        for state in ended:
            self.release_state(state)
        self._end_moves()
        jobs, self._jobs = self._jobs, []
        for running in jobs:
            if running.offered or running.unfinished:
                self._jobs.append(running)
            elif running.job.is_promotion:
                yield self._end_load(running)
            else:
                yield self._end_save(running)

    def drain(self) -> None:
        """Wait for the jobs that have started, and for a few more saves."""
        self._start_saves(may_wait=False)
        self._drop_saves()
        self._packer.release_all()
        self._jobs += [_Job(job, None) for job in self._unallocated]
        self._unallocated = []
        self._movers.drain()

    def forget(self, request_id: str) -> None:
        """Drop the state of a request that will start no further transfer."""
        super().forget(request_id)
        self._loaded.pop(request_id, None)
        self._boundaries.pop(request_id, None)
        self._host.release(request_id, time.monotonic())

    def connect(self, fingerprint: Fingerprint) -> None:
        """Replace the client."""
        self._rows.store = KeyedStore(self.options, fingerprint, self._rows.store.tokens_per_key)
        if self._movers.are_local:
            access.locate_parts(self.client)
        self._movers.use(self._rows)

    def close(self) -> None:
        """Drop queued loads, finish the saves and close the client."""
        self._start_saves(may_wait=False)
        self._movers.close()
        list(self.take_results())
        super().close()

    def release_state(self, state: RequestState[StoredRows]) -> None:
        """Wait until the request's offered rows have been saved or skipped."""
        waiting = {running.job.req_context.req_id for running in self._jobs if running.offered}
        if state.request.request_id in waiting:
            self._ended.append(state)
            return
        self._admitted.pop(state.request.request_id, None)
        self._packer.forget(state.request.request_id)
        if (audit := state.audit) and audit.blocks:  # its last rows were never offered
            state.audit = None
            audit.has_gaps = True
            self.end_audit(state, audit)
        super().release_state(state)

    def drop_lookups(self) -> None:
        """Also drop the saves that have not started."""
        super().drop_lookups()
        self._loaded.clear()
        self._packer.forget_saves()
        self._packer.release_all()
        for running in self._jobs:
            running.offered = {}

    def has_transfers(self) -> bool:
        """Return whether any move is running."""
        return bool(self._moves)

    def _prefers_host_cache(self, state: RequestState[StoredRows]) -> bool:
        """Return whether to use a hit in the host cache, although the lookup has not ended.

        The request waits no longer than it takes to compute what the cluster could add.
        """
        request = state.request
        # The boundaries of pins depend on the lookup.
        if self.lookups.poll(state) or state.pending is None or state.params.pins:
            return False
        if not self.may_use_host_cache(request.request_id):
            return False
        end_max = self._rows.hit_end(request.num_tokens - 1)
        end = self._host_keys.cached_end(request, state.local_tokens, end_max)
        if end >= end_max:
            return end > 0
        prefill_s = self.load_policy.break_even.prefill_s(end_max - end)
        if not end or prefill_s is None:
            return False
        return time.monotonic() > state.pending_since_s + max(_LONGER_HIT_WAIT_S, prefill_s)

    def _choose_hit(self, state: RequestState[StoredRows]) -> int:
        """Return the end of the tokens to load."""
        if state.lookup is None:
            return 0
        tokens_max = min(state.request.num_tokens - 1, state.local_tokens + self.capacity_tokens)
        if state.lookup.found.restorable(tokens_max) < state.loadable_tokens:
            state.unloaded = Unloaded.HOST_CACHE
        allowed = state.local_tokens + state.limits.load_tokens
        allowed -= allowed % self._rows.round_up(1)
        end = state.lookup.found.restorable(min(tokens_max, allowed))
        tokens = end - state.local_tokens
        if tokens <= 0 or not self.load_policy.should_load(state, tokens):
            return 0
        return self._audit.shorten(state, state.lookup.found, end)

    def _offer_hit(self, state: RequestState[StoredRows], end: int) -> Match:
        """Offer a hit up to `end`, once the host cache has room for it."""
        request, rows = state.request, self._rows.count(state.local_tokens, end)
        if not self._host.promise(request.request_id, rows):
            if self._host.should_wait(request.request_id, rows, time.monotonic()):
                return Match.RETRY
            state.unloaded = Unloaded.HOST_CACHE
        state.hit_tokens = end
        # vLLM would look up every row again in each step, only to find that they are on their way.
        return Match.RETRY if self._is_loading(state) else Match.READY

    def _start_audit(self, running: _Job, state: RequestState[StoredRows]) -> None:
        audit, lookup = state.audit, state.lookup
        if audit is None or lookup is None or not audit.copied:
            return
        running.parts = self._audit.select(audit, lookup, running.rows)
        running.contents = self._audit.contents(lookup.found, running.parts)
        if rows := [row for part in running.parts.values() for row in part]:
            running.audit = audit
            audit.running += 1
            if audit.end in map(self._rows.end_of, rows):
                state.audit = None
            self._move(running, MoveKind.AUDIT, rows, lookup, SAVE_QUEUE_S_MAX)

    def end_audit(self, state: RequestState[StoredRows], audit: Audit) -> None:
        """Wait for the last of its comparisons: vLLM offers a long prompt in several jobs."""
        if state.audit is None and not audit.running:
            super().end_audit(state, audit)

    def _give_up_loads(self, step_tokens: int) -> None:
        late = set(self.load_policy.queue.step(time.monotonic(), step_tokens))
        for running in self._jobs if late else ():
            if running.job.job_id in late:
                self._cancel(running)

    def _admits(self, state: RequestState[StoredRows], rows: int, end: int) -> bool:
        """Decide once for a whole prompt, and then for each save of generated tokens."""
        request_id = state.request.request_id
        if self._admitted.get(request_id) is state and end <= state.request.num_prompt_tokens:
            return True
        size = min(max(rows, self._rows_to_come(state)), HIT_SHARE * self._host.slots)
        backlog = self._held_rows + sum(map(self._rows_to_come, self._admitted.values()))
        # A load that waits must get its turn once the saves before it have ended.
        room = HIT_SHARE * self._host.slots - self._host.wanted_rows
        has_room = not self._host.wanted_rows and backlog + size <= room - self._host.promised_rows
        limit = min(_HELD_SHARE_MAX * self._host.slots, room)
        if has_room or self.save_policy.admission.admits(size, backlog, limit):
            self._admitted[request_id] = state
            return True
        return False

    def _rows_to_come(self, state: RequestState[StoredRows]) -> int:
        """Return the rows of a prompt that vLLM has not offered yet."""
        end = self._rows.hit_end(min(state.request.num_prompt_tokens, state.save_tokens_max))
        is_saving = state.save is SavePhase.SAVING and state.saved_tokens < end
        return self._rows.count(state.saved_tokens, end) if is_saving else 0

    def _drop_saves(self) -> None:
        """Cancel the newest prompts' saves, as far as they exceed what may delay others."""
        by_request: dict[str, list[_Job]] = {}
        for running in self._jobs:
            if running.rows and not running.job.is_promotion:
                by_request.setdefault(running.job.req_context.req_id, []).append(running)
        prompts = list(by_request.values())
        sizes = [sum(len(running.rows) for running in jobs) for jobs in prompts]
        kept = self.save_policy.admission.count_admitted(sizes, _HELD_SHARE_MAX * self._host.slots)
        for jobs in prompts[kept:]:
            for running in jobs:
                self._cancel(running)

    def cancel_saves(self) -> None:
        """Give up all saves that have not started."""
        for running in self._jobs:
            if not running.job.is_promotion:
                self._cancel(running)

    def saving_requests(self) -> set[str]:
        """Return the ids of the requests that have jobs, or can still get one."""
        return {*self.states, *(running.job.req_context.req_id for running in self._jobs)}

    def _row(self, key: bytes, context: Any) -> Row | None:
        """Return the row with vLLM's key; None if it must not be loaded or saved."""
        state = self.states.get(context.req_id)
        if state is None or state.origin is None:  # its hashes may be those of another adapter
            return None
        return self._host_keys.row(state.request, key, context)

    def _accept(self, job: Any) -> _Job:
        context, slots = job.req_context, zip(job.keys, job.chunk_ids.tolist(), strict=True)
        rows = {row: (key, slot) for key, slot in slots if (row := self._row(key, context))}
        return _Job(job, self.states.get(context.req_id), rows, key_count=len(job.keys))

    def _move(
        self,
        running: _Job,
        kind: MoveKind,
        rows: Iterable[Row],
        lookup: Lookup[StoredRows],
        timeout_s: float,
    ) -> int:
        """Queue a move of some of a job's rows, and return its id."""
        slots, names, prompt = {row: running.rows[row][1] for row in rows}, lookup.found.names, None
        has_generated = any(number >= len(names[group]) for group, number in slots)
        if has_generated and running.state is not None:
            prompt = running.state.request.all_token_ids[:], lookup.extras
        move_id = next(self._move_ids)
        self._moves[move_id] = running
        running.unfinished += 1
        running.queued_s = time.monotonic()
        move = Move(move_id, kind, slots, names, timeout_s, prompt)
        if kind is MoveKind.AUDIT:
            move = move._replace(parts=list(running.parts.values()))
        elif kind is MoveKind.SAVE:
            writer = self._writer(running.selection, lookup)
            move = move._replace(
                writer=writer,
                owners=lookup.owners,
                tails=running.selection.tails,
                keeps_packs=self.auditor.marks_replacements(lookup),
            )
        self._movers.start(move)
        if not self._movers.are_local:
            self.idle.stay_awake()  # a step takes it to the workers
        return move_id

    def _writer(self, selection: Selection, lookup: Lookup[StoredRows]) -> str | None:
        """Return no name for packs of an earlier release's rows, so that audits blame no engine."""
        packs = [run for run in selection.runs if run.size > 1]
        if packs and all(pack.last in lookup.found for pack in packs):
            return None
        return self.auditor.writer(lookup.epoch)

    def _cancel(self, running: _Job) -> None:
        if running.move_id is not None:
            self._movers.cancel(running.move_id)

    def _end_moves(self) -> None:
        for result in self._movers.take_results():
            self.idle.stay_awake(RETRY_STEPS)
            self._end_move(result)

    def _end_move(self, result: MoveResult) -> None:
        running = self._moves.pop(result.move_id)
        running.unfinished -= 1
        if (state := running.state) is None:
            return
        if running.audit and result.move_id != running.move_id:
            running.audit.add(running.contents, result.distances)
            running.audit.running -= 1
            self.end_audit(state, running.audit)
            return
        running.result = result
        if result.running_s:
            name = "load" if running.job.is_promotion else "save"
            ended_s, moved = running.queued_s + result.seconds, len(result.rows)
            values = {"bytes": moved * self._rows.row_bytes, "ok": moved == len(running.rows)}
            self.tracer.span(name, state.request, ended_s - result.running_s, ended_s, **values)

    def _end_load(self, running: _Job) -> JobEnd:
        job, state, result = running.job, running.state, running.result or _NOT_MOVED
        moved = result.rows
        self._host.loading_rows -= len(running.rows)
        self.load_policy.queue.remove(job.job_id, len(moved) / max(1, running.key_count))
        if moved:
            self._host.progress_s = time.monotonic()
        if state is not None and result.is_given_up:
            state.give_up_load()
            self.token_report.warn_given_up(state)
        elif state is not None and state.lookup is not None:
            if running.result:
                self.load_policy.end_load(state, result.seconds, len(moved), len(running.rows))
            for row in running.rows.keys() - moved:  # or vLLM would load it again
                state.lookup.found.discard(row)
            if moved and state.phase is Phase.WAITING and job.req_context.req_id in self.states:
                sources = {row: running.sources.get(row, Source.REMOTE) for row in moved}
                self._loaded.setdefault(job.req_context.req_id, {}).update(sources)
        if len(moved) == running.key_count:
            return JobEnd(job.job_id, True)
        if not result.is_given_up:
            _LOG.warning("Kvorum load incomplete, recomputing: request=%s", job.req_context.req_id)
        return JobEnd(job.job_id, False, [running.rows[row][0] for row in moved] or None)

    def _end_save(self, running: _Job) -> JobEnd:
        result = running.result or _NOT_MOVED
        is_stored = len(result.rows) == len(running.rows)
        stored_s = None
        if running.rows:
            seconds = result.running_s / self.options.transfer_threads
            self.save_policy.admission.observe(len(result.rows), seconds)
            self._held_rows -= len(running.rows)
            stored_s = running.queued_s + result.seconds if is_stored else 0.0
        state = running.state
        if running.rows and state and state.lookup and not result.is_given_up:
            start = min(map(state.lookup.found.start_of, running.rows))
            self.deletions.end_save(state, state.lookup.extras, start, running.resets)
        self._packer.end(running.selection, stored_s)
        if not is_stored and state is not None:
            state.stop_saving()
            self.token_report.count_unsaved(self._tokens_in(running.rows))
        return JobEnd(running.job.job_id, is_stored)

    def _tokens_in(self, rows: Mapping[Row, object]) -> int:
        """Count the tokens of the group with the most."""
        groups = self._rows.groups.items()
        return max(sum(group.tokens for row in rows if row.group == at) for at, group in groups)
