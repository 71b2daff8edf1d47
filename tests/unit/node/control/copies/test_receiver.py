"""A ReplicationEncoder feeds a ReplicaStream: each block arrives intact or not at all."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace

import pytest

from kvorum.core.checksum import frame_checksums
from kvorum.core.errors import InvalidArgumentError, OverloadedError
from kvorum.node.control.blocks.put_stream import PutStream
from kvorum.node.control.copies.encoder import ReplicationEncoder, TrafficStats
from kvorum.node.control.copies.receiver import ReplicaStream
from kvorum.node.engine.events.base import (
    DropCold,
    Miss,
    NamespaceId,
    NamespaceRecord,
    PersistTombstone,
    Policy,
    Refetch,
    Replicate,
)
from kvorum.node.engine.events.blocks import ApplyNamespace, CommitReplicas, Delete, Stat
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.v1 import cache_pb2, common_pb2, replication_pb2
from kvorum.v1.frames import Frame, decode_replicate_request, encode
from tests.unit.node.fake_node import (
    MIB,
    OPAQUE,
    SPACE,
    FakeNode,
    fake_node,
    item,
    opening,
    put_frame,
    take,
)

DATA = random.Random(8).randbytes(3 * MIB)
Messages = list[Frame[replication_pb2.ReplicateRequest]]


@dataclass(slots=True)
class Wire:
    """Receives frames as gRPC would: each is encoded before the next one is built."""

    frames: Messages = field(default_factory=list)

    async def write(self, frame: Frame[replication_pb2.ReplicateRequest]) -> None:
        self.frames.append(decode_replicate_request(encode(frame)))


async def stored(made: FakeNode, data: bytes, *sizes: int) -> cache_pb2.PutItem:
    one = item(data, *sizes)
    stream = PutStream(made.async_driver, SPACE, opening(one), [True])
    for offset in range(0, len(data), MIB):
        run = data[offset : offset + MIB]
        await take(stream, put_frame((0, offset, len(run)), payload=run))
    return one


async def history(made: FakeNode, *, skipped: int = 0, lost: int = 0) -> Messages:
    """Return the engine's pending replication as messages, and check the traffic counts."""
    queue = ReplicationQueue(1_000, 1 << 30, window_bytes=1 << 30)
    for effect in made.effects:
        assert not isinstance(effect, DropCold | PersistTombstone | Refetch)
        queue.push(effect, 0)
    made.effects.clear()
    wire = Wire()
    losses: list[None] = []
    traffic = TrafficStats()
    writer = ReplicationEncoder(made.async_driver, wire.write, lambda: losses.append(None), traffic)
    sent = [await writer.send(entry) for entry in queue.take()]
    await writer.flush()
    assert (sent.count(False), len(losses)) == (skipped, lost)
    assert made.open_grants == 0
    assert traffic.wire_bytes[SPACE] == sum(frame.payload.nbytes for frame in wire.frames)
    return wire.frames


async def test_traffic_of_deleted_namespaces_shares_one_entry_and_stays_in_the_total() -> None:
    made, traffic = fake_node(), TrafficStats()
    writer = ReplicationEncoder(made.async_driver, Wire().write, lambda: None, traffic)
    for name in "abcde":
        record = NamespaceRecord(NamespaceId("t", name), OPAQUE, Policy(2), 1)
        made.driver.apply(ApplyNamespace(record))
        stream = PutStream(made.async_driver, record.id, opening(item(DATA[:100])), [True])
        await take(stream, put_frame((0, 0, 100), payload=DATA[:100]))
        queue = ReplicationQueue(1_000, 1 << 30, window_bytes=1 << 30)
        queue.push(made.effects.pop(), 0)
        assert all([await writer.send(entry) for entry in queue.take()])
        await writer.flush()
        made.driver.apply(ApplyNamespace(replace(record, revision=2, deleted=True)))
    assert sorted(traffic.wire_bytes.values()) == [100, 400]


def blocks(made: FakeNode, *items: cache_pb2.PutItem) -> list[tuple[Miss | None, int, int]]:
    keys = tuple(one.block.key for one in items)
    infos = made.driver.apply(Stat(SPACE, OPAQUE.digest(), keys))
    return [(info.miss, info.group, info.digest) for info in infos]


