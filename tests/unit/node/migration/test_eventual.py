"""The driver asks those who are there for what each action needs, as often as it takes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.cluster.membership import MemberState
from kvorum.node.migration import eventual
from kvorum.node.migration.eventual import MISSING_TOLERATED, EventualMigrator
from kvorum.placement import Action, Batch, ClusterMap, Member, MoveStep, SlotMap
from kvorum.placement.move_driver import Order
from kvorum.placement.moves import Fence
from kvorum.v1 import shard_pb2

MEMBERS = tuple(
    Member(f"{zone}{shard}", zone, shard, f"{zone}{shard}:1")
    for shard in (0, 1, 2)
    for zone in "ab"
)
SCOPES = shard_pb2.BringScope


class Cluster:
    """Six nodes of three shards, of which a0 drives.

    Attributes:
        asked: whom the driver asked for what.
        lacking: what each look at the target finds; nothing if it is empty.
        cut_short: how many calls end before they are through.
    """

    def __init__(self) -> None:
        self.asked: list[tuple[str, str]] = []
        self.lacking: list[int] = []
        self.cut_short = 0
        self.away: set[str] = set()
        control = SimpleNamespace(machine=SimpleNamespace(revision=9))
        context = SimpleNamespace(
            standing=SimpleNamespace(map=ClusterMap("c", 1, MEMBERS, SlotMap.even(3))),
            groups=SimpleNamespace(
                control=control, client=SimpleNamespace(wait_applied=self._settle)
            ),
            lifecycle=SimpleNamespace(identity=SimpleNamespace(member=MEMBERS[0])),
            membership=SimpleNamespace(state=self._state),
        )
        self.mover = EventualMigrator(cast("Any", context), cast("Any", self))

    def _state(self, name: str) -> MemberState:
        assert name != MEMBERS[0].name, "nobody watches itself"
        return MemberState.DOWN if name in self.away else MemberState.UP

    async def _settle(self, name: str, revision: int, _: float) -> None:
        assert revision == 9
        self.asked.append((name, "settle"))

    def _more(self) -> bool:
        self.cut_short -= 1
        return self.cut_short >= 0

    async def backfill(self, member: Member, _: Order, scope: Any, share: int = 1) -> Any:
        self.asked.append((member.name, f"{SCOPES.Name(scope)[12:]}/{share}"))
        is_look = scope == SCOPES.BRING_SCOPE_ALL and self.lacking
        entries = self.lacking.pop(0) if is_look else 0
        more = scope != SCOPES.BRING_SCOPE_DELETES and self._more()
        return shard_pb2.BringResponse(entries=entries, more=more)

    async def drop_slots(self, member: Member, _: Order) -> Any:
        self.asked.append((member.name, "leave"))
        return shard_pb2.LeaveResponse(more=self._more())

    async def carry_out(self, action: Action, step: MoveStep = MoveStep.COPY) -> list[Any]:
        """Give an order about slots that go from shard 0 to shard 1; return who was asked."""
        order = Order(1, Batch(0, 1, (3,)), step, action, Fence(1, 1), 100)
        assert await self.mover.carry_out(order)
        asked, self.asked = self.asked, []
        return asked


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(eventual, "GRACE_S", 0.0)
    return Cluster()


async def test_both_shards_hear_of_a_step_and_all_nodes_of_the_new_owner(cluster: Cluster) -> None:
    cluster.away = {"b1"}
    both = await cluster.carry_out(Action.SETTLE)
    assert [name for name, _ in both] == ["a0", "b0", "a1"]
    every = await cluster.carry_out(Action.REST, MoveStep.CLEAN)
    assert {name for name, _ in every} == {"a0", "b0", "a1", "a2", "b2"}


async def test_each_zone_brings_its_blocks_with_its_share_of_the_rate(cluster: Cluster) -> None:
    cluster.cut_short = 1
    asked = await cluster.carry_out(Action.CARRY)
    assert sorted({*asked}) == [
        (f"{zone}0", what) for zone in "ab" for what in ("DELETES/1", "ZONE/2")
    ]
    assert len(asked) == 5  # one of them had to be asked to go on


async def test_who_fails_ends_what_the_others_do(cluster: Cluster) -> None:
    """Else they go on beside whatever the driver orders next."""
    backfill, cluster.cut_short = cluster.backfill, 1_000

    async def fail_in_b(member: Member, *rest: Any) -> Any:
        if member.zone == "b":
            raise UnavailableError("gone")
        await asyncio.sleep(0)
        return await backfill(member, *rest)

    cast("Any", cluster).backfill = fail_in_b
    with pytest.raises(UnavailableError):
        await cluster.carry_out(Action.CARRY)
    await asyncio.sleep(0)
    before = len(cluster.asked)
    for _ in range(10):
        await asyncio.sleep(0)
    assert len(cluster.asked) == before


@pytest.mark.parametrize(
    ("lacking", "rounds"),
    [
        ([], 1),
        ([MISSING_TOLERATED // 2] * 2, 1),
        ([99, 1, 1, 1], 2),
        ([99, 0] * 2, 2),
        ([99, 0, 50, 0, 60, 0], 3),
    ],
)
async def test_it_is_looked_again_as_long_as_that_helps(
    cluster: Cluster, lacking: list[int], rounds: int
) -> None:
    cluster.lacking = lacking
    asked = await cluster.carry_out(Action.COMPARE, MoveStep.VERIFY)
    assert asked == [("a0", "ALL/1"), ("b0", "ALL/1")] * rounds


async def test_whoever_does_not_own_the_slots_lets_them_go(cluster: Cluster) -> None:
    cluster.cut_short = 1
    asked = await cluster.carry_out(Action.DROP, MoveStep.CLEAN)
    assert asked == [("a0", "leave"), ("a0", "leave"), ("b0", "leave")]
    asked = await cluster.carry_out(Action.DROP, MoveStep.CANCEL)
    assert asked == [("a1", "leave"), ("b1", "leave")]


@pytest.mark.parametrize("action", [Action.SETTLE, Action.CARRY, Action.COMPARE])
async def test_nothing_is_done_while_nobody_of_a_shard_answers(
    cluster: Cluster, action: Action
) -> None:
    cluster.away = {"a1", "b1"}
    with pytest.raises(UnavailableError, match="shard 1"):
        await cluster.carry_out(action)
    assert cluster.asked == []
