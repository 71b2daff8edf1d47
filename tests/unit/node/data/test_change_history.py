"""A restarted node restores exactly the blocks that are still current.

Method: real data processes share a clock, and the test passes the catch-up messages between them.
"""

from __future__ import annotations

import inspect
import shutil
from dataclasses import replace

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.core.keys import slot_of
from kvorum.node.data import change_history, tombstone_log
from kvorum.node.engine.events.base import Condition, NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Delete, DropOverwritten, Stat
from kvorum.node.ipc.change_messages import (
    ApplyChanges,
    BeginCatchUp,
    BeginRestore,
    ChangeKind,
    ReadChanges,
    SetCursor,
    SetIsolated,
)
from kvorum.node.ipc.messages import SetSlots
from tests.integration.support.settling import eventually_async
from tests.unit.node.data.test_process import FakeIpcServer, process_of
from tests.unit.node.fake_node import OPAQUE, SPACE, Time
from tests.unit.node.tiers.tiered_driver import TieredDriver, key

BLOCKS = list(range(6))
RECORD = NamespaceRecord(SPACE, OPAQUE, Policy(1), 1)
OTHER = replace(RECORD, id=NamespaceId(SPACE.tenant, "other"))


class Member:
    """A data process that can be restarted."""

    def __init__(self, directory, time):
        self.cold, self.state = directory / "cold", directory / "state"
        self.time = time
        self.process = None

    async def send(self, event):
        reply = self.process._handlers()[type(event)](event)
        return await reply if inspect.isawaitable(reply) else reply

    async def start(self, peer=None, record=RECORD):
        self.time.pass_ms(10)
        self.process = process = process_of(self.cold, self.state, time=self.time)
        await process._start()
        process._ipc = FakeIpcServer(process)
        self.blocks = TieredDriver(process._driver, process._tiers, self.time)
        await self.send(ApplyNamespace(record))
        cursors = await self.send(BeginCatchUp())
        if peer is not None:
            await self.read_from(peer, cursors.get("peer", 0))
        await self.send(BeginRestore())
        await eventually_async(lambda: process._tiers.demoter.knows_use)

    async def read_from(self, peer, since_ms, lag_ms=None, *, has_missed=False):
        self.received = 0
        for kind in ChangeKind:
            position = None
            while position != 0:
                records, position, _ = await peer.send(ReadChanges(kind, since_ms, position or 0))
                self.received += len(tombstone_log.decode_page(records)[0])
                await self.send(ApplyChanges(kind, records, lag_ms, has_missed))

    async def stop(self):
        self.time.pass_ms(10)
        await self.send(SetCursor("peer", self.now_ms))
        process, self.process = self.process, None
        await process._close()
        self.time.pass_ms(10)

    @property
    def now_ms(self):
        return self.blocks.driver.clock.now_ms()

    async def delete(self, number, namespace=SPACE):
        await self.send(Delete(namespace, OPAQUE.digest(), (key(number),), (slot_of(key(number)),)))

    async def overwrite(self, numbers, namespace=SPACE):
        """Receive invalidations, which leave no block here."""
        for name in map(key, numbers):
            await self.send(DropOverwritten(namespace, name, slot_of(name), self.now_ms << 16))

    def present(self, numbers=BLOCKS):
        found = self.blocks.driver.apply(Stat(SPACE, OPAQUE.digest(), tuple(map(key, numbers))))
        return [number for number, info in zip(numbers, found, strict=True) if info.miss is None]


@pytest.fixture
async def shard(tmp_path, monkeypatch):
    """A node with `BLOCKS` on its disk, and its peer."""
    monkeypatch.setattr(change_history, "OVERWRITES_MAX", 8)
    monkeypatch.setattr(tombstone_log, "PAGE_RECORDS", 3)
    time = Time()
    node, peer = Member(tmp_path / "node", time), Member(tmp_path / "peer", time)
    await peer.start()
    await node.start(peer)
    await node.blocks.fill(BLOCKS)
    time.pass_ms(10)
    yield node, peer
    for member in (node, peer):
        if member.process is not None:
            await member.stop()


def with_policy(revision, **fields):
    return replace(RECORD, revision=revision, policy=Policy(1, **fields))


async def test_missed_changes_are_applied_after_the_peer_has_restarted(shard):
    node, peer = shard
    await node.stop()
    await peer.delete(0)
    peer.blocks.put(1, Condition.OVERWRITE, salt=9)
    await peer.overwrite([*range(10, 20), 2])
    await peer.stop()
    await peer.start()
    await node.start(peer)
    assert node.present() == [3, 4, 5]


async def test_delete_covers_descendants_that_the_peer_never_had(shard):
    node, peer = shard
    for index in range(4):
        node.blocks.put(10 + index, index=index)
    await node.stop()
    await peer.delete(11)
    await node.start(peer)
    assert node.present(range(10, 14)) == [10]


async def test_changes_from_before_the_absence_are_not_sent_and_cost_no_block(shard):
    node, peer = shard
    await peer.overwrite([*BLOCKS, *range(10, 40)])
    await node.stop()
    await peer.delete(0)
    await node.start(peer)
    assert (node.received, node.present()) == (1, BLOCKS[1:])


@pytest.mark.parametrize(("record", "kept"), [(RECORD, BLOCKS[2:]), (OTHER, BLOCKS)])
async def test_changes_beyond_the_log_discard_their_slots_in_their_namespace(shard, record, kept):
    node, peer = shard
    await node.stop()
    await peer.send(ApplyNamespace(record))
    await peer.overwrite([0, 1, *range(10, 40)], record.id)
    await peer.stop()
    await peer.start()
    await node.start(peer)
    assert node.present() == kept