async def test_blocks_and_deletes_are_replicated_unchanged() -> None:
    source, target = fake_node(memory=16 * MIB), fake_node(memory=16 * MIB)
    large, small = await stored(source, DATA, MIB, 2 * MIB), await stored(source, DATA[:100])
    doomed = await stored(source, DATA[100:200])
    stream = ReplicaStream(target.async_driver)
    for frame in await history(source):
        assert frame.payload.nbytes <= MIB
        await stream.receive(frame)
    assert stream.acknowledged == 3
    assert stream.pop_rejected() == []
    assert stream.behind_since_ms is None
    assert blocks(target, large, small, doomed) == blocks(source, large, small, doomed)
    source.driver.apply(Delete(SPACE, OPAQUE.digest(), (doomed.block.key,), (doomed.block.slot,)))
    [frame] = await history(source)
    await ReplicaStream(target.async_driver).receive(frame)
    assert blocks(target, doomed) == [(Miss.INVALIDATED, 0, 0)]
    assert all(isinstance(one, PersistTombstone) for one in target.effects), "it replicates nothing"


async def test_deleted_or_corrupt_block_is_skipped_by_the_sender() -> None:
    source = fake_node()
    gone, broken, kept = [await stored(source, DATA[i * 99 : i * 99 + 99]) for i in range(3)]
    source.driver.apply(Delete(SPACE, OPAQUE.digest(), (gone.block.key,), (gone.block.slot,)))
    at = bytes(source.arena.view(0, source.arena.capacity)).index(DATA[99:198])
    source.arena.view(at, 1)[0] ^= 1
    target = fake_node()
    stream = ReplicaStream(target.async_driver)
    for frame in await history(source, skipped=2, lost=1):
        await stream.receive(frame)
    assert blocks(target, kept) == blocks(source, kept)
    assert [miss for miss, _, _ in blocks(source, broken)] == [Miss.CHECKSUM]


async def test_aborted_stream_releases_its_memory_and_can_be_resent() -> None:
    source, target = fake_node(memory=16 * MIB), fake_node(memory=16 * MIB)
    one = await stored(source, DATA)
    messages = await history(source)
    assert len(messages) == 3
    broken = ReplicaStream(target.async_driver)
    await broken.receive(messages[0])
    await broken.receive(messages[1])
    assert broken.acknowledged == 0
    assert broken.behind_since_ms is not None
    broken.abort()
    assert target.open_grants == 0
    assert target.driver.engine.status().used_bytes == 0
    again = ReplicaStream(target.async_driver)
    for message in messages:
        await again.receive(message)
    assert again.acknowledged == 1
    assert blocks(target, one) == blocks(source, one)


async def test_a_flipped_bit_refuses_the_entry_and_the_next_one_arrives() -> None:
    source, target = fake_node(), fake_node()
    first, second = await stored(source, DATA[:1_000]), await stored(source, DATA[1_000:2_000])
    [message] = await history(source)
    wrong = bytearray(message.payload)
    wrong[999] ^= 1
    stream = ReplicaStream(target.async_driver)
    await stream.receive(Frame(message.head, memoryview(wrong)))
    assert stream.pop_rejected() == [1]
    assert stream.pop_rejected() == []
    assert stream.acknowledged == 2
    assert [miss for miss, _, _ in blocks(target, first, second)] == [Miss.NEVER_STORED, None]
    assert target.open_grants == 0


async def test_block_that_does_not_fit_is_rejected_and_its_bytes_are_skipped() -> None:
    source, target = fake_node(memory=16 * MIB), fake_node(memory=MIB)
    await stored(source, DATA)
    small = await stored(source, DATA[:100])
    stream = ReplicaStream(target.async_driver)
    for frame in await history(source):
        await stream.receive(frame)
    assert stream.pop_rejected() == [1]
    assert stream.acknowledged == 2
    assert blocks(target, small) == blocks(source, small)


