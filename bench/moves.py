"""Two shards of real nodes are added under load, and removed again: what clients notice.

    python -m bench.moves [--json] [--zones 3] [--shards 2] [--mib 256] [--block-kib 256]
                          [--rate 50] [--strong-rate 4] [--seconds 10] [--rest-s 35]
                          [--throttle-mib N] [--nice 15] [--folder DIR]

docs/testing/benchmarks.md says what the figures mean.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from bench.traffic import (
    PATIENCE_S,
    REPLICAS,
    RUN,
    Blocks,
    Report,
    Traffic,
    span_of,
    spread,
    until,
)
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.chaos.checks import ReplicaComparer
from kvorum.cli.chaos.report import Criterion
from kvorum.client import AsyncAdmin, NamespacePolicy
from kvorum.core import limits
from kvorum.node.migration.eventual import GRACE_S
from kvorum.placement import DEFAULT_TENANT, ClusterFile, ClusterMap, Move, plan
from kvorum.placement.moves import batches
from kvorum.placement.plan import apply

ADDED: Final = 2
STRONG_BLOCKS: Final = 96
"""Enough for two in nearly every batch."""
_SMALL_BYTES: Final = 1 << 10
_JUDGED: Final = ("read", "store", "strong read", "strong store")
_WAITED: Final = re.compile(r"strong writes resumed: batch=\d+ ms=(\d+)")
_NODE: Final = """
import os
os.nice({nice})
from kvorum.cli.main import main
from kvorum.node.migration import eventual
eventual.REST_S = {rest_s}
main()
"""


class Chase:
    """Reads and overwrites strong blocks of the batch that is the next to leave one shard.

    Requests for any block would hardly ever meet a switch.
    """

    def __init__(self, blocks: Blocks, cluster_map: ClusterMap) -> None:
        self._blocks = blocks
        self._map = cluster_map
        self._ahead: deque[tuple[int, int, int]] = deque()  # target, who is read, who is written
        self._written: set[int] = set()
        self._turn = 0

    def aim(self, moves: Sequence[Move]) -> None:
        """Follow a plan from its first batch on."""
        self._ahead.clear()
        slots = self._blocks.slots()
        for batch in batches(move for move in moves if move.source == moves[0].source):
            inside = [number for number, slot in enumerate(slots) if slot in batch.slots]
            if len(inside) > 1:
                self._ahead.append((batch.target, inside[0], inside[1]))
                self._written.add(inside[1])

    async def read(self) -> str:
        """Read, and go on to the next batch if the new owner answered; a `Request`."""
        target, number, _ = first = self._ahead[0]
        trouble = await self._blocks.read(number)
        if trouble:
            return trouble
        holder = self._map.member(self._blocks.holders[number])
        if holder.shard == target and self._ahead[0] == first and len(self._ahead) > 1:
            self._ahead.popleft()
        return ""

    async def store(self) -> str:
        """Overwrite; a `Request`."""
        return await self._blocks.store(self._ahead[0][2], overwrite=True)

    async def read_elsewhere(self) -> str:
        """Read any block but those that may change between lookup and fetch; a `Request`."""
        self._turn += 1
        while self._turn % self._blocks.count in self._written:
            self._turn += 1
        return await self._blocks.read(self._turn % self._blocks.count)


async def follow(admin: AsyncAdmin, name: str) -> dict[str, tuple[float, float]]:
    """Wait for the plan; return the time in which slots changed hands, and that of tidying up."""

    async def has_moved() -> bool:
        moves = await admin.shards.moves()
        return moves.moved == moves.slots

    async def is_over() -> bool:
        return (await admin.shards.moves()).is_over

    start_s = time.monotonic()
    moved_s = await until(has_moved, "all slots have their new owner")
    over_s = await until(is_over, "the former owners have let go")
    return {name: (start_s, moved_s), f"after {name}": (moved_s, over_s)}


async def sent_bytes(kept: Blocks) -> int:
    """Return the payload that went to other shards, and that of these blocks within a shard."""
    return sum(
        node.counters["moved_bytes"]
        + sum(use.cross_zone_bytes for use in node.namespaces if use.name == f"{RUN}-kept")
        for node in await kept.clients[0].status()
    )


def least_bytes(kept: Blocks, moves: Sequence[Move], given: argparse.Namespace) -> float:
    """Return the payload of the new shards' fair share of slots, once for each replica."""
    slots = {move.slot for move in moves}
    blocks = sum(slot in slots for slot in kept.slots())
    fair = limits.SLOTS * ADDED / (given.shards + ADDED)
    return float(blocks * fair / len(slots) * REPLICAS * (given.block_kib << 10))


