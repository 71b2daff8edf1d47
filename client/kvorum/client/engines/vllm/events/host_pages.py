"""Announces the KV on an engine's host node, as vLLM's own offload announces its host cache.

The node has neither tokens nor vLLM's hashes, so the engine does this for its own requests:

1. `finished` queues a request. It waits there until its saves have ended.
2. `take_events`, after each step, starts a survey in a thread. That asks the node for the queued
   requests' blocks, and for some that were announced earlier.
3. A later `take_events` returns the stores and removals that the survey has found.

Only the node knows what it has evicted for the host's other engines, or lost with a drive.
"""

from __future__ import annotations

import copy
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import Any, Final, NamedTuple

import msgspec

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.vllm.events.host_index import Chain, Check, HostIndex, PageHash
from kvorum.client.engines.vllm.events.vllm_events import VllmEvents
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.planner import Planner
from kvorum.client.engines.vllm.provenance.origins import Origin
from kvorum.client.engines.vllm.request_state import RequestState
from kvorum.client.engines.vllm.requests import Spans
from kvorum.client.engines.vllm.weight_updates import intercept
from kvorum.client.prompts.chains import ChainOps
from kvorum.core.errors import KvorumError
from kvorum.core.lookups.miss_reason import MissReason

_LOG: Final = logging.getLogger("vllm.kvorum")

_QUEUED_MAX: Final = 1_024
"""Finished requests that wait. The oldest are then not announced."""
_UNANSWERED: Final = frozenset({MissReason.NODE_DOWN, MissReason.TIMEOUT})
_FIELDS_BY_PAGE: Final = ("block_hashes", "extra_keys", "lookahead_token_ids")


class _Prompt(NamedTuple):
    """A finished request, of which the host may have the first `tokens`."""

    request: Request
    origin: Origin
    extras: KeyExtras
    tokens: int


class _Survey(NamedTuple):
    """What the node has: for each prompt its chain, and a store event that covers at least that."""

    chains: list[tuple[Chain, Any]]
    checks: Sequence[Check]
    are_present: list[bool]


