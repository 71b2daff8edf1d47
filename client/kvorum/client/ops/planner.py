"""Decides which nodes a lookup, fetch or store goes to, how long to wait, and when to retry.

`RequestPlanner` holds the rules and the budgets of one client. `LookupPlan`, `FetchPlan` and
`StorePlan` each track one operation. `ops.blocking` and `AsyncDriver` both follow them and do the
I/O. Nothing here does I/O or reads a clock: `now` is an argument, in seconds of `time.monotonic`.

Extra requests add load just when a cluster is slow. So hedges, and retries after an overload error,
each have a budget that first requests refill (5 % by default). Failover from a dead node is free,
because no node has done that work yet.
"""

from __future__ import annotations

import contextlib
import math
import threading
from asyncio import CancelledError
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from operator import attrgetter
from typing import Final, NamedTuple, TypeAlias

from kvorum.client.buffers.shm import ShmLocations
from kvorum.client.errors import miss_reason_of
from kvorum.client.metadata import ClusterMetadata
from kvorum.client.ops.prefix import IndependentMerge, PrefixMerge
from kvorum.client.results import FetchOutcome, Hit, LocatedBlock, NodeLease
from kvorum.client.settings import ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.client.transport.health import HealthTracker, NodeHealth
from kvorum.client.transport.lookup_messages import LookupQuery, LookupResponse, Span
from kvorum.core import limits
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    DrainingError,
    IncarnationError,
    InternalError,
    KvorumError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.keys import Chain, slot_of
from kvorum.core.lookup_mode import LookupMode
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member
from kvorum.placement.mirrors import STALE_S_MAX

_NODE_LOCAL_ERRORS: Final = (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InternalError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
)
"""Errors that are final at one node but may not occur at another."""
_TOKEN_S: Final = 20e-6
"""Prefill time that a hit saves per token, at 50,000 tokens per second."""
_ROUND_TRIPS: Final = 6
"""Opening the namespace, the lookup and a failover, with a factor of two for jitter."""
_SLICE_S: Final = 0.002
_EDGE_WAIT_S_MAX: Final = 0.1
"""Longest wait for an edge node before the core is queried too."""
_KEY_S: Final = 20e-6
"""Allowance for each key of a request before its response counts as slow."""
_HEDGE_BYTES_PER_S: Final = 4e9
"""A fetch is not hedged before it would have ended at this rate."""
QUIET_S: Final = 0.05
"""Seconds that delivering a request without a response may take, plus two round trips."""
_SAME_NODE_RETRY_S: Final = (0.03, 0.06, 0.12, 0.25, 0.5)
"""Delays before parts are resent to the node that collects all ranks' parts."""
_ROUND_S: Final = 0.01
"""Base wait of the caller's thread for a round of lookups, before the event loop takes over."""
_BUSY_S: Final = 0.03
"""Base delay before an overloaded node is retried, if it gave no hint."""
_UNREACHABLE_RETRY_S: Final = 0.1
"""Delay between attempts to reach a silent node."""
_RECONNECT_STALLS: Final = 2
"""Stall periods after which a node without alternatives gets a new request."""
FOLLOW_UPS_MAX: Final = 256
"""Lookups whose refreshes wait to be sent; beyond that, the oldest one's are dropped."""
_RELEASE_S_MIN: Final = 1.0
"""A lease with less time left is not released: a late release could end another client's."""
_PEEK: Final = LookupMode.PEEK
_NAME: Final = attrgetter("name")
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor

LookupRequests: TypeAlias = list[tuple[Member, LookupQuery]]


class RequestBudget:
    """Token bucket for extra requests: each first request adds `share`, up to `burst`.

    Attributes:
        is_full: whether `earn` would add nothing, which is the case while nodes are healthy.
    """

    def __init__(self, share: float, burst: int) -> None:
        self._share = share
        self._tokens = float(burst)
        self._tokens_max = max(self._tokens, 1.0)
        self.is_full = False
        self._lock = threading.Lock()  # shared by the event loop and caller threads

    def earn(self) -> None:
        """Credit one first request."""
        with self._lock:
            self._tokens = min(self._tokens_max, self._tokens + self._share)
            self.is_full = self._tokens == self._tokens_max

    @property
    def available(self) -> bool:
        """Whether a token is available."""
        return self._tokens >= 1.0

    def spend(self) -> bool:
        """Take a token; return False if there is none."""
        with self._lock:
            if self._tokens < 1.0:
                return False
            self._tokens -= 1.0
            self.is_full = False
            return True

    def allows(self, error: KvorumError) -> bool:
        """Return whether to retry elsewhere after `error`; an overload error costs a token."""
        return can_fail_over(error) and (not is_overloaded(error) or self.spend())


