"""Migration sends the blocks that another shard lacks to their homes, or to substitutes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from kvorum.core.errors import InvalidArgumentError, OverloadedError, UnavailableError
from kvorum.node.engine.events.base import NamespaceId, Replicate, ReplicateTombstone
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.member.cluster.membership import MemberState
from kvorum.node.member.migration import executor
from kvorum.node.member.migration.executor import (
    BackfillRequest,
    BackfillResult,
    MigrationExecutor,
    MigrationStreams,
    ShardCopier,
)
from kvorum.node.member.migration.pins import LeftPins
from kvorum.placement.moves import Batch, MoveStep
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import shard_pb2

MEMBERS = tuple(
    Member(f"{zone}{shard}", zone, shard, f"{zone}{shard}:1") for zone in "abc" for shard in (0, 1)
)
SPACE = NamespaceId("t", "n")
SLOT = 4  # its homes are b, c, a


class FakeStream:
    """A stream that records everything that it is offered."""

    def __init__(self) -> None:
        self.taken: list[object] = []

    def offer(self, effect: object) -> None:
        self.taken.append(effect)


class Node:
    """A node of shard 0, from which one slot migrates to shard 1."""

    def __init__(self) -> None:
        self.down: set[str] = set()
        standing = SimpleNamespace(
            map=ClusterMap("c", 1, MEMBERS, SlotMap.even(2)), forward_targets={SLOT: 1}
        )
        context = SimpleNamespace(
            standing=standing,
            membership=SimpleNamespace(state=self.state),
            driver=SimpleNamespace(record=lambda _: None),
            lifecycle=SimpleNamespace(identity=SimpleNamespace(member=MEMBERS[0])),
            config=SimpleNamespace(pipe_entries_max=100, pipe_bytes_max=100),
        )
        self.streams = MigrationStreams(cast("Any", context))
        self.backfiller = ShardCopier(cast("Any", context), self.streams, cast("Any", self))
        self.wait_s = self.achieved_bytes_per_s = 0.0
        self.links = {member.name: FakeStream() for member in MEMBERS}
        cast("Any", self.streams).stream_to = lambda member: self.links[member.name]

    def state(self, name: str) -> MemberState:
        return MemberState.DOWN if name in self.down else MemberState.UP

    async def reserve(self, _member: Member, _size_bytes: int) -> float:
        return self.wait_s

    def rate_to(self, _member: Member) -> float:
        return 1e9

    def record_migration(self, _bytes_per_s: float) -> None:
        pass

    def recipients(self) -> set[str]:
        return {name for name, link in self.links.items() if link.taken}


def block(slot: int) -> Replicate:
    return Replicate(SPACE, bytes(64), slot, 2, 1, 10, overwrite=False)


async def test_new_block_is_forwarded_to_its_homes_in_the_target_shard() -> None:
    node = Node()
    node.streams.offer(block(SLOT + 1))
    assert node.recipients() == set()
    node.streams.offer(block(SLOT))
    assert node.recipients() == {"b1", "c1"}


async def test_block_is_also_forwarded_to_a_substitute_for_a_member_that_is_down() -> None:
    node = Node()
    node.down = {"b1"}
    node.streams.offer(block(SLOT))
    assert node.recipients() == {"b1", "c1", "a1"}  # b1's queue keeps it until b1 is back


async def test_delete_is_forwarded_to_every_member_of_the_target_shard() -> None:
    node = Node()
    node.streams.offer(ReplicateTombstone(SPACE, (bytes(64),), SLOT, 2, 1))
    assert node.recipients() == {"a1", "b1", "c1"}


async def test_backfill_fails_if_the_whole_target_shard_is_down() -> None:
    node = Node()
    node.down = {"a1", "b1", "c1"}
    with pytest.raises(UnavailableError):
        await node.backfiller.send_blocks(BackfillRequest([SLOT], 1, 1, lambda: None))


class FullMember:
    """A full member that keeps none of the blocks that it receives."""

    def __init__(self) -> None:
        self.taken: list[object] = []
        self.offer = self.taken.append
        self.peer = MEMBERS[1]
        self.queue = ReplicationQueue(100, 100)  # always empty

    async def missing(
        self, *_: object, releasing: bool, in_use_only: bool
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        assert releasing
        assert not in_use_only
        yield block(SLOT), block(SLOT)
        yield (block(SLOT),)


async def test_backfill_terminates_even_if_the_target_keeps_no_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise no slot could migrate to a shard whose nodes are full, as caches usually are."""
    monkeypatch.setattr(executor, "WORK_S", 0.0)
    node, full = Node(), FullMember()
    node.down = {"b0", "c0"}  # members that are down are not queried for deletes
    record = SimpleNamespace(
        deleted=False, policy=SimpleNamespace(at_writer=False, tier=1, replicas=3), id=SPACE
    )
    node.backfiller._driver = cast("Any", SimpleNamespace(records=lambda: (record,)))
    for name in node.links:
        node.links[name] = cast("Any", full)
        node.backfiller._comparers[name] = cast("Any", full)
    for order, zone_only, wanted in ((1, True, 3), (1, False, 9), (2, True, 3)):
        request = BackfillRequest(
            [SLOT], 1, 1 << 30, lambda: None, releasing=True, order=(7, order)
        )
        full.taken.clear()
        calls = 1
        while (await node.backfiller.send_blocks(request, zone_only=zone_only)).more:
            calls += 1
            assert calls <= wanted + 1
        assert (len(full.taken), calls) == (wanted, wanted + 1)