async def measure(cluster: LocalCluster, given: argparse.Namespace) -> Report:
    """Fill the cluster, add the shards, and remove them."""
    file = ClusterFile.parse(cluster.cluster_file.read_text())
    added = range(given.shards, given.shards + ADDED)
    there = plan(file.map.slots, range(added.stop))
    back = plan(apply(file.map.slots, there), range(given.shards))
    async with AsyncExitStack() as stack:
        admin = AsyncAdmin(cluster.endpoints, token=file.admin_token, timeout_s=limits.CALL_S_MAX)
        replicas = ReplicaComparer(file, f"{RUN}-kept", REPLICAS, DEFAULT_TENANT)
        await stack.enter_async_context(admin)
        await stack.enter_async_context(replicas)
        kept = await Blocks.open(stack, cluster, "kept", given.block_kib << 10)
        fresh = await Blocks.open(stack, cluster, "fresh", _SMALL_BYTES)
        policy = NamespacePolicy(tier="strong")
        strong = await Blocks.open(stack, cluster, "strong", _SMALL_BYTES, policy)
        await kept.fill((given.mib << 10) // given.block_kib)
        await strong.fill(STRONG_BLOCKS)
        await until(replicas.is_converged, "replicas are alike")
        sums, sent = await replicas.sums(), await sent_bytes(kept)
        least = least_bytes(kept, there, given)
        chase = Chase(strong, file.map)
        chase.aim(there)
        traffic = Traffic(
            {
                "read": (kept.read, given.rate),
                "store": (fresh.store, given.rate / 10),
                "strong read": (chase.read_elsewhere, given.strong_rate),
                "strong store": (strong.store, given.strong_rate),
                "switching read": (chase.read, given.strong_rate),
                "switching store": (chase.store, given.strong_rate),
            }
        )
        async with traffic.running():
            phases = {"before": await span_of(given.seconds)}
            await admin.shards.rebalance(add=added, bytes_per_s=given.throttle_mib << 20)
            phases |= await follow(admin, "adding")
            sent = await sent_bytes(kept) - sent
            chase.aim(back)
            await admin.shards.rebalance(remove=added)
            phases |= await follow(admin, "removing")
        after = await replicas.sums()
        lost = await kept.unreadable() + await strong.unreadable()
    changed = sum(after.get(one.name, ()) != sums.get(one.name) for one in cluster.members)
    report = noticed(traffic, phases, cluster.cluster_file.parent)
    report.figures["moved_mib"] = round(sent / (1 << 20), 1)
    report.criteria.extend(
        (
            Criterion("moved_over_least", 1.02, sent / least),
            Criterion("digests_changed", 0, changed),
            Criterion("blocks_lost", 0, lost),
        )
    )
    return report


def noticed(traffic: Traffic, phases: dict[str, tuple[float, float]], logs: Path) -> Report:
    """Judge what clients met, and how long writes waited by the log of whoever drove."""
    waits = [int(ms) for log in logs.glob("*.log*") for ms in _WAITED.findall(log.read_text())]
    figures = {
        "phases_s": {name: round(end - start, 1) for name, (start, end) in phases.items()},
        "freezes": {"count": len(waits), **spread(waits)},
        "errors": dict(traffic.errors()),
    }
    criteria = [Criterion("failed_requests", 0, traffic.errors().total())]
    for kind in _JUDGED:
        ratio = traffic.p99_ratio(kind, phases["adding"], phases["before"])
        criteria.append(Criterion(f"p99_ratio_{kind.replace(' ', '_')}", 2.0, ratio))
    criteria.append(Criterion("freeze_ms", 250, max(waits, default=None)))
    return Report(traffic.rows(phases), figures, criteria)


def main() -> None:
    """Measure, and print what was found."""
    parser = argparse.ArgumentParser(description="Two shards come and go under load.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--zones", type=int, default=3, choices=(2, 3))
    parser.add_argument("--shards", type=int, default=2, help="that own slots at first")
    parser.add_argument("--mib", type=int, default=256, help="of blocks, each with two replicas")
    parser.add_argument("--block-kib", type=int, default=256)
    parser.add_argument("--rate", type=float, default=50.0, help="eventual reads a second")
    parser.add_argument("--strong-rate", type=float, default=4.0, help="of each strong kind")
    parser.add_argument("--seconds", type=float, default=10.0, help="of load before the move")
    parser.add_argument("--rest-s", type=float, default=GRACE_S, help="former owners serve on")
    parser.add_argument("--throttle-mib", type=int, default=0, help="in place of the default")
    parser.add_argument("--nice", type=int, default=15, help="by which nodes yield to clients")
    parser.add_argument("--folder", type=Path, help="keeps the nodes' logs; a new one")
    given = parser.parse_args()

    def wrap(_: str, command: list[str]) -> list[str]:
        program = _NODE.format(nice=given.nice, rest_s=given.rest_s)
        return [sys.executable, "-c", program, *command[command.index("node") :]]

    settings = LocalSettings(
        zones=given.zones,
        shards=given.shards + ADDED,
        spare_shards=ADDED,
        memory_bytes=(given.mib * 5 // 4 // given.shards + 64) << 20,
        directory=given.folder,
        start_s=PATIENCE_S,
        drain_s=0.0,
        node_flags={"log-level": "info"},
        wrap=wrap,
    )
    with LocalCluster(settings) as cluster:
        asyncio.run(measure(cluster, given)).show(as_json=given.json)


if __name__ == "__main__":
    main()
