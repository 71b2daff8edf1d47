"""Adds and removes two shards under load, and measures the impact on clients.

    python -m bench.moves [--json] [--zones 3] [--shards 2] [--mib 256] [--block-kib 256]
                          [--rate 50] [--strong-rate 4] [--seconds 10] [--rest-s 35]
                          [--throttle-mib N] [--nice 15] [--folder DIR]

See bench/README.md for the method and results.
"""

from __future__ import annotations

import argparse
import asyncio
import operator
import re
import statistics
import sys
import time
from collections import defaultdict, deque
from collections.abc import Sequence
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
    spread,
    wait_until,
)
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, NamespacePolicy
from kvorum.core import limits
from kvorum.node.member.migration.eventual import GRACE_S
from kvorum.placement.cluster_file import DEFAULT_TENANT, ClusterFile
from kvorum.placement.moves import batches
from kvorum.placement.plan import Move, apply, plan
from kvorum.placement.topology import ClusterMap
from kvorum.tools.chaos.checks import ReplicaComparer
from kvorum.tools.chaos.report import Criterion
from tests import machine_lock

ADDED: Final = 2
STRONG_BLOCKS: Final = 96
"""Enough that nearly every migration batch contains two."""
_SMALL_BYTES: Final = 1 << 10
_CHECKED_KINDS: Final = ("read", "store", "strong read", "strong store")
_WAITED: Final = re.compile(r"strong writes resumed: batch=\d+ ms=(\d+)")
_NODE: Final = """
import os
os.nice({nice})
from kvorum.cli.main import main
from kvorum.node.member.migration import eventual
eventual.GRACE_S = {rest_s}
main()
"""


class HandoffProbe:
    """Reads and overwrites strong blocks in the next batch to migrate from one shard.

    Requests for random blocks would almost never coincide with a handoff.
    """

    def __init__(self, blocks: Blocks, cluster_map: ClusterMap) -> None:
        self._blocks = blocks
        self._map = cluster_map
        # (target shard, read block, write block)
        self._ahead: deque[tuple[int, int, int]] = deque()
        self._written: set[int] = set()
        self._turn = 0

    def follow_plan(self, moves: Sequence[Move]) -> None:
        """Start following a plan from its first batch."""
        self._ahead.clear()
        slots = self._blocks.slots()
        for batch in batches(move for move in moves if move.source == moves[0].source):
            inside = [number for number, slot in enumerate(slots) if slot in batch.slots]
            if len(inside) > 1:
                self._ahead.append((batch.target, inside[0], inside[1]))
                self._written.add(inside[1])

    async def read(self) -> str:
        """A `Request` that reads, and advances to the next batch once the new owner responds."""
        target, number, _ = first = self._ahead[0]
        failure = await self._blocks.read(number)
        if failure:
            return failure
        holder = self._map.member(self._blocks.holders[number])
        if holder.shard == target and self._ahead[0] == first and len(self._ahead) > 1:
            self._ahead.popleft()
        return ""

    async def store(self) -> str:
        """A `Request` that overwrites a block of the current batch."""
        return await self._blocks.store(self._ahead[0][2], overwrite=True)

    async def read_elsewhere(self) -> str:
        """A `Request` that reads a block which this probe does not overwrite."""
        self._turn += 1
        while self._turn % self._blocks.count in self._written:
            self._turn += 1
        return await self._blocks.read(self._turn % self._blocks.count)


