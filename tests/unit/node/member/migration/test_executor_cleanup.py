"""OrphanCleanup drops blocks of other shards' slots, but only after sending them to the owner."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.consensus.machines.control.migrations import MoveEntry
from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import Delete
from kvorum.node.member.migration.executor import BackfillRequest, BackfillResult, OrphanCleanup
from kvorum.node.member.migration.pins import LeftPins
from kvorum.placement.moves import Batch, MoveStep
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from tests.unit.node.engine.prompts import fingerprint, key_of, slot
from tests.unit.node.engine.steps import define, put
from tests.unit.node.fake_node import FakeNode, fake_node

MEMBERS = tuple(Member(f"n{at}", "a", at, f"127.0.0.1:{7_000 + at}") for at in range(2))
OURS, THEIRS, MOVING = slot("a"), slot("b"), slot("c")


class FakeBackfill:
    """Records what is sent to which shard; sending the blocks takes two calls."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, list[int]]] = []
        self.deletes_of: list[tuple[int, list[int]]] = []
        self.is_cut = False
        self.left_pins = LeftPins()

    async def send_pins(self, _: BackfillRequest) -> LeftPins:
        return self.left_pins

    async def send_tombstones(self, request: BackfillRequest) -> int:
        if self.is_cut:
            raise UnavailableError("the other shard is not there")
        self.deletes_of.append((request.shard, list(request.slots)))
        return 1

    async def send_blocks(self, request: BackfillRequest) -> BackfillResult:
        if self.is_cut:
            raise UnavailableError("the other shard is not there")
        self.sent.append((request.shard, list(request.slots)))
        return BackfillResult(1, more=len(self.sent) == 1)


async def apply(_: SlotMap) -> None:
    """Stand in for the data process."""


async def node(backfill: FakeBackfill) -> tuple[OrphanCleanup, FakeNode]:
    """Return a node of shard 0 with a block in three slots, of which it owns one."""
    made = fake_node()
    define(made.driver.engine, "chat")
    for word in "abc":
        put(made.driver.engine, "chat", word)
    owners = [int(at in (THEIRS, MOVING)) for at in range(limits.SLOTS)]
    served_slots = ServedSlots(0, ClusterMap("c", 1, MEMBERS, SlotMap(tuple(owners))), apply)
    await served_slots.update_move(1, MoveEntry(1, Batch(0, 1, (MOVING,)), MoveStep.CLEAN, 0))
    await served_slots.release(1)
    context = SimpleNamespace(
        config=SimpleNamespace(repair_s=1.0, repair_max=1, cold_dir=""),
        groups=SimpleNamespace(view=None),
        standing=served_slots,
        driver=made.async_driver,
        lifecycle=None,
    )
    return OrphanCleanup(cast("Any", context), cast("Any", backfill)), made


async def test_orphaned_blocks_are_sent_to_their_owner_and_then_dropped() -> None:
    """Goal: slots that are migrating are left to the coordinator."""
    backfill = FakeBackfill()
    cleanup, made = await node(backfill)
    await cleanup.run_once()
    assert backfill.sent == [(1, [THEIRS])] * 2
    assert made.driver.engine.status().blocks == 2
    await cleanup.run_once()
    assert len(backfill.sent) == 2


async def test_orphaned_pins_are_kept_while_their_owner_has_no_room() -> None:
    backfill = FakeBackfill()
    backfill.left_pins = LeftPins(1, frozenset({THEIRS}), size_bytes=2, room_bytes=1)
    cleanup, made = await node(backfill)
    await cleanup.run_once()
    assert made.driver.engine.status().blocks == 3
    backfill.left_pins = backfill.left_pins._replace(room_bytes=2)  # so the pin is outdated
    await cleanup.run_once()
    assert made.driver.engine.status().blocks == 2


async def test_orphaned_blocks_are_kept_if_sending_fails() -> None:
    backfill = FakeBackfill()
    backfill.is_cut = True
    cleanup, made = await node(backfill)
    with pytest.raises(UnavailableError):
        await cleanup.run_once()
    assert made.driver.engine.status().blocks == 3


async def test_tombstones_of_orphaned_slots_are_sent_to_their_owner_once() -> None:
    """Goal: a delete that this node accepted while it missed a migration is not lost.

    The owner receives it once, as soon as it is reachable.
    """
    backfill = FakeBackfill()
    cleanup, made = await node(backfill)
    keys = tuple(map(key_of, "abc"))
    made.driver.apply(
        Delete(NamespaceId("t", "chat"), fingerprint().digest(), keys, (OURS, THEIRS, MOVING))
    )
    backfill.is_cut = True
    with pytest.raises(UnavailableError):
        await cleanup.run_once()
    backfill.is_cut = False
    for _ in range(2):
        await cleanup.run_once()
    assert backfill.deletes_of == [(1, [THEIRS])]
