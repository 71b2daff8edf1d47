"""What another shard lacks is brought to whoever should have it, or stands in for that one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.cluster.membership import MemberState
from kvorum.node.engine.events import NamespaceId, Replicate, ReplicateTombstone
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.migration import executor
from kvorum.node.migration.executor import (
    Backfill,
    BackfillRequest,
    BackfillResult,
    MigrationExecutor,
    MigrationStreams,
)
from kvorum.placement import Batch, ClusterMap, Member, MoveStep, SlotMap
from kvorum.v1 import shard_pb2

MEMBERS = tuple(
    Member(f"{zone}{shard}", zone, shard, f"{zone}{shard}:1") for zone in "abc" for shard in (0, 1)
)
SPACE = NamespaceId("t", "n")
SLOT = 4  # its homes are b, c, a


class Link:
    """Takes everything."""

    def __init__(self) -> None:
        self.taken: list[object] = []

    def offer(self, effect: object) -> None:
        self.taken.append(effect)


class Node:
    """A node of shard 0 from which one slot goes to shard 1."""

    def __init__(self) -> None:
        self.away: set[str] = set()
        standing = SimpleNamespace(
            map=ClusterMap("c", 1, MEMBERS, SlotMap.even(2)), forward_targets={SLOT: 1}
        )
        ground = SimpleNamespace(
            standing=standing,
            membership=SimpleNamespace(state=self.state),
            driver=SimpleNamespace(record=lambda _: None),
            lifecycle=SimpleNamespace(identity=SimpleNamespace(member=MEMBERS[0])),
            config=SimpleNamespace(pipe_entries_max=100, pipe_bytes_max=100),
        )
        self.bridges = MigrationStreams(cast("Any", ground))
        self.bringing = Backfill(cast("Any", ground), self.bridges, cast("Any", self))
        self.share = 1.0
        self.links = {member.name: Link() for member in MEMBERS}
        cast("Any", self.bridges).stream_to = lambda member: self.links[member.name]

    def state(self, name: str) -> MemberState:
        return MemberState.DOWN if name in self.away else MemberState.UP

    async def rate_to(self, _member: Member, limit_bytes_per_s: int) -> float:
        return limit_bytes_per_s * self.share

    def told(self) -> set[str]:
        return {name for name, link in self.links.items() if link.taken}


def block(slot: int) -> Replicate:
    return Replicate(SPACE, bytes(64), slot, 2, 1, 10, overwrite=False)


async def test_what_is_stored_goes_on_to_the_homes_of_its_slot_in_the_other_shard() -> None:
    node = Node()
    node.bridges.offer(block(SLOT + 1))
    assert node.told() == set()
    node.bridges.offer(block(SLOT))
    assert node.told() == {"b1", "c1"}


async def test_others_stand_in_for_a_member_that_is_away() -> None:
    node = Node()
    node.away = {"b1"}
    node.bridges.offer(block(SLOT))
    assert node.told() == {"b1", "c1", "a1"}  # its pipe keeps it for when it is back


async def test_every_member_hears_of_a_delete() -> None:
    node = Node()
    node.bridges.offer(ReplicateTombstone(SPACE, bytes(64), SLOT, 2, 1))
    assert node.told() == {"a1", "b1", "c1"}


async def test_nothing_counts_as_brought_if_nobody_is_there_to_take_it() -> None:
    node = Node()
    node.away = {"a1", "b1", "c1"}
    with pytest.raises(UnavailableError):
        await node.bringing.send_blocks(BackfillRequest([SLOT], 1, 1, lambda: None))


class Full:
    """A member that keeps nothing of what it is brought: what it has is worth more to it."""

    def __init__(self) -> None:
        self.taken: list[object] = []
        self.offer = self.taken.append
        self.queue = ReplicationQueue(100, 100)  # what goes in is out again at once

    async def missing(self, *_: object, releasing: bool) -> AsyncIterator[tuple[Replicate, ...]]:
        assert releasing
        yield block(SLOT), block(SLOT)
        yield (block(SLOT),)


async def test_it_comes_to_an_end_though_nothing_stays_there(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Else no slot could move to a shard whose nodes are full, as caches are."""
    monkeypatch.setattr(executor, "WORK_S", 0.0)
    node, full = Node(), Full()
    node.away = {"b0", "c0"}  # who is away is not asked about deletes
    record = SimpleNamespace(
        deleted=False, policy=SimpleNamespace(at_writer=False, tier=1, replicas=3), id=SPACE
    )
    node.bringing._driver = cast("Any", SimpleNamespace(records=lambda: (record,)))
    for name in node.links:
        node.links[name] = cast("Any", full)
        node.bringing._comparers[name] = cast("Any", full)
    for order, zone_only, wanted in ((1, True, 3), (1, False, 9), (2, True, 3)):
        cargo = BackfillRequest([SLOT], 1, 1 << 30, lambda: None, releasing=True, order=(7, order))
        full.taken.clear()
        calls = 1
        while (await node.bringing.send_blocks(cargo, zone_only=zone_only)).more:
            calls += 1
            assert calls <= wanted + 1
        assert (len(full.taken), calls) == (wanted, wanted + 1)


