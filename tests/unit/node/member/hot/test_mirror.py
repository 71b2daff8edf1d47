"""`HotMirror` and a cache node's engine against the engine and log of a slot's owner."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvorum.core import limits
from kvorum.core.keys import slot_of
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.lifecycle import NodeIdentity
from kvorum.node.data import invalidations
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Miss, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Lookup
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.ipc.mirror_messages import ReadInvalidations, SetLease
from kvorum.node.member.hot.mirror import HotMirror
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from tests.integration.support.settling import eventually_async
from tests.unit.node.control.copies.test_mirror import DIGEST, Core
from tests.unit.node.control.copies.test_receiver import stored
from tests.unit.node.fake_node import MIB, SPACE, DirectDriver
from tests.unit.node.fake_peer import fake_peer

MEMBERS = tuple(Member(f"a-{shard}", "a", shard, f"127.0.0.1:{shard + 1}") for shard in range(3))
REMOTE_MEMBERS = tuple(
    Member(f"b-{shard}", "b", shard, f"127.0.0.2:{shard + 1}") for shard in range(3)
)


def owned_by(shard, epoch=1, members=MEMBERS):
    return ClusterMap("test", epoch, members, SlotMap((shard,) * limits.SLOTS))


class Node(DirectDriver):
    """The member of shard 1, which owns no slot."""

    def __init__(self, owner, remote_owner=None, policy=None):
        self.engine = Engine(EngineSettings(capacity_bytes=MIB))
        super().__init__(Driver(self.engine, Arena(MIB), Clock()))
        record = owner.namespace(SPACE)
        self._driver.apply(ApplyNamespace(replace(record, policy=policy or record.policy)))
        members = MEMBERS + REMOTE_MEMBERS if remote_owner else MEMBERS
        self.slots = ServedSlots(1, owned_by(0, members=members), lambda _: asyncio.sleep(0))
        owners = {"a": owner, "b": remote_owner}
        channels = SimpleNamespace(
            open=lambda member: owners[member.zone],
            peer=lambda member: fake_peer(owners[member.zone]),
            metadata=(),
            bulk=lambda _: None,
        )
        identity = NodeIdentity(MEMBERS[1], 1, bytes(32))
        self.mirror = HotMirror(identity, self.slots, self, channels, 1 << 30)
        self._driver.on_effect = self.mirror.offer

    def post(self, event):
        super().post(event.for_engine(self.clock.now_ms()) if type(event) is SetLease else event)

    def miss(self, item):
        return self._driver.apply(lookup(item)).blocks[0].miss

    @property
    def blocks(self):
        return self.engine.status().blocks


def lookup(item):
    return Lookup(SPACE, DIGEST, (item.block.key,), (False,), 0)


@pytest.fixture(autouse=True)
def direct_calls(monkeypatch):
    monkeypatch.setattr("kvorum.node.control.copies.fills.fill_frames", lambda owner: owner.fill)
    monkeypatch.setattr(invalidations, "POLL_S", 0.01)


@pytest.fixture
async def mirrored():
    """Yield an owner, a node, and a block of which the node has a copy."""
    owner = Core()
    node, item = Node(owner), await stored(owner.fake_node, b"payload")
    assert item.block.slot == slot_of(item.block.key)
    task = asyncio.create_task(node.mirror.run())
    await node.mirror.assign([item.block.slot])
    await eventually_async(lambda: node.miss(item) is None)
    yield owner, node, item
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def test_mirror_miss_is_stale_epoch_and_is_not_counted(mirrored):
    owner, node, item = mirrored
    owner.delete(item)
    await eventually_async(lambda: not node.blocks)
    assert node.miss(item) is Miss.STALE_EPOCH
    assert node.engine.status().lookup_misses == 0


async def test_only_assigned_slots_are_copied(mirrored):
    owner, node, item = mirrored
    other, fills = await stored(owner.fake_node, b"other"), owner.fills
    assert [node.miss(other) for _ in range(3)] == [Miss.STALE_EPOCH] * 3
    await node.mirror.assign([other.block.slot])
    await eventually_async(lambda: node.miss(other) is None)
    assert (node.miss(item), node.blocks, owner.fills) == (Miss.STALE_EPOCH, 1, fills + 1)
    await node.mirror.assign([])
    await eventually_async(lambda: not node.mirror.followed)
    assert not node.blocks


@pytest.mark.parametrize(
    ("policy", "crosses_zones"),
    [
        (Policy(2), True),
        (Policy(1, at_writer=True), False),
        (Policy(1, at_writer=True, local=True), False),
    ],
    ids=["spread", "writer", "local"],
)
async def test_only_a_spread_namespace_is_filled_from_other_zones(policy, crosses_zones):
    owner, remote_owner = Core(), Core()
    node = Node(owner, remote_owner, policy)
    item = await stored(remote_owner.fake_node, b"payload")
    async with asyncio.TaskGroup() as group:
        task = group.create_task(node.mirror.run())
        await node.mirror.assign([item.block.slot])
        await eventually_async(lambda: node.mirror.followed == 2)
        # A second request to this zone's owner shows that the first has tried all its sources.
        await eventually_async(lambda: node.miss(item) is None or owner.fills >= 2)
        task.cancel()
    assert (remote_owner.fills, node.blocks) == ((1, 1) if crosses_zones else (0, 0))


async def test_no_copy_is_served_after_the_lease(mirrored):
    _, node, item = mirrored
    slot, late_ms = item.block.slot, node.clock.now_ms() + 5_001
    assert node.slots.serves_mirror(slot)
    assert node.engine.serves_mirror(slot, node.clock.now_ms())
    assert not node.engine.serves_mirror(slot, late_ms)
    assert not node.engine.handle(lookup(item), late_ms)[0].present


@pytest.mark.parametrize(("new_owner", "blocks"), [(1, 1), (2, 0)])
async def test_copies_of_a_moved_slot_stay_only_on_its_new_owner(mirrored, new_owner, blocks):
    _, node, item = mirrored
    await node.slots.adopt(owned_by(new_owner, epoch=2))
    await node.mirror.assign([item.block.slot])
    assert node.blocks == blocks


async def test_a_delete_in_a_slot_assigned_during_a_poll_is_not_skipped(mirrored, monkeypatch):
    owner, node, item = mirrored
    other, polling, released = (
        await stored(owner.fake_node, b"other"),
        asyncio.Event(),
        asyncio.Event(),
    )
    apply = owner.apply

    async def delayed(event):
        if isinstance(event, ReadInvalidations):
            polling.set()
            await released.wait()
        return await apply(event)

    monkeypatch.setattr(owner, "apply", delayed)
    await polling.wait()
    await node.mirror.assign([item.block.slot, other.block.slot])
    await eventually_async(lambda: node.miss(other) is None)
    owner.delete(other)
    released.set()
    await eventually_async(lambda: node.blocks == 1)
    assert node.miss(item) is None


async def test_the_log_leaves_out_other_slots(mirrored):
    owner, _, item = mirrored
    other = await stored(owner.fake_node, b"other")
    request = ReadInvalidations(None, (item.block.slot,))
    request = replace(request, position=(await owner.log.read(request)).position)
    owner.delete(other)
    owner.delete(item)
    assert {block.key for block in (await owner.log.read(request)).blocks} == {item.block.key}
