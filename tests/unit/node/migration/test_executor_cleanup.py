"""A node keeps no blocks of slots that another shard has, and lets none go before that has it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.consensus.machines.control.migrations import MoveEntry
from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.engine.events import Delete, NamespaceId
from kvorum.node.migration.executor import BackfillRequest, BackfillResult, OrphanCleanup
from kvorum.placement import Batch, ClusterMap, Member, MoveStep, SlotMap
from tests.unit.node.engine.prompts import fingerprint, key_of, slot
from tests.unit.node.engine.steps import define, put
from tests.unit.node.stand import Stand, stand

MEMBERS = tuple(Member(f"n{at}", "a", at, f"127.0.0.1:{7_000 + at}") for at in range(2))
OURS, THEIRS, MOVING = slot("a"), slot("b"), slot("c")


class FakeBackfill:
    """Notes what is brought to whom, in two turns."""

    def __init__(self) -> None:
        self.brought: list[tuple[int, list[int]]] = []
        self.deletes_of: list[tuple[int, list[int]]] = []
        self.is_cut = False

    async def send_tombstones(self, request: BackfillRequest) -> int:
        if self.is_cut:
            raise UnavailableError("the other shard is not there")
        self.deletes_of.append((request.shard, list(request.slots)))
        return 1

    async def send_blocks(self, request: BackfillRequest) -> BackfillResult:
        if self.is_cut:
            raise UnavailableError("the other shard is not there")
        self.brought.append((request.shard, list(request.slots)))
        return BackfillResult(1, more=len(self.brought) == 1)


async def tell(_: SlotMap) -> None:
    """Stand for the data process."""


async def node(backfill: FakeBackfill) -> tuple[OrphanCleanup, Stand]:
    """Return a node of shard 0 with a block in three slots, of which it owns one."""
    made = stand()
    define(made.driver.engine, "chat")
    for word in "abc":
        put(made.driver.engine, "chat", word)
    owners = [int(at in (THEIRS, MOVING)) for at in range(limits.SLOTS)]
    served_slots = ServedSlots(0, ClusterMap("c", 1, MEMBERS, SlotMap(tuple(owners))), tell)
    await served_slots.update_move(1, MoveEntry(1, Batch(0, 1, (MOVING,)), MoveStep.CLEAN, 0))
    await served_slots.release(1)
    context = SimpleNamespace(
        config=SimpleNamespace(repair_s=1.0, repair_max=1),
        groups=SimpleNamespace(view=None),
        standing=served_slots,
        driver=made.near,
        lifecycle=None,
    )
    return OrphanCleanup(cast("Any", context), cast("Any", backfill)), made


async def test_what_is_another_shards_goes_there_and_then_from_here() -> None:
    """Goal: slots on their way are left to whoever drives that."""
    backfill = FakeBackfill()
    tidying, made = await node(backfill)
    await tidying.run_once()
    assert backfill.brought == [(1, [THEIRS])] * 2
    assert made.driver.engine.status().blocks == 2
    await tidying.run_once()
    assert len(backfill.brought) == 2


async def test_nothing_goes_that_could_not_be_handed_on() -> None:
    backfill = FakeBackfill()
    backfill.is_cut = True
    tidying, made = await node(backfill)
    with pytest.raises(UnavailableError):
        await tidying.run_once()
    assert made.driver.engine.status().blocks == 3


async def test_what_was_deleted_here_is_deleted_there_too() -> None:
    """Goal: a delete that this node took while it was cut off from a move is not forgotten.

    The owner hears of it once, as soon as it can.
    """
    backfill = FakeBackfill()
    tidying, made = await node(backfill)
    keys = tuple(map(key_of, "abc"))
    made.driver.tell(
        Delete(NamespaceId("t", "chat"), fingerprint().digest(), keys, (OURS, THEIRS, MOVING))
    )
    backfill.is_cut = True
    with pytest.raises(UnavailableError):
        await tidying.run_once()
    backfill.is_cut = False
    for _ in range(2):
        await tidying.run_once()
    assert backfill.deletes_of == [(1, [THEIRS])]
