"""The scheduler side: plans the loads and saves, whose segments the `StoredFormat` chooses.

In each step vLLM calls `match` and `allocated` for the requests that it admits, then `plan`, and
after the forward pass `apply` and `finished`. The next step may be planned before those two.

A save is planned with the step that completes its pages, but sent only once the scheduler has that
step's output: with the next step, or by `send_saves` if none may follow.

A save takes a reference to its pages in vLLM's block pool until every worker has read them, so
finishing, preempting or aborting the request cannot overwrite them. That costs nothing until other
requests need those pages, so every save is queued, and only then are the newest dropped.
"""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvorum.client import Fingerprint, KeyExtras
from kvorum.client.engines.shared.audit.kv_distance import merge_ranks
from kvorum.client.engines.shared.load_queue import BYTES_PER_S_MIN
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.engine.ranks import Position
from kvorum.client.engines.vllm.messages.handshake import Session
from kvorum.client.engines.vllm.messages.transfers import (
    Load,
    LoadResult,
    Results,
    Save,
    SaveResult,
    Segment,
    Transfers,
    pages_of,
)
from kvorum.client.engines.vllm.options import Options
from kvorum.client.engines.vllm.planning.planner import EngineContext, Planner
from kvorum.client.engines.vllm.planning.stored_format import (
    Comparison,
    LoadPlan,
    RequestPages,
    StoredFormat,
    Tables,
)
from kvorum.client.engines.vllm.request_state import (
    Audit,
    Found,
    LoadPhase,
    Lookup,
    Phase,
    RequestState,
    SavePhase,
)
from kvorum.client.engines.vllm.worker.worker import finish_saves, start_saves
from kvorum.client.lowlevel import access
from kvorum.client.monitoring.metrics import Unloaded

_SAVE_BASE_S: Final = 10.0
_HELD_SHARE_MAX: Final = 0.25
"""Share of vLLM's pages that saves keep even if requests wait, so that a full engine saves too."""


class PageSize(NamedTuple):
    """The tokens of one KV cache group's page, and the most bytes that a worker has of it."""

    tokens: int
    size_bytes: int


@dataclass(slots=True)
class _RunningLoad:
    """A load of `pages` until its request runs. `keys` are its `StoredFormat.shared_keys`."""

    plan: LoadPlan
    pages: int
    keys: frozenset[bytes]
    results: list[LoadResult] = field(default_factory=list)
    started_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _RunningSave:
    """A save or an audit from the token `start` on, and the `Deletions.resets` of its plan."""

    state: RequestState[Any]
    segments: Sequence[Segment]
    pages: list[Any]
    extras: KeyExtras
    start: int
    resets: int
    audit: Audit | None = None
    comparisons: Sequence[Comparison] = ()
    holds_pages: bool = True
    is_dropped: bool = False
    results: list[SaveResult] = field(default_factory=list)
    started_s: float = field(default_factory=time.monotonic)


