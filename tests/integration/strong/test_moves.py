"""A slot migrates between shards with its blocks and values, which stay readable throughout."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.consensus.machines.command import Kind, Result
from kvorum.consensus.machines.shard.commands import Condition
from kvorum.core import limits
from kvorum.core.errors import NotOwnerError
from kvorum.node.member.migration.strong import StrongMigrator
from kvorum.node.member.service.migration import PassageService
from kvorum.node.member.strong.garbage_collection import PayloadCollector
from kvorum.node.member.strong.named_values import ValueName
from kvorum.node.member.strong.put import STAGE_MS, Stored
from kvorum.placement.move_driver import Order
from kvorum.placement.moves import Action, Batch, Fence, MoveStep
from kvorum.placement.slots import SlotMap
from kvorum.v1 import strong_pb2
from tests.integration.strong.zones import NAMESPACE, Zones, get, item, put

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

SLOT = 5
OTHER_KEY = bytes(64)
DATA = random.Random(4).randbytes((2 << 20) + 5)
VALUE = ValueName(NAMESPACE, "value", SLOT)


class Pair:
    """Stands in for `RemoteShards` in a migration between two shards."""

    def __init__(self, *shards: Zones) -> None:
        self._shards = shards

    async def submit(self, shard: int, kind: Kind, body: bytes) -> Result:
        return await self._shards[shard][0].context.group.submit(kind, body, 10.0)

    async def export(
        self, shard: int, slots: Sequence[int], after: int
    ) -> AsyncIterator[strong_pb2.ExportSlotsResponse]:
        answers: asyncio.Queue[strong_pb2.ExportSlotsResponse] = asyncio.Queue()
        authorizer = SimpleNamespace(peer=lambda *_: None)
        service = PassageService(
            cast("Any", authorizer), cast("Any", self._shards[shard][1]), cast("Any", None)
        )
        request = strong_pb2.ExportSlotsRequest(slots=slots, after_revision=after)
        await service.ExportSlots(request, cast("Any", SimpleNamespace(write=answers.put)))
        while not answers.empty():
            yield answers.get_nowait()

    async def fetch(self, shard: int, slots: Sequence[int], bytes_per_s: int) -> list[int | None]:
        end = time.monotonic() + 30.0
        return [
            await zone.tier.migration_fetcher.fetch(slots, lambda: bytes_per_s, end)
            for zone in self._shards[shard].zones
        ]


class Moving:
    """Moves the slot step by step."""

    def __init__(self, source: Zones, target: Zones) -> None:
        policies = SimpleNamespace(get=lambda _: None)
        slots = SlotMap((1,) * limits.SLOTS)  # as it is once they change hands
        values = SimpleNamespace(policies=policies)
        control = SimpleNamespace(epoch=7, slots=slots, values=values)
        groups = SimpleNamespace(control=SimpleNamespace(machine=control))
        self._mover = StrongMigrator(Pair(source, target), cast("Any", groups))
        self._serial = 0

    async def act(self, *actions: Action) -> None:
        for action in actions:
            self._serial += 1
            batch, fence = Batch(0, 1, (SLOT, SLOT + 1)), Fence(1, self._serial)
            order = Order(1, batch, MoveStep.COPY, action, fence, 1 << 30)
            assert await self._mover.carry_out(order)


async def check_reads(shard: Zones) -> None:
    """Check that each member hands out what was stored, wherever the payload is."""
    for zone in shard.zones:
        assert (await get(zone, OTHER_KEY))[0] == DATA
        assert (await get(zone, part=1))[0] == b"right"
        value = zone.tier.named_values.find(VALUE)
        assert value is not None
        assert await zone.tier.named_values.load(value, 10.0) == DATA


async def move(source: Zones, target: Zones) -> None:
    target.know(source)
    moving = Moving(source, target)
    await put(source[0], (item(DATA, OTHER_KEY), DATA))
    await source[1].tier.named_values.put(
        VALUE, memoryview(DATA), (Condition.OVERWRITE, 0), 0, 10.0
    )
    await moving.act(Action.IMPORT)
    await put(source[0], (item(b"left", part=0, parts=2), b"left"))
    (stored,) = await put(source[0], (item(b"right", part=1, parts=2), b"right"))
    assert isinstance(stored, Stored)
    await moving.act(Action.FREEZE)
    waiting = asyncio.create_task(put(source[1], (item(b"late"), b"late"), overwrite=True))
    await moving.act(Action.COMPLETE)
    await check_reads(source)
    assert not waiting.done()
    await moving.act(Action.LEAVE)
    (refused,) = await waiting
    assert isinstance(refused, NotOwnerError)
    await check_reads(target)
    assert not any(len(zone.store) for zone in target.zones)
    waiting = asyncio.create_task(put(target[1], (item(b"new"), b"new"), overwrite=True))
    await moving.act(Action.OPEN)
    (written,) = await waiting
    assert isinstance(written, Stored)
    assert written.version > stored.version
    await moving.act(Action.AWAIT_REQUESTS, Action.FORGET)
    assert all(len(zone.store) >= 2 for zone in target.zones)


async def check_end(source: Zones, target: Zones) -> None:
    """Check that the source releases all its space, and that the target no longer needs it."""
    source.log.pass_time(STAGE_MS + 1)
    async with asyncio.timeout(30):
        while any(len(zone.store) for zone in source.zones):
            for zone in source.zones:
                await PayloadCollector(zone.context, 0.0).cycle()
    assert (await get(target[0]))[0] == b"new"
    assert (await get(target[0], OTHER_KEY))[0] == DATA


def test_slot_migrates_with_its_blocks_and_values(tmp_path: Path) -> None:
    """Goal: all is read at each moment; writes wait, and then belong to the new owner.

    Payloads are fetched last, so that the first reads at the new owner come from the former one.
    """

    async def scenario() -> None:
        async with (
            Zones(tmp_path / "source") as source,
            Zones(tmp_path / "target", shard=1, slots=()) as target,
        ):
            await move(source, target)
            await check_end(source, target)

    asyncio.run(asyncio.wait_for(scenario(), 120.0))


async def test_a_fetch_follows_the_throttle_while_it_waits(tmp_path: Path) -> None:
    """Method: one batch, whose wait outlasts the call unless the rate is read a third time."""
    rates = [1 << 30, 4, 4]
    throttle = SimpleNamespace(
        accept=lambda _, size_bytes=0: 0 if size_bytes else rates.pop(),
        record_migration=lambda _: None,
    )
    async with (
        Zones(tmp_path / "source") as source,
        Zones(tmp_path / "target", shard=1, slots=()) as target,
    ):
        target.know(source)
        await put(source[0], (item(DATA), DATA))
        await Moving(source, target).act(Action.IMPORT)
        service = PassageService(
            cast("Any", SimpleNamespace(peer=lambda *_: None)),
            cast("Any", target[0]),
            cast("Any", throttle),
        )
        request = strong_pb2.FetchSlotsRequest(slots=[SLOT], bytes_per_s=1 << 30)
        response = await service.FetchSlots(request, cast("Any", None))
        assert (response.missing, len(target[0].store), rates) == (0, 1, [])
