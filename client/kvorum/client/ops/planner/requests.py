"""The rules that all operations of one client share: replica order, waits and budgets."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from operator import attrgetter
from typing import Final, Protocol, TypeAlias

from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.planner.budgets import (
    LookupBudget,
    RequestBudget,
    RequestBudgets,
    default_budget_s,
    share_deadline,
)
from kvorum.client.transport.health import HealthTracker, NodeHealth
from kvorum.client.transport.lookup_messages import LookupQuery, Span
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import Chain, slot_of
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.placement.mirrors import STALE_S_MAX
from kvorum.placement.topology import Member

KEY_S: Final = 20e-6
"""Allowance for each key of a request before its response counts as slow."""
_HEDGE_BYTES_PER_S: Final = 4e9
"""A fetch is not hedged before it would have ended at this rate."""
QUIET_S: Final = 0.05
"""Seconds that delivering a request without a response may take, plus two round trips."""
_ROUND_S: Final = 0.01
"""Base wait of the caller's thread for a round of lookups, before the event loop takes over."""
BUSY_S: Final = 0.03
"""Base delay before an overloaded node is retried, if it gave no hint."""
FOLLOW_UPS_MAX: Final = 256
"""Lookups whose refreshes wait to be sent; beyond that, the oldest one's are dropped."""
_NAME: Final = attrgetter("name")
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor
LookupRequests: TypeAlias = list[tuple[Member, LookupQuery]]


class FinishedLookup(Protocol):
    """A lookup that has left requests for later."""

    def follow_up(self) -> LookupRequests:
        """Return those requests."""
        ...


