"""EventualMigrator sends each action to the members that are up, and repeats it until done."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.member.cluster.membership import MemberState
from kvorum.node.member.migration import eventual
from kvorum.node.member.migration.eventual import MISSING_TOLERATED, EventualMigrator
from kvorum.placement.move_driver import Order
from kvorum.placement.moves import Action, Batch, Fence, MoveStep
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import shard_pb2

MEMBERS = tuple(
    Member(f"{zone}{shard}", zone, shard, f"{zone}{shard}:1")
    for shard in (0, 1, 2)
    for zone in "ab"
)
SCOPES = shard_pb2.BringScope


class Cluster:
    """Six nodes of three shards; a0 is the coordinator.

    Attributes:
        requests: the member and kind of each request that was sent.
        lacking: the number of missing blocks that each comparison finds; none if it is empty.
        cut_short: how many calls return before their work is complete.
    """

    def __init__(self) -> None:
        self.requests: list[tuple[str, str]] = []
        self.lacking: list[int] = []
        self.cut_short = 0
        self.down: set[str] = set()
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
        assert name != MEMBERS[0].name, "a node does not call itself"
        return MemberState.DOWN if name in self.down else MemberState.UP

    async def _settle(self, name: str, revision: int, _: float) -> None:
        assert revision == 9
        self.requests.append((name, "settle"))

    def _more(self) -> bool:
        self.cut_short -= 1
        return self.cut_short >= 0

    async def backfill(self, member: Member, _: Order, scope: Any, share: int = 1) -> Any:
        self.requests.append((member.name, f"{SCOPES.Name(scope)[12:]}/{share}"))
        is_look = scope == SCOPES.BRING_SCOPE_ALL and self.lacking
        entries = self.lacking.pop(0) if is_look else 0
        more = scope != SCOPES.BRING_SCOPE_DELETES and self._more()
        return shard_pb2.BringResponse(entries=entries, more=more)

    async def drop_slots(self, member: Member, _: Order) -> Any:
        self.requests.append((member.name, "leave"))
        return shard_pb2.LeaveResponse(more=self._more())

    async def carry_out(self, action: Action, step: MoveStep = MoveStep.COPY) -> list[Any]:
        """Run an action for slots that move from shard 0 to shard 1; return the requests."""
        order = Order(1, Batch(0, 1, (3,)), step, action, Fence(1, 1), 100)
        assert await self.mover.carry_out(order)
        requests, self.requests = self.requests, []
        return requests


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(eventual, "GRACE_S", 0.0)
    return Cluster()


async def test_settle_waits_for_both_shards_and_rest_for_all_live_nodes(cluster: Cluster) -> None:
    cluster.down = {"b1"}
    both = await cluster.carry_out(Action.AWAIT_MEMBERS)
    assert [name for name, _ in both] == ["a0", "b0", "a1"]
    every = await cluster.carry_out(Action.AWAIT_REQUESTS, MoveStep.CLEAN)
    assert {name for name, _ in every} == {"a0", "b0", "a1", "a2", "b2"}


async def test_each_zone_backfills_its_blocks_with_its_share_of_the_rate(cluster: Cluster) -> None:
    cluster.cut_short = 1
    requests = await cluster.carry_out(Action.COPY_BLOCKS)
    assert sorted({*requests}) == [
        (f"{zone}0", what) for zone in "ab" for what in ("DELETES/1", "ZONE/2")
    ]
    assert len(requests) == 5  # one request had to be repeated


async def test_failure_of_one_member_cancels_the_other_backfills(cluster: Cluster) -> None:
    """Otherwise they would run concurrently with the coordinator's next action."""
    backfill, cluster.cut_short = cluster.backfill, 1_000

    async def fail_in_b(member: Member, *rest: Any) -> Any:
        if member.zone == "b":
            raise UnavailableError("gone")
        await asyncio.sleep(0)
        return await backfill(member, *rest)

    cast("Any", cluster).backfill = fail_in_b
    with pytest.raises(UnavailableError):
        await cluster.carry_out(Action.COPY_BLOCKS)
    await asyncio.sleep(0)
    before = len(cluster.requests)
    for _ in range(10):
        await asyncio.sleep(0)
    assert len(cluster.requests) == before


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
async def test_comparison_is_repeated_while_it_makes_progress(
    cluster: Cluster, lacking: list[int], rounds: int
) -> None:
    cluster.lacking = lacking
    requests = await cluster.carry_out(Action.COMPARE, MoveStep.VERIFY)
    assert requests[:-2] == [("a0", "ALL/1"), ("b0", "ALL/1")] * rounds
    assert requests[-2:] == [("a0", "PINS/1"), ("b0", "PINS/1")]


async def test_drop_is_sent_to_the_shard_that_does_not_own_the_slots(cluster: Cluster) -> None:
    cluster.cut_short = 1
    requests = await cluster.carry_out(Action.DROP, MoveStep.CLEAN)
    assert requests == [("a0", "leave"), ("a0", "leave"), ("b0", "leave")]
    requests = await cluster.carry_out(Action.DROP, MoveStep.CANCEL)
    assert requests == [("a1", "leave"), ("b1", "leave")]


@pytest.mark.parametrize("action", [Action.AWAIT_MEMBERS, Action.COPY_BLOCKS, Action.COMPARE])
async def test_action_fails_without_requests_while_a_whole_shard_is_down(
    cluster: Cluster, action: Action
) -> None:
    cluster.down = {"a1", "b1"}
    with pytest.raises(UnavailableError, match="shard 1"):
        await cluster.carry_out(action)
    assert cluster.requests == []
