"""Pulled replication: a real bulk server as the sender, and a `ReplicaStream` with a puller."""

import asyncio
import hashlib
import random
from contextlib import asynccontextmanager, closing, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.core.errors import InvalidArgumentError, PermissionDeniedError, UnavailableError
from kvorum.node.control.copies.encoder import PULLED_BYTES_MIN, ReplicationEncoder, TrafficStats
from kvorum.node.control.copies.receiver import ReplicaStream
from kvorum.node.data.peer_reader import PeerReader
from kvorum.node.data.puller import ReplicaPuller
from kvorum.node.engine.events.base import Miss, Outcome
from kvorum.node.engine.events.blocks import ApplyNamespace, Delete, DescribeReplicas, EndRead
from kvorum.node.engine.events.cluster import Block, DropSlots, Invalidate
from kvorum.node.engine.index.tombstones import RestoreTombstones
from kvorum.node.engine.replication_queue import QueueEntry, ReplicationQueue
from kvorum.node.ipc.host_messages import ApplyHostChanges
from kvorum.node.ipc.messages import PullReplicas, PullSource
from kvorum.placement.credentials import PEER
from kvorum.placement.hosts.changes import Action, HostChange, Position
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.pulls import PullArgs, PullItem, pack_pull
from kvorum.wire.frames.session import pack_auth
from kvorum.wire.frames.writes import OVERWRITE
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, item, running
from tests.unit.node.control.copies.test_receiver import Wire
from tests.unit.node.data.test_process import process_of
from tests.unit.node.fake_node import OPAQUE, SPACE, DirectDriver, fake_node

PEER_TOKEN = b"p" * 32


class PullingDriver(DirectDriver):
    def __init__(self, target):
        super().__init__(target.driver)
        self.peers = PeerReader(lambda: None)
        self.puller = ReplicaPuller(target.driver, target.arena.capacity, self.peers, Mock())

    async def apply(self, event):
        if isinstance(event, PullReplicas):
            return await self.puller.pull(event)
        return await super().apply(event)


