"""Announces the KV on an engine's host node, as vLLM's own offload announces its memory.

The node has neither tokens nor vLLM's hashes, so the engine does this for its own requests:

1. `finished` queues a request. It waits there until its saves have ended.
2. `take_events`, after each step, starts a survey in a thread. That asks the node for the queued
   requests' blocks, and for some that were announced earlier.
3. Later calls of `take_events` return the stores and removals that `HostIndex` derives from that.

Only the node knows what it has evicted for the host's other engines, or lost with a drive.
The events have vLLM's unsalted hashes, so they stay valid when an origin is replaced.
"""

from __future__ import annotations

import copy
import itertools
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import Any, Final, NamedTuple

import msgspec

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.vllm.engine.hooks import intercept
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.events.host_index import Chain, HostIndex, Update
from kvorum.client.engines.vllm.events.page_tree import Owner, Page, Run, Span, pack
from kvorum.client.engines.vllm.events.vllm_events import VllmEvents
from kvorum.client.engines.vllm.planning.actions import Spans
from kvorum.client.engines.vllm.planning.planner import Planner
from kvorum.client.engines.vllm.provenance.origins import UNKNOWN, Origin
from kvorum.client.engines.vllm.request_state import RequestState
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.core.errors import KvorumError
from kvorum.core.lookups.miss_reason import MissReason

_LOG: Final = logging.getLogger("vllm.kvorum")

_QUEUED_MAX: Final = 1_024
"""Finished requests that wait. The oldest are then not announced."""
_SURVEY_TOKENS_MAX: Final = 131_072
"""A survey takes no further prompt beyond this, which limits the work of applying it."""
_UNANSWERED: Final = frozenset({MissReason.NODE_DOWN, MissReason.TIMEOUT})
_LOOKAHEAD: Final = "lookahead_token_ids"
"""A field of the store events of later releases."""


class _Prompt(NamedTuple):
    """A finished request, of which the host may have the first `tokens`."""

    request: Request
    origin: Origin
    extras: KeyExtras
    tokens: int


class _Survey(NamedTuple):
    """What the node has: the chain of each prompt, and the result of each answered check."""

    chains: list[Chain]
    results: list[tuple[Run, bool]]


