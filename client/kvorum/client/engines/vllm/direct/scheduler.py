"""The scheduler side of the direct route: decides which pages to load and save.

In each step vLLM calls `match` and `allocated` for the requests that it admits, then `plan`, and
after the forward pass `apply` and `finished`. The next step may be planned before those two.

A save is planned with the step that completes its pages, but sent only once the scheduler has that
step's output: with the next step, or by `send_saves` if none may follow.

A save takes a reference to its pages in vLLM's block pool until every worker has read them, so
finishing, preempting or aborting the request cannot overwrite them. That costs nothing until other
requests need those pages, so every save is queued, and only then are the newest dropped.
"""

from __future__ import annotations

import functools
import itertools
import math
import time
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np

from kvorum.client import Client, Fingerprint, Hit, KeyExtras, MissReason
from kvorum.client.cluster.usage_meter import unmetered
from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks, Placed
from kvorum.client.engines.shared.audit.kv_distance import merge_ranks
from kvorum.client.engines.shared.load_queue import BYTES_PER_S_MIN
from kvorum.client.engines.shared.request_contexts import ContextBlocks, StoredPrefix
from kvorum.client.engines.shared.sources import prompt_runs
from kvorum.client.engines.vllm.direct.messages import (
    Load,
    LoadResult,
    Results,
    Save,
    SaveResult,
    Transfers,
    part_of,
)
from kvorum.client.engines.vllm.direct.worker import finish_saves, start_saves
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.key_layout import describe_keys
from kvorum.client.engines.vllm.losses import LostTokens, lost_tokens
from kvorum.client.engines.vllm.messages import Session
from kvorum.client.engines.vllm.planning.actions import BlockKeys, Spans
from kvorum.client.engines.vllm.planning.planner import EngineContext, Planner
from kvorum.client.engines.vllm.ranks import Position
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
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.monitoring.metrics import Unloaded
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.owners import with_owner

_SAVE_BASE_S: Final = 10.0
_HELD_SHARE_MAX: Final = 0.25
"""Share of vLLM's pages that saves keep even if requests wait, so that a full engine saves too."""


@dataclass(slots=True)
class _RunningLoad:
    """A load until its request runs."""

    load: Load
    keys: frozenset[bytes]
    results: list[LoadResult] = field(default_factory=list)
    started_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _RunningSave:
    """A save or an audit from the token `start` on, and the `Deletions.resets` of its plan."""

    state: RequestState[Hit]
    pages: list[Any]
    extras: KeyExtras
    start: int
    resets: int
    audit: Audit | None = None
    holds_pages: bool = True
    is_dropped: bool = False
    results: list[SaveResult] = field(default_factory=list)
    started_s: float = field(default_factory=time.monotonic)


