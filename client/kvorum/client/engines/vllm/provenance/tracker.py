"""Gives each request its origin, and decides whether its KV may be saved."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from concurrent import futures
from typing import Any, Final

from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.provenance.adapter_files import UNKNOWN_ADAPTER, Adapter
from kvorum.client.engines.vllm.provenance.adapters import AdapterMonitor, resolved
from kvorum.client.engines.vllm.provenance.foreign_pages import ForeignPages
from kvorum.client.engines.vllm.provenance.origins import UNKNOWN, Origin, Origins, salt_hashes
from kvorum.client.engines.vllm.provenance.steps import Steps
from kvorum.client.engines.vllm.request_state import RequestState

_RESTARTS_MAX: Final = 8
"""A request whose adapter changes more often than this while it waits runs without the cache."""


class Provenance:
    """The provenance of one engine's KV."""

    def __init__(self, adapters: AdapterMonitor, foreign: ForeignPages) -> None:
        self.adapters = adapters
        self.foreign = foreign
        self.origins = Origins()
        self.steps = Steps()
        self._unsaved: weakref.WeakKeyDictionary[Origin, Origin] = weakref.WeakKeyDictionary()
        """By origin, that of its requests which bypass or have an unknown transfer parameter."""

    def expect(
        self, request: Request, restarts: int, threads: futures.Executor
    ) -> futures.Future[Adapter]:
        """Start to identify the adapter of a request that has no pages."""
        self.foreign.requests.discard(request.request_id)
        if request.lora_request and restarts > _RESTARTS_MAX:
            return resolved(UNKNOWN_ADAPTER)
        return self.adapters.expect(request.lora_request, threads)

    def assign(self, state: RequestState[Any]) -> bool:
        """Set a request's origin, and return whether that has changed its block hashes."""
        origin = self.origins.get(state.request.lora_request, state.adapter.result().identity)
        if state.unknown_param or state.is_bypassing:
            origin = self._unsaved_origin(origin)
        return self._set_origin(state, origin)

    def isolate(self, state: RequestState[Any]) -> None:
        """Keep a request without pages from all hits in vLLM's own caches."""
        self._set_origin(state, self.origins.private(state.adapter.result().identity))

    def is_outdated(self, state: RequestState[Any]) -> bool:
        """Return whether a request that has not run yet must start again."""
        if state.origin is not None and not state.origin.is_valid:
            return True
        if state.restarts > _RESTARTS_MAX or not state.adapter.done():
            return False
        return not self.adapters.is_expected(state.request.lora_request, state.adapter.result())

    def observe_step(self, scheduled: Iterable[RequestState[Any]]) -> None:
        """Check the adapters of the requests in a step."""
        if self.adapters.is_enabled:
            # A request has no origin if another connector took it before Kvorum was asked.
            unknown = Origin(UNKNOWN, "")
            uses = [(state.request.lora_request, state.origin or unknown) for state in scheduled]
            self.adapters.observe_step(uses)

    def accept_step(self, step: Any) -> bool:
        """Record that the scheduler has a step's output; return whether an earlier one failed."""
        failed = self.steps.accept(step)
        if any(earlier.total_num_scheduled_tokens for earlier in failed):
            self.origins.invalidate_all()  # later steps may have read its pages already
        return bool(failed)

    def is_known(self, state: RequestState[Any]) -> bool:
        """Return whether all of a request's KV belongs to the identity in its keys."""
        if not state.is_finite or state.is_bypassing or state.is_unverified:
            return False
        is_foreign = state.request.request_id in self.foreign.requests
        return state.origin is not None and state.origin.is_known and not is_foreign

    def _unsaved_origin(self, plain: Origin) -> Origin:
        """Return an origin whose pages no request that saves or audits can hit.

        It is shared, so that vLLM's prefix cache works if a router adds a key to every request.
        """
        origin = self._unsaved.get(plain)
        if origin is None or not origin.is_valid:
            origin = self._unsaved[plain] = self.origins.private(plain.adapter)
        return origin

    def _set_origin(self, state: RequestState[Any], origin: Origin) -> bool:
        state.origin = origin
        return salt_hashes(state.request, origin.salt)
