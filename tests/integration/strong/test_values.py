"""Large named values as payloads: staged, referred to, read, repaired and collected."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.shard.commands import NamedPut
from kvorum.core.errors import KvorumError, TooLargeError
from kvorum.node.member.strong.garbage_collection import PayloadCollector
from kvorum.node.member.strong.named_values import stage_value
from kvorum.node.member.strong.put import STAGE_MS
from tests.integration.strong.zones import Zones
from tests.integration.support.settling import eventually_async

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

VALUE = random.Random(3).randbytes((2 << 20) + 3)


def test_a_large_value_is_staged_read_everywhere_and_collected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            staged = await stage_value(zones[0].context, 7, "a", memoryview(VALUE), 20.0)
            body = NamedPut(1, 7, 1, 5, "a", staged.reference).encode()
            result = zones.log.run(Kind.PUT_NAMED, body, staged.until_ms)
            assert result.outcome is Outcome.OK
            tasks = [asyncio.create_task(zone.tier.run()) for zone in zones.zones]
            await eventually_async(lambda: all(len(zone.store) == 1 for zone in zones.zones))
            for zone in zones.zones:
                value = zone.context.group.machine.value(7, "a")
                assert value is not None
                assert await zone.tier.named_values.load(value, 20.0) == VALUE
            for task in tasks:
                task.cancel()
            zones.log.pass_time(STAGE_MS + 1)
            assert await PayloadCollector(zones[0].context, 0.0).cycle() == 0
            zones.log.run(Kind.PUT_NAMED, NamedPut(1, 7, 1, 5, "a", b"small").encode())
            assert await PayloadCollector(zones[0].context, 0.0).cycle() == 1

    asyncio.run(asyncio.wait_for(scenario(), 120.0))


def test_value_of_invalid_size_or_without_two_zones_is_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            for size in (0, (64 << 20) + 1):
                with pytest.raises(TooLargeError):
                    await stage_value(zones[0].context, 7, "a", memoryview(bytes(size)), 1.0)
            await zones[1].server.stop(None)
            await zones[2].server.stop(None)
            with pytest.raises(KvorumError):
                await stage_value(zones[0].context, 7, "a", memoryview(VALUE), 1.0)

    asyncio.run(asyncio.wait_for(scenario(), 120.0))