class RequestBudgets(NamedTuple):
    """The hedge and retry budgets of one kind of operation."""

    hedges: RequestBudget
    retries: RequestBudget

    def earn(self) -> None:
        """Credit one first request."""
        hedges, retries = self
        if not (hedges.is_full and retries.is_full):
            hedges.earn()
            retries.earn()


def can_fail_over(error: KvorumError) -> bool:
    """Return whether another replica may succeed after `error`."""
    return error.retryable or isinstance(error, _NODE_LOCAL_ERRORS)


def is_overloaded(error: KvorumError) -> bool:
    """Return whether the node shed load, which a retry would add to."""
    return isinstance(error, OverloadedError) and not isinstance(error, DrainingError)


def share_deadline(deadline: float, replicas: int, now: float) -> float:
    """Return the deadline for one of `replicas` equal shares of the remaining time."""
    return now + max(deadline - now, 0.0) / replicas


def default_budget_s(tokens: int, round_trip_s: float) -> float:
    """Return the budget of a lookup for which neither the call nor the settings give one."""
    budget_s = limits.LOOKUP_BUDGET_S_DEFAULT + _TOKEN_S * tokens + _ROUND_TRIPS * round_trip_s
    return min(budget_s, limits.LOOKUP_BUDGET_S_CAP)


@dataclass(slots=True)
class LookupBudget:
    """The time left to one lookup.

    `wait_s` is what remains of the default budget, which is charged only for waiting on nodes, not
    for time spent in the client. It is infinite for an explicit budget.
    """

    deadline: float
    wait_s: float = math.inf

    def left_s(self, now: float) -> float:
        """Return the seconds left; 0 or less once the budget is spent."""
        return min(self.deadline - now, self.wait_s)

    def edge_wait_s(self, now: float) -> float:
        """Return how long to wait for an edge node, leaving most of the budget for the core."""
        return min(self.left_s(now) / 3, _EDGE_WAIT_S_MAX)

    def slice_s(self, now: float) -> float:
        """Return how long the next wait on the event loop may be.

        The default budget waits in short slices and is charged at most their nominal length, so a
        busy interpreter that delays the loop does not use it up.
        """
        return self.left_s(now) if self.wait_s == math.inf else min(self.left_s(now), _SLICE_S)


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
        self.follow_ups = deque["LookupPlan"](maxlen=FOLLOW_UPS_MAX)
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
        self, meta: ClusterMetadata, chain: Chain, *, is_striped: bool = False
    ) -> LookupRequests:
        """Return the requests that precede a store: they give each replica its blocks' order.

        They are needed if a block can arrive before its parent, which it must then not evict.
        The refreshes of earlier lookups come first, so that the store does not evict their blocks.
        """
        requests = self.take_follow_ups() if self.follow_ups else []
        is_serial = len(chain.keys) <= meta.segment_blocks and not is_striped
        if meta.strong or chain.independent or is_serial:
            return requests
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
        slow_s = _ROUND_S + 4 * max(node.round_trip_s for node in nodes) + _KEY_S * blocks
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
        return error.retry_after_s or _BUSY_S * self.jitter(0.5, 1.5)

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


