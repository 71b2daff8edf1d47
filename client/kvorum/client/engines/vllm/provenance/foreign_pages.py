"""Tracks the pages that another connector of a `MultiConnector` loaded, or that depend on those.

Nothing says which weights computed them: a prefill engine may be one checkpoint ahead. They stay in
vLLM's prefix cache, where requests that Kvorum would otherwise save can hit them. Pages with
non-finite KV are marked in the same way.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Any, Final

from kvorum.client.engines.vllm.engine.interfaces import Request

_NULL_PAGE: Final = 0


class ForeignPages:
    """Marks or clears each page when vLLM allocates it.

    Attributes:
        requests: the ids of the requests that have such pages.
        has_other_connectors: False if every load is Kvorum's.
    """

    def __init__(self, kv_cache_manager: Any) -> None:
        self.requests: set[str] = set()
        self.has_other_connectors = False
        self._cache = kv_cache_manager
        self._pages: set[int] = set()
        self._last_load: dict[str, set[int]] = {}
        """The last allocation by request id, if only its load made it foreign."""

    def allocate(
        self, allocate: Callable[..., Any], request: Request, *args: Any, **named: Any
    ) -> Any:
        """Wrap `KVCacheManager.allocate_slots`. A load counts as foreign until `claim_load`."""
        blocks, request_id = allocate(request, *args, **named), request.request_id
        if blocks is None or not (self.has_other_connectors or self._pages or self.requests):
            return blocks
        hit = named.get("new_computed_blocks")
        hit_pages = set() if hit is None else _page_ids(hit.get_block_ids())
        if not self._pages.isdisjoint(hit_pages):
            self.requests.add(request_id)
        new_pages = _page_ids(blocks.get_block_ids())
        self._last_load = {}
        if named.get("num_external_computed_tokens"):
            new_pages = _page_ids(self._cache.get_block_ids(request_id)) - hit_pages
            if request_id not in self.requests:
                self._last_load = {request_id: new_pages}
            self.requests.add(request_id)
        if request_id in self.requests:
            self._pages |= new_pages
        else:
            self._pages -= new_pages
        return blocks

    def mark(self, page_ids: Iterable[int]) -> None:
        """Mark pages until vLLM allocates them again."""
        self._pages.update(page_ids)

    def claim_load(self, request_id: str) -> None:
        """Record that vLLM has chosen Kvorum for the load that it has just allocated."""
        if request_id in self._last_load:
            self._pages -= self._last_load.pop(request_id)
            self.requests.discard(request_id)


def _page_ids(groups: Iterable[list[int]]) -> set[int]:
    return set(itertools.chain.from_iterable(groups)) - {_NULL_PAGE}
