"""A leader proposes only commands that change something, because each syncs every disk.

Method: a real shard state machine that applies proposals immediately, and a zero interval.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest

from kvorum.consensus.interface import LeaderChanged, Subscriber
from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control.commands import delete_namespace
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.manifests import PARTS
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.groups import housekeeping
from kvorum.node.member.groups.housekeeping import Housekeeper
from kvorum.node.runtime.clock import Clock
from kvorum.placement.slots import SlotMap
from kvorum.placement.tenancy import NamespaceSpec
from kvorum.placement.topology import ClusterMap, Member
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import OPAQUE
from tests.unit.consensus.machines.proposing import NAMESPACE, block
from tests.unit.consensus.machines.sharding import Shard
from tests.unit.node.control.cluster.test_control_view import Control, Follower, following

MEMBER = Member("n", "a", 0, "127.0.0.1:7000")


class Leader:
    """A group that this node leads; it counts barriers and records commands."""

    name = "shard-0"
    is_leader = True
    full_disks = ()

    def __init__(self, log: Shard) -> None:
        self.term = 1
        self.barriers = self.rounds = 0
        self.kinds: list[Kind] = []
        self._log = log

    @property
    def machine(self) -> ShardMachine:
        return self._log.machine

    def status(self) -> Any:
        self.rounds += 1
        return SimpleNamespace(term=self.term)

    async def barrier(self, _deadline_s: float) -> None:
        self.barriers += 1

    async def submit(self, kind: Kind, body: bytes, _deadline_s: float) -> Result:
        self.kinds.append(kind)
        return self._log.run(kind, body)

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        self.notify = callback
        return lambda: None

    async def propose(self, _command: bytes, _deadline_s: float) -> None:
        """Accept a tick without advancing the clock."""


class FakeControlClient:
    async def submit(self, *_: object) -> tuple[Result, None]:
        return Result(Outcome.OK), None

    async def register(self, *_: object, **_options: object) -> tuple[Result, None]:
        return Result(Outcome.OK), None


async def _wait_rounds(leader: Leader, rounds: int) -> None:
    end = leader.rounds + rounds
    await eventually_async(lambda: leader.rounds >= end, poll_s=0)


@asynccontextmanager
async def _housekeeping(leader: Leader, view: object) -> AsyncIterator[None]:
    groups = SimpleNamespace(control=None, shard=leader, all=lambda: [leader], view=view)
    map_store = SimpleNamespace(
        map=ClusterMap("c", 1, (MEMBER,), SlotMap.even(1)),
        is_confirmed=True,
        wait_newer=lambda _: asyncio.Event().wait(),
    )
    map_store.state = SimpleNamespace(map=map_store.map)
    housekeeper = Housekeeper(
        cast("Any", groups),
        cast("Any", FakeControlClient()),
        cast("Any", map_store),
        (),
        Lifecycle(NodeIdentity(MEMBER, 1, b""), Clock()),
        cast("Any", None),
    )
    task = asyncio.create_task(housekeeper.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_only_obsolete_generations_are_swept_and_a_term_needs_one_barrier(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(housekeeping, "INTERVAL_S", 0.0)
    log = Shard(ShardMachine())
    log.own()
    log.commit(block(1), block(2 << 32), block(3 << 32, generation=2))  # each in a part of its own
    leader = Leader(log)
    async with _housekeeping(leader, SimpleNamespace(namespaces={}, deleted={}, revision=1)):
        await _wait_rounds(leader, 2 * PARTS + 4)  # each round reads the term twice
        assert leader.kinds == []
        log.namespace(2)
        await _wait_rounds(leader, 2 * PARTS + 4)
        assert leader.kinds == [Kind.SWEEP] * 2
        assert len(leader.machine.manifests) == 1
        assert leader.barriers == 1
        leader.term = 2
        await _wait_rounds(leader, 4)
        assert leader.barriers == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("content", ["block", "value"])
async def test_strong_data_of_a_deleted_namespace_is_swept(
    monkeypatch: pytest.MonkeyPatch, content: str, *, is_recreated: bool
) -> None:
    """Method: the leader's view follows a real control machine, which deletes two namespaces."""
    monkeypatch.setattr(housekeeping, "INTERVAL_S", 0.0)
    log, control = Shard(ShardMachine()), Control()
    log.own()
    if content == "block":
        log.commit(block(1))
    else:
        log.put_reference("name", 1)
    leader, follower = Leader(log), Follower(control)

    def entries() -> int:
        return len(leader.machine.manifests) + len(leader.machine.named)

    async with _housekeeping(leader, follower.view):
        with following(follower):
            for number in range(1, NAMESPACE + 1):
                control.create(str(number))
            control.apply(Kind.DELETE_NAMESPACE, delete_namespace("t", "1"))
            await follower.catch_up(control)
            await _wait_rounds(leader, 2 * PARTS + 4)
            assert entries() == 1
            control.apply(Kind.DELETE_NAMESPACE, delete_namespace("t", str(NAMESPACE)))
            if is_recreated:
                control.create(str(NAMESPACE))
            await follower.catch_up(control)
            await _wait_rounds(leader, 2 * PARTS + 8)
    assert entries() == 0
    assert leader.kinds.count(Kind.SET_NAMESPACE) == 1