class Scheduler(Planner[Found]):
    """Plans the transfers of one engine.

    `page_sizes` has the KV cache groups that are stored. `shares_pages` says whether vLLM's prefix
    cache gives loaded pages to other requests.
    """

    finder: StoredFormat[Found]

    def __init__(  # noqa: PLR0913  # keyword-only
        self,
        options: Options,
        session: Session,
        engine: EngineContext,
        stored_format: StoredFormat[Found],
        *,
        pool: Any,
        page_sizes: Mapping[int, PageSize],
        workers: int,
        shares_pages: bool = True,
    ) -> None:
        super().__init__(options, stored_format, engine)
        self._shares_pages = shares_pages
        self._session = session._replace(wake_address=self.idle.address)
        self.has_sent_session = False
        self._buffer_reasons: dict[Position, str] = {}
        self._pool = pool
        self._page_sizes = page_sizes
        self._workers = workers
        self._new_loads: list[Load] = []
        self._aborted_loads: list[str] = []
        self._cancelled_saves: list[int] = []
        self._loads: dict[str, _RunningLoad] = {}
        self._has_deferred_load = False
        """Whether one waits for room in this step. Later ones must not keep it waiting."""
        self._saves: dict[int, _RunningSave] = {}
        self._unsent: dict[int, tuple[int, Save]] = {}
        """By id, the saves that the workers lack, each after the number of its step."""
        self._last_sent_id = -1
        self._save_ids = itertools.count()
        self._held_pages = 0
        self._saved_pages: dict[int, tuple[object, float]] = {}
        """For the last page of each saved block: vLLM's hash of it, and when the save ended."""

    def match(self, request: Request, local_tokens: int) -> int | None:
        """Return how many tokens after `local_tokens` to load; None to be asked again."""
        self._loads.pop(request.request_id, None)  # it is asked again if nothing has arrived
        if (state := self.prepare_match(request, local_tokens)) is None:
            return None
        if (end := self._hit_end(state)) is None:
            return None
        end = max(end, local_tokens)
        self.finder.plan_checkpoints(state, end, may_save=self.save_policy.allows(state))
        return end - local_tokens

    def allocated(self, request: Request, tables: Tables, external_tokens: int) -> None:
        """Record that a request has pages, and plan the load of its `external_tokens`."""
        state = self.record_pages(request, external_tokens)
        self._loads.pop(request.request_id, None)
        if state.lookup is None:
            return
        found = state.lookup.found
        is_declined = state.unloaded is Unloaded.BREAK_EVEN or state.load is LoadPhase.GIVEN_UP
        if state.prefetch.is_given_up or (is_declined and not external_tokens):
            # Otherwise each later turn would find the same slow hit on another host.
            self.finder.save_again(state, found)
        if not external_tokens:
            return
        end = state.hit_tokens = state.local_tokens + external_tokens
        plan = self.finder.plan_load(state, found, tables, end)
        state.sources = plan.sources
        size_bytes = self._bytes_in(plan.segments)
        timeout_s = self.load_policy.start_load(state, request.request_id, size_bytes)
        keys = frozenset(self.finder.shared_keys(state, found, end))
        self._loads[request.request_id] = _RunningLoad(plan, len(pages_of(plan.segments)), keys)
        self._new_loads.append(Load(request.request_id, plan.segments, timeout_s))

    def plan(self, output: Any) -> Transfers:
        """Return the transfers of the step that `output` describes."""
        confirmed = self._take_confirmed()
        self._has_deferred_load = False
        self.observe_step(output)
        dropped = self._drop_saves(output.num_scheduled_tokens, is_engine_waiting=self.is_paused())
        dropped += self._cancelled_saves
        self._cancelled_saves = []
        for request_id in output.num_scheduled_tokens:
            self._plan_request(self.states[request_id], output.kv_connector_block_state)
        loads, self._new_loads = self._new_loads, []
        late = self.load_policy.queue.step(time.monotonic(), output.total_num_scheduled_tokens)
        given_up = [*self._aborted_loads, *map(str, late)]
        self._aborted_loads = []
        if self._unsent:
            self.idle.stay_awake()
        elif loads or confirmed or dropped or given_up:
            self.idle.stay_awake(0)  # a worker may end them within the step, without a wake-up
        # Most steps only decode. A failed step may have lost the session, so transfers repeat it.
        needs_session = loads or confirmed or self._unsent or not self.has_sent_session
        self.has_sent_session = True
        session = self._session if needs_session else None
        return Transfers(session, loads, confirmed, dropped, given_up)

    def send_saves(self, call_workers: Callable[..., list[Any]]) -> None:
        """Start the confirmed saves without a step."""
        if saves := self._take_confirmed():
            call_workers(start_saves, args=(self._session.writer, saves))

    def recover_saves(self, call_workers: Callable[..., list[Any]]) -> None:
        """End the saves that were sent: a failed step may have lost them or their results."""
        if sent := [save_id for save_id in self._saves if save_id not in self._unsent]:
            call_workers(finish_saves, args=(self._session.writer, sent))
            for save_id in sent:
                self._abandon(save_id)

    def apply(self, results: Results) -> None:
        """Account for the transfers that workers have ended."""
        self.idle.stay_awake()
        self.idle.must_poll |= results.has_lost_wake_up
        if results.buffer_reasons:
            self._buffer_reasons |= results.buffer_reasons
            reason = next(filter(None, self._buffer_reasons.values()), "")
            access.report_buffer_reason(self.client, reason)
        for load in results.loads:
            self._end_load(load)
        for save in results.saves:
            self._end_save(save)

    def save_own_hit(self, request: Request, tables: Tables) -> None:
        """Before `finished`, save what the cluster lacks of a request's hit in vLLM's own cache.

        With such a hit, it does not wait for its lookup, which can end after its only step.
        """
        state = self.states.get(request.request_id)
        if state is None or state.start_tokens is None or not self.provenance.is_known(state):
            return
        if state.preemptions == request.num_preemptions:
            allocated = (len(tables[at]) * size.tokens for at, size in self._page_sizes.items())
            end = min(state.local_tokens, state.start_tokens, *allocated)
            self._plan_save(state, end, lambda: tables, states={})

    def finished(self, request: Request) -> dict[str, Any] | None:
        """Also end its load, and an audit that lacks its last comparisons."""
        if state := self.states.get(request.request_id):
            self._end_planning_of_audit(state, has_gaps=True)
        if self._loads.pop(request.request_id, None):
            self.load_policy.queue.remove(request.request_id, 0.0)
            self._aborted_loads.append(request.request_id)
        return super().finished(request)

    def undo_loads(self, free_pages: Callable[[Request], bool]) -> None:
        """Make waiting requests give up their loaded pages, and load them again before they run."""
        super().undo_loads(free_pages)
        self._loads = {
            key: load
            for key, load in self._loads.items()
            if self.states[key].phase is Phase.LOADING
        }

    def cancel_saves(self) -> None:
        """Give up all saves that have not started. The next step tells the workers."""
        for save_id, save in self._saves.items():
            if not save.is_dropped:
                save.is_dropped = True
                self._cancelled_saves.append(save_id)

    def saving_requests(self) -> set[str]:
        """Return the ids of the requests whose saves have not all ended."""
        return {save.state.request.request_id for save in self._saves.values()}

    def connect(self, fingerprint: Fingerprint) -> None:
        """Replace the client. The workers replace theirs in the next step."""
        self.finder.use(self.options.open_client(fingerprint))
        self.has_sent_session = False
        self._session = self._session._replace(fingerprint=fingerprint)

    def release_pages(self, call_workers: Callable[..., list[int]]) -> None:
        """Wait for the saves, and release their pages without the step that reports them."""
        if self._held_pages:
            dropped = self._cancelled_saves + self._drop_saves({}, is_engine_waiting=True)
            last_id = min(call_workers(finish_saves, args=(self._session.writer, dropped)))
            if self._unsent and last_id >= self._last_sent_id:  # else a step has earlier ones
                self.send_saves(call_workers)
                last_id = min(call_workers(finish_saves, args=(self._session.writer, [])))
            for save_id in list(self._unsent):
                self._abandon(save_id)
            for save_id, save in self._saves.items():
                if save_id <= last_id:
                    self._release(save, 0.0)

    @property
    def has_requests(self) -> bool:
        """Whether any request is unfinished."""
        return bool(self.states)

    @property
    def is_saving(self) -> bool:
        """Whether any save holds pages."""
        return bool(self._saves)

    @property
    def is_loading(self) -> bool:
        """Whether a worker may still write the pages of a load."""
        return any(len(load.results) < self._workers for load in self._loads.values())

    @property
    def holds_free_pages(self) -> bool:
        """Whether saves hold pages that no request uses."""
        return any(
            save.holds_pages and save.pages[-1].ref_cnt == 1 for save in self._saves.values()
        )

    def drop_lookups(self) -> None:
        """Also forget which pages were saved under the earlier keys."""
        super().drop_lookups()
        self._saved_pages.clear()

    def has_transfers(self) -> bool:
        """Return whether any transfer is running."""
        return self.is_saving or self.is_loading

    def _hit_end(self, state: RequestState[Found]) -> int | None:
        """Return the end of the tokens to load, if there are any; None to be asked again."""
        stored = self.finder
        usable = stored.usable_end(state.request.num_tokens)
        if not self.lookups.is_needed(state, usable):
            return 0
        if self.lookups.is_waiting(state):  # also to save only: its first step may be its last
            return None
        if state.lookup is None or not self.load_policy.allows(state):
            return 0
        found = state.lookup.found
        if self.starts_whole_audit(state, stored.whole_audit_end(state, found)):
            return None
        usable = min(usable, stored.round_down(state.local_tokens + state.limits.load_tokens))
        end = stored.extent(found, usable)[1]
        return self._admitted_end(state, found, end) if end > state.local_tokens else 0

    def _admitted_end(self, state: RequestState[Found], found: Found, end: int) -> int | None:
        """Apply the policies to a hit up to `end`; see `_hit_end`."""
        stored = self.finder
        if self._is_being_loaded(state, found, end):
            return None  # it will be a hit in vLLM's own cache
        if not self.load_policy.should_load(state, end - state.local_tokens):
            return 0
        if self._has_deferred_load or not self._leaves_room_to_run(state, end):
            self._has_deferred_load = True
            return None
        if state.prefetch.blocks and (uncopied := stored.uncopied(state, found, end)):
            tokens, size_bytes, copied_end = uncopied
            prefetcher, now_s = self.load_policy.prefetcher, time.monotonic()
            if prefetcher.must_wait(state.prefetch, tokens, size_bytes, now_s, len(self.meter)):
                return None
            if state.prefetch.is_given_up:
                end = copied_end
        return stored.shorten_for_audit(state, found, end) if end > state.local_tokens else 0

    def _leaves_room_to_run(self, state: RequestState[Found], end: int) -> bool:
        """Return whether each request with a load could still run after one more up to `end`.

        vLLM never preempts them, and admits them without counting the pages of their windows. If
        they filled its cache, the engine would stop for good.
        """
        if not self._loads:
            return True
        others = (self.states[request_id] for request_id in self._loads)
        hits = [(state.request, end), *((other.request, other.hit_tokens) for other in others)]
        held = sum(self.finder.pages_for(tokens) for _, tokens in hits)
        new_tokens = max(request.num_tokens - tokens for request, tokens in hits)
        needed = sum(new_tokens // size.tokens + 2 for size in self._page_sizes.values())
        return held + needed <= len(self._pool.blocks)

    def _is_being_loaded(self, state: RequestState[Found], found: Found, end: int) -> bool:
        """Return whether another request's load has the start of a request's own."""
        if not (self._loads and self._shares_pages) or state.load is LoadPhase.AUDITED:
            return False
        key = next(iter(self.finder.shared_keys(state, found, end)), None)
        return any(key in load.keys for load in self._loads.values())

    def _plan_request(self, state: RequestState[Found], block_state: Any) -> None:
        """Plan the audit and the save that follow a request's share of a step."""
        request = state.request
        if state.checkpoints.boundaries:
            state.checkpoints.advance(request, state.end_tokens)
        if not self.provenance.is_known(state):
            return
        offers = block_state.boundary_state_offloads.get(request.request_id, ())
        states = {(group, position): page for group, page, position in offers}

        def tables() -> Tables:
            own: Tables = block_state.get_block_ids(request.request_id)
            return own

        if state.audit:
            self._plan_audit(state, state.audit, RequestPages(tables(), states, lambda _: False))
        self._plan_save(state, state.end_tokens, tables, states)

    def _plan_audit(self, state: RequestState[Found], audit: Audit, pages: RequestPages) -> None:
        lookup, is_computed = state.lookup, (state.start_tokens or 0) <= audit.start
        if (
            lookup
            and is_computed
            and (planned := self.finder.plan_audit(state, lookup, pages, audit))
        ):
            segments = [segment for comparison in planned for segment in comparison.segments]
            audit.running += 1
            self._hold(state, lookup, segments, planned)
        if state.end_tokens >= audit.end:
            self._end_planning_of_audit(state, has_gaps=False)

    def _end_planning_of_audit(self, state: RequestState[Found], *, has_gaps: bool) -> None:
        audit, state.audit = state.audit, None
        if audit and audit.blocks:  # otherwise it has compared nothing
            audit.has_gaps |= has_gaps
            self.end_audit(state, audit)

    def _plan_save(
        self,
        state: RequestState[Found],
        end_tokens: int,
        tables: Callable[[], Tables],
        states: Mapping[tuple[int, int], int],
    ) -> None:
        """Plan the save of the tokens up to `end_tokens`, which the latest step completes."""
        lookup = self.lookups.poll(state)
        if not self.save_policy.allows(state):
            return
        # `num_tokens` excludes draft tokens and those that are still being sampled.
        end = min(end_tokens, state.request.num_tokens, state.save_tokens_max)
        tokens = self.finder.save_end(state, end)
        if lookup or (state.pending and tokens > state.local_tokens):
            state.complete_tokens = max(state.complete_tokens, tokens)
        has_new_kv = tokens > state.saved_tokens or states or state.checkpoints.ends
        if lookup is None or state.save is SavePhase.STOPPED or not has_new_kv:
            return
        self.deletions.check_reuse(state, lookup, tokens, time.monotonic())
        if state.is_unverified:
            return
        pages = RequestPages(tables(), states, lambda page_id: self._is_saved(page_id, lookup))
        segments = self.finder.plan_save(state, lookup, pages, end)
        if segments and self.refuses_owner(state, lookup):
            self.token_report.count_unerasable(self._tokens_in(segments))
        elif segments:
            self._hold(state, lookup, segments)
            self._mark_saved(segments, math.inf)
        state.saved_tokens = max(state.saved_tokens, tokens)

    def _hold(
        self,
        state: RequestState[Found],
        lookup: Lookup[Found],
        segments: Sequence[Segment],
        comparisons: Sequence[Comparison] = (),
    ) -> None:
        """Hold the pages of a save or an audit, and send it once this step has succeeded."""
        earlier = (at for at, x in self._saves.items() if x.state is state and not x.audit)
        previous_id = -1 if comparisons else max(earlier, default=-1)
        pages = [self._pool.blocks[page_id] for page_id in pages_of(segments)]
        self._pool.touch(pages)
        self._held_pages += len(pages)
        save_id, audit = next(self._save_ids), state.audit if comparisons else None
        start = min(segment.start for segment in segments)
        self._saves[save_id] = _RunningSave(
            state, segments, pages, lookup.extras, start, self.deletions.resets, audit, comparisons
        )
        timeout_s = _SAVE_BASE_S + self._bytes_in(segments) / BYTES_PER_S_MIN
        counts = [len(comparison.segments) for comparison in comparisons]
        save = Save(save_id, segments, timeout_s, previous_id, counts)
        self._unsent[save_id] = self.provenance.steps.planned, save

    def _bytes_in(self, segments: Sequence[Segment]) -> int:
        """Return the most that one worker moves."""
        return sum(len(pages_of([x])) * self._page_sizes[x.group].size_bytes for x in segments)

    def _tokens_in(self, segments: Sequence[Segment], skipped_pages: int = 0) -> int:
        """Count the tokens of the group with the most, without some leading pages."""
        tokens = Counter[int]()
        for segment in segments:
            pages = len(segment.pages[skipped_pages:])
            tokens[segment.group] += pages * self._page_sizes[segment.group].tokens
            skipped_pages -= len(segment.pages) - pages
        return max(tokens.values())

    def _take_confirmed(self) -> list[Save]:
        """Return the unsent saves whose steps have succeeded, with the expected adapters."""
        ended, confirmed = self.provenance.steps.ended, []
        for save in [save for step, save in self._unsent.values() if step <= ended]:
            self.provenance.adapters.confirm()
            running = self._saves[save.save_id]
            if running.is_dropped or not self.provenance.is_known(running.state):
                self._abandon(save.save_id)
                continue
            del self._unsent[save.save_id]
            self._last_sent_id = save.save_id
            confirmed.append(save)
        return confirmed

    def _abandon(self, save_id: int) -> None:
        """End a save or an audit whose pages no worker reads."""
        self._unsent.pop(save_id, None)
        save = self._saves.pop(save_id)
        if save.audit:
            save.audit.running -= 1
            save.audit.has_gaps = True
        else:
            self._record_failure(save)
        self._release(save, 0.0)

    def _record_failure(self, save: _RunningSave, first_page: int = 0) -> None:
        """Account for the pages that were not stored, and stop their request's saves."""
        state, tokens = save.state, self._tokens_in(save.segments, first_page)
        state.stop_saving()
        if self.provenance.is_known(state):
            self.token_report.count_unsaved(tokens)
        else:
            self.token_report.count_refused(state, tokens)

    def _refuse(self, save: _RunningSave, first_page: int) -> None:
        """Keep a request, and later ones that hit its non-finite pages, from saving."""
        save.state.is_finite = False
        if save.holds_pages:
            self.provenance.foreign.mark(page.block_id for page in save.pages[first_page:])
        self._record_failure(save, first_page)

    def _drop_saves(self, scheduled: Mapping[str, int], *, is_engine_waiting: bool) -> list[int]:
        """Return the ids of the newest prompts' saves, as far as they delay other requests."""
        by_request: dict[str, list[int]] = {}
        dropped_pages = 0
        for save_id, save in self._saves.items():
            is_only_holder = save.pages[-1].ref_cnt == 1
            if not save.holds_pages or not (is_only_holder or is_engine_waiting):
                continue
            if save.is_dropped:
                dropped_pages += len(save.pages)
            else:
                by_request.setdefault(save.state.request.request_id, []).append(save_id)
        prompts = list(by_request.values())
        sizes = [sum(len(self._saves[save_id].pages) for save_id in ids) for ids in prompts]
        held_max = _HELD_SHARE_MAX * len(self._pool.blocks)
        kept = self.save_policy.admission.count_admitted(sizes, held_max)
        if kept == len(prompts):
            return []
        missing = math.inf if is_engine_waiting else self._missing_pages(scheduled) - dropped_pages
        dropped: list[int] = []
        while missing > 0 and len(prompts) > kept:
            dropped += prompts.pop()
            missing -= sizes.pop()
        for save_id in dropped:
            self._saves[save_id].is_dropped = True
            self._saves[save_id].state.stop_saving()
        return dropped

    def _missing_pages(self, scheduled: Mapping[str, int]) -> int:
        """Return the pages that the running requests and the next one need beyond the free ones."""
        needed, has_next = 0, False
        for request_id, state in self.states.items():
            placed = state.request.num_computed_tokens + scheduled.get(request_id, 0)
            if placed or not has_next:
                needed += self.finder.pages_for(max(0, state.request.num_tokens - placed))
            has_next |= not placed
        free: int = self._pool.get_num_free_blocks()
        return needed - free

    def _is_saved(self, page_id: int, lookup: Lookup[Found]) -> bool:
        """Return whether another request saves this shared page, too recently for the lookup."""
        page_hash, ended_s = self._saved_pages.get(page_id, (None, 0.0))
        is_same = page_hash is not None and page_hash == self._pool.blocks[page_id].block_hash
        return is_same and ended_s > lookup.started_s

    def _mark_saved(self, segments: Sequence[Segment], ended_s: float) -> None:
        for segment in segments:
            for page_id in segment.pages[segment.block_pages - 1 :: segment.block_pages]:
                self._saved_pages[page_id] = self._pool.blocks[page_id].block_hash, ended_s

    def _end_save(self, result: SaveResult) -> None:
        if (save := self._saves.get(result.save_id)) is None:  # abandoned after a failed step
            return
        save.results.append(result)
        if len(save.results) < self._workers:
            return
        del self._saves[result.save_id]
        is_stored, pages = all(result.is_stored for result in save.results), len(save.pages)
        if save.audit:
            distances = merge_ranks(result.distances for result in save.results)
            save.audit.add({x.part: x.contents for x in save.comparisons}, distances)
            save.audit.running -= 1
            self.end_audit(save.state, save.audit)
            self._release(save, 0.0)
            return
        if any(result.seconds for result in save.results):  # else no worker has started it
            self.deletions.end_save(save.state, save.extras, save.start, save.resets)
        refused = [one.non_finite_page for one in save.results if one.non_finite_page is not None]
        if refused:
            self._refuse(save, min(refused))
            self._release(save, 0.0)
            return
        seconds = max(result.seconds for result in save.results)
        self.save_policy.admission.observe(pages * is_stored, seconds)
        if not is_stored:
            self._record_failure(save)
        self._trace_transfer("save", save.state, save.started_s, save.segments, float(is_stored))
        self._release(save, time.monotonic() if is_stored else 0.0)

    def end_audit(self, state: RequestState[Found], audit: Audit) -> None:
        """Wait for its last comparisons. A running request then replaces what it has deleted."""
        if audit.running or state.audit is audit:
            return
        super().end_audit(state, audit)
        if audit.has_deleted and self.states.get(state.request.request_id) is state:
            state.drop_lookup()
            state.saved_tokens = 0
            self.lookups.start(state)

    def _release(self, save: _RunningSave, stored_s: float) -> None:
        if save.holds_pages:
            save.holds_pages = False
            if not save.audit:
                self._mark_saved(save.segments, stored_s)
            self._held_pages -= len(save.pages)
            self._pool.free_blocks(reversed(save.pages))

    def _end_load(self, result: LoadResult) -> None:
        running = self._loads.get(result.request_id)
        if running is None:  # aborted
            return
        running.results.append(result)
        if len(running.results) < self._workers:
            return
        state = self.states[result.request_id]
        pages = min(result.pages for result in running.results)
        share = pages / running.pages if running.pages else 1.0  # a chunk's start needs no page
        self.load_policy.queue.remove(result.request_id, share)
        if any(result.is_given_up for result in running.results):
            state.give_up_load()
            self.token_report.warn_given_up(state)
            return
        seconds = max(result.seconds for result in running.results)
        self.load_policy.end_load(state, seconds, pages, running.pages)
        end = state.hit_tokens
        if pages < running.pages:
            end = state.local_tokens
            if self.finder.loads_in_part:
                end += pages * self._page_sizes[0].tokens
            if state.lookup:
                self.finder.save_again(state, state.lookup.found, end)
        self.meter.record_load(state, state.local_tokens, end, running.plan.billed)
        self._trace_transfer("load", state, running.started_s, running.plan.segments, share)

    def _trace_transfer(
        self,
        name: str,
        state: RequestState[Found],
        started_s: float,
        segments: Sequence[Segment],
        moved_share: float,
    ) -> None:
        distinct_ranks = len(self._session.hosts) // self._session.replicas
        size_bytes = round(moved_share * self._bytes_in(segments) * distinct_ranks)
        times = started_s, time.monotonic()
        self.tracer.span(name, state.request, *times, bytes=size_bytes, ok=moved_share == 1)