async def test_rejection_is_reported_with_the_acknowledgement() -> None:
    """Goal: the sender of a block that spans several messages learns that it was rejected.

    Method: the block is rejected at its first message, and the queue receives every response.
    """
    source, target = fake_node(memory=16 * MIB), fake_node(memory=MIB)
    await stored(source, DATA)
    queue = ReplicationQueue(10, 1 << 30)
    [effect] = source.effects
    assert isinstance(effect, Replicate)
    queue.push(effect, 0)
    queue.take()
    stream = ReplicaStream(target.async_driver)
    messages = await history(source)
    assert len(messages) == 3
    for frame in messages:
        await stream.receive(frame)
        queue.acknowledge(stream.acknowledged, stream.pop_rejected())
    assert (len(queue), list(queue.refusals)) == (0, [effect])


async def test_entry_of_an_unknown_namespace_is_rejected() -> None:
    source, target = fake_node(), fake_node()
    await stored(source, DATA[:100])
    [message] = await history(source)
    message.head.entries[0].namespace = "another"
    stream = ReplicaStream(target.async_driver)
    await stream.receive(message)
    assert stream.pop_rejected() == [1]
    assert stream.acknowledged == 1


def entry(sequence: int, data: bytes = b"x") -> replication_pb2.ReplicateEntry:
    announced = item(data)
    made = replication_pb2.ReplicateEntry(
        sequence=sequence,
        tenant="default",
        namespace="ns",
        fingerprint_digest=OPAQUE.digest(),
        block=announced.block,
        parent=announced.parent,
        group=7,
        clock=1_700_000_000_000 << 16,
    )
    made.parts.add(
        frame_sizes=[len(data)], frame_crc32c=frame_checksums(memoryview(data), [len(data)])
    )
    return made


def message(
    *entries: replication_pb2.ReplicateEntry,
    runs: list[tuple[int, int, int, int]] | None = None,
    payload: bytes = b"",
) -> Frame[replication_pb2.ReplicateRequest]:
    head = replication_pb2.ReplicateRequest(entries=entries)
    for sequence, part, offset, length in runs or []:
        head.chunks.add(sequence=sequence, part=part, offset=offset, length=length)
    return Frame(head, memoryview(payload))


@pytest.mark.parametrize(
    ("field", "frame"),
    [
        ("entries.sequence", message(entry(2), entry(3))),
        ("entries.sequence", message(entry(2), entry(2), runs=[(2, 0, 0, 1)], payload=b"x")),
        ("entries.sequence", message(entry(1))),
        ("chunks.sequence", message(runs=[(9, 0, 0, 1)], payload=b"x")),
        ("chunks.sequence", message(entry(2), runs=[(2, 0, 0, 2)], payload=b"xy")),
        ("chunks.length", message(entry(2), runs=[(2, 0, 0, 2)], payload=b"x")),
        ("payload", message(runs=[(2, 0, 0, MIB + 1)], payload=bytes(MIB + 1))),
        ("entries", message(*[entry(i) for i in range(2, 1_028)])),
    ],
)
async def test_invalid_message_ends_the_replica_stream(
    field: str, frame: Frame[replication_pb2.ReplicateRequest]
) -> None:
    made = fake_node()
    stream = ReplicaStream(made.async_driver)
    await stream.receive(message(entry(1), runs=[(1, 0, 0, 1)], payload=b"x"))
    with pytest.raises(InvalidArgumentError) as caught:
        await stream.receive(frame)
    assert caught.value.field == field
    stream.abort()
    assert made.open_grants == 0


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("tenant", ""),
        ("namespace", "UPPER"),
        ("fingerprint_digest", b"short"),
        ("parent", b""),
        ("index", 1 << 20),
        pytest.param("block", common_pb2.BlockRef(key=b"x"), id="short key"),
        pytest.param("block", common_pb2.BlockRef(key=bytes(64), slot=1 << 14), id="no slot"),
        ("clock", 0),
        ("clock", 1 << 62),
        ("group", 0),
        ("tombstone", True),
    ],
)
async def test_malformed_entry_is_rejected_and_the_stream_continues(
    field: str, value: object
) -> None:
    made = fake_node()
    wrong = entry(1)
    wrong.ClearField(field)  # type: ignore[arg-type]  # a field's name
    if isinstance(value, common_pb2.BlockRef):
        wrong.block.CopyFrom(value)
    else:
        setattr(wrong, field, value)
    stream = ReplicaStream(made.async_driver)
    await stream.receive(message(wrong, runs=[(1, 0, 0, 1)], payload=b"x"))
    assert stream.pop_rejected() == [1]
    await stream.receive(message(entry(2), runs=[(2, 0, 0, 1)], payload=b"x"))
    assert stream.pop_rejected() == []
    assert stream.acknowledged == 2
    assert made.driver.engine.status().blocks == 1