@pytest.mark.parametrize("is_purged", [False, True])
async def test_new_leader_does_not_create_a_namespace_whose_tombstone_may_be_purged(
    *, is_purged: bool
) -> None:
    kinds: list[Kind] = []

    async def submit(kind: Kind, *_: object) -> Result:
        kinds.append(kind)
        return Result(Outcome.OK)

    machine = ControlMachine()
    machine.namespaces.forgotten = int(is_purged)
    groups = SimpleNamespace(control=SimpleNamespace(machine=machine, submit=submit))
    map_store = SimpleNamespace(
        map=ClusterMap("c", 1, (MEMBER,), SlotMap.even(1)),
        state=SimpleNamespace(incarnation=0),
        is_confirmed=False,
    )
    housekeeper = Housekeeper(
        cast("Any", groups),
        cast("Any", None),
        cast("Any", map_store),
        (NamespaceSpec("default", "ns", OPAQUE, 1),),
        Lifecycle(NodeIdentity(MEMBER, 1, b""), Clock()),
        Membership(map_store.map, MEMBER.name, Clock(), 3_000),
    )
    await housekeeper._bootstrap(groups.control)
    assert (Kind.CREATE_NAMESPACE in kinds) != is_purged


async def test_namespaces_are_compared_with_the_shard_only_after_a_change(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(housekeeping, "INTERVAL_S", 0.0)
    log = Shard(ShardMachine())
    log.own()
    leader, listing = Leader(log), mock.Mock(return_value=[])
    view = SimpleNamespace(namespaces=SimpleNamespace(values=listing), deleted={}, revision=1)
    async with _housekeeping(leader, view):
        await _wait_rounds(leader, 8)
        assert listing.call_count == 1
        view.revision = 2
        await _wait_rounds(leader, 8)
        assert listing.call_count == 2
        log.namespace(2)
        await _wait_rounds(leader, 8)
        assert listing.call_count == 3


async def test_a_follower_does_nothing_until_it_is_elected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(housekeeping, "INTERVAL_S", 0.0)
    monkeypatch.setattr(housekeeping, "TICK_S", 3_600.0)
    log = Shard(ShardMachine())
    log.own()
    leader = Leader(log)
    leader.is_leader = False
    async with _housekeeping(leader, SimpleNamespace(namespaces={}, deleted={}, revision=1)):
        await eventually_async(lambda: hasattr(leader, "notify"))
        leader.is_leader = True
        await asyncio.sleep(0.01)
        assert leader.rounds == 0
        leader.notify(LeaderChanged("n", 1))
        await _wait_rounds(leader, 4)
