"""A crowd of blocks is stored whole, and missed if any of it is gone or changed."""

from __future__ import annotations

import asyncio

from kvorum.cli.chaos.workloads.eventual import BurstWorkload
from tests.unit.cli.chaos.workloads.test_conflicts import IMPATIENT, Zone, writers


def test_blocks_that_are_gone_or_changed_are_counted() -> None:
    held: dict[int, list[bytes]] = {}

    async def run() -> list[int]:
        crowd = BurstWorkload(writers(Zone(held), Zone(held)), 300)
        await crowd.run(0.0)
        counts = [crowd.stored, await crowd.audit(IMPATIENT)]
        first, second, last = sorted(held)
        del held[first]
        held[second][5] = b"other bytes"
        held[last].pop()
        return [*counts, await crowd.audit(IMPATIENT)]

    assert asyncio.run(run()) == [300, 0, 128 + 1 + 1]