class _BlockFinder:
    """The direct route's `HitFinder`. No hit is loaded up to its last `dropped_tokens`."""

    def __init__(self, client: Client, block_bytes: int, dropped_tokens: int) -> None:
        self.client = client
        self._block_tokens = client.fingerprint.block_tokens
        self._block_bytes = block_bytes
        self._dropped_tokens = dropped_tokens

    def find(self, tokens: list[int], extras: KeyExtras, budget_s: float | None = None) -> Hit:
        return unmetered(self.client.lookup(tokens, extras=extras, budget_s=budget_s))

    def extent(self, found: Hit, usable_tokens: int) -> tuple[int, int]:
        end = min(usable_tokens, found.tokens - self._dropped_tokens)
        return end, end

    def deleted_end(self, found: Hit) -> int:
        return found.tokens + self._block_tokens if found.reason is MissReason.INVALIDATED else 0

    def lost(self, found: Hit) -> Sequence[LostTokens]:
        size = self._block_tokens
        return [lost_tokens(found, range(found.tokens + size, limits.PROMPT_TOKENS_MAX + 1, size))]

    def describe_keys(self, variant: str) -> str:
        return describe_keys(None, variant)

    def list_blocks(self, found: Hit, epoch: int) -> HitBlocks:
        starts = np.arange(0, found.tokens, self._block_tokens)
        placed = Placed(found.blocks, starts, starts + self._block_tokens, np.ones_like(starts))
        return HitBlocks.of(placed, epoch)

    def without(self, found: Hit, keys: set[bytes]) -> Hit:
        return part_of(found, 0, min(x.index for x in found.blocks if x.key in keys))

    def at_home(self, found: Hit) -> int:
        meta = access.metadata(self.client)
        if meta is None or meta.home is None:
            return found.tokens
        remote = (block.index for block in found.blocks if meta.is_remote(block.nodes))
        return next(remote, len(found.blocks)) * self._block_tokens

    def blocks_to_load(self, found: Hit, usable_tokens: int) -> Sequence[LocatedBlock]:
        end, _ = self.extent(found, usable_tokens)
        return found.blocks[: -(-max(end, 0) // self._block_tokens)]

    def block_keys(self) -> BlockKeys:
        contexts = ContextBlocks(self._block_tokens, self._stored_prefix)
        return BlockKeys(self._keys_of, self._keys_of, self._block_bytes, contexts)

    def spans(self) -> Spans:
        return Spans(0, self._block_tokens, self._keys_of)

    def _stored_prefix(self, tokens: Sequence[int], extras: KeyExtras) -> StoredPrefix:
        keys = self._keys_of(tokens, extras)
        missing = (x.index for x in ChainOps(self.client).stat(keys) if x.reason is not None)
        count = next(missing, len(keys))
        return StoredPrefix(count * self._block_tokens, keys[:count], count == len(keys))

    def _keys_of(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        return ChainOps(self.client).keys(tokens, extras) if tokens else []


class Scheduler(Planner[Hit]):
    """Plans the transfers of one engine.

    `shares_pages` says whether vLLM's prefix cache gives loaded pages to other requests, and
    `drops_last_page` whether a page has a draft model's KV of the token after it.
    """

    finder: _BlockFinder

    def __init__(  # noqa: PLR0913  # keyword-only
        self,
        options: Options,
        session: Session,
        engine: EngineContext,
        *,
        pool: Any,
        page_tokens: int,
        page_bytes: int,
        workers: int,
        shares_pages: bool = True,
        drops_last_page: bool = False,
    ) -> None:
        self._block_tokens = session.fingerprint.block_tokens
        self._block_pages = self._block_tokens // page_tokens
        block_bytes = page_bytes * self._block_pages * session.fingerprint.parts
        client = options.open_client(session.fingerprint)
        access.locate_parts(client)
        finder = _BlockFinder(client, block_bytes, page_tokens if drops_last_page else 0)
        super().__init__(options, finder, engine)
        self._shares_pages = shares_pages
        self._session = session._replace(wake_address=self.idle.address)
        self.has_sent_session = False
        self._buffer_reasons: dict[Position, str] = {}
        self._pool = pool
        self._page_tokens = page_tokens
        self._page_bytes = page_bytes
        self._workers = workers
        self._new_loads: list[Load] = []
        self._aborted_loads: list[str] = []
        self._cancelled_saves: list[int] = []
        self._loads: dict[str, _RunningLoad] = {}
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
        # vLLM must compute the last token itself.
        usable = min(request.num_tokens - 1, self._whole_blocks(request.num_tokens))
        if not self.lookups.is_needed(state, usable):
            return 0
        if self.lookups.is_waiting(state):  # also to save only: its first step may be its last
            return None
        if state.lookup is None or not self.load_policy.allows(state):
            return 0
        if self.starts_whole_audit(state, state.lookup.found.tokens):
            return None
        usable = min(usable, self._whole_blocks(local_tokens + state.limits.load_tokens))
        return self._tokens_to_load(state, state.lookup.found, usable)

    def allocated(self, request: Request, pages: list[int], external_tokens: int) -> None:
        """Record that a request has `pages`, and plan the load of its `external_tokens`."""
        state = self.record_pages(request, external_tokens)
        self._loads.pop(request.request_id, None)
        if state.lookup is None:
            return
        found = self._with_copies(state, state.lookup.found)
        is_declined = state.unloaded is Unloaded.BREAK_EVEN or state.load is LoadPhase.GIVEN_UP
        if state.prefetch.is_given_up or (is_declined and not external_tokens):
            # Otherwise each later turn would find the same slow hit on another host.
            state.saved_tokens = min(state.saved_tokens, self.finder.at_home(found))
        if not external_tokens:
            return
        state.hit_tokens = state.local_tokens + external_tokens
        first_page = state.local_tokens // self._page_tokens
        end_page = -(-state.hit_tokens // self._page_tokens)
        first_block, skipped = divmod(first_page, self._block_pages)
        hit = part_of(found, first_block, -(-end_page // self._block_pages))
        state.sources = prompt_runs(self.client, state.prefetch.as_found(hit.blocks))
        size_bytes = (end_page - first_page) * self._page_bytes
        timeout_s = self.load_policy.start_load(state, request.request_id, size_bytes)
        load = Load(request.request_id, hit, skipped, pages[first_page:end_page], timeout_s)
        keys = frozenset(block.key for block in hit.blocks)
        self._loads[request.request_id] = _RunningLoad(load, keys)
        self._new_loads.append(load)

    def plan(self, output: Any) -> Transfers:
        """Return the transfers of the step that `output` describes."""
        confirmed = self._take_confirmed()
        self.observe_step(output)
        dropped = self._drop_saves(output.num_scheduled_tokens, is_engine_waiting=self.is_paused())
        dropped += self._cancelled_saves
        self._cancelled_saves = []
        saves, table_of = [], functools.partial(_page_table, output)
        for request_id in output.num_scheduled_tokens:
            state = self.states[request_id]
            if not self.provenance.is_known(state):
                continue
            if audit := self._plan_audit(state, output):
                saves.append(audit)
            saves += self._plan_saves(state, state.end_tokens, table_of)
        self._send_after_step(saves)
        loads, self._new_loads = self._new_loads, []
        late = self.load_policy.queue.step(time.monotonic(), output.total_num_scheduled_tokens)
        given_up = [*self._aborted_loads, *map(str, late)]
        self._aborted_loads = []
        if self._unsent:
            self.idle.stay_awake()
        elif loads or confirmed or dropped or given_up:
            self.idle.stay_awake(0)  # a worker may end them within the step, without a wake-up
        self.has_sent_session = True
        return Transfers(self._session, loads, confirmed, dropped, given_up)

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

    def save_own_hit(self, request: Request, pages: list[int]) -> None:
        """Before `finished`, save what the cluster lacks of a request's hit in vLLM's own cache.

        With such a hit, it does not wait for its lookup, which can end after its only step.
        """
        state = self.states.get(request.request_id)
        if state is None or state.start_tokens is None or not self.provenance.is_known(state):
            return
        if state.preemptions == request.num_preemptions:
            end = min(state.local_tokens, state.start_tokens, len(pages) * self._page_tokens)
            self._send_after_step(self._plan_saves(state, end, lambda _: pages))

    def finished(self, request: Request) -> dict[str, Any] | None:
        """Record a request's metrics and forget it."""
        report = super().finished(request)
        if self._loads.pop(request.request_id, None):
            self.load_policy.queue.remove(request.request_id, 0.0)
            self._aborted_loads.append(request.request_id)
        self.forget(request.request_id)
        return report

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
        self.finder.client = self.options.open_client(fingerprint)
        access.locate_parts(self.client)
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

    def _with_copies(self, state: RequestState[Hit], found: Hit) -> Hit:
        """Return a hit in which the home has the blocks that it has copied since the lookup."""
        meta = access.metadata(self.client)
        if meta is None or meta.home is None or not state.prefetch.copied:
            return found
        return replace(found, blocks=state.prefetch.as_copied(found.blocks, meta.home.name))

    def has_transfers(self) -> bool:
        """Return whether any transfer is running."""
        return self.is_saving or self.is_loading

    def _whole_blocks(self, tokens: int) -> int:
        return tokens - tokens % self._block_tokens

    def _tokens_to_load(self, state: RequestState[Hit], hit: Hit, usable: int) -> int | None:
        local_tokens, end = state.local_tokens, self.finder.extent(hit, usable)[0]
        if end <= local_tokens:
            return 0
        key = hit.blocks[local_tokens // self._block_tokens].key
        is_shared = self._shares_pages and state.load is not LoadPhase.AUDITED
        if is_shared and any(key in load.keys for load in self._loads.values()):
            return None  # it will be a hit in vLLM's own cache
        if not self.load_policy.should_load(state, end - local_tokens):
            return 0
        if missing := state.prefetch.missing(local_tokens // self._block_tokens):
            tokens = len(missing) * self._block_tokens
            size_bytes = sum(block.size_bytes for block in missing)
            prefetcher, now_s = self.load_policy.prefetcher, time.monotonic()
            if prefetcher.must_wait(state.prefetch, tokens, size_bytes, now_s, len(self.meter)):
                return None
            if state.prefetch.is_given_up:
                end = min(end, missing[0].index * self._block_tokens)
            if end <= local_tokens:
                return 0
        last_block = self._whole_blocks(end - 1)
        self.auditor.consider(state, last_block, last_block + self._block_tokens)
        return self.auditor.shorten(state, end) - local_tokens

    def _plan_audit(self, state: RequestState[Hit], output: Any) -> Save | None:
        """Return a request's audit, in the step that completes its last block."""
        audit, lookup = state.audit, state.lookup
        if audit is None or state.end_tokens < audit.end:
            return None
        state.audit = None
        is_computed = (state.start_tokens or 0) <= audit.start
        if lookup is None or lookup.found.tokens < audit.end or not is_computed:
            return None
        audit.blocks = lookup.blocks()
        blocks = range(audit.start // self._block_tokens, audit.end // self._block_tokens)
        table = _page_table(output, state.request)
        stored = part_of(lookup.found, blocks.start, blocks.stop)
        return self._hold(state, lookup, table, blocks, audit)._replace(stored=stored)

    def _plan_saves(
        self, state: RequestState[Hit], end_tokens: int, table_of: Callable[[Request], list[int]]
    ) -> list[Save]:
        """Return the saves of the blocks up to `end_tokens`, which the latest step completes."""
        request, lookup = state.request, self.lookups.poll(state)
        if not self.save_policy.allows(state):
            return []
        # `num_tokens` excludes draft tokens and those that are still being sampled.
        tokens = self._whole_blocks(min(end_tokens, request.num_tokens, state.save_tokens_max))
        if lookup or (state.pending and tokens > state.local_tokens):
            state.complete_tokens = max(state.complete_tokens, tokens)
        first, end = state.saved_tokens // self._block_tokens, tokens // self._block_tokens
        if lookup is None or state.save is SavePhase.STOPPED or first >= end:
            return []
        self.deletions.check_reuse(state, lookup, tokens, time.monotonic())
        if state.is_unverified:
            return []
        table = table_of(request)
        while first < end and self._is_saved(table[(first + 1) * self._block_pages - 1], lookup):
            first += 1
        state.saved_tokens = tokens
        if first < end and self.refuses_owner(state, lookup):
            self.token_report.count_unerasable((end - first) * self._block_tokens)
            return []
        saves = []
        for owned, owner in lookup.owners.divide(range(first, end), self._block_tokens):
            for blocks, writer in self.auditor.writers(lookup, owned):
                earlier = (at for at, x in self._saves.items() if x.state is state and not x.audit)
                previous_id = max(earlier, default=-1)
                save = self._hold(state, lookup, table, blocks)
                self._mark_saved(self._saves[save.save_id].pages, float("inf"))
                saves.append(
                    save._replace(previous_id=previous_id, writer=with_owner(writer, owner))
                )
        return saves

    def _send_after_step(self, saves: list[Save]) -> None:
        self._unsent.update({save.save_id: (self.provenance.steps.planned, save) for save in saves})

    def _hold(
        self,
        state: RequestState[Hit],
        lookup: Lookup[Hit],
        table: list[int],
        blocks: range,
        audit: Audit | None = None,
    ) -> Save:
        """Hold the pages of `blocks`, and return their save."""
        page_ids = table[blocks.start * self._block_pages : blocks.stop * self._block_pages]
        pages = [self._pool.blocks[page_id] for page_id in page_ids]
        self._pool.touch(pages)
        self._held_pages += len(pages)
        save_id, start = next(self._save_ids), blocks.start * self._block_tokens
        self._saves[save_id] = _RunningSave(
            state, pages, lookup.extras, start, self.deletions.resets, audit
        )
        tokens = state.request.all_token_ids[: blocks.stop * self._block_tokens]
        token_ids = np.frombuffer(array("I", tokens), np.uint32)  # NumPy is slower to convert
        timeout_s = _SAVE_BASE_S + len(pages) * self._page_bytes / BYTES_PER_S_MIN
        return Save(save_id, token_ids, lookup.extras, blocks.start, page_ids, timeout_s)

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
        if not save.audit:
            self._record_failure(save.state, save.pages)
        self._release(save, 0.0)

    def _record_failure(self, state: RequestState[Hit], pages: list[Any]) -> None:
        """Account for pages that were not stored, and stop their request's saves."""
        state.stop_saving()
        if self.provenance.is_known(state):
            self.token_report.count_unsaved(len(pages) * self._page_tokens)
        else:
            self.token_report.count_refused(state, len(pages) * self._page_tokens)

    def _refuse(self, save: _RunningSave, first_block: int) -> None:
        """Keep a request, and later ones that hit its non-finite pages, from saving."""
        pages = save.pages[first_block * self._block_pages :]
        save.state.is_finite = False
        if save.holds_pages:
            self.provenance.foreign.mark(page.block_id for page in pages)
        self._record_failure(save.state, pages)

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
                needed += max(0, state.request.num_tokens - placed) // self._page_tokens + 1
            has_next |= not placed
        free: int = self._pool.get_num_free_blocks()
        return needed - free

    def _is_saved(self, page_id: int, lookup: Lookup[Hit]) -> bool:
        """Return whether another request saves this shared page, too recently for the lookup."""
        page_hash, ended_s = self._saved_pages.get(page_id, (None, 0.0))
        is_same = page_hash is not None and page_hash == self._pool.blocks[page_id].block_hash
        return is_same and ended_s > lookup.started_s

    def _mark_saved(self, pages: list[Any], ended_s: float) -> None:
        for page in pages[self._block_pages - 1 :: self._block_pages]:
            self._saved_pages[page.block_id] = page.block_hash, ended_s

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
            save.audit.add(self._parts_of(save.audit), distances)
            self.end_audit(save.state, save.audit)
            self._release(save, 0.0)
            return
        if any(result.seconds for result in save.results):  # else no worker has started it
            self.deletions.end_save(save.state, save.extras, save.start, save.resets)
        refused = [one.non_finite_block for one in save.results if one.non_finite_block is not None]
        if refused:
            self._refuse(save, min(refused))
            self._release(save, 0.0)
            return
        seconds = max(result.seconds for result in save.results)
        self.save_policy.admission.observe(pages * is_stored, seconds)
        if not is_stored:
            self._record_failure(save.state, save.pages)
        self._trace_transfer("save", save.state, save.started_s, pages * is_stored, pages)
        self._release(save, time.monotonic() if is_stored else 0.0)

    def end_audit(self, state: RequestState[Hit], audit: Audit) -> None:
        """Have a request that still runs replace the blocks that its audit has deleted."""
        super().end_audit(state, audit)
        if audit.has_deleted and self.states.get(state.request.request_id) is state:
            state.drop_lookup()
            state.saved_tokens = 0
            self.lookups.start(state)

    def _parts_of(self, audit: Audit) -> dict[Part, Contents]:
        """Return the blocks of an audit. This route has one KV cache group."""
        parts, size = {}, self._block_tokens
        if blocks := audit.blocks:
            for at in range(audit.start // size, audit.end // size):
                part = Part(at * size, (at + 1) * size, int(blocks.writers[at]))
                parts[part] = Contents(groups=[0], ids=[int(blocks.ids[at])])
        return parts

    def _release(self, save: _RunningSave, stored_s: float) -> None:
        if save.holds_pages:
            save.holds_pages = False
            self._mark_saved(save.pages, stored_s)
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
        self.load_policy.queue.remove(result.request_id, pages / len(running.load.pages))
        if any(result.is_given_up for result in running.results):
            state.give_up_load()
            self.token_report.warn_given_up(state)
            return
        seconds = max(result.seconds for result in running.results)
        self.load_policy.end_load(state, seconds, pages, len(running.load.pages))
        end = state.local_tokens + pages * self._page_tokens
        if pages < len(running.load.pages):  # save the recomputed blocks again
            state.saved_tokens = self._whole_blocks(end)
        self.meter.record_load(state, state.local_tokens, end, running.load.hit.blocks)
        self._trace_transfer("load", state, running.started_s, pages, len(running.load.pages))

    def _trace_transfer(
        self, name: str, state: RequestState[Hit], started_s: float, pages: int, wanted: int
    ) -> None:
        size_bytes = pages * self._page_bytes * self._session.fingerprint.parts
        times = started_s, time.monotonic()
        self.tracer.span(name, state.request, *times, bytes=size_bytes, ok=pages == wanted)


def _page_table(output: Any, request: Request) -> list[int]:
    """Return the pages of a request in the step that `output` describes."""
    tables: Sequence[list[int]] = output.kv_connector_block_state.get_block_ids(request.request_id)
    (table,) = tables
    return table
