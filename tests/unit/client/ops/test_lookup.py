"""Lookups when replicas are down: fallback nodes, and yielding to the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, cast

import numpy as np

from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.lookup import LookupRunner
from kvorum.client.ops.planner.budgets import LookupBudget
from kvorum.client.ops.planner.lookup import LookupPlan
from kvorum.client.ops.planner.requests import RequestPlanner
from kvorum.client.transport.bulk.sessions import Transports
from kvorum.client.transport.health import HealthTracker
from kvorum.client.transport.lookup_messages import LookupQuery
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.errors import UnavailableError
from kvorum.core.keys import chain
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member
from tests.unit.client.samples import build, build_map

FINGERPRINT = build(block_tokens=16)
KEYS = chain(FINGERPRINT, bytes(32), np.arange(32, dtype=np.uint32))


def meta(zone: str | None, replicas: int) -> ClusterMetadata:
    return ClusterMetadata(
        map=build_map(),
        map_digest=bytes(32),
        zone=zone,
        namespace="n",
        fingerprint=FINGERPRINT,
        fingerprint_digest=FINGERPRINT.digest(),
        salt=bytes(32),
        replicas=replicas,
    )


def planner_without(away: Iterable[Member]) -> RequestPlanner:
    """Return a planner that has marked the members in `away` as down."""
    settings, stats = ClientSettings(), ClientStats()
    health = HealthTracker(settings, stats)
    for member in away:
        while health.allows(member.name):
            health.record_failure(member.name, UnavailableError("gone"), time.monotonic())
    return RequestPlanner(settings, health, stats, random.uniform)


def test_hot_slot_lookup_includes_all_fallback_nodes_when_the_replica_is_down() -> None:
    """Method: the slot's only replica is down, and the client is in another zone."""
    slot = KEYS.slot(0)
    (home,) = meta(None, 1).replicas_of(slot)
    zone = next(zone for zone in "abc" if zone != home.zone)
    seen = replace(meta(zone, 1), hot=frozenset({slot}))
    (calm,), _ = planner_without(()).lookup_spans(seen, KEYS)
    assert calm.replicas == (seen.fallback_nodes(slot)[0].name, home.name)
    (span,), members = planner_without([home]).lookup_spans(seen, KEYS)
    assert sorted(span.replicas) == sorted(members)
    assert {member.zone for member in members.values()} == {*"abc"}


async def test_lookup_yields_to_the_event_loop_when_all_nodes_are_down() -> None:
    seen = meta(None, 2)
    transports = Transports(cast("Any", None), cast("Any", None))
    planner = planner_without(seen.map.members)
    lookup = LookupRunner(transports, planner)
    runs = 0

    async def other() -> None:
        nonlocal runs
        while True:
            runs += 1
            await asyncio.sleep(0)

    beside = asyncio.create_task(other())
    for _ in range(20):
        plan = LookupPlan(planner, LookupQuery.of(seen, KEYS, 0.0), KEYS)
        hit = await lookup.run(plan, KEYS, LookupBudget(time.monotonic() + 5.0))
        assert (hit.tokens, hit.reason) == (0, MissReason.NODE_DOWN)
    beside.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await beside
    assert runs >= 20