async def test_blocks_wait_for_the_nodes_throttle(monkeypatch):
    node, full, waits = Node(), FullMember(), []

    async def sleep(seconds):
        waits.append(seconds)

    monkeypatch.setattr(executor.asyncio, "sleep", sleep)
    node.down, node.wait_s = {"b0", "c0"}, 2.0
    record = SimpleNamespace(
        deleted=False, policy=SimpleNamespace(at_writer=False, tier=1, replicas=3), id=SPACE
    )
    node.backfiller._driver = SimpleNamespace(records=lambda: (record,))
    node.links["a1"] = node.backfiller._comparers["a1"] = full
    request = BackfillRequest([SLOT], 1, 1 << 30, lambda: None, releasing=True)
    await node.backfiller.send_blocks(request, zone_only=True)
    assert waits == [2.0] * 3


class Driver:
    """Has 3 blocks to drop."""

    def __init__(self) -> None:
        self.blocks = 3

    async def apply(self, _: object) -> int:
        dropped, self.blocks = min(self.blocks, 2), max(self.blocks - 2, 0)
        return dropped


async def test_slots_are_dropped_only_at_clean_and_after_a_final_backfill() -> None:
    driver, results = Driver(), [BackfillResult(1, more=True)]

    async def blocks(request: BackfillRequest, *, zone_only: bool = False) -> BackfillResult:
        assert (request.shard, driver.blocks) == (1, 3)
        # Blocks that the owner has evicted, or whose tombstones expired, are not resent.
        assert request.releasing == (moves[7].step is MoveStep.VERIFY)
        assert not zone_only
        return results.pop()

    async def leave(number: int) -> None:
        left.append(number)

    left: list[int] = []
    send_pins = AsyncMock(return_value=LeftPins(1))
    moves = {7: SimpleNamespace(batch=Batch(0, 1, (SLOT,)), step=MoveStep.VERIFY)}
    context = SimpleNamespace(
        standing=SimpleNamespace(moves=moves, release=leave),
        driver=driver,
        lifecycle=SimpleNamespace(identity=SimpleNamespace(member=MEMBERS[0])),
    )
    slot_executor = MigrationExecutor(
        cast("Any", context),
        cast("Any", SimpleNamespace(send_blocks=blocks, send_pins=send_pins)),
        cast("Any", SimpleNamespace(takes_deferred=False)),
    )

    def order(step: MoveStep, serial: int) -> shard_pb2.MoveOrder:
        return shard_pb2.MoveOrder(batch=7, step=step, token=1, serial=serial)

    for step in (MoveStep.VERIFY, MoveStep.CLEAN):  # still owned, or the step is not applied yet
        with pytest.raises(UnavailableError):
            await slot_executor.drop_slots(order(step, 1))
    scope = shard_pb2.BringScope.BRING_SCOPE_ALL
    assert (await slot_executor.backfill(order(MoveStep.VERIFY, 1), scope)).more
    with pytest.raises(OverloadedError, match="has not taken 1 pins"):
        await slot_executor.backfill(order(MoveStep.VERIFY, 1), shard_pb2.BRING_SCOPE_PINS)
    results.append(BackfillResult(1, more=True))
    moves[7].step = MoveStep.CLEAN
    assert await slot_executor.drop_slots(order(MoveStep.CLEAN, 2))
    assert (left, driver.blocks) == ([7], 3)
    results += [BackfillResult(0, more=False)] * 2
    with pytest.raises(OverloadedError, match="has not taken 1 pins"):
        await slot_executor.drop_slots(order(MoveStep.CLEAN, 2))
    assert driver.blocks == 3
    send_pins.return_value = LeftPins()
    assert not await slot_executor.drop_slots(order(MoveStep.CLEAN, 2))
    assert driver.blocks == 0
    with pytest.raises(InvalidArgumentError):
        await slot_executor.drop_slots(order(MoveStep.CLEAN, 1))