class RequestPlanner:
    """Replica order, waits and budgets. Counts the hedges and failovers that it decides.

    `jitter` is a function such as `random.uniform`.

    Attributes:
        follow_ups: finished lookups whose `follow_up` requests have not been sent.
    """

    def __init__(
        self,
        settings: ClientSettings,
        health: HealthTracker,
        stats: ClientStats,
        jitter: Callable[[float, float], float],
    ) -> None:
        self.settings = settings
        self.health = health
        self.stats = stats
        self.jitter = jitter
        self.retries = RequestBudget(settings.retry_budget, settings.retry_burst)
        hedges = settings.hedge_budget, settings.hedge_burst
        self.lookup_budgets = RequestBudgets(RequestBudget(*hedges), self.retries)
        self.fetch_budgets = RequestBudgets(RequestBudget(*hedges), self.retries)
        self.follow_ups = deque[FinishedLookup](maxlen=FOLLOW_UPS_MAX)
        self._changed_until: dict[int, float] = {}

    # Replica order

    def rank(self, members: Iterable[Member], tried: Collection[str]) -> list[str]:
        """Return distinct names in the given order, but `tried` and then suspect nodes last."""
        names = dict.fromkeys([member.name for member in members])
        return sorted(names, key=lambda name: (self.health.is_suspect(name), name in tried))

    def caches(
        self, meta: ClusterMetadata, now: float, tried: Collection[str] = ()
    ) -> Callable[[int], Member | None] | None:
        """Return what maps a slot to the edge node or mirror to read first; None without any."""
        if meta.offload is None and not meta.mirrors:
            return None
        return lambda slot: self._cache_of(meta, slot, now, tried)

    def _cache_of(
        self, meta: ClusterMetadata, slot: int, now: float, tried: Collection[str]
    ) -> Member | None:
        edge = None if meta.offload is None else meta.offload.edge_of(slot)
        if edge is not None and self._is_usable(edge.name, tried):
            return edge
        return self.mirror_of(meta, slot, now, tried)

    def mirror_of(
        self, meta: ClusterMetadata, slot: int, now: float, tried: Collection[str] = ()
    ) -> Member | None:
        """Choose at random among the nodes that share a slot; None for its nearest replica."""
        nodes = meta.sharing_nodes(slot)
        if not nodes or now < self._changed_until.get(slot, 0.0):
            return None
        first = int(self.jitter(0, len(nodes)))
        usable = (one for one in nodes[first:] + nodes[:first] if self._is_usable(one.name, tried))
        chosen = next(usable, None)
        return None if chosen == meta.readers_of(slot)[0] else chosen

    def _is_usable(self, node: str, tried: Collection[str]) -> bool:
        return node not in tried and self.health.allows(node) and not self.health.is_suspect(node)

    def record_change(self, meta: ClusterMetadata, chain: Chain, now: float) -> None:
        """Avoid a prompt's mirrors until they must have seen this client's delete or overwrite."""
        for slot in meta.hot.intersection(map(slot_of, chain.keys[:: chain.blocks_per_segment])):
            self._changed_until[slot] = now + STALE_S_MAX

    def lookup_spans(
        self,
        meta: ClusterMetadata,
        chain: Chain,
        tried: Collection[str] = (),
        cache_of: Callable[[int], Member | None] | None = None,
    ) -> tuple[list[Span], dict[str, Member]]:
        """Return the segments of a lookup with their ranked nodes, and those nodes by name."""
        keys, size = chain.keys, chain.blocks_per_segment
        count = min(len(keys), limits.LOOKUP_BLOCKS_MAX // size * size)
        spans: list[Span] = []
        members: dict[str, Member] = {}
        is_ranked = bool(tried)  # without failures, the nearest node is the best
        for begin in range(0, count, size):
            slot = slot_of(keys[begin])
            nodes = meta.readers_of(slot)
            if cache := cache_of(slot) if cache_of else None:
                nodes = (cache, *nodes)
            for member in nodes:
                if member.name not in members:
                    members[member.name] = member
                    is_ranked = is_ranked or not self.health.of(member.name).breaker.healthy
            if is_ranked:
                fallback_nodes = self._fallback_nodes(meta, slot)
                members.update({member.name: member for member in fallback_nodes})
                names = tuple(self.rank(nodes + fallback_nodes, tried))
            else:
                names = tuple(dict.fromkeys(map(_NAME, nodes)))
            values = begin, min(begin + size, count), names, cache.name if cache else None
            spans.append(_NEW(Span, values))
        return spans, members

    def _fallback_nodes(self, meta: ClusterMetadata, slot: int) -> tuple[Member, ...]:
        """Return the nodes that took a slot's stores, if all its replicas are down."""
        if meta.strong or any(self.health.allows(one.name) for one in meta.replicas_of(slot)):
            return ()
        return meta.fallback_nodes(slot)

    def fetch_candidates(
        self, meta: ClusterMetadata, blocks: Sequence[LocatedBlock], tried: Collection[str]
    ) -> list[list[str]]:
        """Rank the nodes for each block: those that reported it, then the other replicas."""
        orders: dict[tuple[tuple[str, ...], int], list[str]] = {}
        for block in blocks:
            if (block.nodes, block.slot) not in orders:
                holders = list(map(meta.map.member, filter(meta.map.has_member, block.nodes)))
                if meta.strong:  # a former owner would reject the read
                    holders = [one for one in holders if one.shard == meta.map.shard_of(block.slot)]
                edges = [meta.edges[name] for name in block.nodes if name in meta.edges]
                nearest = meta.map.nearest(holders, meta.zone)
                nodes = (*edges, *nearest, *meta.replicas_of(block.slot))
                # With local placement, a hedge must not move the blocks across zones again.
                if meta.local and nearest and nearest[0].zone == meta.zone:
                    near = tuple(one for one in nodes if one.zone == meta.zone)
                    nodes = nodes if self.health.of(near[-1].name).hung else near
                orders[block.nodes, block.slot] = self.rank(nodes, tried)
        return [orders[block.nodes, block.slot] for block in blocks]

    def spread(
        self,
        meta: ClusterMetadata,
        blocks: Sequence[LocatedBlock],
        candidates: list[list[str]],
        shared: Collection[str],
    ) -> None:
        """Alternate the blocks whose first candidate is in `shared` among healthy remote replicas.

        That candidate stays next in line, because only it is known to have the block.
        """
        if not shared or self.settings.attempts_max == 1:
            return
        for at, (block, nodes) in enumerate(zip(blocks, candidates, strict=True)):
            replicas = meta.replicas_of(block.slot)
            other = replicas[at % len(replicas)]
            is_usable = other.zone != meta.zone and self.health.of(other.name).breaker.healthy
            if is_usable and nodes[0] in shared:
                candidates[at] = list(dict.fromkeys((other.name, *nodes)))

    def store_candidates(
        self, replicas: Sequence[Member], fallback_nodes: Sequence[Member], now: float
    ) -> list[Member]:
        """Return the reachable replicas; suspect and draining ones last.

        The fallback nodes are added if every replica is down or draining.
        """
        health = self.health
        allowed = [one for one in replicas if health.allows(one.name)]
        if all(health.of(one.name).draining_until > now for one in allowed):
            allowed += [one for one in fallback_nodes if health.allows(one.name)]
        return sorted(
            allowed,
            key=lambda one: health.is_suspect(one.name) or health.of(one.name).draining_until > now,
        )

    def announcements(
        self, meta: ClusterMetadata, chain: Chain, first_block: int = 0, *, is_striped: bool = False
    ) -> LookupRequests:
        """Return the requests that precede a store: they give each replica its blocks' order.

        They are needed if a block can arrive before its parent, which it must then not evict.
        The refreshes of earlier lookups come first, so that the store does not evict their blocks.
        """
        requests = self.take_follow_ups() if self.follow_ups else []
        is_serial = len(chain.keys) <= meta.segment_blocks and not is_striped
        if meta.strong or chain.independent or is_serial:
            return requests
        if meta.home is not None:
            # It has all segments, and earlier stores have linked those before the previous one.
            segment = max(first_block // meta.segment_blocks - 1, 0)
            chain = chain._replace(keys=chain.keys[segment * meta.segment_blocks :])
        query = LookupQuery.of(meta, chain, 0.0)._replace(mode=LookupMode.ANNOUNCE, quiet=True)
        spans, members = self.lookup_spans(meta, chain)
        queries = query.by_replica(spans)
        return requests + self.deliverable([(members[node], queries[node]) for node in queries])

    def take_follow_ups(self) -> LookupRequests:
        """Return the quiet requests that finished lookups left for later. Thread-safe."""
        requests: LookupRequests = []
        with contextlib.suppress(IndexError):  # another thread took the rest
            for _ in range(len(self.follow_ups)):
                requests += self.follow_ups.popleft().follow_up()
        return requests

    def deliverable(self, requests: LookupRequests) -> LookupRequests:
        """Return the requests whose node is neither down nor suspect."""
        return [
            (member, query)
            for member, query in requests
            if self.health.allows(member.name) and not self.health.is_suspect(member.name)
        ]

    # The fast path uses only a first choice whose last request succeeded.

    def healthy_holder(self, meta: ClusterMetadata, nodes: tuple[str, ...]) -> Member | None:
        """Return the nearest of `nodes` if it is healthy."""
        member = meta.holder(nodes)
        if member is None or not self.health.of(member.name).breaker.healthy:
            return None
        return member

    def single_store_target(
        self, meta: ClusterMetadata, chain: Chain, indices: Sequence[int], now: float
    ) -> tuple[Member, ...]:
        """Return a replica order if its first node is healthy and takes all blocks, else ().

        `indices` are ascending.
        """
        size, keys = meta.segment_blocks, chain.keys
        replicas = meta.store_order(slot_of(keys[indices[0] - indices[0] % size]))
        if indices[0] // size != indices[-1] // size:
            for segment in {index // size for index in indices}:
                if meta.store_order(slot_of(keys[segment * size]))[0] != replicas[0]:
                    return ()
        node = self.health.of(replicas[0].name)
        return replicas if node.breaker.healthy and node.draining_until <= now else ()

    # Waits

    def lookup_budget(
        self, meta: ClusterMetadata, chain: Chain, budget_s: float | None, now: float
    ) -> LookupBudget:
        """Start the budget of a lookup; `budget_s` is None for the default."""
        if budget_s is not None:
            return LookupBudget(now + budget_s)
        round_trip_s = 0.0
        for key in chain.keys[:: meta.segment_blocks]:
            for member in meta.replicas_of(slot_of(key)):
                round_trip_s = max(round_trip_s, self.health.of(member.name).round_trip_s)
        wait_s = default_budget_s(chain.tokens, round_trip_s)
        return LookupBudget(now + limits.LOOKUP_BUDGET_S_CAP, wait_s)

    def first_lookup_wait(
        self, node: NodeHealth, replicas: int, budget: LookupBudget, now: float
    ) -> tuple[float, float, bool]:
        """Return (deadline, wait_s, whether a timeout is a hedge) for a blocking lookup.

        The wait ends where `LookupPlan` would hedge or fail over, and leaves it half the budget.
        """
        deadline = min(budget.deadline, now + budget.wait_s / 2)
        if replicas > 1:
            if self.retries.available:
                deadline = min(deadline, now + self.settings.hedge_max_s)
            delay_s = node.lookups.hedge_delay_s
            if delay_s < deadline - now and self.lookup_budgets.hedges.available:
                return deadline, delay_s, True
        return deadline, deadline - now, False

    def first_lookup_timed_out(
        self, budget: LookupBudget, deadline: float, wait_s: float, *, is_hedge: bool
    ) -> None:
        """Charge the wait from `first_lookup_wait` and the extra request that now follows."""
        budget.wait_s -= wait_s
        if is_hedge:
            self.charge_hedge(self.lookup_budgets)
        elif deadline < budget.deadline:
            self.retries.spend()  # or every lookup would be doubled when all nodes are slow

    def round_wait_s(
        self, nodes: Iterable[NodeHealth], blocks: int, budget: LookupBudget, now: float
    ) -> float:
        """Return how long the caller's thread waits for a round of parallel lookups."""
        slow_s = _ROUND_S + 4 * max(node.round_trip_s for node in nodes) + KEY_S * blocks
        return min(slow_s, budget.wait_s / 2, budget.left_s(now))

    def broadcast_wait_s(self, node: str, query: LookupQuery) -> float:
        """Return the time limit of a request that reports no blocks."""
        wait_s = QUIET_S if query.quiet else self.settings.stall_s
        return wait_s + 2 * self.health.of(node).round_trip_s

    def first_read_wait(self, node: NodeHealth, replicas: int, size: int) -> tuple[float, bool]:
        """Credit a blocking read; return (first-byte wait, whether a timeout is a hedge)."""
        self.fetch_budgets.earn()
        if replicas > 1 and self.fetch_budgets.hedges.available:
            return self._read_hedge_s(node, size), True
        return self.settings.stall_s, False

    def read_slow_at(self, node: str, started_at: float, size: int) -> float:
        """Return when a read that has received nothing should be hedged."""
        return started_at + self._read_hedge_s(self.health.of(node), size)

    def _read_hedge_s(self, node: NodeHealth, size: int) -> float:
        """A hedge can transfer all `size` bytes again, so a large fetch waits longer for one."""
        transfer_s = min(size / _HEDGE_BYTES_PER_S, self.settings.hedge_max_s)
        return max(node.reads.hedge_delay_s, transfer_s)

    def store_deadline(
        self, meta: ClusterMetadata, deadline: float, replicas: int, now: float
    ) -> float:
        """Return one attempt's deadline. A partitioned strong replica fails only by timeout."""
        return share_deadline(deadline, replicas, now) if meta.strong else deadline

    def overload_wait_s(self, error: KvorumError) -> float:
        """Return how long a read waits before it retries an overloaded node."""
        return error.retry_after_s or BUSY_S * self.jitter(0.5, 1.5)

    # Hedge budgets

    def try_hedge(self, budgets: RequestBudgets) -> bool:
        """Take and count a hedge if the budget has one."""
        if not budgets.hedges.spend():
            return False
        self.stats.hedges += 1
        return True

    def charge_hedge(self, budgets: RequestBudgets) -> None:
        """Count a hedge that was decided before a blocking wait, which then timed out."""
        budgets.hedges.spend()
        self.stats.hedges += 1