class CpuWaits:
    """Samples the time that the nodes' control processes are runnable but have no CPU.

    Their event loops serve the strong tier and Raft, so this shows whether a failed request is
    due to the machine. Eventual reads and stores need only the data processes.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        pids = [cluster.process(member.name).pid for member in cluster.members]
        files = (Path(f"/proc/{pid}/schedstat") for pid in pids)
        self._files = [file for file in files if file.exists()]  # not every kernel has them
        # (end of the interval, the largest share of it that a node waited)
        self._shares: list[tuple[float, float]] = []

    async def run(self) -> None:
        """Sample once per second until cancelled."""
        start_s, before = time.monotonic(), self._waited_s()
        while self._files:
            await asyncio.sleep(1.0)
            end_s, after = time.monotonic(), self._waited_s()
            longest_s = max(map(operator.sub, after, before))
            self._shares.append((end_s, min(longest_s / (end_s - start_s), 1.0)))
            start_s, before = end_s, after

    def medians(self, failed: Sequence[tuple[float, float]]) -> dict[str, float]:
        """Return the median share while a request that failed was open, and at other times."""
        shares: defaultdict[str, list[float]] = defaultdict(list)
        for at_s, share in self._shares:
            is_failing = any(start_s <= at_s <= end_s for start_s, end_s in failed)
            shares["during failures" if is_failing else "otherwise"].append(share)
        return {name: round(statistics.median(found), 2) for name, found in shares.items()}

    def _waited_s(self) -> list[float]:
        # The second field is the main thread's time in the run queue.
        return [int(file.read_text().split()[1]) / 1e9 for file in self._files]


async def wait_for_migration(admin: AsyncAdmin, name: str) -> dict[str, tuple[float, float]]:
    """Wait for the migration to finish; return the time spans of the move and the cleanup."""

    async def has_moved() -> bool:
        moves = await admin.shards.moves()
        return moves.moved == moves.slots

    async def is_over() -> bool:
        return (await admin.shards.moves()).is_over

    start_s = time.monotonic()
    moved_s = await wait_until(has_moved, "all slots to move")
    over_s = await wait_until(is_over, "the former owners to release their slots")
    return {name: (start_s, moved_s), f"after {name}": (moved_s, over_s)}


async def sent_bytes(kept: Blocks) -> int:
    """Return the payload bytes migrated between shards, plus those of `kept` sent across zones."""
    return sum(
        node.counters["moved_bytes"]
        + sum(use.cross_zone_bytes for use in node.namespaces if use.name == f"{RUN}-kept")
        for node in await kept.clients[0].status()
    )


def least_bytes(kept: Blocks, moves: Sequence[Move], given: argparse.Namespace) -> float:
    """Return the minimum bytes to move: the new shards' fair share of slots, once per replica."""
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
        await wait_until(replicas.is_converged, "replicas to converge")
        sums, sent = await replicas.sums(), await sent_bytes(kept)
        least = least_bytes(kept, there, given)
        probe = HandoffProbe(strong, file.map)
        probe.follow_plan(there)
        traffic = Traffic(
            {
                "read": (kept.read, given.rate),
                "store": (fresh.store, given.rate / 10),
                "strong read": (probe.read_elsewhere, given.strong_rate),
                "strong store": (strong.store, given.strong_rate),
                "switching read": (probe.read, given.strong_rate),
                "switching store": (probe.store, given.strong_rate),
            }
        )
        cpu_waits = CpuWaits(cluster)
        async with traffic.running(), asyncio.TaskGroup() as group:
            sampling = group.create_task(cpu_waits.run())
            phases = {"before": await span_of(given.seconds)}
            await admin.shards.rebalance(add=added, bytes_per_s=given.throttle_mib << 20)
            phases |= await wait_for_migration(admin, "adding")
            sent = await sent_bytes(kept) - sent
            probe.follow_plan(back)
            await admin.shards.rebalance(remove=added)
            phases |= await wait_for_migration(admin, "removing")
            sampling.cancel()
        after = await replicas.sums()
        lost = await kept.unreadable() + await strong.unreadable()
    changed = sum(after.get(one.name, ()) != sums.get(one.name) for one in cluster.members)
    report = build_report(traffic, phases, cluster.cluster_file.parent)
    report.figures["moved_mib"] = round(sent / (1 << 20), 1)
    report.figures["cpu_wait"] = cpu_waits.medians(traffic.failed_spans())
    report.criteria.extend(
        (
            Criterion("moved_over_least", 1.02, sent / least),
            Criterion("digests_changed", 0, changed),
            Criterion("blocks_lost", 0, lost),
        )
    )
    return report


def build_report(traffic: Traffic, phases: dict[str, tuple[float, float]], logs: Path) -> Report:
    """Build the report from the client samples and the write freezes in the coordinator's log."""
    waits = [int(ms) for log in logs.glob("*.log*") for ms in _WAITED.findall(log.read_text())]
    figures = {
        "phases_s": {name: round(end - start, 1) for name, (start, end) in phases.items()},
        "freezes": {"count": len(waits), **spread(waits)},
        "errors": dict(traffic.errors()),
    }
    criteria = [Criterion("failed_requests", 0, traffic.errors().total())]
    for kind in _CHECKED_KINDS:
        ratio = traffic.p99_ratio(kind, phases["adding"], phases["before"])
        criteria.append(Criterion(f"p99_ratio_{kind.replace(' ', '_')}", 2.0, ratio))
    criteria.append(Criterion("freeze_ms", 250, max(waits, default=None)))
    return Report(traffic.rows(phases), figures, criteria)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description="Add and remove two shards under load.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--zones", type=int, default=3, choices=(2, 3))
    parser.add_argument("--shards", type=int, default=2, help="initial number of shards")
    parser.add_argument("--mib", type=int, default=256, help="MiB to store, before replication")
    parser.add_argument("--block-kib", type=int, default=256)
    parser.add_argument("--rate", type=float, default=50.0, help="eventual reads per second")
    parser.add_argument(
        "--strong-rate", type=float, default=4.0, help="strong requests per second, for each kind"
    )
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="duration of load before the move"
    )
    parser.add_argument(
        "--rest-s", type=float, default=GRACE_S, help="seconds that former owners keep serving"
    )
    parser.add_argument(
        "--throttle-mib",
        type=int,
        default=0,
        help="migration limit in MiB/s (0: the nodes' default)",
    )
    parser.add_argument("--nice", type=int, default=15, help="nice increment of the nodes")
    parser.add_argument("--folder", type=Path, help="new directory in which to keep the node logs")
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
        start_s=WAIT_TIMEOUT_S,
        drain_s=0.0,
        node_flags={"log-level": "info"},
        wrap=wrap,
    )
    with LocalCluster(settings) as cluster:
        asyncio.run(measure(cluster, given)).show(as_json=given.json)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