async def test_a_change_outlasts_those_of_a_busy_namespace_in_the_same_slots(shard):
    node, peer = shard
    await node.stop()
    await peer.overwrite([0])
    for _ in range(2):
        await peer.send(ApplyNamespace(OTHER))
        await peer.overwrite([*BLOCKS, *range(10, 40)], OTHER.id)
        await peer.stop()
        await peer.start()
    await node.start(peer)
    assert node.present() == BLOCKS[1:]


@pytest.mark.parametrize(
    ("record", "behind_ms", "kept"),
    [(RECORD, 60_000, BLOCKS[2:]), (RECORD, 5, BLOCKS), (OTHER, 60_000, BLOCKS)],
)
async def test_a_running_node_drops_what_the_changes_that_it_lacks_may_cover(
    shard, record, behind_ms, kept
):
    node, peer = shard
    await eventually_async(lambda: node.process._changes.restore_filter is None)
    await peer.send(ApplyNamespace(record))
    await peer.overwrite([0, 1, *range(10, 40)], record.id)
    node.time.pass_ms(10)
    await node.read_from(peer, 0, behind_ms, has_missed=True)
    assert node.present() == kept


async def test_a_current_node_logs_a_peers_old_delete_only_if_it_had_the_block(shard):
    node, peer = shard
    await eventually_async(lambda: node.process._changes.restore_filter is None)
    for number in (0, 99):
        await peer.delete(number)
    node.time.pass_ms(10)
    await node.read_from(peer, 0, lag_ms=5)
    await peer.read_from(node, 0)
    assert (node.present(), peer.received) == (BLOCKS[1:], 1)


async def test_an_isolated_member_deletes_only_what_its_log_can_hold(shard, monkeypatch):
    node, _ = shard
    monkeypatch.setattr(change_history, "ISOLATED_DELETES_MAX", 4)
    await node.send(ApplyNamespace(OTHER))
    for number in range(4):
        await node.send(SetIsolated(is_isolated=number > 0))
        await node.delete(number, OTHER.id)
    with pytest.raises(UnavailableError, match="too many deletes"):
        await node.delete(4, OTHER.id)
    await node.delete(0)
    await node.send(SetIsolated(is_isolated=False))
    await node.delete(4, OTHER.id)
    assert node.present() == BLOCKS[1:]


async def test_slot_that_moved_away_and_back_is_discarded(shard):
    node, peer = shard
    await node.stop()
    slot = slot_of(key(0))
    await peer.send(SetSlots(((slot, 0), (1, 1), (16_383 - slot, 0))))
    await peer.send(SetSlots(((16_384, 0),)))
    await node.start(peer)
    assert node.present() == BLOCKS[1:]


async def test_late_peer_drops_older_blocks_but_not_later_stores(shard):
    node, peer = shard
    await node.stop()
    await peer.delete(0)
    await peer.overwrite([1, 7])
    await node.start()
    node.blocks.put(7)
    await node.read_from(peer, 0)
    assert node.present(range(8)) == [2, 3, 4, 5, 7]


async def test_state_dir_alone_refuses_records_whose_tombstones_the_drive_lost(shard, tmp_path):
    node, _ = shard
    shutil.copytree(node.cold, tmp_path / "before")
    await node.delete(0)
    node.blocks.put(1, Condition.OVERWRITE, salt=9)
    await node.stop()
    shutil.rmtree(node.cold)
    (tmp_path / "before").rename(node.cold)
    await node.start()
    assert node.present() == BLOCKS[2:]


async def test_idle_ttl_continues_from_the_last_use(shard):
    node, _ = shard
    record = with_policy(2, idle_ttl_ms=10_000)
    await node.send(ApplyNamespace(record))
    node.time.pass_ms(6_000)
    node.blocks.look_up([3])
    await node.stop()
    node.time.pass_ms(6_000)
    await node.start(record=record)
    assert node.present() == [3]
    node.time.pass_ms(6_000)
    assert node.present() == []


@pytest.mark.parametrize("ttl", ["ttl_ms", "idle_ttl_ms"])
async def test_blocks_stay_expired_after_their_ttl_is_removed(shard, ttl):
    node, peer = shard
    node.time.pass_ms(20_000)
    node.blocks.put(6)
    await node.stop()
    await peer.send(ApplyNamespace(with_policy(2, **{ttl: 10_000})))
    await peer.send(ApplyNamespace(with_policy(3)))
    await node.start(peer, with_policy(3))
    assert node.present(range(7)) == [6]


async def test_namespace_that_the_cluster_does_not_know_is_erased(shard):
    node, _ = shard
    await node.stop()
    await node.start(record=OTHER)
    assert node.blocks.driver.engine.namespaces() == (OTHER,)
    assert node.blocks.count("refused_records") == len(BLOCKS)


async def test_drive_is_emptied_if_the_state_dir_is_new(shard):
    node, _ = shard
    await node.stop()
    shutil.rmtree(node.state)
    await node.start()
    assert node.present() == []


@pytest.mark.parametrize("change", ["overwrite", "departure"])
async def test_each_change_of_the_log_of_overwrites_is_synced(shard, change):
    _, peer = shard
    history = peer.process._changes
    log = history.log(ChangeKind.OVERWRITE)
    await eventually_async(lambda: not log.needs_sync)
    if change == "overwrite":
        await peer.overwrite([0])
    else:
        history.record_departure([0])
    assert log.needs_sync
    await eventually_async(lambda: not log.needs_sync)
