"""Identifies a request's adapter and media before it gets pages, and decides on its bypass."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from kvorum.client.engines.vllm.planning.lookups import BackgroundLookups
from kvorum.client.engines.vllm.provenance.adapter_files import UNKNOWN_ADAPTER
from kvorum.client.engines.vllm.provenance.adapters import resolved
from kvorum.client.engines.vllm.provenance.media import MediaIdentifiers
from kvorum.client.engines.vllm.provenance.origins import UNKNOWN
from kvorum.client.engines.vllm.provenance.tracker import Provenance
from kvorum.client.engines.vllm.request_state import RequestState


class RequestInputs:
    """Gives each request an origin that fits its inputs. For the scheduler's thread."""

    def __init__(
        self,
        provenance: Provenance,
        lookups: BackgroundLookups[Any],
        states: Mapping[str, RequestState[Any]],
    ) -> None:
        self._provenance = provenance
        self._lookups = lookups
        self._keys = lookups.keys
        self._states = states
        self._identifiers = MediaIdentifiers()

    def start(self, state: RequestState[Any]) -> None:
        """Start to identify the media of a new state."""
        if items := list(state.request.mm_features):
            state.media = self._lookups.threads.submit(self._keys.identify_media, items)

    def is_waiting(self, state: RequestState[Any]) -> bool:
        """Return whether a request must wait until a later step for its inputs' identities."""
        wait_briefly = self._lookups.wait_briefly
        return wait_briefly(state, state.adapter) or wait_briefly(state, state.media)

    def assign(self, state: RequestState[Any]) -> bool:
        """Set a request's origin, and return whether that has changed its block hashes."""
        request = state.request
        if not state.adapter.done():
            state.adapter = resolved(UNKNOWN_ADAPTER)
            state.drop_lookup()
        if not state.media.done():
            state.media = resolved([UNKNOWN] * len(request.mm_features))
        media = state.media.result()
        reason = self._keys.obstacle(request, state.adapter.result().identity, media)
        if not self._record_media(request.mm_features, media):
            reason = reason or "vLLM has had other content under the identifier of its media"
        if reason:
            self._lookups.warn_of_bypass(reason)
            state.is_bypassing = True
            state.drop_lookup()
        return self._provenance.assign(state)

    def observe_step(self, scheduled: Iterable[RequestState[Any]]) -> None:
        """Record the media that `assign` has not seen, such as later pieces of a stream."""
        for state in scheduled:
            if state.origin is None or state.request.resumable:
                items = state.request.mm_features
                self._record_media(items, [UNKNOWN] * len(items))

    def _record_media(self, items: Sequence[Any], contents: Sequence[str]) -> bool:
        """Return whether vLLM's caches can only have these contents for the items."""
        if not items or self._keys.trusts_media_ids:
            return True
        if self._identifiers.trim():
            self._provenance.origins.invalidate_all()  # its pages may have forgotten identifiers
        for item, content in zip(items, contents, strict=False):  # a stream may have grown
            if self._identifiers.record(item.identifier, content):
                self._distrust(item.identifier)
        return not any(self._identifiers.is_ambiguous(item.identifier) for item in items)

    def _distrust(self, identifier: str) -> None:
        """Stop the saves of requests that may now get the encoder's output for other content."""
        for state in self._states.values():
            if any(item.identifier == identifier for item in state.request.mm_features):
                state.is_unverified = True
