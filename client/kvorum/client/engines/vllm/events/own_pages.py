"""Corrects the events of vLLM's own cache for the origins that no request can hit any more.

A router identifies a page by its tokens and its adapter's name. After an adapter swap, a failed
step or an audit, vLLM has the same tokens under two hashes. The router would credit the old page,
and forget the new one when vLLM evicts the old. So the pages of a retired origin are removed from
the router at once, and their later events are dropped. vLLM's cache itself is not changed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from kvorum.client.engines.vllm.events.host_index import PageHash
from kvorum.client.engines.vllm.events.vllm_events import VllmEvents
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.provenance.origins import Origin
from kvorum.client.engines.vllm.weight_updates import intercept

_STORING_METHODS: Final = ("cache_full_blocks", "cache_partial_block", "emit_cached_block_events")

_Page: TypeAlias = tuple[int, PageHash]
"""A KV cache group, and a hash."""


class OwnPages:
    """Filters `KVCacheManager.take_events`. Its state is limited by vLLM's pages.

    Args:
        kv_cache_manager: whose events to filter.
        origin_of: returns the origin of a request; None if it has none.
        is_current: returns whether new requests get an origin.
        kv_events: the classes of the events.
    """

    def __init__(
        self,
        kv_cache_manager: Any,
        origin_of: Callable[[Request], Origin | None],
        is_current: Callable[[Origin], bool],
        kv_events: VllmEvents,
    ) -> None:
        self._kv_events = kv_events
        self._cache = kv_cache_manager
        self._pool = kv_cache_manager.block_pool
        self._origin_of = origin_of
        self._is_current = is_current
        self._event_origins: dict[int, Origin] = {}
        """By the id of each store in vLLM's queue."""
        self._announced: dict[_Page, Origin] = {}
        self._pages: dict[Origin, set[_Page]] = {}
        """The inverse of `_announced`."""
        self._hidden: set[_Page] = set()

    def start(self) -> None:
        """Replace vLLM's methods."""
        for method in _STORING_METHODS:
            intercept(self._pool, method, self._store)
        intercept(self._cache, "take_events", self._take_events)

    def _store(self, store: Callable[..., Any], request: Request, *args: Any, **named: Any) -> Any:
        first = len(self._pool.kv_event_queue)
        result = store(request, *args, **named)
        if (origin := self._origin_of(request)) is not None:
            for event in self._pool.kv_event_queue[first:]:
                self._event_origins[id(event)] = origin
        return result

    def _take_events(self, take_events: Callable[[], list[Any]]) -> list[Any]:
        events = self._hide_retired()
        for event in take_events():
            is_published = True
            if isinstance(event, self._kv_events.BlockStored):
                is_published = self._observe_store(event)
            elif isinstance(event, self._kv_events.BlockRemoved):
                is_published = self._observe_removal(event)
            elif isinstance(event, self._kv_events.AllBlocksCleared):
                self._announced.clear()
                self._pages.clear()
                self._hidden.clear()
            if is_published:
                events.append(event)
        self._event_origins.clear()
        return events

    def _hide_retired(self) -> list[Any]:
        by_group: defaultdict[int, list[PageHash]] = defaultdict(list)
        for origin in [origin for origin in self._pages if not self._is_current(origin)]:
            for page in self._pages.pop(origin):
                del self._announced[page]
                self._hidden.add(page)
                by_group[page[0]].append(page[1])
        removal, medium = self._kv_events.BlockRemoved, self._pool.medium
        return [removal(hashes, medium, group) for group, hashes in by_group.items()]

    def _observe_store(self, event: Any) -> bool:
        origin = self._event_origins.get(id(event))
        if origin is None or not event.block_hashes:
            return True
        pages = [(event.group_idx, page_hash) for page_hash in event.block_hashes]
        for page in self._announced.keys() & pages:
            self._forget(page)
        if not self._is_current(origin):
            self._hidden.update(pages)
            return False
        self._hidden.difference_update(pages)
        self._announced.update(dict.fromkeys(pages, origin))
        self._pages.setdefault(origin, set()).update(pages)
        return True

    def _observe_removal(self, event: Any) -> bool:
        published = []
        for page_hash in event.block_hashes:
            page = event.group_idx, page_hash
            if page in self._hidden:
                self._hidden.remove(page)
                continue
            self._forget(page)
            published.append(page_hash)
        event.block_hashes = published
        return bool(published)

    def _forget(self, page: _Page) -> None:
        if (origin := self._announced.pop(page, None)) is None:
            return
        self._pages[origin].remove(page)
        if not self._pages[origin]:
            del self._pages[origin]