class HostPages:
    """The events of one engine. For the scheduler's thread, and it never blocks.

    Attributes:
        has_host: whether the engine has had a host node. Without any, all engines reach the same
            KV at the same cost, so nothing is announced.
    """

    def __init__(
        self,
        planner: Planner[Any],
        kv_cache_manager: Any,
        spans: Spans,
        page_tokens: int,
        kv_events: VllmEvents,
    ) -> None:
        self.has_host = False
        self._kv_events = kv_events
        self._planner = planner
        self._spans = spans
        self._page_tokens = page_tokens
        self._kind = kv_cache_manager.kv_cache_event_metadata[spans.group][0]
        # vLLM's own code then builds the events, with the hashes and extra keys of its release.
        self._builder = copy.copy(kv_cache_manager.block_pool)
        self._builder.medium = kv_events.MEDIUM_CPU
        self._index = HostIndex()
        self._origins: set[Origin] = set()
        self._queued: deque[RequestState[Any]] = deque(maxlen=_QUEUED_MAX)
        self._thread = futures.ThreadPoolExecutor(1, "kvorum-events")
        self._survey: futures.Future[_Survey] | None = None
        self._is_survey_outdated = False
        self._events: list[Any] = []
        intercept(kv_cache_manager, "reset_prefix_cache", self._reset)

    def finished(self, state: RequestState[Any]) -> None:
        """Queue a request that has ended."""
        if state.start_tokens is not None:
            self._queued.append(state)

    def withdraw(self) -> None:
        """Remove all that was announced, and announce none of the requests so far."""
        self._queued.clear()
        self._is_survey_outdated = True
        self._origins.clear()
        self._remove(self._index.remove_if(lambda _: True))

    def take_events(self) -> list[Any]:
        """Return the events since the last call."""
        meta = self._planner.client.core.operations.meta
        if meta is None or meta.home is None:
            self.withdraw()
        else:
            self.has_host = True
            self._withdraw_retired()
            self._advance_survey()
        events, self._events = self._events, []
        return events

    def close(self) -> None:
        """Start no further survey. A running one ends when the client is closed."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _reset(self, reset: Callable[..., bool], *args: Any, **named: Any) -> bool:
        is_reset = reset(*args, **named)
        if is_reset:
            self.withdraw()
            self._events.clear()  # vLLM's event makes a router forget every tier
        return is_reset

    def _withdraw_retired(self) -> None:
        is_current = self._planner.provenance.origins.is_current
        if retired := {origin for origin in self._origins if not is_current(origin)}:
            self._origins -= retired
            self._remove(self._index.remove_if(retired.__contains__))

    def _advance_survey(self) -> None:
        if self._survey is not None:
            if not self._survey.done():
                return
            if not self._is_survey_outdated:
                self._apply(self._survey.result())
            self._survey = None
        prompts, checks = self._take_prompts(), self._index.take_checks(time.monotonic())
        if prompts or checks:
            self._is_survey_outdated = False
            self._survey = self._thread.submit(self._ask, self._planner.client, prompts, checks)

    def _take_prompts(self) -> list[_Prompt]:
        if not self._queued:
            return []
        saving, prompts = self._planner.saving_requests(), []
        for _ in range(len(self._queued)):
            state = self._queued.popleft()
            if state.request.request_id in saving:
                self._queued.append(state)
            elif state.lookup and state.origin and (tokens := self._planner.host_tokens(state)):
                prompts.append(_Prompt(state.request, state.origin, state.lookup.extras, tokens))
        return prompts

    def _apply(self, survey: _Survey) -> None:
        for chain, event in survey.chains:
            if not self._planner.provenance.origins.is_current(chain.origin):
                continue
            new, removed = self._index.add(chain)
            self._origins.add(chain.origin)
            self._remove(removed)
            if new:
                self._events.append(self._part_of(event, new))
        self._remove(self._index.observe(survey.checks, survey.are_present))

    def _remove(self, pages: list[PageHash]) -> None:
        if pages:
            medium = self._kv_events.MEDIUM_CPU
            self._events.append(self._kv_events.BlockRemoved(pages, medium, self._spans.group))

    def _part_of(self, event: Any, spans: range) -> Any:
        start, end = spans.start * self._spans.tokens, spans.stop * self._spans.tokens
        pages = slice(start // self._page_tokens, end // self._page_tokens)
        lists = {name: getattr(event, name, None) for name in _FIELDS_BY_PAGE}
        return msgspec.structs.replace(
            event,
            parent_block_hash=event.block_hashes[pages.start - 1] if start else None,
            token_ids=event.token_ids[start:end],
            kv_cache_spec_kind=self._kind,
            **{name: values[pages] for name, values in lists.items() if values},
        )

    # The survey's thread.

    def _ask(self, client: Client, prompts: list[_Prompt], checks: list[Check]) -> _Survey:
        try:
            stat = ChainOps(client).stat
            chains = []
            for prompt in prompts:
                if (found := self._find_chain(prompt)) is None:
                    continue
                chain, event = found
                end = self._index.count_announced(chain.pages)
                blocks = stat(chain.keys[end:]) if end < len(chain.keys) else []
                end += next((one.index for one in blocks if one.reason), len(blocks))
                chains.append((chain._replace(pages=chain.pages[:end]), event))
            blocks = stat([check.key for check in checks]) if checks else []
            # A stall does not make the router forget. A lost node is replaced as the home.
            are_present = [not one.reason or one.reason in _UNANSWERED for one in blocks]
            return _Survey(chains, checks, are_present)
        except KvorumError as error:
            _LOG.debug("Kvorum announces no KV for now: %s", error)
        except Exception:  # noqa: BLE001  # raising it in the scheduler would stop the engine
            _LOG.exception("Kvorum cannot announce KV")
        return _Survey([], [], [])

    def _find_chain(self, prompt: _Prompt) -> tuple[Chain, Any] | None:
        """Return all spans of a prompt, and their event."""
        request, spans, builder = prompt.request, self._spans, self._builder
        keys = spans.keys(request.all_token_ids[: prompt.tokens], prompt.extras)
        keys = keys[: len(request.block_hashes) * builder.hash_block_size // spans.tokens]
        if not keys:
            return None
        size = spans.tokens // self._page_tokens
        builder.kv_event_queue = []
        builder.emit_cached_block_events(request, len(keys) * size, self._page_tokens, spans.group)
        event = builder.kv_event_queue.pop()
        pages = [tuple(event.block_hashes[at * size : (at + 1) * size]) for at in range(len(keys))]
        return Chain(prompt.origin, pages, keys), event
