"""ControlView converges on the control group's state, however late it starts following.

Method: a real state machine, its feed, and a real engine that applies the updates.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import pytest

from kvorum.consensus.interface import AppliedThrough, Event
from kvorum.consensus.machines.command import NO_SESSION, Kind, Outcome, Result
from kvorum.consensus.machines.control.commands import (
    Bootstrap,
    bump_generation,
    change_namespace,
    create_namespace,
    delete_namespace,
    set_policy,
    set_quota,
    with_host_lease,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.migrations import MoveEntry, PlanMoves
from kvorum.consensus.machines.control.namespaces import ON_HOSTS, NamespacePolicy
from kvorum.core.errors import UnavailableError
from kvorum.node.control.cluster import control_view
from kvorum.node.control.cluster.control_view import (
    MIGRATION_RATE_POLICY,
    ControlFeed,
    ControlUpdate,
    ControlView,
)
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import SetQuota
from kvorum.node.ipc.messages import SetSynced
from kvorum.node.member.migration.context import decode_rate_limit, set_throttle
from kvorum.placement.moves import Batch
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from tests.unit.consensus.machines.manual_commands import set_slots
from tests.unit.node.fake_node import OPAQUE, FakeNode, fake_node

TIMEOUT_S = 30.0
CANONICAL = OPAQUE.canonical()


class Control:
    """A replica that applies commands immediately."""

    def __init__(self) -> None:
        self.machine = ControlMachine()
        self.callbacks: list[Callable[[Event], None]] = []

    def subscribe(self, callback: Callable[[Event], None]) -> Callable[[], None]:
        self.callbacks.append(callback)
        return lambda: None

    def apply(self, kind: Kind, body: bytes) -> None:
        index = self.machine.applied + 1
        result = Result.decode(self.machine.apply(index, NO_SESSION.command(kind, body)))
        assert result.outcome is Outcome.OK
        for callback in self.callbacks:
            callback(AppliedThrough(index))

    def create(self, name: str) -> None:
        self.apply(
            Kind.CREATE_NAMESPACE, create_namespace("t", name, CANONICAL, NamespacePolicy(2))
        )


class Follower:
    """A node that follows a replica."""

    def __init__(self, control: Control) -> None:
        self.fake_node: FakeNode = fake_node()
        self.feeding = ControlFeed(cast("Any", control))
        self.cut = False
        self.maps: list[tuple[int, SlotMap]] = []
        self.fail_next = False
        self.moves: dict[int, MoveEntry | None] = {}
        self.view = ControlView(self._source, self.fake_node.async_driver, self, self._on_move)

    async def adopt_credentials(self, _revision, _changed) -> None:
        pass

    async def adopt(self, epoch: int, slots: SlotMap, _members, _incarnation) -> None:
        if self.fail_next:
            self.fail_next = False
            raise UnavailableError("the data process does not hear")
        self.maps.append((epoch, slots))

    async def _on_move(self, number: int, entry: MoveEntry | None) -> None:
        self.moves[number] = entry

    async def _source(self, revision: int) -> AsyncIterator[ControlUpdate]:
        async for step in self.feeding.updates(revision):
            if self.cut:
                raise UnavailableError("the stream broke")
            yield step

    async def catch_up(self, control: Control) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            await self.view.wait_applied(control.machine.revision)

    def names(self) -> set[str]:
        records = self.fake_node.async_driver.records()
        return {r.id.name for r in records if not r.deleted and r.id.tenant == "t"}


@contextmanager
def following(follower: Follower) -> Iterator[None]:
    task = asyncio.ensure_future(follower.view.run())
    try:
        yield
    finally:
        task.cancel()


async def test_a_watcher_sees_each_value_of_its_policy():
    control, seen = Control(), []

    async def record(value):
        seen.append(value)

    control.apply(Kind.SET_POLICY, set_policy("autoscaler/one", b"first"))
    follower = Follower(control)
    follower.view.watch_policy("autoscaler/one", record)
    with following(follower):
        await follower.catch_up(control)
        control.apply(Kind.SET_POLICY, set_policy("autoscaler/other", b"other"))
        control.apply(Kind.SET_POLICY, set_policy("autoscaler/one", b""))
        await follower.catch_up(control)
    assert seen == [b"first", b""]
    assert follower.view.policies == {"autoscaler/other": b"other"}


async def test_view_applies_changes_from_before_and_after_it_started() -> None:
    control = Control()
    for name in ("one", "two", "gone"):
        control.create(name)
    control.apply(Kind.DELETE_NAMESPACE, delete_namespace("t", "gone"))
    follower = Follower(control)
    with following(follower):
        await follower.catch_up(control)
        assert follower.names() == {"one", "two"}
        control.apply(Kind.CHANGE_NAMESPACE, change_namespace("t", "one", NamespacePolicy(2, 77)))
        control.apply(Kind.DELETE_NAMESPACE, delete_namespace("t", "two"))
        control.create("three")
        await follower.catch_up(control)
    assert follower.names() == {"one", "three"}
    record = follower.fake_node.async_driver.record(NamespaceId("t", "one"))
    assert record is not None
    assert (record.revision, record.policy.ttl_ms) == (2, 77)
    assert {one.name for one in follower.view.namespaces.values()} == {"one", "three"}


async def test_the_host_lease_reaches_the_engine_from_a_snapshot_and_from_changes() -> None:
    control, policy = Control(), NamespacePolicy(2, at_writer=ON_HOSTS)
    create = create_namespace("t", "n", CANONICAL, policy)
    change = change_namespace("t", "n", policy)
    to_members = change_namespace("t", "n", NamespacePolicy(2))
    follower = Follower(control)
    with following(follower):
        for kind, body, expected_ms in (
            (Kind.CREATE_WITH_HOST_LEASE, with_host_lease(create, 60_000), 60_000),
            (Kind.CHANGE_NAMESPACE, change, 60_000),  # as a member of 0.5.0 proposes it
            (Kind.BUMP_GENERATION, bump_generation("t", "n"), 60_000),
            (Kind.CHANGE_WITH_HOST_LEASE, with_host_lease(change, 0), 0),
            (Kind.CHANGE_WITH_HOST_LEASE, with_host_lease(change, 20_000), 20_000),
            (Kind.CHANGE_NAMESPACE, to_members, 0),
            (Kind.CHANGE_WITH_HOST_LEASE, with_host_lease(change, 30_000), 30_000),
            (Kind.DELETE_NAMESPACE, delete_namespace("t", "n"), 0),
            (Kind.CREATE_NAMESPACE, create, 0),
        ):
            control.apply(kind, body)
            await follower.catch_up(control)
            record = follower.fake_node.async_driver.record(NamespaceId("t", "n"))
            assert record.policy.host_lease_ms == expected_ms, kind


async def test_set_synced_is_sent_once_after_the_initial_state_is_applied() -> None:
    control = Control()
    for number in range(5):
        control.create(f"n{number}")
    follower = Follower(control)
    known: list[int] = []
    async_driver = follower.fake_node.async_driver
    apply = async_driver.apply

    async def watched(event: Any) -> Any:  # any event has any reply
        if isinstance(event, SetSynced):
            known.append(len(follower.names()))
        return await apply(event)

    async_driver.apply = watched  # type: ignore[method-assign]
    with following(follower):
        await follower.catch_up(control)
        assert async_driver.informed
        control.create("later")
        await follower.catch_up(control)
    assert known == [5]


async def test_every_member_knows_the_rate_limit_of_migrations() -> None:
    """Goal: it also limits the blocks that a source sends from its disk after the switch."""
    control = Control()
    control.apply(Kind.SET_POLICY, set_throttle(1_000))
    follower = Follower(control)
    with following(follower):
        await follower.catch_up(control)
    assert decode_rate_limit(follower.view.policies.get(MIGRATION_RATE_POLICY)) == 1_000


async def test_invalidation_gives_the_namespace_a_new_creation_number() -> None:
    """Goal: the creation number grows with every invalidation, and with a later recreation."""
    control = Control()
    control.create("ns")
    follower = Follower(control)
    numbers = []
    with following(follower):
        for _ in range(3):
            await follower.catch_up(control)
            record = follower.fake_node.async_driver.record(NamespaceId("t", "ns"))
            assert record is not None
            numbers.append(record.created)
            control.apply(Kind.BUMP_GENERATION, bump_generation("t", "ns"))
        control.apply(Kind.DELETE_NAMESPACE, delete_namespace("t", "ns"))
        control.create("ns")
        await follower.catch_up(control)
        again = follower.fake_node.async_driver.record(NamespaceId("t", "ns"))
        assert again is not None
        numbers.append(again.created)
    assert numbers == sorted(set(numbers))
    assert len(numbers) == 4


async def test_follower_that_is_too_far_behind_receives_the_full_state() -> None:
    """Goal: a namespace removed meanwhile, with its tombstone, is deleted on the follower too."""
    control = Control()
    control.create("forgotten")
    follower = Follower(control)
    with following(follower):
        await follower.catch_up(control)
        follower.cut = True
        control.create("new")
        key = control.machine.namespaces.live()[0].key
        control.machine.namespaces.table.remove(key)
        control.machine.feed.reset(control.machine.revision)
        follower.cut = False
        await follower.catch_up(control)
    assert follower.names() == {"new"}


async def test_large_state_is_sent_in_pieces_and_applied_in_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(control_view, "UPDATE_BYTES_MAX", 600)
    control = Control()
    names = {f"ns-{number}" for number in range(20)}
    for name in sorted(names):
        control.create(name)
    steps = ControlFeed(cast("Any", control)).updates(0)
    pieces = [await anext(steps)]
    while pieces[-1].more:
        pieces.append(await anext(steps))
    assert len(pieces) > 5
    assert all(one.whole and one.revision == control.machine.revision for one in pieces)
    follower = Follower(control)
    with following(follower):
        await follower.catch_up(control)
    assert follower.names() == names


async def test_revision_is_applied_only_after_its_slot_map_is_adopted() -> None:
    """Goal: a caller that waited for a revision sees its slot map. Method: fail the first try."""
    members = tuple(
        Member(f"n{shard}", "a", shard, f"127.0.0.1:{7_000 + shard}") for shard in (0, 1)
    )
    slots = SlotMap.even(2)
    control = Control()
    control.apply(Kind.BOOTSTRAP, Bootstrap("c", 1, slots, members).encode())
    follower = Follower(control)
    with following(follower):
        await follower.catch_up(control)
        assert follower.maps[-1] == (1, slots)
        follower.fail_next = True
        moved = SlotMap(slots.owners[::-1])
        control.apply(Kind.SET_SLOTS, set_slots(1, moved))
        await follower.catch_up(control)
        assert not follower.fail_next
        assert follower.maps[-1] == (2, moved)


async def test_quotas_are_applied_and_cleared_when_removed() -> None:
    control = Control()
    control.apply(Kind.SET_QUOTA, set_quota("t", 1_000))
    control.apply(Kind.SET_QUOTA, set_quota("gone", 2_000))
    follower = Follower(control)
    quotas_set: list[tuple[str, int]] = []
    apply = follower.fake_node.async_driver.apply

    async def watched(event: Any) -> Any:  # any event has any reply
        if isinstance(event, SetQuota):
            quotas_set.append((event.tenant, event.quota_bytes))
        return await apply(event)

    follower.fake_node.async_driver.apply = watched  # type: ignore[method-assign]
    with following(follower):
        await follower.catch_up(control)
        assert follower.view.quotas == {"t": 1_000, "gone": 2_000}
        control.apply(Kind.SET_QUOTA, set_quota("t", 0))
        await follower.catch_up(control)
        assert quotas_set[-1] == ("t", 0)
        follower.cut = True
        control.create("new")
        control.machine.values.quotas.remove(b"gone")
        control.machine.feed.reset(control.machine.revision)
        follower.cut = False
        await follower.catch_up(control)
    assert quotas_set[-1] == ("gone", 0)
    assert follower.view.quotas == {}


async def test_view_reports_added_and_removed_migration_batches() -> None:
    """Method: the second plan replaces the first while the node is disconnected."""
    members = tuple(
        Member(f"n{shard}", "a", shard, f"127.0.0.1:{7_000 + shard}") for shard in (0, 1)
    )
    control = Control()
    control.apply(Kind.BOOTSTRAP, Bootstrap("c", 1, SlotMap.even(2), members).encode())
    control.apply(Kind.PLAN_MOVES, PlanMoves(1, (Batch(0, 1, (3,)),)).encode())
    (first,) = control.machine.moves.table.records()
    follower = Follower(control)
    with following(follower):
        await follower.catch_up(control)
        assert follower.moves == {first.number: first}
        follower.cut = True
        control.create("new")
        control.machine.moves.table.remove(first.name)
        control.apply(Kind.PLAN_MOVES, PlanMoves(1, (Batch(0, 1, (4,)),)).encode())
        control.machine.feed.reset(control.machine.revision)
        follower.cut = False
        await follower.catch_up(control)
    (second,) = control.machine.moves.table.records()
    assert follower.moves == {first.number: None, second.number: second}
