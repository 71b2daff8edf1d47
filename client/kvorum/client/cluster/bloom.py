"""Caches the nodes' Bloom filters to answer certain misses without a request.

A lookup is a miss if its first block is in no replica's filter. Filters cover all tiers, but not
blocks stored after the build started. So a filter is used for at most `filter_age_s`, and this
client's own stores are tracked separately. Other clients' stores may be missed for that long, which
is why filters are off by default.
The lookup goes to the nodes if a filter is missing, too old, or from another incarnation or
namespace. Filters are refreshed in the background, only for nodes that recent lookups needed.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple, NoReturn

from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.transport.rpc import RpcClient, namespace_ref
from kvorum.client.transport.wakeup import Wakeup
from kvorum.client.types.metadata import ClusterMetadata, Prompt
from kvorum.core import limits
from kvorum.core.errors import IncarnationError, KvorumError
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import KnownKeys, OpaqueKeys, chain_from, slot_of
from kvorum.core.structures.bloom import Bloom
from kvorum.placement.topology import Member
from kvorum.v1 import bulk_pb2
from kvorum.v1.context import request_context

_POLLS: Final = 4
"""Refreshes per `filter_age_s`."""


class _CachedFilter(NamedTuple):
    """One node's filter.

    Attributes:
        root: root key of the namespace that it covers.
        built_unix_ms: start of the build, by the node's clock.
        since: a lower bound of that time on the client's monotonic clock.
    """

    bloom: Bloom
    root: bytes
    incarnation: int
    version: int
    built_unix_ms: int
    since: float


class BloomFilterCache:
    """The filters of one client. `is_absent` and `record_store` are thread-safe."""

    def __init__(self, rpc: RpcClient, settings: ClientSettings, stats: ClientStats) -> None:
        self._rpc = rpc
        self._age_s = settings.filter_age_s
        self.enabled = settings.filter_age_s > 0
        self._timeout_s = settings.call_deadline_s
        self._stats = stats
        self._filters: dict[str, _CachedFilter] = {}
        self._last_used: dict[str, float] = {}
        self._recent_stores: dict[bytes, float] = {}
        self._recent_lock = threading.Lock()
        self._bypass_until = 0.0
        self._epoch = 0
        self._wakeup = Wakeup()

    def is_absent(
        self, meta: ClusterMetadata, tokens: Prompt, extras: KeyExtras | None = None
    ) -> bool:
        """Return whether the filters rule out the prompt's first block, which must be full."""
        if not self.enabled or meta.strong:  # filters are stale by design
            return False
        if meta.reads_hosts:  # no filter covers the other hosts
            return False
        if isinstance(tokens, OpaqueKeys | KnownKeys):  # the filters need token ids
            return False
        size = meta.fingerprint.block_tokens
        key = chain_from(meta.root, size, tokens[:size], extras).keys[0]
        now = time.monotonic()
        if meta.map.epoch != self._epoch:
            # Slots moved, and the new owner's filter may predate their blocks.
            self._bypass_until = now + self._age_s if self._epoch else self._bypass_until
            self._epoch = meta.map.epoch
        absent = True
        for member in meta.readers_of(slot_of(key)):
            self._last_used[member.name] = now
            cached = self._filters.get(member.name)
            if cached is None or cached.root != meta.root or now - cached.since > self._age_s:
                absent = False
            else:
                absent = absent and key not in cached.bloom
        self._wakeup.notify()
        if not absent or now < self._bypass_until or key in self._recent_stores:
            return False
        self._stats.count_filtered()
        return True

    def record_store(
        self, meta: ClusterMetadata, tokens: Prompt, extras: KeyExtras | None = None
    ) -> None:
        """Record that this client just stored the first block of a prompt."""
        if not self.enabled or isinstance(tokens, OpaqueKeys | KnownKeys):
            return
        size = meta.fingerprint.block_tokens
        key = chain_from(meta.root, size, tokens[:size], extras).keys[0]
        now = time.monotonic()
        with self._recent_lock:
            self._recent_stores.pop(key, None)
            self._recent_stores[key] = now
            while now - self._recent_stores[first := next(iter(self._recent_stores))] > self._age_s:
                del self._recent_stores[first]
            if len(self._recent_stores) > limits.FILTER_OWN_BLOCKS_MAX:
                del self._recent_stores[next(iter(self._recent_stores))]
                self._bypass_until = now + self._age_s

    def clear(self) -> None:
        """Drop all filters."""
        self._filters.clear()

    async def run(self, meta: Callable[[], ClusterMetadata | None]) -> NoReturn:
        """Refresh the filters that lookups need, until cancelled."""
        while True:
            self._evict_unused(time.monotonic() - self._age_s)
            await self._wakeup.wait(lambda: self._last_used)
            current, size = meta(), 0
            if current is not None:
                size = await self._refresh_all(current)
            rest_s = max(self._age_s / _POLLS, size / limits.FILTER_BYTES_PER_S)
            await asyncio.sleep(rest_s)

    def _evict_unused(self, since: float) -> None:
        latest = sorted(self._last_used.copy().items(), key=lambda item: item[1], reverse=True)
        for rank, (name, used) in enumerate(latest):
            if used < since or rank >= limits.FILTERS_MAX:
                self._last_used.pop(name, None)
        for name in [name for name in self._filters if name not in self._last_used]:
            del self._filters[name]

    async def _refresh_all(self, meta: ClusterMetadata) -> int:
        """Refresh the needed filters one by one; return the bytes received."""
        size = 0
        for member in meta.map.members:
            if member.name not in self._last_used or not self._rpc.health.allows(member.name):
                continue
            try:
                size += await self._refresh(meta, member)
            except KvorumError:
                # The cached filter stays valid until it is too old. Only lookups affect health.
                self._stats.filter_failures += 1
        return size

    async def _refresh(self, meta: ClusterMetadata, member: Member) -> int:
        """Refresh one node's filter; return the bytes received."""
        cached = self._filters.get(member.name)
        if cached is not None and cached.root != meta.root:
            cached = None
        sent_at = time.monotonic()
        response = await self._request(meta, member, 0 if cached is None else cached.version)
        if response.answerer.node != member.name:
            raise IncarnationError(
                f"node mismatch: expected {member.name}, got {response.answerer.node}"
            )
        since = sent_at - response.age_ms / 1000
        identity = (response.answerer.incarnation, response.version, response.built_unix_ms)
        if not (response.version and response.age_ms):
            self._filters.pop(member.name, None)
        elif response.bits:
            bloom = Bloom(bytearray(response.bits), response.hashes)
            self._cache(member.name, _CachedFilter(bloom, meta.root, *identity, since))
            self._stats.count_filter(len(response.bits))
        elif cached is not None and identity == cached[2:5]:
            self._filters[member.name] = cached._replace(since=max(since, cached.since))
        else:  # the version matched a filter from before a restart, so the cached one is stale
            self._filters.pop(member.name, None)
        return len(response.bits)

    async def _request(
        self, meta: ClusterMetadata, member: Member, version: int
    ) -> bulk_pb2.FilterResponse:
        request = bulk_pb2.FilterRequest(
            context=request_context(meta.map_digest),
            namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
            version=version,
        )
        method = self._rpc.link(member).filters.Filter
        return await self._rpc.unary_untracked(member.name, method, request, self._timeout_s)

    def _cache(self, name: str, cached: _CachedFilter) -> None:
        others = sum(len(one.bloom.bits) for other, one in self._filters.items() if other != name)
        if others + len(cached.bloom.bits) > limits.FILTERS_BYTES_MAX:
            self._filters.pop(name, None)
        else:
            self._filters[name] = cached
