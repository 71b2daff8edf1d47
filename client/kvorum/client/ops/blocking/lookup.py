"""Lookups in the caller's thread."""

from __future__ import annotations

from dataclasses import replace
from time import monotonic
from typing import NamedTuple

from kvorum.client.buffers.shm import PartLocations, ShmLocations
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.calls import LookupCall
from kvorum.client.ops.planner.budgets import LookupBudget
from kvorum.client.ops.planner.lookup import LookupPlan
from kvorum.client.ops.planner.requests import LookupRequests
from kvorum.client.ops.prefix import locate_blocks
from kvorum.client.transport.bulk.lookup import lookup, lookup_all
from kvorum.client.transport.health import NodeHealth
from kvorum.client.transport.lookup_messages import LookupQuery, LookupResponse
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import Hit, full_hit
from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.core.keys import Chain, slot_of
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member
from kvorum.wire.connections.pool import ConnectionPool


class _Route(NamedTuple):
    """The first node to query for a slot.

    Attributes:
        nodes: its name, as the hit's blocks have it.
        replicas: the number of nodes that can serve the slot.
        cache: the node, if it is an edge node or a mirror.
    """

    member: Member
    nodes: tuple[str]
    health: NodeHealth
    pool: ConnectionPool
    replicas: int
    cache: Member | None


