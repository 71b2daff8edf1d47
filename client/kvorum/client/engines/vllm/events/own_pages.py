"""Corrects the events of vLLM's own cache for the origins that no request can hit any more.

A router identifies a page by its tokens and its adapter's name. After an adapter swap, a failed
step or an audit, vLLM has the same tokens under two hashes. The router would credit the old page,
and forget the new one when vLLM evicts the old. So the pages of a retired origin are removed from
the router at once, and their later events are dropped. vLLM's cache itself is not changed.

The events of a later origin get vLLM's unsalted hashes. Dynamo continues a match on the host from
the hash of its last page on the GPU, and accepts only one hash for the same tokens of all engines.
"""

from __future__ import annotations

import functools
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

from kvorum.client.engines.vllm.engine.hooks import intercept
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.events.vllm_events import VllmEvents
from kvorum.client.engines.vllm.provenance.origins import Origin, PageHash

_STORING_METHODS: Final = ("cache_full_blocks", "cache_partial_block")
_REPORTING_METHOD: Final = "emit_cached_block_events"
"""It repeats the stores of a hit, and no removal follows for those."""

_Page: TypeAlias = tuple[int, PageHash]
"""A KV cache group, and a hash in vLLM's cache."""


class _Store(NamedTuple):
    """Whose pages an event has, and how many copies of each it adds to vLLM's cache."""

    origin: Origin
    copies: int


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
        self._stores: dict[int, _Store] = {}
        """By the id of each store in vLLM's queue."""
        self._announced: dict[_Page, Origin] = {}
        self._copies: dict[Origin, Counter[_Page]] = {}
        """The inverse of `_announced`. vLLM stores and removes each copy of a page."""
        self._hidden: Counter[_Page] = Counter()

    def start(self) -> None:
        """Replace vLLM's methods."""
        for method in _STORING_METHODS:
            intercept(self._pool, method, functools.partial(self._store, 1))
        intercept(self._pool, _REPORTING_METHOD, functools.partial(self._store, 0))
        intercept(self._cache, "take_events", self._take_events)

    def _store(
        self, copies: int, store: Callable[..., Any], request: Request, *args: Any, **named: Any
    ) -> Any:
        first = len(self._pool.kv_event_queue)
        result = store(request, *args, **named)
        if (origin := self._origin_of(request)) is not None:
            for event in self._pool.kv_event_queue[first:]:
                self._stores[id(event)] = _Store(origin, copies)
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
                self._copies.clear()
                self._hidden.clear()
            if is_published:
                events.append(event)
        self._stores.clear()
        return events

    def _hide_retired(self) -> list[Any]:
        events, removal = [], self._kv_events.BlockRemoved
        for origin in [origin for origin in self._copies if not self._is_current(origin)]:
            copies = self._copies.pop(origin)
            self._hidden.update(copies)
            by_group: defaultdict[int, list[PageHash]] = defaultdict(list)
            for page, count in copies.items():
                del self._announced[page]
                by_group[page[0]] += [page[1]] * count  # for routers that count references
            for group, hashes in by_group.items():
                events.append(removal(origin.unsalted(hashes), self._pool.medium, group))
        return events

    def _observe_store(self, event: Any) -> bool:
        store = self._stores.get(id(event))
        if store is None or not event.block_hashes:
            return True
        origin = store.origin
        pages = [(event.group_idx, page_hash) for page_hash in event.block_hashes]
        if not self._is_current(origin):
            self._hidden.update(pages * store.copies)
            return False
        if not store.copies:  # hidden pages have become reachable again if an adapter is back
            pages = [page for page in pages if page not in self._announced and self._unhide(page)]
        if pages:
            self._announced.update(dict.fromkeys(pages, origin))
            self._copies.setdefault(origin, Counter()).update(pages)
        event.block_hashes = origin.unsalted(event.block_hashes)
        if event.parent_block_hash is not None:
            (event.parent_block_hash,) = origin.unsalted([event.parent_block_hash])
        return True

    def _observe_removal(self, event: Any) -> bool:
        published = []
        for page_hash in event.block_hashes:
            page = event.group_idx, page_hash
            if self._unhide(page):
                continue
            if (origin := self._announced.get(page)) is None:
                published.append(page_hash)
            else:
                published += origin.unsalted([page_hash])
                self._remove_copy(page, origin)
        event.block_hashes = published
        return bool(published)

    def _unhide(self, page: _Page) -> bool:
        """Forget one hidden copy of a page; return whether there was one."""
        if page not in self._hidden:
            return False
        _decrement(self._hidden, page)
        return True

    def _remove_copy(self, page: _Page, origin: Origin) -> None:
        copies = self._copies[origin]
        _decrement(copies, page)
        if page not in copies:
            del self._announced[page]
        if not copies:
            del self._copies[origin]


def _decrement(counts: Counter[_Page], page: _Page) -> None:
    if (count := counts.pop(page)) > 1:
        counts[page] = count - 1
