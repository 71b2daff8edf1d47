"""`HealthProber` promptly probes suspect nodes, reported from any thread, and no others.

Method: a health tracker of two nodes that counts its scans, and a fake RPC client.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.client import ClientSettings
from kvorum.client.cluster.refresher import HealthProber
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.transport.health import HealthTracker
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.v1 import cluster_pb2, common_pb2
from tests.integration.support.settling import eventually_async
from tests.unit.client.samples import build_map

SETTINGS = ClientSettings(breaker_failures=1, breaker_timeouts=1, breaker_open_s=0.05)


class CountingHealthTracker(HealthTracker):
    """Counts the scans for nodes to probe."""

    scans = 0

    def probe_at(self) -> float:
        self.scans += 1
        return super().probe_at()


class FakeRpc:
    """A fake RPC client that records probes and returns the configured result."""

    def __init__(self) -> None:
        self.health = CountingHealthTracker(SETTINGS, ClientStats())
        self.error: KvorumError | None = None
        self.probed: list[str] = []
        self.dropped: list[str] = []
        self.recovered: list[object] = []
        self.answerer = ""
        self.pool = SimpleNamespace(drop=self.drop)

    def link(self, _: object) -> Any:
        return SimpleNamespace(cluster=SimpleNamespace(GetTopology=None))

    async def drop(self, address: str) -> None:
        self.dropped.append(address)

    async def unary_untracked(
        self, node: str, *_: object, **__: object
    ) -> cluster_pb2.GetTopologyResponse:
        self.probed.append(node)
        if self.error is not None:
            raise self.error
        answerer = common_pb2.Answerer(node=self.answerer or node, incarnation=1)
        return cluster_pb2.GetTopologyResponse(answerer=answerer)


@pytest.fixture
async def calls() -> AsyncIterator[FakeRpc]:
    made = FakeRpc()
    rpc: Any = made

    async def run() -> None:
        async with asyncio.TaskGroup() as group:
            await HealthProber(rpc, 1.0, made.recovered.append).run(
                group, lambda: build_map("ab", 1).members
            )

    task = asyncio.create_task(run())
    await asyncio.sleep(0.05)
    yield made
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


async def test_prober_is_idle_while_all_nodes_are_healthy(calls: FakeRpc) -> None:
    before = calls.health.scans
    await asyncio.sleep(0.2)
    assert calls.health.scans == before
    assert not calls.probed


async def test_timeout_recorded_by_another_thread_triggers_a_probe(calls: FakeRpc) -> None:
    await asyncio.to_thread(calls.health.record_timeout, "n-a-0")
    await eventually_async(lambda: calls.probed)
    await eventually_async(lambda: calls.health.of("n-a-0").breaker.healthy)
    assert calls.probed == ["n-a-0"]


async def test_a_node_that_is_down_is_probed_until_it_answers(calls: FakeRpc) -> None:
    calls.error = UnavailableError("down")
    calls.health.record_failure("n-b-0", calls.error, time.monotonic())
    await eventually_async(lambda: len(calls.probed) >= 2)
    assert not calls.health.allows("n-b-0")
    calls.error = None
    await eventually_async(lambda: calls.health.allows("n-b-0"))


async def test_connection_is_dropped_if_another_node_answers_the_probe(calls: FakeRpc) -> None:
    calls.answerer = "n-a-0"
    calls.health.record_timeout("n-b-0")
    await eventually_async(lambda: calls.dropped)
    assert not calls.recovered
    calls.answerer = ""
    await eventually_async(lambda: calls.recovered)


async def test_suspect_non_member_does_not_cause_a_busy_loop(calls: FakeRpc) -> None:
    calls.health.record_timeout("stranger")
    await asyncio.sleep(0.3)
    assert calls.health.scans < 10
    assert not calls.probed
