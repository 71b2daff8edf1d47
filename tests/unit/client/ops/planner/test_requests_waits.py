"""The planner's waits and fast-path choices, with time and health as plain inputs."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.planner.budgets import LookupBudget
from kvorum.client.ops.planner.fetch import FetchPlan
from kvorum.client.ops.planner.lookup import LookupPlan
from kvorum.client.ops.planner.requests import RequestPlanner
from kvorum.client.ops.planner.store import StorePlan
from kvorum.client.transport.health import HealthTracker
from kvorum.client.transport.lookup_messages import LookupQuery
from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
    NamespaceNotFoundError,
    UnavailableError,
)
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member
from tests.unit.client.ops.test_lookup import meta

META = meta(None, 2)
CHAIN = META.chain(np.arange(32, dtype=np.uint32))
REPLICAS = META.replicas_of(CHAIN.slot(0))
FIRST, SECOND = (member.name for member in REPLICAS)


def planner_with(**overrides: float) -> RequestPlanner:
    settings, stats = ClientSettings(**overrides), ClientStats()
    return RequestPlanner(settings, HealthTracker(settings, stats), stats, lambda _, high: high)


@pytest.mark.parametrize(
    ("replicas", "overrides", "expected"),
    [
        (2, {}, (0.25, 0.002, True)),
        (2, {"hedge_burst": 0}, (0.25, 0.25, False)),
        (2, {"hedge_burst": 0, "retry_burst": 0}, (1.0, 1.0, False)),
        (1, {}, (1.0, 1.0, False)),
    ],
)
def test_a_blocking_lookup_waits_until_the_next_affordable_request(replicas, overrides, expected):
    planner = planner_with(**overrides)
    node = planner.health.of(FIRST)
    assert planner.first_lookup_wait(node, replicas, LookupBudget(1.0), 0.0) == expected


def test_both_drivers_hedge_a_lookup_at_the_same_time():
    planner = planner_with()
    _, wait_s, _ = planner.first_lookup_wait(planner.health.of(FIRST), 2, LookupBudget(1.0), 0.0)
    plan = LookupPlan(planner, LookupQuery.of(META, CHAIN, 0.0), CHAIN)
    assert plan.first_choices() == [FIRST]
    plan.sent(FIRST, 0.0)
    assert plan.hedge_at([FIRST]) == wait_s
    assert plan.hedge() == [SECOND]
    assert planner.stats.hedges == 1


@pytest.mark.parametrize(("size", "wait_s"), [(1 << 20, 0.02), (400_000_000, 0.1), (4 << 30, 0.25)])
def test_both_drivers_hedge_a_large_fetch_later(size, wait_s):
    planner = planner_with()
    assert planner.first_read_wait(planner.health.of(FIRST), 2, size) == (wait_s, True)
    assert planner.read_slow_at(FIRST, 0.0, size) == wait_s


def test_a_draining_node_is_avoided_by_both_drivers():
    planner = planner_with()
    planner.health.record_failure(FIRST, DrainingError("draining"), 0.0)
    assert planner.single_store_target(META, CHAIN, [0, 1], 1.0) == ()
    assert planner.store_candidates(REPLICAS, (), 1.0) == list(REPLICAS[::-1])
    assert planner.single_store_target(META, CHAIN, [0, 1], 60.0) == REPLICAS


def test_a_fallback_node_takes_the_stores_of_a_sole_replica_only_while_that_drains():
    planner = planner_with()
    replica, fallback = REPLICAS[:2]
    planner.health.record_failure(replica.name, DrainingError("draining"), 0.0)
    assert planner.store_candidates([replica], [fallback], 1.0) == [fallback, replica]
    assert planner.store_candidates([replica], [fallback], 60.0) == [replica]


@pytest.mark.parametrize(("strong", "retried"), [(False, True), (True, False)])
def test_only_the_eventual_tier_keeps_retrying_a_silent_node(strong, retried):
    plan = StorePlan(planner_with(attempts_max=1), REPLICAS[:1], strong=strong)
    error = DeadlineError("no progress")
    plan.started(REPLICAS[0])
    assert plan.ended(REPLICAS[0], error, 1.0, closed=False)
    assert plan.untried(error, 1.0, closed=False) == (None if retried else [])


def test_parts_retry_the_same_node_a_bounded_number_of_times():
    plan, error = StorePlan(planner_with(), REPLICAS), NamespaceNotFoundError("starting")
    waits = [plan.same_node_wait_s(REPLICAS[0], error, retry) for retry in range(6)]
    assert waits == [0.03, 0.06, 0.12, 0.25, 0.5, math.inf]
    assert plan.same_node_wait_s(REPLICAS[0], None, 0) == math.inf


def test_a_lookup_without_retries_still_queries_the_core_after_an_edge():
    edge = Member("edge-0", "edge", 0, "127.0.0.1:9")
    query = LookupQuery.of(replace(META, edges={edge.name: edge}), CHAIN, 0.0)
    plan = LookupPlan(planner_with(), query, CHAIN, cache_of=lambda _: edge)
    plan.sent(edge.name, 0.0)
    plan._exhausted = True  # as after a slow node of an earlier segment
    assert (plan.hedge_at([edge.name]), plan.hedge()) == (plan.edge_wait_s, [FIRST])
    plan.completed(edge.name, UnavailableError("connection refused"))
    assert plan.failover() == [FIRST]
    plan.sent(FIRST, 0.0)
    plan.completed(FIRST, UnavailableError("connection refused"))
    assert plan.failover() == []


@pytest.mark.parametrize(("strong", "reason"), [(True, "INVALIDATED"), (False, "NODE_DOWN")])
def test_a_dead_replica_does_not_hide_a_strong_miss(strong, reason):
    plan = FetchPlan([[FIRST, SECOND]], 3, lambda node: node == FIRST, strong=strong)
    plan.started(FIRST, plan.assign(0.0)[FIRST])
    plan.done(0, None, MissReason.INVALIDATED)
    assert not plan.assign(0.0)
    assert plan.prefix() == (0, MissReason[reason])
