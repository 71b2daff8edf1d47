"""Simulates a zone outage and recovery under load."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final

from bench.scale import clock
from bench.scale.cluster import ZONES, Cluster
from bench.scale.costs import Costs
from bench.scale.load import PromptStats, Workers, connected, wait_replicated
from bench.scale.network import Network
from bench.scale.popularity import SKEW
from kvorum.client import ClientSettings

PHASE_S: Final = 0.5
"""Virtual seconds of each phase: before, during and after the outage."""
LOAD: Final = 0.5
"""Offered load as a share of the cluster's maximum throughput."""
_SETTINGS: Final = ClientSettings(transport="grpc", report_usage=False)  # not simulated


@dataclass(frozen=True, slots=True)
class Phase:
    """The results of one phase, over the workers of all zones.

    Attributes:
        name: "before", "dead" or "healed".
        found: share of known prompts fetched in time.
        p50_ms: median prompt latency.
        p99_ms: 99th percentile of prompt latency.
        offered: requests to the surviving zones, relative to the first phase.
    """

    name: str
    found: float
    p50_ms: float
    p99_ms: float
    offered: float


@dataclass(frozen=True, slots=True)
class Outage:
    """The results of a zone outage.

    Attributes:
        nodes: nodes in all zones.
        phases: the results of each phase.
        lag: blocks queued for replication when the outage ends.
        caught_up_s: seconds from the end of the load until the replication queues are empty.
    """

    nodes: int
    phases: tuple[Phase, ...]
    lag: int
    caught_up_s: float


def outage(nodes: int, throughput: float, costs: Costs, seed: int) -> Outage:
    """Simulate an outage in a cluster that can serve `throughput` prompts per second."""
    shards = nodes // ZONES

    async def simulate() -> Outage:
        network = Network()
        cluster = Cluster(shards, costs, seed, SKEW, network)
        workers = Workers(cluster, 2 * shards * ZONES, _SETTINGS)
        lost, *others = cluster.map.zones
        phases: list[Phase] = []
        first = 0

        async def phase(name: str) -> None:
            nonlocal first
            workers.stats = stats = PromptStats()
            before = offered(cluster, others)
            await workers.run_open_loop(LOAD * throughput, PHASE_S)
            came = offered(cluster, others) - before
            first = first or came
            phases.append(
                Phase(name, stats.found / stats.known, stats.ms(0.5), stats.ms(0.99), came / first)
            )

        async with connected(cluster, workers):
            await workers.run_open_loop(LOAD * throughput, PHASE_S / 5)  # warm-up
            await phase("before")
            network.disconnect(lost)
            await phase("dead")
            lag = cluster.lag
            network.heal()
            await phase("healed")
            end = time.monotonic()
            await wait_replicated(cluster)
            return Outage(shards * ZONES, tuple(phases), lag, time.monotonic() - end)

    return clock.run(simulate(), seed)


def offered(cluster: Cluster, zones: list[str]) -> int:
    """Return the number of requests that the nodes of `zones` have received."""
    return sum(node.offered for node in cluster.nodes.values() if node.member.zone in zones)
