"""`BurstWorkload` stores many blocks, and its audit counts missing or changed ones."""

from __future__ import annotations

import asyncio

from kvorum.tools.chaos.workloads.eventual import BurstWorkload
from tests.unit.tools.chaos.workloads.test_conflicts import NO_RETRY, FakeZoneClient, writers


def test_audit_counts_missing_and_changed_blocks() -> None:
    held: dict[int, list[bytes]] = {}

    async def run() -> list[int]:
        workload = BurstWorkload(writers(FakeZoneClient(held), FakeZoneClient(held)), 300)
        await workload.run(0.0)
        counts = [workload.stored, await workload.audit(NO_RETRY)]
        first, second, last = sorted(held)
        del held[first]
        held[second][5] = b"other bytes"
        held[last].pop()
        return [*counts, await workload.audit(NO_RETRY)]

    assert asyncio.run(run()) == [300, 0, 128 + 1 + 1]