class Link:
    def __init__(self, rig, client, target):
        self.rig, self.client, self.source, self.target = rig, client, rig.fake_node, target
        source = PullSource(
            rig.role.name,
            ((rig.endpoints.tcp_address, ""),),
            PEER_TOKEN,
            rig.server.one_sided,
            rig.role.incarnation,
        )
        self.peer = SimpleNamespace(
            pull_source=lambda: source,
            has_restarted=AsyncMock(return_value=False),
            pause_pulls=Mock(),
            pulling=nullcontext,
        )
        self.driver = PullingDriver(target)
        self.stream = ReplicaStream(self.driver, peer=self.peer)
        self.queue = ReplicationQueue(1_000, 1 << 30, window_bytes=1 << 30)
        self.random = random.Random(1)

    async def store(self, size, key=None, **fields):
        data = self.random.randbytes(size)
        one = item(data, size // 2, size - size // 2, key=key, **fields)
        await self.rig.call(self.client.put, one, payload=data, condition=OVERWRITE)
        return one, data

    def delete(self, one):
        self.source.driver.apply(Delete(SPACE, OPAQUE.digest(), (one.key,), (one.slot,)))

    async def encode(self):
        for effect in self.source.effects:
            self.queue.push(effect, 0)
        self.source.effects.clear()
        wire = Wire()
        encoder = ReplicationEncoder(self.source.async_driver, wire.write, Mock(), TrafficStats())
        encoder.may_pull = True
        for entry in self.queue.take():
            await encoder.send(entry)
        await encoder.flush()
        return wire.frames

    async def receive(self, frames):
        for frame in frames:
            await self.stream.receive(frame)

    def copy_of(self, one):
        found = self.target.driver.snapshots(SPACE, [one.key])[0]
        if isinstance(found, Miss):
            return None
        self.target.driver.apply(EndRead(found.grant_id))
        return b"".join(map(self.target.driver.view, found.extents))

    def served_bytes(self):
        return self.rig.server.status()["call_bytes_out"]


@asynccontextmanager
async def linked(target_bytes=128 * MIB, principal=PEER, **settings):
    async with running(64 * MIB, **settings) as rig:
        expires_ms = rig.fake_node.driver.clock.now_ms() + 60_000
        rig.sessions.open(hashlib.sha256(PEER_TOKEN).digest(), principal, expires_ms)
        link = Link(rig, await rig.client(), fake_node(target_bytes))
        try:
            yield link
        finally:
            link.driver.peers.close()
        await rig.settled()
        assert link.target.open_grants == 0


async def test_only_small_blocks_travel_in_the_stream_and_deletes_keep_their_order():
    async with linked() as link:
        sizes = (PULLED_BYTES_MIN, 100, *[MIB + 1] * 12, PULLED_BYTES_MIN - 1, MIB)
        blocks = [await link.store(size) for size in sizes]
        frames = await link.encode()
        assert sum(frame.payload.nbytes for frame in frames) == 100 + PULLED_BYTES_MIN - 1
        await link.receive(frames)
        assert [link.copy_of(one) == data for one, data in blocks] == [True] * len(sizes)
        assert link.source.driver.engine.status().counters.get("read_hits", 0) == 0

        (gone, _), (again, _) = blocks[2:4]
        link.delete(gone)
        link.delete(again)
        _, data = await link.store(MIB, again.key)
        await link.receive(await link.encode())
        assert (link.copy_of(gone), link.copy_of(again) == data) == (None, True)
        assert (link.stream.acknowledged, link.stream.pop_rejected()) == (link.queue.last, [])


async def test_a_block_that_the_receiver_has_is_not_transferred_again():
    async with linked() as link:
        await link.store(MIB)
        frames = await link.encode()
        await link.receive(frames)
        link.stream = ReplicaStream(link.driver, peer=link.peer)
        await link.receive(frames)
        assert (link.stream.acknowledged, link.served_bytes() // MIB) == (1, 1)


async def test_the_sender_can_evict_pulled_blocks_without_waiting_for_a_timer(monkeypatch):
    monkeypatch.setattr("kvorum.node.bulk.connections.deliveries.Deliveries.expire", lambda _: None)
    async with linked() as link:
        for _ in range(12):
            await link.store(MIB)
        await link.receive(await link.encode())
        await eventually_async(lambda: link.source.open_grants == 0, "the end of all reads")


async def test_a_batch_larger_than_the_arena_is_stored_in_rounds():
    async with linked(8 * MIB) as link:
        blocks = [await link.store(MIB) for _ in range(20)]
        await link.receive(await link.encode())
        assert link.stream.pop_rejected() == []
        assert link.copy_of(blocks[-1][0]) == blocks[-1][1]


async def test_a_large_block_does_not_evict_its_parent_although_that_is_the_oldest():
    async with linked(16 * MIB) as link:
        (parent, parent_data), *_ = [await link.store(MIB) for _ in range(16)]
        await link.receive(await link.encode())
        child, data = await link.store(6 * MIB, parent=parent.key, index=1, slot=parent.slot)
        await link.receive(await link.encode())
        assert (link.copy_of(parent) == parent_data, link.copy_of(child) == data) == (True, True)


async def test_a_block_deleted_before_the_pull_is_skipped_and_a_replaced_one_is_rejected():
    async with linked() as link:
        (deleted, _), (replaced, _), (kept, data) = [await link.store(MIB) for _ in range(3)]
        frames = await link.encode()
        link.delete(deleted)
        await link.store(MIB, replaced.key)
        await link.receive(frames)
        assert (link.stream.acknowledged, link.stream.pop_rejected()) == (3, [2])
        assert (link.copy_of(deleted), link.copy_of(replaced)) == (None, None)
        assert link.copy_of(kept) == data


@pytest.mark.parametrize("count", [3, 12], ids=["one-connection", "striped"])
async def test_a_corrupt_block_ends_the_stream_and_pauses_pulls(count):
    async with linked() as link:
        blocks = [await link.store(MIB) for _ in range(count)]
        link.rig.flip(blocks[1][1])
        with pytest.raises(UnavailableError, match="pull failed"):
            await link.receive(await link.encode())
        assert link.copy_of(blocks[0][0]) == blocks[0][1]
        assert (link.copy_of(blocks[1][0]), link.stream.acknowledged) == (None, 0)
        link.peer.pause_pulls.assert_called_once()


@pytest.mark.slow
@pytest.mark.parametrize("turns", [1, 5, 14, 40])
async def test_a_cancelled_pull_releases_its_memory_and_keeps_only_intact_blocks(turns):
    async with linked() as link:
        blocks = [await link.store(MIB) for _ in range(12)]
        task = asyncio.ensure_future(link.receive(await link.encode()))
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait((task,))
        assert all(link.copy_of(one) in (None, data) for one, data in blocks)


@pytest.mark.parametrize("drops_slot", [False, True])
async def test_an_edge_discards_a_block_that_is_invalidated_during_its_pull(tmp_path, drops_slot):
    async with linked() as link:
        stored = [await link.store(MIB, bytes([number]) * 64) for number in (33, 66)]
        snapshots = [link.source.driver.snapshots(SPACE, [one.key])[0] for one, _ in stored]
        for snapshot in snapshots:
            link.source.driver.apply(EndRead(snapshot.grant_id))
        stale, kept = (snapshot.block for snapshot in snapshots)
        edge = process_of(tmp_path, is_edge=True)
        edge._driver.apply(ApplyNamespace(link.source.driver.engine.namespace(SPACE)))
        handlers = edge._handlers()
        request = PullReplicas(link.peer.pull_source(), (stale, kept))
        drop = Invalidate((Block(SPACE, stale.key, stale.slot),))
        drop = DropSlots((stale.slot,)) if drops_slot else drop
        running_pull = handlers[PullReplicas](request)
        with closing(edge._peers):
            handlers[type(drop)](drop)
            assert await running_pull == (Miss.INVALIDATED, Outcome.STORED)
            assert await handlers[PullReplicas](request) == (Outcome.STORED, Outcome.ALREADY_STORED)


@pytest.mark.parametrize("action", [Action.DELETE, Action.DISCARD])
@pytest.mark.parametrize("is_other_namespace", [False, True])
async def test_a_host_discards_only_the_pulled_blocks_that_a_change_covers(
    tmp_path, action, is_other_namespace
):
    async with linked() as link:
        stored = [await link.store(MIB, bytes([number]) * 64) for number in (33, 66, 99)]
        names = [(SPACE, one.key) for one, _ in stored]
        named, child, other = link.source.driver.apply(DescribeReplicas(names))[0]
        child = child._replace(slot=named.slot, parent=named.key, index=1)
        other = other._replace(slot=named.slot, parent=bytes(64), index=1)
        host = process_of(tmp_path, is_host=True)
        record = link.source.driver.engine.namespace(SPACE)
        changed = replace(record, id=SPACE._replace(name="other")) if is_other_namespace else record
        for one in (record, changed):
            host._driver.apply(ApplyNamespace(one))
        handlers = host._handlers()
        change = HostChange(*changed.id, action, named.slot, 1, named.key)
        running = handlers[PullReplicas](
            PullReplicas(link.peer.pull_source(), (named, child, other))
        )
        with closing(host._peers):
            await handlers[ApplyHostChanges](ApplyHostChanges([change], Position(1, 1)))
            is_stored = [outcome is Outcome.STORED for outcome in await running]
        kept = [False, False, action is Action.DELETE]
        assert is_stored == ([True] * 3 if is_other_namespace else kept)


@pytest.mark.parametrize("is_current", [False, True])
async def test_a_current_senders_old_block_passes_the_watermark(is_current):
    async with linked() as link:
        one, data = await link.store(MIB)
        clock, entries = link.source.driver.clock, link.source.effects
        watermark = link.source.driver.engine.timestamp()
        link.target.driver.apply(RestoreTombstones(SPACE, (), [(one.slot, watermark)]))
        for node in (link.source, link.target):
            node.time.pass_ms(10)
        wire = Wire()
        encoder = ReplicationEncoder(
            link.source.async_driver,
            wire.write,
            Mock(),
            TrafficStats(),
            current_ms=clock.now_ms if is_current else lambda: 1,
        )
        await encoder.send(QueueEntry(1, entries[-1], 0))
        await encoder.flush()
        await link.receive(wire.frames)
        assert (link.copy_of(one) == data) == is_current


async def test_pull_needs_a_members_session_and_a_valid_body():
    async with linked() as link:
        one, _ = await link.store(MIB)
        body = pack_pull(PullArgs(*SPACE, [PullItem(one.key, 0, MIB)]))
        with pytest.raises(PermissionDeniedError):
            await link.rig.call(link.client.round_trip, Opcode.PULL, body, count=1)
        member = await link.rig.client(opened=False)
        await link.rig.call(member.round_trip, Opcode.AUTH, pack_auth(PEER_TOKEN, bytes(32)))
        for bad, count in (
            (body, 0),
            (body, 2),
            (body[:-1], 1),
            (b"", 1),
            (body[:-1] + b"\xff", 1),
        ):
            with pytest.raises(InvalidArgumentError):
                await link.rig.call(member.round_trip, Opcode.PULL, bad, count=count)