class LookupPlan:
    """Decides which nodes one lookup queries, and merges their responses.

    Methods that return nodes expect `request`, and then `sent` or `add`, to follow for each. Nodes
    in `tried` just failed or were late, so other replicas go first. `cache_of` returns the edge
    node or mirror to query first for a slot.

    The first round of a long prompt sends each segment to one node, which leases what it has. A
    later request covers all segments that the node could still contribute. If the first round's
    leases do not cover the prefix, `lease_requests` follow. The rest is left for `follow_up`.

    Attributes:
        sent_at: when each node was sent its last request.
        pending: nodes whose request is in flight on the event loop; at most one each.
        edge_wait_s: time after which an edge node counts as slow.
    """

    def __init__(
        self,
        planner: RequestPlanner,
        query: LookupQuery,
        chain: Chain,
        tried: Collection[str] = (),
        cache_of: Callable[[int], Member | None] | None = None,
    ) -> None:
        self.query = query
        self.spans, self.members = planner.lookup_spans(query.meta, chain, tried, cache_of)
        self._edges = query.meta.edges
        self._caches = {span.cache for span in self.spans if span.cache} if cache_of else set()
        self.edge_wait_s = _EDGE_WAIT_S_MAX
        self._deferred: dict[str, LookupResponse] = {}
        merge = IndependentMerge if chain.independent else PrefixMerge
        self.merge = merge(self.spans, chain.keys, query.meta.block_shape)
        self.sent_at: dict[str, float] = {}
        self.pending: list[str] = []
        self._planner = planner
        self._health = planner.health
        self._first_round: dict[str, list[int]] = {}  # span positions, until they are requested
        self._requested: dict[str, list[int]] = {}  # those of each node's last request
        self._leasing: set[str] = set()  # the nodes whose last request was in the first round
        self._failed: set[str] = set()
        self._leases: dict[str, tuple[float, NodeLease]] = {}
        self._lease_ends: dict[tuple[str, int], int] = {}  # by node and span position
        self._refreshed: Collection[str] = ()
        self._releases: LookupRequests = []
        self._transports: dict[str, None] = {}
        self._staleness_s = 0.0
        self._zones: dict[str, Mapping[bytes, tuple[str, ...]]] = {}
        self._exhausted = False  # no further replica may be tried
        self._counts: dict[str, int] = {}  # responses by node when a due hedge had no budget

    def request(self, node: str) -> tuple[Member, LookupQuery]:
        """Return a node and its part of the lookup."""
        query = self.query
        positions = self._first_round.pop(node, None)
        if positions is not None:
            self._leasing.add(node)
        else:
            self._leasing.discard(node)
            positions = self.merge.open_spans(node)
            if query.mode is _PEEK:
                query = query._replace(lease_ms=0)
        if not self.sent_at.keys() <= {node}:
            query = query._replace(is_partial=True)
        self._requested[node] = positions
        return self.members[node], query.for_spans(map(self.spans.__getitem__, positions))

    def next_round(self) -> list[str] | None:
        """Return the next nodes for the caller's thread; [] when done, None if one is unhealthy."""
        if self.merge.complete:
            return []
        nodes = self._untried() if self.sent_at else self.first_choices()
        for node in nodes:
            if not self._health.of(node).breaker.healthy:
                return None
        if self.sent_at:
            self._planner.stats.failovers += len(nodes)
        elif nodes:
            self._planner.lookup_budgets.earn()
        # Merged in this order, so a block is fetched from its edge, or else the client's zone.
        edges, zone = self._edges, self.query.meta.zone
        return sorted(nodes, key=lambda node: (node not in edges, self.members[node].zone != zone))

    def first_choices(self) -> list[str]:
        """Return the best reachable node of each segment that has no response yet."""
        choices = self.merge.first_choices()
        if self.query.mode is _PEEK:
            self._first_round = choices
            if not self.sent_at:
                self._add_last_replicas(choices)
        return list(choices)

    def _add_last_replicas(self, choices: dict[str, list[int]]) -> None:
        """Send the last segment to all its replicas, if the round leaves the zone anyway.

        Most prompts have their first miss there, which would cost a second round.
        """
        last, zone = len(self.spans) - 1, self.query.meta.zone
        if self.spans[last].cache or all(self.members[node].zone == zone for node in choices):
            return
        for node in self.spans[last].replicas:
            if last not in choices.get(node, ()) and self._health.of(node).breaker.healthy:
                choices.setdefault(node, []).append(last)

    def _queried(self) -> set[str]:
        """Return the nodes that cannot be sent a request for the first missing block now."""
        return {*self.merge.responders(), *self.pending, *self._failed}

    def _untried(self) -> list[str]:
        return self.merge.untried(self._queried())

    def exclude_down_nodes(self) -> None:
        """Fail the nodes whose breaker is open."""
        for node in self.members:
            if not self._health.allows(node):
                self.merge.fail(node, MissReason.NODE_DOWN)

    def failover(self) -> list[str]:
        """Return the other replicas of the first missing block once one has missed or failed."""
        if not self.merge.needs_failover():
            return []
        nodes = self._untried()
        if self._exhausted:  # the first request after a cache is no retry, and needs no budget
            nodes = nodes[:1] if self.merge.lacks_first_choice(self._queried()) else []
        self._planner.stats.failovers += len(nodes)
        return nodes

    def early_hedge(self, node: str) -> list[str]:
        """Return a replica to hedge with at once if the last request to `node` failed."""
        nodes = self._untried()[:1]
        is_degraded = nodes and self._health.of(node).breaker.degraded
        return nodes if is_degraded and self._try_hedge((node,)) else []

    def hedge_at(self, awaited: Sequence[str]) -> float:
        """Return when to call `hedge`; infinity if no replica is left."""
        if self._deferred:
            return max(map(self._slow_at, self._awaited_caches()))
        if self._awaits_only_edge():
            return max(map(self._slow_at, awaited))
        if self._exhausted or not self._untried():
            return math.inf
        last = max(awaited, key=lambda node: self.sent_at[node])
        if self._counts:
            return self.sent_at[last] + self._planner.settings.hedge_max_s
        return self._slow_at(last)

    def hedge(self) -> list[str]:
        """Return one more replica: as a hedge, or without budget as a failover after `hedge_max_s`.

        That failover is free if a pending node has sent no response at all since the hedge was due.
        Otherwise the nodes are only slow, and it costs a retry, because it adds to their load.
        """
        if self._deferred:
            self._merge_deferred()
            return self.failover()
        planner = self._planner
        if self._awaits_only_edge():
            planner.stats.failovers += 1
            return self._untried()[:1]
        counts = {node: self._health.of(node).lookups.count for node in self.pending}
        if self._counts:
            if counts.items().isdisjoint(self._counts.items()) and not planner.retries.spend():
                self._exhausted = True
                return []
            planner.stats.failovers += 1
        elif not self._try_hedge(self.merge.awaited(self.pending)):
            self._counts = counts
            return []
        self._counts = {}
        return self._untried()[:1]

    def _awaits_only_edge(self) -> bool:
        """Whether the core has not been queried yet, which earlier segments must not prevent."""
        awaited = self.merge.awaited(self.pending)
        is_edge = bool(awaited) and all(node in self._edges for node in awaited)
        return is_edge and bool(self._untried()) and self.merge.lacks_first_choice(self._queried())

    def _try_hedge(self, slow: Collection[str]) -> bool:
        """Falling back from edges is free: it is the load that the core would have without them."""
        if slow and all(node in self._edges for node in slow):
            self._planner.stats.failovers += 1
            return True
        return self._planner.try_hedge(self._planner.lookup_budgets)

    def sent(self, node: str, now: float) -> None:
        """Record a request on the event loop; `completed` follows when it ends."""
        self.sent_at[node] = now
        self.pending.append(node)

    def completed(self, node: str, response: LookupResponse | KvorumError) -> None:
        """Record the response or error of a pending request.

        A replica also reports segments that have a cache. Its response stays pending until the
        caches have responded or are slow, because a block is fetched from its first reporter.
        """
        if isinstance(response, KvorumError):
            self.pending.remove(node)
            self._failed.add(node)
            self.merge.fail(node, miss_reason_of(response))
            self._exhausted |= not (node in self._edges or self._planner.retries.allows(response))
        elif node in self._edges:
            self.pending.remove(node)
            self.add(node, self.sent_at[node], response)
        else:
            self._deferred[node] = response
        if not self._awaited_caches():
            self._merge_deferred()

    def _awaited_caches(self) -> set[str]:
        return self._caches.intersection(self.pending).difference(self._deferred)

    def expect(self, nodes: Iterable[str]) -> None:
        """Merge the responses of these nodes together: each may mirror another one's segment."""
        if self._caches and self.query.meta.mirrors:
            self.merge.expected = set(nodes)

    def _merge_deferred(self) -> None:
        self.expect(self._deferred)
        for node, response in self._deferred.items():
            self.pending.remove(node)
            self.add(node, self.sent_at[node], response)
        self._deferred.clear()

    def add(self, node: str, sent_at: float, response: LookupResponse) -> None:
        """Merge the response to `request`."""
        self.sent_at[node] = sent_at
        self.merge.add(node, self._requested[node], response.states)
        self._transports[response.transport] = None
        if response.zones is not None:
            self._zones[node] = response.zones
            self._staleness_s = max(self._staleness_s, response.staleness_s)
        if response.lease is None:
            return
        self._leases.setdefault(node, (sent_at, response.lease))
        leased = response.present if self.query.mode is _PEEK else 0
        for at in self._requested[node]:
            if leased <= 0:
                break
            begin, end, _, _ = self.spans[at]
            self._lease_ends[node, at] = min(begin + leased, end)
            leased -= end - begin

    def stragglers(self, budget: LookupBudget, now: float) -> tuple[list[str], float]:
        """Return the pending nodes that may be leasing blocks beyond a gap, and how long to wait.

        Only their responses tell what to release. The leases of a slow node are left to expire.
        """
        if self.merge.complete or self.query.lease_ms / 1000 < _RELEASE_S_MIN:
            return [], 0.0
        nodes = [node for node in self.pending if node in self._leasing and node not in self._edges]
        until = max(map(self._slow_at, nodes), default=now)
        return nodes, min(until - now, budget.left_s(now))

    def finish(self, budget: LookupBudget, tried: Collection[str], now: float) -> None:
        """Fail the nodes that had no time to respond, and record the slow ones in their health."""
        self._merge_deferred()
        for node in self.pending:
            if now >= self._slow_at(node):
                self._health.record_timeout(node)
        unsent = self._untried() if budget.left_s(now) <= 0 else ()
        for node in {*self.pending, *(set(tried) - self.sent_at.keys()), *unsent}:
            self.merge.fail(node, MissReason.TIMEOUT)

    def lease_requests(self, now: float) -> LookupRequests:
        """End the search; return a further round if the prefix is not leased where it was found."""
        if self.query.mode is not _PEEK or not self.query.lease_ms:
            return []
        if not self.merge.complete:
            self._releases += self._leases_beyond_prefix(now)
        if self._is_prefix_leased():
            return []
        self._leases.clear()
        self._lease_ends.clear()
        holders = self.merge.holders()
        return [request for request in self._retain(self.query) if request[0].name in holders]

    def _is_prefix_leased(self) -> bool:
        for at, _, end, nodes in self.merge.runs:
            for node in nodes:
                if self._lease_ends.get((node, at), 0) >= end:
                    break
            else:
                return False
        return True

    def _leases_beyond_prefix(self, now: float) -> LookupRequests:
        """Return the requests that release blocks which a gap at another node made useless."""
        count, keys = len(self.merge.blocks), self.query.keys
        useless: defaultdict[str, list[bytes]] = defaultdict(list)
        for (node, at), end in self._lease_ends.items():
            sent_at, lease = self._leases[node]
            if end > count and sent_at + lease.duration_ms / 1000 - now >= _RELEASE_S_MIN:
                useless[node] += keys[max(self.spans[at].begin, count) : end]
        return [
            (
                self.members[node],
                LookupQuery(self.query.meta, tuple(own), 0, mode=LookupMode.RELEASE, quiet=True),
            )
            for node, own in useless.items()
        ]

    def add_leases(self, sent_at: float, responses: Mapping[str, LookupResponse]) -> None:
        """Record the responses to `lease_requests`; their leases count if they cover the prefix."""
        self._refreshed = responses.keys()
        held = Counter[str]()
        for _, begin, end, nodes in self.merge.runs:
            held.update(dict.fromkeys(nodes, end - begin))
        leases = {
            node: (sent_at, response.lease)
            for node, response in responses.items()
            if response.lease is not None and response.present >= held[node]
        }
        if not any(leases.keys().isdisjoint(run.nodes) for run in self.merge.runs):
            self._leases = leases

    @property
    def has_follow_up(self) -> bool:
        """Whether `follow_up` may return any request."""
        return self.query.mode is _PEEK and bool(self.merge.blocks or self._releases)

    def follow_up(self) -> LookupRequests:
        """Return the quiet requests that refresh the prefix on its replicas, and the releases."""
        requests = self._retain(self.query._replace(lease_ms=0, quiet=True))
        unrefreshed = [request for request in requests if request[0].name not in self._refreshed]
        return unrefreshed + self._planner.deliverable(self._releases)

    def _retain(self, query: LookupQuery) -> LookupRequests:
        """Return a `RETAIN` of the prefix for each of its replicas."""
        spans = self.spans
        if self._caches:
            # A segment that only its cache reported is left to that, which spares the replicas.
            at_core = {run.at for run in self.merge.runs if run.nodes != (spans[run.at].cache,)}
            spans = [
                span._replace(replicas=(span.cache,)) if span.cache and at not in at_core else span
                for at, span in enumerate(spans)
            ]
        prefix = query._replace(keys=query.keys[: len(self.merge.blocks)], mode=LookupMode.RETAIN)
        queries = prefix.by_replica(spans)
        return self._planner.deliverable([(self.members[node], queries[node]) for node in queries])

    def hit(self, chain: Chain, located: ShmLocations | None = None) -> Hit:
        """Return the result."""
        meta, merge = self.query.meta, self.merge
        blocks, holders = merge.found(), merge.holders()
        leases = [one for node, one in self._leases.items() if node in holders]
        ends = [sent_at + lease.duration_ms / 1000 for sent_at, lease in leases]
        hit = Hit(
            len(blocks) * chain.block_tokens,
            blocks,
            merge.reason(),
            min(ends, default=None),
            meta.namespace,
            meta.fingerprint_digest,
            tuple([lease for _, lease in leases]),
            tuple(self._transports),
            located=located if located is not None and len(located) == len(blocks) else None,
        )
        if not meta.strong or chain.independent:
            return hit
        return replace(
            hit,
            consistency=self.query.consistency.value,
            staleness_s=self._staleness_s,
            zones=tuple([self._zones[block.nodes[0]][block.key] for block in blocks]),
        )

    def _slow_at(self, node: str) -> float:
        keys = max(len(self.query.keys) - self.query.meta.segment_blocks, 0)
        if node in self._edges:
            return self.sent_at[node] + self.edge_wait_s
        return self.sent_at[node] + self._health.of(node).lookups.hedge_delay_s + _KEY_S * keys