class HostPages:
    """The events of one engine. For the scheduler's thread, and it never blocks.

    `HostIndex` states the invariant. This class decides which owners are visible: those whose KV
    the engine would load now. Only new weights or another adapter make it forget any.
    """

    def __init__(
        self,
        planner: Planner[Any],
        kv_cache_manager: Any,
        spans: Spans,
        page_tokens: int,
        kv_events: VllmEvents,
    ) -> None:
        self._has_host = False
        """Without one, all engines reach the same KV at the same cost, so nothing is announced."""
        self._kv_events = kv_events
        self._planner = planner
        self._spans = spans
        self._page_tokens = page_tokens
        self._kind = kv_cache_manager.kv_cache_event_metadata[spans.group][0]
        # vLLM's own code then builds the events, with the hashes and extra keys of its release.
        self._builder = copy.copy(kv_cache_manager.block_pool)
        self._builder.medium = kv_events.MEDIUM_CPU
        self._index = HostIndex(page_tokens, spans.tokens)
        self._queued: deque[RequestState[Any]] = deque(maxlen=_QUEUED_MAX)
        self._thread = futures.ThreadPoolExecutor(1, "kvorum-events")
        self._survey: futures.Future[_Survey] | None = None
        self._is_survey_outdated = False
        intercept(kv_cache_manager, "reset_prefix_cache", self._reset)
        planner.announcers.append(self)

    def finished(self, state: RequestState[Any]) -> None:
        """Queue a request that has ended."""
        if state.start_tokens is not None:
            self._queued.append(state)

    def withdraw(self) -> None:
        """Forget all that was announced, and announce none of the requests so far."""
        self._queued.clear()
        self._is_survey_outdated = True
        for owner in self._index.owners():
            self._index.retire(owner)

    def take_events(self) -> list[Any]:
        """Return the events since the last call."""
        now_s, meta = time.monotonic(), access.metadata(self._planner.client)
        has_home = meta is not None and meta.home is not None
        adapter_of = self._planner.provenance.origins.adapter_of
        for owner in self._index.owners():
            if adapter_of(owner.name) not in (owner.adapter, UNKNOWN):
                self._index.retire(owner)
        if has_home:
            self._has_host = True
            self._advance_survey(now_s)
        elif not self._has_host:
            self._queued.clear()
        may_load = has_home and not self._planner.lookups.is_suspended
        for owner in self._index.owners():
            is_visible = may_load and adapter_of(owner.name) == owner.adapter
            self._index.set_visible(owner, is_visible=is_visible)
        return self._events_of(self._index.take_update(now_s))

    def close(self) -> None:
        """Start no further survey. A running one ends when the client is closed."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _reset(self, reset: Callable[..., bool], *args: Any, **named: Any) -> bool:
        is_reset = reset(*args, **named)
        if is_reset:
            self._index.start_round()  # vLLM's event makes a router forget every tier
        return is_reset

    def _advance_survey(self, now_s: float) -> None:
        if self._survey is not None:
            if not self._survey.done():
                return
            if not self._is_survey_outdated:
                self._apply(self._survey.result(), now_s)
            self._survey = None
        prompts, checks = self._take_prompts(), self._index.take_checks(now_s)
        if prompts or checks:
            self._is_survey_outdated = False
            self._survey = self._thread.submit(self._ask, self._planner.client, prompts, checks)

    def _take_prompts(self) -> list[_Prompt]:
        if not self._queued:
            return []
        saving, prompts, total_tokens = self._planner.saving_requests(), [], 0
        for _ in range(len(self._queued)):
            state = self._queued.popleft()
            if state.request.request_id in saving:
                self._queued.append(state)
            elif state.lookup and state.origin and (tokens := self._host_tokens(state)):
                prompts.append(_Prompt(state.request, state.origin, state.lookup.extras, tokens))
                total_tokens += tokens
                if total_tokens >= _SURVEY_TOKENS_MAX:
                    break
        return prompts

    def _host_tokens(self, state: RequestState[Any]) -> int:
        if state.origin and not state.origin.is_valid and not state.is_disputed:
            return state.end_tokens  # what it had saved until then is still on the node
        return self._planner.host_tokens(state)

    def _apply(self, survey: _Survey, now_s: float) -> None:
        self._index.observe(survey.results, now_s)
        adapter_of = self._planner.provenance.origins.adapter_of
        for chain in survey.chains:
            if adapter_of(chain.owner.name) == chain.owner.adapter:
                self._index.add(chain, now_s)

    def _events_of(self, update: Update) -> list[Any]:
        if not update.removed:
            return []
        branches: list[list[Run]] = []
        for run in update.stored:
            last = branches[-1][-1] if branches else None
            if last and last is run.parent and last.template == run.template:
                branches[-1].append(run)
            else:
                branches.append([run])
        medium = self._kv_events.MEDIUM_CPU
        removal = self._kv_events.BlockRemoved(update.removed, medium, self._spans.group)
        return [removal, *map(_store_event, branches)]

    # The survey's thread.

    def _ask(self, client: Client, prompts: list[_Prompt], checks: list[Run]) -> _Survey:
        survey = _Survey([], [])
        try:
            for prompt in prompts:
                if chain := self._find_chain(client, prompt):
                    survey.chains.append(chain)
            answers = _stat(client, [block.key for block in checks if block.key])
            for block, is_present in zip(checks, answers, strict=True):
                if is_present is not None:  # a stall does not make the router forget
                    survey.results.append((block, is_present))
        except KvorumError as error:
            _LOG.debug("Kvorum announces no KV for now: %s", error)
        except Exception:  # noqa: BLE001  # raising it in the scheduler would stop the engine
            _LOG.exception("Kvorum cannot announce KV")
        return survey

    def _find_chain(self, client: Client, prompt: _Prompt) -> Chain | None:
        """Return the spans of a prompt, up to the last that the node may have."""
        request, spans, builder = prompt.request, self._spans, self._builder
        keys = spans.keys(request.all_token_ids[: prompt.tokens], prompt.extras)
        keys = keys[: len(request.block_hashes) * builder.hash_block_size // spans.tokens]
        if not keys:
            return None
        size = spans.tokens // self._page_tokens
        builder.kv_event_queue = []
        builder.emit_cached_block_events(request, len(keys) * size, self._page_tokens, spans.group)
        event = builder.kv_event_queue.pop()
        hashes, pages = prompt.origin.unsalted(event.block_hashes), _pages_of(event)
        name = request.lora_request.lora_name if request.lora_request else None
        owner = Owner(name, prompt.origin.adapter)
        known = self._index.count_present(owner, hashes[size - 1 :: size])
        answers = [True] * known + _stat(client, keys[known:])
        while answers and answers[-1] is False:
            answers.pop()
        found = []
        for at, is_present in enumerate(answers):
            part = slice(at * size, (at + 1) * size)
            found.append(Span(keys[at], tuple(hashes[part]), pack(pages[part]), bool(is_present)))
        empty = {_LOOKAHEAD: None} if hasattr(event, _LOOKAHEAD) else {}
        template = msgspec.structs.replace(
            event,
            block_hashes=[],
            token_ids=[],
            extra_keys=None,
            kv_cache_spec_kind=self._kind,
            **empty,
        )
        return Chain(owner, found, template)


def _stat(client: Client, keys: Sequence[bytes]) -> list[bool | None]:
    """Return whether the node has each block; None if it has not answered."""
    try:
        blocks = ChainOps(client).stat(keys) if keys else []
    except KvorumError as error:
        _LOG.debug("Kvorum cannot check the host's KV for now: %s", error)
        return [None] * len(keys)
    return [None if block.reason in _UNANSWERED else not block.reason for block in blocks]


def _pages_of(event: Any) -> list[Page]:
    size, absent = event.block_size, itertools.repeat(None)
    tokens = (event.token_ids[at : at + size] for at in range(0, len(event.token_ids), size))
    lookahead = getattr(event, _LOOKAHEAD, None)
    return list(map(Page, tokens, event.extra_keys or absent, lookahead or absent))


def _store_event(branch: list[Run]) -> Any:
    """Return the event for runs of which each is the parent of the next."""
    first, pages = branch[0], [page for run in branch for page in run.pages()]
    has_lookahead = pages[0].lookahead is not None
    lookahead = {_LOOKAHEAD: [page.lookahead for page in pages]} if has_lookahead else {}
    return msgspec.structs.replace(
        first.template,
        block_hashes=[page_hash for run in branch for page_hash in run.hashes],
        parent_block_hash=first.parent.hashes[-1] if first.parent and first.parent.hashes else None,
        token_ids=list(itertools.chain.from_iterable(page.tokens for page in pages)),
        extra_keys=[page.extra_keys for page in pages],
        **lookahead,
    )
