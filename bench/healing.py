"""Kills one of three nodes under load; measures the client impact and the time to re-replicate.

    python -m bench.healing [--json] [--mib 2048] [--block-kib 256] [--rate 300] [--seconds 10]
                            [--heal-after-s S] [--hang] [--folder DIR]

See bench/README.md for the method and results.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from bench.traffic import (
    REPLICAS,
    RUN,
    WAIT_TIMEOUT_S,
    Blocks,
    Report,
    Traffic,
    span_of,
    wait_until,
)
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.placement.cluster_file import DEFAULT_TENANT, ClusterFile
from kvorum.tools.chaos.checks import ReplicaComparer
from kvorum.tools.chaos.report import Criterion
from tests import machine_lock

ZONES: Final = 3
SHOCK_S: Final = 5.0
SLOWER_MAX: Final = 3.0
_FRESH_BYTES: Final = 16 << 10


async def measure(cluster: LocalCluster, given: argparse.Namespace) -> Report:
    """Fill the cluster, kill or pause a node, and wait until both survivors hold every block."""
    file = ClusterFile.parse(cluster.cluster_file.read_text())
    victim, *others = (member.name for member in cluster.members)
    async with AsyncExitStack() as stack:
        kept = await Blocks.open(stack, cluster, "kept", given.block_kib << 10)
        fresh = await Blocks.open(stack, cluster, "fresh", _FRESH_BYTES)
        replicas = ReplicaComparer(file, f"{RUN}-kept", REPLICAS, DEFAULT_TENANT)
        await stack.enter_async_context(replicas)
        await kept.fill((given.mib << 10) * ZONES // REPLICAS // given.block_kib)
        await wait_until(replicas.is_converged, "replicas to converge")
        held = {node.info.name: node.blocks for node in await kept.clients[0].status()}
        sums = await replicas.sums(others)

        async def has_begun() -> bool:
            found = await replicas.sums(others)
            return any(found[name] != sums[name] for name in found)

        async def is_restored() -> bool:
            found = await replicas.sums(others)
            return len(found) == len(others) and len(set(found.values())) == 1

        traffic = Traffic(
            {"read": (kept.read, given.rate), "store": (fresh.store, given.rate / 10)}
        )
        async with traffic.running():
            before = await span_of(given.seconds)
            await asyncio.to_thread(cluster.pause if given.hang else cluster.kill, victim)
            begun_s = await wait_until(has_begun, "re-replication to start")
            restored_s = await wait_until(is_restored, "re-replication to finish")
            await asyncio.sleep(before[1] + SHOCK_S - restored_s)
        end_s, lost = time.monotonic(), await kept.unreadable()
        cluster.kill(victim)
    died_s = before[1]
    phases = {
        "before": before,
        "first 5 s": (died_s, died_s + SHOCK_S),
        "waiting": (died_s, begun_s),
        "copying": (begun_s, restored_s),
    }
    figures = {
        "held_mib": held[victim] * given.block_kib >> 10,
        "waiting_s": round(begun_s - died_s, 1),
        "copying_s": round(restored_s - begun_s, 1),
        "errors": dict(traffic.errors()),
    }
    criteria = [
        *read_criteria(traffic, before, end_s),
        Criterion("replication_restored_s", 60.0, restored_s - died_s),
        Criterion("blocks_lost", 0, lost),
    ]
    return Report(traffic.rows(phases), figures, criteria)


def read_criteria(traffic: Traffic, before: tuple[float, float], end_s: float) -> list[Criterion]:
    """Return the read criteria, evaluated for each second after the failure."""
    died_s = before[1]
    seconds = [(died_s + at, died_s + at + 1) for at in range(math.ceil(end_s - died_s))]

    def missed(span: tuple[float, float]) -> float:
        row = traffic.row("read", *span)
        return float(row["failed"] / max(row["requests"], 1))

    slow = sum((traffic.p99_ratio("read", one, before) or 0) > SLOWER_MAX for one in seconds)
    shock = traffic.p99_ratio("read", (died_s, died_s + SHOCK_S), before)
    return [
        Criterion("hit_ratio_dip", 0.02, max(map(missed, seconds)) - missed(before)),
        Criterion("p99_ratio", SLOWER_MAX, shock),
        Criterion("slow_seconds", SHOCK_S, slow),
    ]


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description="Kill one of three nodes under load.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--mib", type=int, default=2048, help="MiB stored on the failing node")
    parser.add_argument("--block-kib", type=int, default=256)
    parser.add_argument("--rate", type=float, default=300.0, help="reads per second")
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="duration of load before the failure"
    )
    parser.add_argument("--heal-after-s", help="override the nodes' --heal-after-s")
    parser.add_argument("--hang", action="store_true", help="use SIGSTOP instead of SIGKILL")
    parser.add_argument("--folder", type=Path, help="directory in which to keep the node logs")
    given = parser.parse_args()
    settings = LocalSettings(
        zones=ZONES,
        # Each survivor ends up with every block, and repair fills at most 90 % of an arena.
        memory_bytes=(given.mib * ZONES // REPLICAS * 9 // 8 + 128) << 20,
        directory=given.folder,
        start_s=WAIT_TIMEOUT_S,
        drain_s=0.0,
        node_flags={"heal-after-s": given.heal_after_s} if given.heal_after_s else {},
    )
    with LocalCluster(settings) as cluster:
        asyncio.run(measure(cluster, given)).show(as_json=given.json)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
