"""Plans one lookup: its rounds, hedges and failovers, its leases, and what follows it."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from kvorum.client.buffers.shm import PartLocations, ShmLocations
from kvorum.client.ops.planner.budgets import EDGE_WAIT_S_MAX, LookupBudget
from kvorum.client.ops.planner.requests import KEY_S, LookupRequests, RequestPlanner
from kvorum.client.ops.prefix import IndependentMerge, PrefixMerge
from kvorum.client.transport.errors import miss_reason_of
from kvorum.client.transport.lookup_messages import LookupQuery, LookupResponse
from kvorum.client.types.results import Hit, NodeLease
from kvorum.core.errors import KvorumError
from kvorum.core.keys import Chain
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member

_RELEASE_S_MIN: Final = 1.0
"""A lease with less time left is not released: a late release could end another client's."""
_PEEK: Final = LookupMode.PEEK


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
        self.edge_wait_s = EDGE_WAIT_S_MAX
        self._deferred: dict[str, LookupResponse] = {}
        merge = IndependentMerge if chain.independent else PrefixMerge
        self.merge = merge(self.spans, chain.keys, query.meta.block_shape)
        self.sent_at: dict[str, float] = {}
        self.pending: list[str] = []
        self._planner = planner
        self._health = planner.health
        self._first_round: dict[str, list[int]] = {}  # span positions, until they are requested
        self._requested: dict[str, list[int]] = {}  # those of each node's last request
        self._sent_to_replica: set[int] = set()  # those of all requests, except to caches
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
        if not self.sent_at.keys() <= {node} or self._sent_to_replica:
            is_repeated = self._sent_to_replica.issuperset(positions)
            query = query._replace(is_partial=True, is_repeated=is_repeated)
        if node not in self._caches:
            self._sent_to_replica.update(positions)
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

    def hit(self, chain: Chain, located: ShmLocations | PartLocations | None = None) -> Hit:
        """Return the result."""
        meta, merge = self.query.meta, self.merge
        blocks, holders = merge.found(), merge.holders()
        leases = [one for node, one in self._leases.items() if node in holders]
        ends = [sent_at + lease.duration_ms / 1000 for sent_at, lease in leases]
        if isinstance(located, ShmLocations) and len(located) != len(blocks):
            located = None
        reason = merge.reason()
        hit = Hit(
            len(blocks) * chain.block_tokens,
            blocks,
            reason,
            min(ends, default=None),
            meta.namespace,
            meta.fingerprint_digest,
            tuple([lease for _, lease in leases]),
            tuple(self._transports),
            located=located,
            loss=None if chain.independent else merge.loss(reason),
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
        return self.sent_at[node] + self._health.of(node).lookups.hedge_delay_s + KEY_S * keys