class BlockingLookups:
    """Shares all state with `AsyncDriver`."""

    def __init__(self, driver: AsyncDriver) -> None:
        self._driver = driver
        self._bulk = driver.bulk
        self._planner = driver.planner
        self._health = driver.health

    def lookup(self, call: LookupCall) -> Hit | None:
        """Find the longest prefix; None to continue on the event loop."""
        driver, planner = self._driver, self._planner
        meta = driver.meta
        if meta is None or not self._bulk.enabled:
            return None
        if driver.filters.enabled and driver.filters.is_absent(meta, call.tokens, call.extras):
            return Hit(0, reason=MissReason.NEVER_STORED)
        chain = call.chain = meta.chain(call.tokens, call.extras)
        now = monotonic()
        budget = call.budget = planner.lookup_budget(meta, chain, call.budget_s, now)
        query = LookupQuery.of(meta, chain, call.lease_s)
        if driver.locates_parts and not chain.independent:
            query = query._replace(locates_parts=True)
        if len(chain.keys) <= meta.segment_blocks and not chain.independent:
            hit = self._lookup_segment(call, budget, query, chain, now)
        else:
            plan = LookupPlan(planner, query, chain, (), planner.caches(meta, now))
            hit = self._lookup_rounds(call, budget, plan, chain)
        if hit is not None and isinstance(located := hit.located, PartLocations):
            return replace(hit, located=located._replace(until_s=now + located.until_s))
        return hit

    def extend(self, call: LookupCall, hit: Hit) -> Hit | None:
        """Add the blocks of other hosts to the home's; None to continue on the event loop."""
        meta, chain, budget = self._driver.meta, call.chain, call.budget
        if meta is None or chain is None or budget is None:
            return None
        query = LookupQuery.of(meta, chain, call.lease_s)
        return self._driver.remote_hits.extend_blocking(query, chain, hit, budget)

    def _lookup_segment(
        self,
        call: LookupCall,
        budget: LookupBudget,
        query: LookupQuery,
        chain: Chain,
        sent_at: float,
    ) -> Hit | None:
        """Query the nearest node for a prompt of one segment; only a miss needs a plan."""
        meta, keys, planner = query.meta, query.keys, self._planner
        slot = slot_of(keys[0])
        route: _Route | None = meta.routes.get(slot) or self._route(meta, slot, sent_at)
        if route is None:
            return None
        member, nodes, node, pool, replicas, cache = route
        if not (pool.ready and node.breaker.healthy):
            return None
        deadline, wait_s, is_hedge = planner.first_lookup_wait(node, replicas, budget, sent_at)
        if cache is not None and cache.name in meta.edges:
            wait_s = budget.edge_wait_s(sent_at)
            deadline = sent_at + wait_s
        planner.lookup_budgets.earn()
        try:
            response = lookup(self._bulk, member, pool, query, deadline, wait_s)
        except KvorumError as error:
            call.record_error(member.name, error)
            if isinstance(error, DeadlineError):
                planner.first_lookup_timed_out(budget, deadline, wait_s, is_hedge=is_hedge)
            return None
        if response is None:
            if monotonic() >= deadline:  # it accepted no connection
                call.failed_attempts().late.append(member.name)
            return None
        node.record_lookup(monotonic() - sent_at)
        states, _, lease, transport, located, _, _ = response
        blocks = locate_blocks(keys, states, 0, slot, nodes, meta.block_shape)
        if len(blocks) == len(keys):
            return full_hit(
                len(keys) * chain.block_tokens,
                blocks,
                None if lease is None else sent_at + lease.duration_ms / 1000,
                meta.namespace,
                meta.fingerprint_digest,
                () if lease is None else (lease,),
                (transport,),
                located,
            )
        plan = call.plan = LookupPlan(planner, query, chain, (), lambda _: cache)
        plan.request(member.name)
        plan.add(member.name, sent_at, response)
        return self._lookup_rounds(call, budget, plan, chain, located)

    def _route(self, meta: ClusterMetadata, slot: int, now: float) -> _Route | None:
        """Return the route of a slot; None if its node has no bulk session.

        It is kept until the metadata changes, unless each lookup chooses among caches.
        """
        replicas = meta.readers_of(slot)
        caches = self._planner.caches(meta, now)
        if cache := caches(slot) if caches else None:
            replicas = (cache, *replicas)
        member = replicas[0]
        pool = self._bulk.pool(member)
        if pool is None:
            return None
        health = self._health.of(member.name)
        route = _Route(member, (member.name,), health, pool, len(replicas), cache)
        if caches is None:
            meta.routes[slot] = route
        return route

    def _lookup_rounds(
        self,
        call: LookupCall,
        budget: LookupBudget,
        plan: LookupPlan,
        chain: Chain,
        located: ShmLocations | PartLocations | None = None,
    ) -> Hit | None:
        """Query replicas until none can extend the prefix, and make sure that it is leased."""
        while nodes := plan.next_round():
            sent_at = monotonic()
            responses = self._exchange(call, budget, [plan.request(node) for node in nodes])
            plan.expect(responses)
            for node, response in responses.items():
                plan.add(node, sent_at, response)
                call.plan, located = plan, response.located
            if len(responses) < len(nodes):
                return None
        if nodes is None:
            return None
        sent_at = monotonic()
        if requests := plan.lease_requests(sent_at):
            responses = self._exchange(call, budget, requests)
            if len(responses) < len(requests):
                return None
            plan.add_leases(sent_at, responses)
        self._driver.defer_follow_up(plan)
        return plan.hit(chain, located if len(plan.sent_at) == 1 else None)

    def _exchange(
        self, call: LookupCall, budget: LookupBudget, requests: LookupRequests
    ) -> dict[str, LookupResponse]:
        """Send requests in parallel; a slow node is left to the event loop, which can hedge."""
        nodes, started = [self._health.of(member.name) for member, _ in requests], monotonic()
        wait_s = self._planner.round_wait_s(nodes, call.blocks, budget, started)
        if wait_s <= 0:
            return {}
        results = lookup_all(self._bulk, requests, budget.deadline, wait_s)
        elapsed_s, responses = monotonic() - started, {}
        for (member, _), result in zip(requests, results, strict=True):
            if isinstance(result, LookupResponse):
                responses[member.name] = result
            elif result is not None:
                call.record_error(member.name, result)
        if len(responses) < len(requests):
            budget.wait_s -= min(elapsed_s, wait_s)
        else:
            for node in nodes:
                node.observe(elapsed_s)
        return responses
