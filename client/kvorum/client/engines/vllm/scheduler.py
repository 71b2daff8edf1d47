"""The scheduler side: looks prompts up in the background and decides what to load and save.

A save takes a reference to its pages in vLLM's block pool until every worker has read them, so
finishing, preempting or aborting the request cannot overwrite them.
"""

from __future__ import annotations

import itertools
import logging
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

import numpy as np

from kvorum.client import Hit, KeyExtras
from kvorum.client.billing.meter import unmetered
from kvorum.client.engines.connector.break_even import BreakEven
from kvorum.client.engines.connector.settings import ConnectorSettings, process_metrics
from kvorum.client.engines.vllm.identity import RequestKeys
from kvorum.client.engines.vllm.messages import (
    Load,
    LoadResult,
    Results,
    Save,
    SaveResult,
    Session,
    Transfers,
)
from kvorum.client.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import KvorumError

_LOG: Final = logging.getLogger(__name__)

_LOOKUP_THREADS: Final = 4
_LOOKUP_WAIT_S_MAX: Final = 5.0
"""Longest delay of a request by its lookup, including the wait for a thread."""
_REFRESH_S: Final = limits.LEASE_S_DEFAULT / 2
"""Age at which the lookup of a waiting request is repeated, which renews its lease."""
_LOAD_BASE_S: Final = 1.0
_SAVE_BASE_S: Final = 10.0
_BYTES_PER_S_MIN: Final = 100 << 20
"""Slowest transfer that the time limits allow for."""
_HELD_SHARE_MAX: Final = 0.25
"""No save starts while saves hold this share of vLLM's pages, so a slow cluster cannot fill it."""
_BYPASS_REASONS_MAX: Final = 32


class _Lookup(NamedTuple):
    hit: Hit
    extras: KeyExtras
    started_s: float


@dataclass(slots=True)
class _RequestState:
    """The progress of one request since it was last admitted or preempted.

    Attributes:
        pending: the lookup in progress. Its result is None if the request bypasses the cache.
        lookup: the latest finished lookup.
        may_load: False once the request has pages, so that a failed load is not repeated.
        worthwhile: the break-even decision for its hit.
        local_tokens: tokens found in vLLM's own cache.
        stored_blocks: leading blocks that the cluster holds or that are being saved.
        load_results: what the workers have reported about `load`.
    """

    request: Any
    preemptions: int
    pending: Future[_Lookup | None] | None = None
    pending_since_s: float = 0.0
    lookup: _Lookup | None = None
    may_load: bool = True
    may_save: bool = True
    worthwhile: bool | None = None
    local_tokens: int = 0
    stored_blocks: int = 0
    load: Load | None = None
    load_results: list[LoadResult] = field(default_factory=list)


@dataclass(slots=True)
class _RunningSave:
    state: _RequestState
    pages: list[Any]
    workers: int


@dataclass(slots=True)
class _Timing:
    """Measurements of one request, over all its preemptions.

    Its `cached_tokens` were loaded from `cached_blocks`, and start at position `cached_start`.
    """

    cached_tokens: int = 0
    cached_start: int = 0
    cached_blocks: tuple[LocatedBlock, ...] = ()
    prefill_tokens: int = 0
    prefill_started_s: float = 0.0
    ttft_s: float | None = None


