"""The simulated experiments: one run per cluster size, and validation against real nodes."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import Final

from bench.scale import clock
from bench.scale.cluster import ZONES, Cluster
from bench.scale.costs import Costs, Measured
from bench.scale.load import PromptStats, Workers, connected, wait_replicated
from bench.scale.machine import Machine
from bench.scale.network import Network
from bench.scale.popularity import SKEW
from kvorum.client import ClientSettings
from kvorum.core import limits
from kvorum.placement.plan import plan
from kvorum.placement.slots import SlotMap

ADDED: Final = 2
"""Shards added when measuring slot movement."""
WORKERS_PER_NODE: Final = 2
SPREAD_S: Final = 30
"""Virtual seconds of counted reads, during which the nodes spread the hot slots."""
WARM_S: Final = 0.03
"""Unmeasured virtual seconds of requests, during which the queues fill."""
NODE_SECONDS: Final = 6.0
"""Measured virtual time summed over all nodes; it is at least `SECONDS_MIN` for each."""
SECONDS_MIN: Final = 0.06
_UTILIZATION: Final = 0.5
"""The share of a data process's time that two workers use, which sets the rate of counted reads."""
_SETTINGS: Final = ClientSettings(transport="grpc", report_usage=False)  # not simulated
CORES: Final = 2
"""Cores of the calibrated machine."""
_CALIBRATION_SETTINGS: Final = ClientSettings(
    transport="grpc", report_usage=False, lookup_budget_s=5.0
)
"""The lookup budget of the real calibration workers."""
_LOCAL_S: Final = 1.0
"""Virtual duration of a validation run."""


@dataclass(frozen=True, slots=True)
class Row:
    """The results for one cluster size.

    Attributes:
        nodes: the simulated nodes: the requested size, rounded down to three equal zones.
        throughput: prompts per second, with two workers per node.
        efficiency: throughput per node, relative to the smallest cluster.
        p50_ms: median prompt latency.
        p99_ms: 99th percentile of prompt latency.
        jitter_ms: p99 minus p50.
        drift: throughput of the second half over that of the first; 1 if queues have settled.
        imbalance: reads of the busiest node as a multiple of the mean.
        found: share of known prompts fetched in time.
        moved_fraction: share of slots that move when two shards are added.
        moved_over_least: slots moved relative to the minimum.
    """

    nodes: int
    throughput: float
    efficiency: float
    p50_ms: float
    p99_ms: float
    jitter_ms: float
    drift: float
    imbalance: float
    found: float
    moved_fraction: float
    moved_over_least: float


def moved(shards: int) -> tuple[float, float]:
    """Return the share of slots moved by adding shards, and its ratio to the minimum."""
    moves = len(plan(SlotMap.even(shards), range(shards + ADDED)))
    return moves / limits.SLOTS, moves / (limits.SLOTS * ADDED / (shards + ADDED))


def row(
    nodes: int,
    costs: Costs,
    seed: int,
    baseline: Row | None = None,
    node_seconds: float = NODE_SECONDS,
) -> Row:
    """Simulate one cluster size.

    `baseline` is the result of the smallest cluster, or None if this is the smallest. See
    `NODE_SECONDS` for `node_seconds`.
    """
    shards = nodes // ZONES
    serving = shards * ZONES
    seconds = max(SECONDS_MIN, node_seconds / serving)

    async def simulate() -> tuple[float, list[PromptStats]]:
        cluster = Cluster(shards, costs, seed, SKEW, Network())
        workers = Workers(cluster, WORKERS_PER_NODE * serving, _SETTINGS)
        prompts_s = serving * _UTILIZATION / (costs.lookup.node_s + costs.fetch.node_s)
        halves = [PromptStats(), PromptStats()]
        async with connected(cluster, workers), asyncio.TaskGroup() as group:
            imbalance = await workers.run_counted(prompts_s, SPREAD_S)
            running = group.create_task(
                workers.run_closed_loop(time.monotonic() + WARM_S + seconds)
            )
            await asyncio.sleep(WARM_S)
            for stats in halves:
                workers.stats = stats
                await asyncio.sleep(seconds / 2)
            await running
        return imbalance, halves

    imbalance, (first, second) = clock.run(simulate(), seed)
    stats = PromptStats(
        first.times_s + second.times_s, first.known + second.known, first.found + second.found
    )
    throughput = len(stats.times_s) / seconds
    each = throughput / serving
    base = each if baseline is None else baseline.throughput / baseline.nodes
    p50_ms, p99_ms = stats.ms(0.5), stats.ms(0.99)
    return Row(
        serving,
        throughput,
        each / base,
        p50_ms,
        p99_ms,
        p99_ms - p50_ms,
        len(second.times_s) / len(first.times_s),
        imbalance,
        stats.found / stats.known,
        *moved(shards),
    )


@dataclass(frozen=True, slots=True)
class Check:
    """Predicted and measured throughput of a real cluster.

    Attributes:
        nodes: number of nodes, all on one machine with their workers.
        predicted: prompts per second.
        measured: prompts per second.
        error: relative error of the prediction.
    """

    nodes: int
    predicted: float
    measured: float
    error: float


def check(real: Measured, costs: Costs, seed: int) -> Check:
    """Simulate a measured single-machine cluster and compare the throughputs."""

    async def simulate() -> float:
        machine = Machine(CORES, 1 - real.nodes * costs.idle_s / CORES)
        network = Network(0.0, 0.0)
        cluster = Cluster(real.nodes // ZONES, costs, seed, 0.0, network, machine)
        workers = Workers(cluster, real.workers, _CALIBRATION_SETTINGS, machine)
        async with connected(cluster, workers):
            start = time.monotonic()
            await workers.run_closed_loop(start + _LOCAL_S)
            await wait_replicated(cluster)
            return len(workers.stats.times_s) / (time.monotonic() - start)

    predicted = clock.run(simulate(), seed)
    return Check(real.nodes, predicted, real.throughput, predicted / real.throughput - 1)