async def test_blocks_wait_for_the_adaptive_rate_but_never_longer_than_a_call(monkeypatch):
    node, full, waits = Node(), Full(), []

    async def sleep(seconds):
        waits.append(seconds)

    monkeypatch.setattr(executor.asyncio, "sleep", sleep)
    node.away, node.share = {"b0", "c0"}, 1e-12
    record = SimpleNamespace(
        deleted=False, policy=SimpleNamespace(at_writer=False, tier=1, replicas=3), id=SPACE
    )
    node.bringing._driver = SimpleNamespace(records=lambda: (record,))
    node.links["a1"] = node.bringing._comparers["a1"] = full
    request = BackfillRequest([SLOT], 1, 1 << 30, lambda: None, releasing=True)
    await node.bringing.send_blocks(request, zone_only=True)
    assert waits == [executor.WORK_S] * 3


class Driver:
    """Has 3 blocks to drop."""

    def __init__(self) -> None:
        self.blocks = 3

    async def tell(self, _: object) -> int:
        dropped, self.blocks = min(self.blocks, 2), max(self.blocks - 2, 0)
        return dropped


async def test_slots_are_let_go_at_the_right_step_after_what_came_late_was_handed_on() -> None:
    driver, brought = Driver(), [BackfillResult(1, more=True)]

    async def blocks(cargo: BackfillRequest, *, zone_only: bool = False) -> BackfillResult:
        assert (cargo.shard, driver.blocks) == (1, 3)
        # What the owner evicted since, or nobody remembers a delete of, does not come back.
        assert cargo.releasing == (moves[7].step is MoveStep.VERIFY)
        assert not zone_only
        return brought.pop()

    async def leave(number: int) -> None:
        left.append(number)

    left: list[int] = []
    moves = {7: SimpleNamespace(batch=Batch(0, 1, (SLOT,)), step=MoveStep.VERIFY)}
    ground = SimpleNamespace(
        standing=SimpleNamespace(moves=moves, release=leave),
        driver=driver,
        lifecycle=SimpleNamespace(identity=SimpleNamespace(member=MEMBERS[0])),
    )
    departing = MigrationExecutor(
        cast("Any", ground), cast("Any", SimpleNamespace(send_blocks=blocks))
    )

    def order(step: MoveStep, serial: int) -> shard_pb2.MoveOrder:
        return shard_pb2.MoveOrder(batch=7, step=step, token=1, serial=serial)

    for step in (MoveStep.VERIFY, MoveStep.CLEAN):  # ours still, or it has not been heard of
        with pytest.raises(UnavailableError):
            await departing.drop_slots(order(step, 1))
    scope = shard_pb2.BringScope.BRING_SCOPE_ALL
    assert (await departing.backfill(order(MoveStep.VERIFY, 1), scope)).more
    brought.append(BackfillResult(1, more=True))
    moves[7].step = MoveStep.CLEAN
    assert await departing.drop_slots(order(MoveStep.CLEAN, 2))
    assert (left, driver.blocks) == ([7], 3)
    brought.append(BackfillResult(0, more=False))
    assert not await departing.drop_slots(order(MoveStep.CLEAN, 2))
    assert driver.blocks == 0
    with pytest.raises(InvalidArgumentError):
        await departing.drop_slots(order(MoveStep.CLEAN, 1))
