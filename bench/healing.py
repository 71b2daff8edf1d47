"""One of three real nodes dies under load and stays dead: what clients notice, and for how long.

    python -m bench.healing [--json] [--mib 2048] [--block-kib 256] [--rate 300] [--seconds 10]
                            [--heal-after-s S] [--hang] [--folder DIR]

`--mib` is what the node that dies holds. docs/testing/benchmarks.md says what the figures mean.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from bench.traffic import PATIENCE_S, REPLICAS, RUN, Blocks, Report, Traffic, span_of, until
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.chaos.checks import ReplicaComparer
from kvorum.cli.chaos.report import Criterion
from kvorum.placement import DEFAULT_TENANT, ClusterFile

ZONES: Final = 3
SHOCK_S: Final = 5.0
SLOWER_MAX: Final = 3.0
_FRESH_BYTES: Final = 16 << 10


async def measure(cluster: LocalCluster, given: argparse.Namespace) -> Report:
    """Fill the cluster, end a node, and wait until both others hold everything."""
    file = ClusterFile.parse(cluster.cluster_file.read_text())
    victim, *others = (member.name for member in cluster.members)
    async with AsyncExitStack() as stack:
        kept = await Blocks.open(stack, cluster, "kept", given.block_kib << 10)
        fresh = await Blocks.open(stack, cluster, "fresh", _FRESH_BYTES)
        replicas = ReplicaComparer(file, f"{RUN}-kept", REPLICAS, DEFAULT_TENANT)
        await stack.enter_async_context(replicas)
        await kept.fill((given.mib << 10) * ZONES // REPLICAS // given.block_kib)
        await until(replicas.is_converged, "replicas are alike")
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
            begun_s = await until(has_begun, "another zone stands in")
            restored_s = await until(is_restored, "every block has its copies")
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
        *noticed(traffic, before, end_s),
        Criterion("replication_restored_s", 60.0, restored_s - died_s),
        Criterion("blocks_lost", 0, lost),
    ]
    return Report(traffic.rows(phases), figures, criteria)


def noticed(traffic: Traffic, before: tuple[float, float], end_s: float) -> list[Criterion]:
    """Judge the reads, second by second from the death on."""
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
    """Measure, and print what was found."""
    parser = argparse.ArgumentParser(description="One of three nodes dies under load.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--mib", type=int, default=2048, help="what the node holds that dies")
    parser.add_argument("--block-kib", type=int, default=256)
    parser.add_argument("--rate", type=float, default=300.0, help="reads a second")
    parser.add_argument("--seconds", type=float, default=10.0, help="of load before the death")
    parser.add_argument("--heal-after-s", help="in place of the nodes' default")
    parser.add_argument("--hang", action="store_true", help="SIGSTOP in place of SIGKILL")
    parser.add_argument("--folder", type=Path, help="keeps the nodes' logs")
    given = parser.parse_args()
    settings = LocalSettings(
        zones=ZONES,
        # Each survivor holds everything in the end, and repair fills nine tenths of an arena.
        memory_bytes=(given.mib * ZONES // REPLICAS * 9 // 8 + 128) << 20,
        directory=given.folder,
        start_s=PATIENCE_S,
        drain_s=0.0,
        node_flags={"heal-after-s": given.heal_after_s} if given.heal_after_s else {},
    )
    with LocalCluster(settings) as cluster:
        asyncio.run(measure(cluster, given)).show(as_json=given.json)


if __name__ == "__main__":
    main()