@dataclass(slots=True)
class _Block:
    """Fetch state of one block.

    Attributes:
        untried: remaining candidate replicas, in order of preference.
        inconclusive: attempts that do not count towards `attempts_max`.
        not_before: earliest time of the next attempt.
        owner: the attempt that is writing the block.
        reason: why the last attempt failed.
    """

    untried: list[str]
    attempts: int = 0
    inconclusive: int = 0
    not_before: float = 0.0
    in_flight: int = 0
    owner: object = None
    received: bool = False
    reason: MissReason = MissReason.TIMEOUT


_CONCLUSIVE: Final = (
    MissReason.INVALIDATED,
    MissReason.EXPIRED,
    MissReason.NEVER_STORED,
    MissReason.STALE_EPOCH,
)
_INCONCLUSIVE: Final = (MissReason.NODE_DOWN, MissReason.TIMEOUT)


class FetchPlan:
    """Decides which replica to read each block of a fetch from, and when the fetch is over.

    Only the contiguous prefix is useful, so nothing is requested beyond a block that no replica can
    deliver, unless the blocks are `independent`. `allows` returns whether a node's breaker admits
    requests. Each of `edges` is tried at most once, which does not count towards `attempts_max`.
    """

    def __init__(
        self,
        candidates: Iterable[Sequence[str]],
        attempts_max: int,
        allows: Callable[[str], bool],
        edges: Collection[str] = (),
        *,
        independent: bool = False,
        strong: bool = False,
    ) -> None:
        self._edges = edges
        self._strong = strong
        self._independent = independent
        self._blocks = [_Block(list(nodes)) for nodes in candidates]
        self._attempts_max = attempts_max
        self._allows = allows
        self._silent: set[str] = set()

    def assign(self, now: float) -> dict[str, list[int]]:
        """Return the positions to request from each node now; `started` must follow."""
        by_node: defaultdict[str, list[int]] = defaultdict(list)
        for position, block in enumerate(self._blocks):
            if block.received or block.in_flight or (block.untried and now < block.not_before):
                continue
            node = self._next(block)
            if node is not None:
                by_node[node].append(position)
            elif not self._independent:
                break
        return dict(by_node)

    def _next(self, block: _Block) -> str | None:
        while block.untried and self._has_attempts(block):
            node = block.untried.pop(0)
            if node in self._silent or self._allows(node):
                return node
            self._set_reason(block, MissReason.NODE_DOWN)
        block.untried.clear()
        return None

    def _set_reason(self, block: _Block, reason: MissReason) -> None:
        """On the strong tier a replica's miss holds for all, including those that then fail."""
        if not (self._strong and block.reason in _CONCLUSIVE and reason in _INCONCLUSIVE):
            block.reason = reason

    def hedge(self, positions: Iterable[int]) -> dict[str, list[int]]:
        """Return the alternative node for each slow position; `started` must follow."""
        by_node: defaultdict[str, list[int]] = defaultdict(list)
        for position in positions:
            block = self._blocks[position]
            node = next((node for node in block.untried if self._allows(node)), None)
            if node is not None and not block.received and self._has_attempts(block):
                by_node[node].append(position)
        return dict(by_node)

    def _has_attempts(self, block: _Block) -> bool:
        return block.attempts - block.inconclusive < self._attempts_max

    def next_retry_at(self) -> float:
        """Return when the next delayed retry within the reachable prefix is due, or infinity."""
        waiting = (b.not_before for b in self._reachable() if not (b.received or b.in_flight))
        return min(waiting, default=float("inf"))

    def finished(self) -> bool:
        """Return whether the prefix cannot grow any further."""
        return all(block.received for block in self._reachable())

    def _reachable(self) -> Iterable[_Block]:
        """Return the useful blocks that have arrived or still may."""
        select = filter if self._independent else takewhile
        return select(lambda b: b.received or b.in_flight or b.untried, self._blocks)

    def prefix(self) -> tuple[int, MissReason | None]:
        """Return the number of useful blocks received, and why the first other one is missing."""
        for position, block in enumerate(self._blocks):
            if not block.received:
                count = len(self.received()) if self._independent else position
                return count, MissReason.TIMEOUT if block.in_flight else block.reason
        return len(self._blocks), None

    def received(self) -> frozenset[int]:
        """Return all received positions, including those after a gap."""
        return frozenset(at for at, block in enumerate(self._blocks) if block.received)

    def resume(self, previous: FetchOutcome) -> None:
        """Continue from the received and corrupt blocks of an earlier run."""
        self.mark_received(previous.received)
        for position, nodes in previous.corrupt_sources.items():
            if position not in previous.received:
                self.mark_corrupt(position, nodes)

    def mark_received(self, positions: Iterable[int]) -> None:
        """Record blocks that an earlier run received."""
        for position in positions:
            self._blocks[position].received = True

    def mark_corrupt(self, position: int, nodes: Collection[str]) -> None:
        """Exclude nodes whose copy of a block is corrupt."""
        block = self._blocks[position]
        block.reason = MissReason.CHECKSUM
        block.attempts += 1
        block.untried = [node for node in block.untried if node not in nodes]

    def started(self, node: str, positions: Iterable[int]) -> bool:
        """Record a request; return whether any of its positions is a retry."""
        is_retry = False
        for position in positions:
            block = self._blocks[position]
            is_retry |= block.attempts > 0
            block.attempts += 1
            block.inconclusive += node in self._edges
            block.in_flight += 1
            if node in block.untried:
                block.untried.remove(node)
        return is_retry

    def claim(self, position: int, owner: object) -> bool:
        """Give `owner` exclusive write access to a position; False if it is taken or received."""
        block = self._blocks[position]
        if block.received or block.owner not in (None, owner):
            return False
        block.owner = owner
        return True

    def done(self, position: int, owner: object, outcome: MissReason | bool) -> None:
        """Record an attempt's outcome for a position; see `GetRequest`."""
        block = self._blocks[position]
        block.in_flight -= 1
        if outcome is True:
            block.received = True
        if block.owner is owner:
            block.owner = None
        if outcome is True:
            return
        if isinstance(outcome, MissReason):
            self._set_reason(block, outcome)

    def give_up(self, positions: Iterable[int]) -> None:
        """Stop retrying these positions."""
        for position in positions:
            self._blocks[position].untried.clear()

    def mark_yielded(self, node: str, position: int) -> None:
        """Requeue a node that lost the claim on a position, in case the winner fails."""
        self._requeue(node, position)

    def mark_silent(self, node: str, positions: Iterable[int], until: float) -> None:
        """Requeue a silent node after the others, from `until` on.

        It stays a candidate even if its breaker opens: it may be busy and hold the only copy.
        """
        self._silent.add(node)
        for position in positions:
            self._requeue(node, position)
            self._delay(position, until)

    def attempt_failed(
        self, node: str, positions: Sequence[int], error: KvorumError, now: float, *, silent: bool
    ) -> None:
        """Keep a node as a candidate if it went silent, or has been unreachable since."""
        unreachable = isinstance(error, UnavailableError)
        if silent or (unreachable and node in self._silent):
            self.mark_silent(node, positions, now + (_UNREACHABLE_RETRY_S if unreachable else 0.0))

    def should_abandon(self, positions: Sequence[int], silent_s: float, stall_s: float) -> bool:
        """Return whether to abandon a stalled attempt.

        Without another replica it is repeated after a while, because its connection may be dead.
        """
        return silent_s >= _RECONNECT_STALLS * stall_s or bool(self.hedge(positions))

    def _requeue(self, node: str, position: int) -> None:
        if node in self._edges:
            return
        block = self._blocks[position]
        block.inconclusive += 1
        if not block.received and node not in block.untried:
            block.untried.append(node)

    def _delay(self, position: int, until: float) -> None:
        """Delay the next attempt if only one candidate is left."""
        block = self._blocks[position]
        block.not_before = until if len(block.untried) == 1 else 0.0

    def postpone(self, node: str, positions: Iterable[int], until: float) -> None:
        """Requeue an overloaded node, not before `until`."""
        for position in positions:
            block = self._blocks[position]
            if not block.received:
                if node not in block.untried:
                    block.untried.append(node)
                self._delay(position, until)


