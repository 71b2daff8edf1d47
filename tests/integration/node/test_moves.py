"""Slots migrate to another shard while clients store and fetch without errors.

Method: real nodes of two shards in this process, and a client that never stops. Half of all slots
go in two batches, so that a few prompts are enough to be in them.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from kvorum.client import (
    AsyncAdmin,
    AsyncClient,
    AsyncNamedValues,
    ClientSettings,
    NamespacePolicy,
    Tier,
)
from kvorum.client.admin.shards import PlannedMove, Shards
from kvorum.client.history import check, read_histories
from kvorum.consensus.machines.control import migrations as machine_moves
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.shard import slot_ownership as machine_passages
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.pacing.adaptive_rate import IDLE_BYTES_PER_S, IDLE_S
from kvorum.node.control.cluster.group import Group
from kvorum.node.data.tombstone_log import TombstoneLog
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.cluster import FindMissing
from kvorum.node.member.migration import eventual
from kvorum.node.member.replication.catch_up import CatchUp
from kvorum.node.member.server import Node
from kvorum.node.member.service import migration
from kvorum.placement import moves as placement_moves
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.moves import MoveStep
from kvorum.placement.slots import SlotMap
from kvorum.v1 import cache_pb2
from tests.integration.node.load import Load, working
from tests.integration.node.rig import (
    CALL_S,
    OPAQUE,
    Caller,
    local_file,
    part,
    running,
    state_of,
    with_namespace,
)
from tests.integration.support.settling import eventually_async

pytestmark = [pytest.mark.slow, pytest.mark.alone]

TIMEOUT_S = 300.0
STRONG = NamespacePolicy(tier=Tier.STRONG)
SPACE = NamespaceId("default", "ns")
NOTHING = bytes(36 * 8)
"""The sketch of a node that has no blocks."""


def founding() -> ClusterFile:
    """Return the file of a cluster of two shards in two zones, the first of which owns all."""
    file = with_namespace(local_file(2, 2), 2)
    return replace(file, map=replace(file.map, slots=SlotMap((0,) * limits.SLOTS)))


def lopsided() -> ClusterFile:
    """Return the file of a cluster of one shard in three zones, and one in the first of them."""
    file = with_namespace(local_file(3, 2), 2)
    members = [one for one in file.map.members if one.shard == 0 or one.zone == "a"]
    return replace(file, map=replace(file.map, members=tuple(members)))


class Counting:
    """A client that increments values of the strong tier by compare-and-set."""

    def __init__(self, client: AsyncClient) -> None:
        self._values = AsyncNamedValues(client)
        self.counts = dict.fromkeys((f"counter {number}" for number in range(12)), 0)

    def has_reached(self, goal: int) -> bool:
        return min(self.counts.values()) >= goal

    async def count(self, name: str) -> None:
        found = await self._values.get(name)
        assert (int(found.value) if found else 0) == self.counts[name]
        value = b"%d" % (self.counts[name] + 1)
        if found is None:
            written = await self._values.put(name, value, if_absent=True)
        else:
            written = await self._values.put(name, value, if_version=found.version)
            assert written.version > found.version
        assert written.applied
        self.counts[name] += 1

    async def run(self) -> None:
        while True:
            for name in self.counts:
                await self.count(name)


class Lookups:
    """A client that sends lookups to some nodes only."""

    def __init__(self, addresses: list[str]) -> None:
        self._addresses = addresses

    async def run(self) -> None:
        async with AsyncExitStack() as stack:
            callers = [await stack.enter_async_context(Caller(one)) for one in self._addresses]
            while True:
                for caller in callers:
                    with suppress(KvorumError):  # a refused request counts too
                        await caller.call(caller.cache.Lookup, cache_pb2.LookupRequest())
                await asyncio.sleep(0.05)


class Rig:
    """Nodes of two shards, and an operator."""

    def __init__(self, nodes: list[Node], shards: Shards) -> None:
        self.nodes = list(nodes)
        self.shards = shards

    @property
    def control(self) -> Group[ControlMachine]:
        """The control group, at a node that is there."""
        return next(group for node in self.nodes if (group := node._groups.control) is not None)

    def stop(self, name: str) -> None:
        """Stop a node without notifying the others."""
        (node,) = (one for one in self.nodes if one._lifecycle.identity.member.name == name)
        self.nodes.remove(node)
        node.stop()

    async def over(self) -> None:
        await self.control.barrier(TIMEOUT_S)  # it may not have applied the plan yet
        await eventually_async(
            lambda: not any(self.control.machine.moves.active()), deadline_s=TIMEOUT_S
        )

    def steps(self) -> list[MoveStep]:
        return [entry.step for entry in self.control.machine.moves.table.records()]

    def owned(self, shard: int) -> tuple[int, ...]:
        slots = self.control.machine.slots
        assert slots is not None
        return tuple(slot for slot, owner in enumerate(slots.owners) if owner == shard)

    async def held(self, node: Node, slots: tuple[int, ...]) -> set[bytes]:
        """Return the keys of the blocks of some slots that a node has."""
        found = await node._driver.apply(FindMissing(SPACE, slots, NOTHING, aged=True))
        assert found is not None
        return {one.key for one in found}

    async def check_places(self) -> None:
        """Check that each block is at all members of the shard that owns its slot, and no other."""
        await eventually_async(self._are_in_place, deadline_s=TIMEOUT_S, poll_s=0.1)

    async def _are_in_place(self) -> bool:
        for owner in (0, 1):
            slots = self.owned(owner)
            held: dict[int, list[set[bytes]]] = {0: [], 1: []}
            for node in self.nodes:
                blocks = await self.held(node, slots)
                held[node._lifecycle.identity.member.shard].append(blocks)
            ours, others = held[owner], held[1 - owner]
            if any(others) or any(one != ours[0] for one in ours) or bool(slots) != bool(ours[0]):
                return False
        return True


@asynccontextmanager
async def cluster(file: ClusterFile) -> AsyncIterator[tuple[Rig, Load]]:
    """Serve, with some prompts that are stored already."""
    members = file.map.members
    endpoints = [member.address for member in members]
    async with (
        running(file, [member.name for member in members]) as nodes,
        AsyncClient(endpoints, namespace="ns", fingerprint=OPAQUE) as client,
        AsyncAdmin(endpoints, token=file.admin_token, timeout_s=limits.CALL_S_MAX) as admin,
    ):
        await client.connect(CALL_S)
        load = Load(client)
        for _ in range(30):
            await load.store()
        rig = Rig(nodes, admin.shards)
        await eventually_async(
            lambda: rig.control.machine.slots is not None, "the first map", deadline_s=TIMEOUT_S
        )
        links = [link for node in nodes for link in node._replicator.streams.values()]
        await eventually_async(lambda: all(link.connected for link in links), deadline_s=TIMEOUT_S)
        yield rig, load


@pytest.fixture(autouse=True)
def large_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (placement_moves, machine_moves, machine_passages, migration):
        monkeypatch.setattr(module, "BATCH_SLOTS_MAX", limits.SLOTS // 4)
    monkeypatch.setattr(eventual, "GRACE_S", 0.5)


@pytest.mark.timeout(900)
@pytest.mark.smoke
async def test_slot_migrations_complete_and_cancel_under_load() -> None:
    async with cluster(founding()) as (rig, load):
        async with working(load):
            plan = [PlannedMove(0, 1, limits.SLOTS // 2)]
            assert await rig.shards.rebalance(add=[1], dry_run=True) == plan
            assert await rig.shards.rebalance(add=[1]) == plan
            await rig.over()
        half = rig.owned(1)
        assert len(half) == limits.SLOTS // 2
        await rig.check_places()
        await load.fetch(load.prompts)

        async with working(load):  # so slowly that it cannot be over before it is cancelled
            await rig.shards.rebalance(remove=[1], bytes_per_s=1_000)
            await eventually_async(lambda: MoveStep.COPY in rig.steps(), deadline_s=TIMEOUT_S)
            assert await rig.shards.cancel() == 2
            await rig.over()
        assert rig.owned(1) == half
        await rig.check_places()

        async with working(load):
            await rig.shards.rebalance(remove=[1], bytes_per_s=1 << 30)
            await rig.over()
        assert rig.owned(1) == ()
        await rig.check_places()
        await load.fetch(load.prompts)


def is_slowed(throttle):
    return throttle._rate.bytes_per_s < IDLE_BYTES_PER_S


@pytest.mark.timeout(900)
@pytest.mark.parametrize("busy_shard", [None, 0, 1], ids=["idle", "source", "target"])
async def test_the_throttle_slows_a_copy_only_for_a_node_with_clients(busy_shard):
    """Method: a node reports the rate of its latest copy."""
    file = founding()
    async with cluster(file) as (rig, load):
        throttles = [node._migration.throttle for node in rig.nodes]
        sources = [node._lifecycle.identity.member.shard == 0 for node in rig.nodes]
        await asyncio.sleep(IDLE_S)  # since the stores
        await eventually_async(lambda: not any(map(is_slowed, throttles)), deadline_s=TIMEOUT_S)
        busy = [m.address for m in file.map.members if m.shard == busy_shard]
        async with working(Lookups(busy)):
            await eventually_async(
                lambda: sum(map(is_slowed, throttles)) == len(busy),
                deadline_s=TIMEOUT_S,
            )
            await rig.shards.rebalance(add=[1])
            senders = list(itertools.compress(throttles, sources))
            await eventually_async(
                lambda: all(one.counters()["move_bytes_per_s"] for one in senders),
                deadline_s=TIMEOUT_S,
            )
            rates = [one.counters()["move_bytes_per_s"] for one in senders]
            await rig.over()
        assert all((rate < IDLE_BYTES_PER_S // 4) == bool(busy) for rate in rates), rates
        await rig.check_places()
        await load.fetch(load.prompts)


@pytest.mark.timeout(900)
async def test_another_node_resumes_a_migration_when_its_driver_stops() -> None:
    """Method: stop the driver during a copy that is throttled so that it cannot finish first."""
    async with cluster(lopsided()) as (rig, load):
        assert len(rig.owned(1)) == limits.SLOTS // 2
        async with working(load):
            await rig.shards.rebalance(remove=[1], bytes_per_s=1_000)
            await eventually_async(lambda: MoveStep.COPY in rig.steps(), deadline_s=TIMEOUT_S)
            driver = (await rig.shards.moves()).driver
            rig.stop(driver)
            await rig.shards.throttle(1 << 30)
            await rig.over()
        moves = await rig.shards.moves()
        assert (moves.moved, moves.is_over) == (limits.SLOTS // 2, True)
        assert moves.driver != driver
        assert rig.owned(1) == ()
        await load.fetch(load.prompts)


@pytest.mark.timeout(900)
async def test_strong_values_stay_linearizable_during_a_migration(tmp_path: Path) -> None:
    """Goal: writes in flight during the handoff take effect once, and every read is fresh."""
    file, history = founding(), tmp_path / "history.jsonl"
    endpoints = [member.address for member in file.map.members]
    settings = ClientSettings(history=str(history), call_deadline_s=CALL_S)
    async with (
        cluster(file) as (rig, _),
        AsyncClient(
            endpoints, namespace="named", fingerprint=OPAQUE, policy=STRONG, settings=settings
        ) as client,
    ):
        counting = Counting(client)
        async with working(counting):
            for add, remove in (([1], []), ([], [1])):
                await rig.shards.rebalance(add=add, remove=remove)
                await rig.over()
                goal = min(counting.counts.values()) + 2
                await eventually_async(partial(counting.has_reached, goal), deadline_s=TIMEOUT_S)
        machine = rig.nodes[-1]._groups.shard.machine
        assert rig.owned(1) == ()
        await eventually_async(lambda: len(machine.named) == 0)  # it may be a follower
    assert check(read_histories([history]).by_key).ok


@pytest.mark.timeout(900)
@pytest.mark.parametrize("is_current", [False, True])
async def test_forgotten_tombstones_hold_back_only_the_blocks_of_a_source_that_is_behind(
    monkeypatch: pytest.MonkeyPatch, *, is_current: bool
) -> None:
    """Method: one member has forgotten deletes in all even slots, later than any store."""
    if not is_current:
        monkeypatch.setattr(CatchUp, "current_ms", lambda _: 1)
    file = founding()
    even, odd = (tuple(range(first, limits.SLOTS, 2)) for first in (0, 1))
    deletes = TombstoneLog(Path(state_of(file, "kvorum-b-0")))
    deletes.forgotten.update(dict.fromkeys(even, 1 << 62))
    deletes.open(0)
    deletes.close()
    async with cluster(file) as (rig, _):
        nodes = {node._lifecycle.identity.member.name: node for node in rig.nodes}
        parts = [part(b"old") for _ in range(100)]
        async with Caller(nodes["kvorum-a-0"].address) as caller:
            await caller.put(parts)
        await rig.shards.rebalance(add=[1])
        await rig.over()
        sound = set(rig.owned(1)).intersection(even + odd if is_current else odd)
        for name in ("kvorum-a-1", "kvorum-b-1"):
            came = await rig.held(nodes[name], rig.owned(1)) & {one.key for one in parts}
            assert came == {one.key for one in parts if one.ref.slot in sound}