async def test_repeated_chunk_rejects_the_entry() -> None:
    made = fake_node()
    stream = ReplicaStream(made.async_driver)
    runs = [(1, 0, 0, 1), (1, 0, 0, 1)]
    await stream.receive(message(entry(1, b"xy"), runs=runs, payload=b"xx"))
    assert stream.pop_rejected() == [1]
    assert made.open_grants == 0


async def test_store_emits_one_replicate_effect_with_its_size() -> None:
    made = fake_node()
    await stored(made, DATA[:10])
    [effect] = made.effects
    assert isinstance(effect, Replicate)
    assert effect.size_bytes == 10


async def test_entries_of_one_message_that_depend_on_each_other_keep_their_order() -> None:
    """Goal: batching a message's engine events does not change the final state.

    Method: one message stores a block, deletes it, and stores it again with another group.
    """
    target = fake_node()
    first, last = entry(1), entry(3)
    last.block.CopyFrom(first.block)
    last.group, last.clock = 8, first.clock + 2
    tombstone = replication_pb2.ReplicateEntry(
        sequence=2,
        tenant="default",
        namespace="ns",
        block=first.block,
        clock=first.clock + 1,
        tombstone=True,
    )
    stream = ReplicaStream(target.async_driver)
    runs = [(1, 0, 0, 1), (3, 0, 0, 1)]
    await stream.receive(message(first, tombstone, last, runs=runs, payload=b"xx"))
    assert (stream.acknowledged, stream.pop_rejected()) == (3, [])
    [info] = target.driver.apply(Stat(SPACE, OPAQUE.digest(), (first.block.key,)))
    assert (info.miss, info.group) == (None, 8)
    assert target.open_grants == 0


async def test_abort_releases_grants_that_were_acquired_ahead() -> None:
    """Method: announce three blocks, then send a chunk of one that was not announced."""
    target = fake_node()
    stream = ReplicaStream(target.async_driver)
    with pytest.raises(InvalidArgumentError):
        await stream.receive(
            message(entry(1), entry(2), entry(3), runs=[(1, 0, 0, 1), (9, 0, 0, 1)], payload=b"xx")
        )
    assert target.open_grants > 0
    stream.abort()
    assert target.open_grants == 0


async def test_overloaded_commit_leaks_no_grant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: the engine grants memory for a block, and then refuses the commit as overloaded."""
    target = fake_node()
    apply = target.async_driver.apply

    async def busy(event):
        if isinstance(event, CommitReplicas):
            raise OverloadedError("busy")
        return await apply(event)

    monkeypatch.setattr(target.async_driver, "apply", busy)
    stream = ReplicaStream(target.async_driver)
    with pytest.raises(OverloadedError):
        await stream.receive(message(entry(1), runs=[(1, 0, 0, 1)], payload=b"x"))
    stream.abort()
    assert target.open_grants == 0


async def test_block_continues_in_the_next_message_alongside_new_entries() -> None:
    target = fake_node()
    stream = ReplicaStream(target.async_driver)
    one, other = entry(1, b"xy"), entry(2)
    await stream.receive(message(one, runs=[(1, 0, 0, 1)], payload=b"x"))
    assert stream.acknowledged == 0
    await stream.receive(message(other, runs=[(1, 0, 1, 1), (2, 0, 0, 1)], payload=b"yx"))
    assert (stream.acknowledged, stream.pop_rejected()) == (2, [])
    assert target.driver.engine.status().blocks == 2
    assert target.open_grants == 0