@dataclass(slots=True)
class StorePlan:
    """Decides which replica a group of blocks is sent to next.

    Replicas are tried in rounds, with a pause between rounds, until `attempts_max` rejections. On
    the eventual tier a silent node does not count and stays a candidate: it may only be busy.
    `error` arguments are the error of the first pending block, and `closed` is the client's state.
    """

    planner: RequestPlanner
    replicas: tuple[Member, ...]
    fallback_nodes: tuple[Member, ...] = ()
    strong: bool = False
    _tried: set[str] = field(default_factory=set)
    _silent: dict[str, Member] = field(default_factory=dict)
    _rejections: int = 0

    def untried(
        self, error: KvorumError | None, now: float, *, closed: bool
    ) -> list[Member] | None:
        """Return the rest of this round; [] to stop, or None to pause and call `next_round`."""
        attempts_max = self.planner.settings.attempts_max
        if self._rejections < attempts_max and error and not self.planner.retries.allows(error):
            self._rejections = attempts_max
        order = self._candidates(now, closed=closed)
        untried = [member for member in order if member.name not in self._tried]
        if untried or not self._tried or not (order or self._rejections < attempts_max):
            return untried
        return None

    def pause_s(self, errors: Iterable[KvorumError]) -> float:
        """Return the pause between rounds: the nodes' longest hint, or an exponential delay."""
        hints = [error.retry_after_s for error in errors if error.retry_after_s]
        wait_s: float = max(hints, default=_BUSY_S * 2 ** max(self._rejections, 1))
        return wait_s * self.planner.jitter(0.5, 1.5)

    def next_round(self, now: float, *, closed: bool) -> list[Member]:
        """Start another round and return its nodes."""
        self._tried.clear()
        if self._silent:  # the store continues anyway, so retry the overloaded nodes too
            self._rejections = min(self._rejections, self.planner.settings.attempts_max - 1)
        return self._candidates(now, closed=closed)

    def started(self, member: Member) -> None:
        """Record an attempt."""
        if self._rejections or self._silent:
            self.planner.stats.failovers += 1
        else:
            self.planner.retries.earn()
        self._tried.add(member.name)

    def same_node_wait_s(self, member: Member, error: KvorumError | None, retry: int) -> float:
        """Return the delay before parts are resent to the same node; infinity to fail over.

        A block completes only if all ranks' parts reach the same node, so one rank must not fail
        over on a transient error, such as that of a starting node, while another stays.
        """
        transient = isinstance(error, NamespaceNotFoundError)
        if isinstance(error, UnavailableError):
            is_starting = error.field == "namespace.name" or error.retry_after_s is not None
            transient = is_starting or self.planner.health.allows(member.name)
        return (
            _SAME_NODE_RETRY_S[retry] if transient and retry < len(_SAME_NODE_RETRY_S) else math.inf
        )

    def ended(
        self, member: Member, error: KvorumError | None, elapsed_s: float, *, closed: bool
    ) -> bool:
        """Record the end of an attempt; return False if only a newer cluster map can help."""
        if not (self.strong or closed) and self._is_silent(member, error, elapsed_s):
            self._silent[member.name] = member
            return True
        self._silent.pop(member.name, None)
        self._rejections += 1
        return not (self._silent and isinstance(error, NotOwnerError | MapMismatchError))

    def _is_silent(self, member: Member, error: KvorumError | None, elapsed_s: float) -> bool:
        return isinstance(error, DeadlineError | UnavailableError) and (
            member.name in self._silent
            or elapsed_s >= self.planner.settings.stall_s
            or (isinstance(error, DeadlineError) and self.planner.health.of(member.name).hung)
            or isinstance(error.__cause__, CancelledError)  # a failed probe closed its channels
        )

    def _candidates(self, now: float, *, closed: bool) -> list[Member]:
        """Return the nodes of a round; silent ones come last, even if their breaker is open."""
        order = []
        if self._rejections < self.planner.settings.attempts_max:
            order = self.planner.store_candidates(self.replicas, self.fallback_nodes, now)
        if closed:
            return order
        return [*(one for one in order if one.name not in self._silent), *self._silent.values()]