class Scheduler:
    """Plans the transfers of one engine. vLLM's scheduler thread calls it, and it never blocks."""

    def __init__(  # noqa: PLR0913  # keyword-only
        self,
        settings: ConnectorSettings,
        session: Session,
        *,
        keys: RequestKeys,
        pool: Any,
        page_tokens: int,
        page_bytes: int,
        workers: int,
    ) -> None:
        self.client = settings.open_client(session.fingerprint)
        self.break_even = BreakEven()
        self._uses_break_even = settings.break_even
        self._session = session
        self._keys = keys
        self._pool = pool
        self._page_tokens = page_tokens
        self._page_s = page_bytes / _BYTES_PER_S_MIN
        self._block_tokens = session.fingerprint.block_tokens
        self._block_pages = self._block_tokens // page_tokens
        self._workers = workers
        self._threads = ThreadPoolExecutor(_LOOKUP_THREADS, "kvorum-lookup")
        self._states: dict[str, _RequestState] = {}
        self._timings: dict[str, _Timing] = {}
        self._prefilling: dict[str, Any] = {}
        self._loads: list[Load] = []
        self._saves: dict[int, _RunningSave] = {}
        self._save_ids = itertools.count()
        self._held_pages = 0
        self._saved_pages: dict[int, tuple[object, float]] = {}
        """For the last page of each saved block: vLLM's hash of it, and when the save ended."""
        self._bypass_reasons: set[str] = set()

    def match(self, request: Any, local_tokens: int, *, may_load: bool) -> int | None:
        """Return how many tokens after `local_tokens` to load; None until the lookup has ended."""
        state = self._state(request)
        state.local_tokens = local_tokens
        # vLLM must compute the last token itself.
        usable = min(request.num_tokens - 1, self._whole_blocks(request.num_tokens))
        if not state.may_load or request.skip_reading_prefix_cache or local_tokens >= usable:
            return 0
        lookup, now = self._poll(state), time.monotonic()
        if lookup is None:
            is_waiting = state.pending and now < state.pending_since_s + _LOOKUP_WAIT_S_MAX
            return None if is_waiting else 0
        if not may_load:  # it has waited all the same, since its first step may be its last to save
            return 0
        if state.pending is None and now > lookup.started_s + _REFRESH_S:
            self._start_lookup(state)
        tokens = min(usable, lookup.hit.tokens) - local_tokens
        return tokens if tokens > 0 and self._is_worthwhile(state, tokens) else 0

    def allocated(self, request: Any, pages: list[int], external_tokens: int) -> None:
        """Record that a request has `pages`, and plan the load of its `external_tokens`."""
        state = self._state(request)
        state.may_load = False
        if not external_tokens or state.lookup is None:
            return
        first_page = state.local_tokens // self._page_tokens
        end_page = -(-(state.local_tokens + external_tokens) // self._page_tokens)
        first_block, skipped = divmod(first_page, self._block_pages)
        hit, blocks = state.lookup.hit, slice(first_block, -(-end_page // self._block_pages))
        hit = replace(hit, blocks=hit.blocks[blocks], zones=hit.zones[blocks], located=None)
        timeout_s = max(
            _LOAD_BASE_S + (end_page - first_page) * self._page_s,
            self.break_even.prefill_s(external_tokens) or 0.0,
        )
        state.load = Load(request.request_id, hit, skipped, pages[first_page:end_page], timeout_s)
        self._loads.append(state.load)
        if state.pending is not None:  # a refresh would undo what a failed load records
            state.pending.cancel()
            state.pending = None

    def plan(self, output: Any, *, may_save: bool) -> Transfers:
        """Return the transfers of the step that `output` describes."""
        for request in list(self._prefilling.values()):
            self._observe_first_token(request)
        saves = []
        for request_id, tokens in output.num_scheduled_tokens.items():
            state = self._states[request_id]
            self._observe_scheduled(state.request)
            if may_save and (save := self._plan_save(state, tokens, output)):
                saves.append(save)
        loads, self._loads = self._loads, []
        return Transfers(self._session, loads, saves)

    def apply(self, results: Results) -> None:
        """Account for the transfers that workers have ended."""
        for load in results.loads:
            self._end_load(load)
        for save in results.saves:
            self._end_save(save)

    def finished(self, request: Any) -> None:
        """Record a request's metrics and forget it."""
        self._observe_first_token(request)
        self._prefilling.pop(request.request_id, None)
        state = self._states.pop(request.request_id, None)
        if state is not None and state.pending is not None:
            state.pending.cancel()
        timing = self._timings.pop(request.request_id, None) or _Timing()
        if (reason := request.get_finished_reason().name) != "ABORT":
            process_metrics().record_request(
                max(0.0, time.time() - request.arrival_time),
                request.num_prompt_tokens,
                request.num_output_tokens,
                ok=reason != "ERROR",
                cached_tokens=timing.cached_tokens,
                ttft_s=timing.ttft_s,
            )

    def isolate(self) -> None:
        """Stop sharing blocks with earlier requests and other engines."""
        self._keys.isolate()
        self._saved_pages.clear()
        for state in self._states.values():
            state.pending = state.lookup = None
            state.may_load = state.may_save = False

    @property
    def is_saving(self) -> bool:
        """Whether any save holds pages."""
        return bool(self._saves)

    @property
    def holds_free_pages(self) -> bool:
        """Whether saves hold pages that no request uses."""
        return any(save.pages[-1].ref_cnt == 1 for save in self._saves.values())

    def close(self) -> None:
        """End the lookups and close the client."""
        self._threads.shutdown(cancel_futures=True)
        self.client.close()

    def _whole_blocks(self, tokens: int) -> int:
        return tokens - tokens % self._block_tokens

    def _state(self, request: Any) -> _RequestState:
        state = self._states.get(request.request_id)
        if state is None or state.preemptions != request.num_preemptions:
            state = _RequestState(request, request.num_preemptions)
            self._states[request.request_id] = state
            self._start_lookup(state)
        return state

    def _start_lookup(self, state: _RequestState) -> None:
        state.pending_since_s = time.monotonic()
        tokens = state.request.all_token_ids[:]
        state.pending = self._threads.submit(self._look_up, state.request, tokens)

    def _look_up(self, request: Any, tokens: list[int]) -> _Lookup | None:
        """Run in a thread. None means that the request bypasses the cache."""
        try:
            extras, started_s = self._keys.extras(request), time.monotonic()
            return _Lookup(unmetered(self.client.lookup(tokens, extras=extras)), extras, started_s)
        except (KvorumError, OSError) as error:
            reasons = self._bypass_reasons
            if str(error) not in reasons and len(reasons) < _BYPASS_REASONS_MAX:
                reasons.add(str(error))
                _LOG.warning("request bypasses Kvorum: %s", error)
        except Exception:  # noqa: BLE001  # raising it in the scheduler would stop the engine
            _LOG.exception("Kvorum lookup failed")
        return None

    def _poll(self, state: _RequestState) -> _Lookup | None:
        """Return the request's latest finished lookup."""
        if state.pending is not None and state.pending.done():
            state.lookup, state.pending = state.pending.result(), None
            state.stored_blocks = len(state.lookup.hit.blocks) if state.lookup else 0
        return state.lookup

    def _is_worthwhile(self, state: _RequestState, tokens: int) -> bool:
        if state.worthwhile is None:  # once, although vLLM may repeat `match` at every step
            state.worthwhile = not self._uses_break_even or self.break_even.should_fetch(tokens)
            if not state.worthwhile:
                process_metrics().record_skipped_fetch(tokens)
        return state.worthwhile

    def _plan_save(self, state: _RequestState, scheduled_tokens: int, output: Any) -> Save | None:
        """Return a save of the blocks that are complete after this step, and hold their pages."""
        request, lookup = state.request, self._poll(state)
        # `num_tokens` excludes draft tokens and those that are still being sampled.
        tokens = min(request.num_computed_tokens + scheduled_tokens, request.num_tokens)
        first, end = state.stored_blocks, tokens // self._block_tokens
        if lookup is None or not state.may_save or first >= end:
            return None
        if self._held_pages >= _HELD_SHARE_MAX * len(self._pool.blocks):
            return None  # a later step of the request tries again
        (table,) = output.kv_connector_block_state.get_block_ids(request.request_id)
        while first < end and self._is_saved(table[(first + 1) * self._block_pages - 1], lookup):
            first += 1
        state.stored_blocks = end
        if first == end:
            return None
        page_ids = table[first * self._block_pages : end * self._block_pages]
        pages = [self._pool.blocks[page_id] for page_id in page_ids]
        self._pool.touch(pages)
        self._held_pages += len(pages)
        self._mark_saved(pages, float("inf"))
        save_id = next(self._save_ids)
        self._saves[save_id] = _RunningSave(state, pages, self._workers)
        token_ids = np.array(request.all_token_ids[: end * self._block_tokens], np.uint32)
        timeout_s = _SAVE_BASE_S + len(pages) * self._page_s
        return Save(save_id, token_ids, lookup.extras, first, page_ids, timeout_s)

    def _is_saved(self, page_id: int, lookup: _Lookup) -> bool:
        """Return whether another request saves this shared page, too recently for the lookup."""
        page_hash, ended_s = self._saved_pages.get(page_id, (None, 0.0))
        is_same = page_hash is not None and page_hash == self._pool.blocks[page_id].block_hash
        return is_same and ended_s > lookup.started_s

    def _mark_saved(self, pages: list[Any], ended_s: float) -> None:
        for page in pages[self._block_pages - 1 :: self._block_pages]:
            self._saved_pages[page.block_id] = page.block_hash, ended_s

    def _end_save(self, result: SaveResult) -> None:
        save = self._saves[result.save_id]
        # No lookup could reach the blocks after a missing one.
        save.state.may_save &= result.is_stored
        save.workers -= 1
        if not save.workers:
            del self._saves[result.save_id]
            self._mark_saved(save.pages, time.monotonic() if save.state.may_save else 0.0)
            self._held_pages -= len(save.pages)
            self._pool.free_blocks(reversed(save.pages))

    def _end_load(self, result: LoadResult) -> None:
        state = self._states.get(result.request_id)
        if state is None or state.load is None:  # aborted
            return
        state.load_results.append(result)
        if len(state.load_results) < self._workers:
            return
        pages = min(one.pages for one in state.load_results)
        seconds = max(one.seconds for one in state.load_results)
        planned = len(state.load.pages)
        # A load that delivered nothing counts as one page in the time that it took.
        self.break_even.observe_fetch(planned * self._page_tokens, seconds * planned / (pages or 1))
        if pages < planned:  # save the recomputed blocks again
            valid_tokens = state.local_tokens + pages * self._page_tokens
            state.stored_blocks = valid_tokens // self._block_tokens
        if not state.preemptions:
            tokens_max = state.request.num_tokens - 1 - state.local_tokens
            timing = self._timings.setdefault(result.request_id, _Timing())
            timing.cached_tokens = min(pages * self._page_tokens, tokens_max)
            timing.cached_start, timing.cached_blocks = state.local_tokens, state.load.hit.blocks

    def _observe_scheduled(self, request: Any) -> None:
        timing = self._timings.setdefault(request.request_id, _Timing())
        if not timing.prefill_started_s:
            timing.prefill_started_s = time.monotonic()
            timing.prefill_tokens = request.num_tokens - request.num_computed_tokens
            self._prefilling[request.request_id] = request
            # Only now are the tokens used: every rank has loaded them, and the request runs.
            start, usage = timing.cached_start, self.client.core.operations.usage
            usage.record(timing.cached_blocks, start, start + timing.cached_tokens)

    def _observe_first_token(self, request: Any) -> None:
        if request.num_output_tokens and self._prefilling.pop(request.request_id, None):
            timing = self._timings[request.request_id]
            timing.ttft_s = max(0.0, time.time() - request.arrival_time)
            prefill_s = time.monotonic() - timing.prefill_started_s
            self.break_even.observe_prefill(timing.prefill_tokens, prefill_s)
