"""Deletes in a ReplicaStream: nothing is resurrected, and blocks around them stay batched."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.node.control.copies.encoder import ReplicationEncoder, TrafficStats
from kvorum.node.control.copies.receiver import ReplicaStream
from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.events.blocks import ApplyNamespace, Delete
from kvorum.node.engine.replication_queue import ReplicationQueue
from tests.unit.node.control.copies.test_receiver import DATA, Wire, blocks, history, stored
from tests.unit.node.fake_node import OPAQUE, SPACE, fake_node


async def test_block_of_an_earlier_namespace_with_the_same_name_is_not_stored() -> None:
    """Goal: replication revives nothing. Method: the target's namespace was created later."""
    source, target = fake_node(), fake_node()
    one = await stored(source, DATA[:100])
    frames = await history(source)
    assert [entry.created for frame in frames for entry in frame.head.entries] == [1]
    known = target.driver.engine.namespace(SPACE)
    assert known is not None
    target.driver.apply(ApplyNamespace(replace(known, created=2)))
    for frame in frames:
        await ReplicaStream(target.async_driver).receive(frame)
    assert [miss for miss, _, _ in blocks(target, one)] == [Miss.NEVER_STORED]


async def test_replicated_delete_is_synced_before_it_is_acknowledged() -> None:
    """Goal: a power loss at a replica does not undo a delete that it has acknowledged."""
    source, target = fake_node(), fake_node()
    one = await stored(source, DATA[:100])
    seen: list[int] = []
    target.async_driver.on_settle = lambda: seen.append(target.driver.engine.status().blocks)
    for frame in await history(source):
        await ReplicaStream(target.async_driver).receive(frame)
    assert seen == [], "nothing was deleted"
    source.driver.apply(Delete(SPACE, OPAQUE.digest(), (one.block.key,), (one.block.slot,)))
    for frame in await history(source):
        await ReplicaStream(target.async_driver).receive(frame)
    assert seen == [0]


async def test_deletes_between_blocks_do_not_break_up_engine_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: few round trips to the engine per message, as each may be slow on a busy machine.

    Method: one message with sixty blocks, and two deletes among them.
    """
    source, target = fake_node(), fake_node()
    items = []
    for number in range(60):
        items.append(await stored(source, DATA[number * 10 : number * 10 + 10]))
        if number in (20, 40):
            doomed = items.pop(number // 2).block
            source.driver.apply(Delete(SPACE, OPAQUE.digest(), (doomed.key,), (doomed.slot,)))
    events = []
    apply = target.async_driver.apply

    async def counted(event):
        events.append(event)
        return await apply(event)

    monkeypatch.setattr(target.async_driver, "apply", counted)
    [message] = await history(source, skipped=2)
    stream = ReplicaStream(target.async_driver)
    await stream.receive(message)
    assert (stream.acknowledged, stream.pop_rejected()) == (62, [])
    assert blocks(target, *items) == blocks(source, *items)
    assert target.driver.engine.status().blocks == 58
    assert len(events) == 9, "three runs of blocks are begun and committed; two deletes; one sync"


def delete(node, count, slots=1):
    """Delete blocks that the node does not have; return their keys."""
    keys = tuple(number.to_bytes(64) for number in range(count))
    node.driver.apply(Delete(SPACE, OPAQUE.digest(), keys, (*(at % slots for at in range(count)),)))
    return keys


async def test_a_peer_applies_the_tombstones_of_a_slot_together():
    source, target = fake_node(), fake_node()
    keys = delete(source, 600, slots=2)
    assert [len(effect.keys) for effect in source.effects] == [256, 44, 256, 44]
    [message] = await history(source)
    # The last release reads one key from each entry.
    assert [entry.sequence for entry in message.head.entries] == list(range(1, 601))
    assert sorted(entry.block.key for entry in message.head.entries) == list(keys)
    stream = ReplicaStream(target.async_driver)
    await stream.receive(message)
    assert (stream.acknowledged, stream.pop_rejected()) == (600, [])
    persisted = [(effect.slot, effect.keys) for effect in target.effects]
    assert persisted == [(0, keys[::2]), (1, keys[1::2])]


async def test_no_message_has_too_many_tombstones_or_a_part_of_a_run():
    source, queue, wire = fake_node(), ReplicationQueue(10_000, 1 << 30), Wire()
    for _ in range(2):
        delete(source, 1_000, slots=5)
    for effect in source.effects:
        queue.push(effect, 0)
    assert (len(queue), queue.deletes) == (2_000, 2_000)
    writer = ReplicationEncoder(source.async_driver, wire.write, lambda: None, TrafficStats())
    for entry in queue.take():
        await writer.send(entry)
    await writer.flush()
    assert [len(frame.head.entries) for frame in wire.frames] == [1_000, 1_000]
    queue.acknowledge(1_000)
    assert (len(queue), queue.deletes) == (1_000, 1_000)


async def test_every_tombstone_of_a_rejected_run_is_reported():
    """A sender of the last release has a queue entry for each."""
    source, target = fake_node(), fake_node()
    delete(source, 3)
    [message] = await history(source)
    for entry in message.head.entries:
        entry.namespace = "unknown"
    stream = ReplicaStream(target.async_driver)
    await stream.receive(message)
    assert (stream.acknowledged, stream.pop_rejected()) == (3, [1, 2, 3])


async def test_tombstones_of_different_times_keep_their_own():
    source, target = fake_node(), fake_node()
    for number in range(3):
        source.driver.apply(Delete(SPACE, OPAQUE.digest(), (number.to_bytes(64),), (0,)))
    wanted = [(effect.keys, effect.clock) for effect in source.effects]
    [message] = await history(source)
    await ReplicaStream(target.async_driver).receive(message)
    assert [(effect.keys, effect.clock) for effect in target.effects] == wanted


def test_a_full_queue_counts_each_key_that_it_drops():
    source, queue = fake_node(), ReplicationQueue(20, 1 << 30)
    delete(source, 32, slots=2)
    for effect in source.effects:
        queue.push(effect, 0)
    assert (len(queue), queue.deletes, queue.overflowed, queue.lost_changes) == (16, 16, 16, 16)
