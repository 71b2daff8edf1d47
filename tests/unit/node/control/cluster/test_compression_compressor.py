"""Compressed replication from a ReplicationEncoder to a ReplicaStream, with verification."""

from __future__ import annotations

import asyncio
import importlib
import random
import threading
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from kvorum.core.codecs import Codec, FrameShape
from kvorum.core.codecs.lossless import encode
from kvorum.core.fingerprint import Fingerprint
from kvorum.node.control.blocks.put_stream import PutStream
from kvorum.node.control.cluster.compression import Compressor
from kvorum.node.control.copies.encoder import ReplicationEncoder, TrafficStats
from kvorum.node.control.copies.receiver import ReplicaStream
from kvorum.node.engine.events.base import Miss, Replicate
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.engine.replication_queue import QueueEntry, ReplicationQueue
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, common_pb2, replication_pb2
from kvorum.v1.frames import Frame, decode_replicate_request
from kvorum.v1.frames import encode as encode_message
from tests.unit.core.codecs.frames import normal
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE, FakeNode, fake_node, item, put_frame
from tests.unit.node.fake_node import take as put

TENSORS = replace(
    OPAQUE,
    layout="LKHTD",
    kv_dtype="bfloat16",
    layers=6,
    kv_heads=4,
    head_size=64,
    block_tokens=128,
)
SHAPE = FrameShape(4, 128, 64, "bfloat16")
KV = b"".join(normal(SHAPE, seed) for seed in range(6))
TEXT = b"".join(b"%d bottles of beer on the wall, " % number for number in range(20_000))
NOISE = random.Random(3).randbytes(MIB)
Messages = list[Frame[replication_pb2.ReplicateRequest]]


@dataclass(slots=True)
class Sent:
    """The messages that were sent, and their traffic statistics."""

    messages: Messages = field(default_factory=list)
    traffic: TrafficStats = field(default_factory=TrafficStats)

    @property
    def ratio(self) -> float:
        return self.traffic.payload_bytes / self.traffic.wire_bytes[SPACE]


async def store(
    made: FakeNode, data: bytes, *sizes: int, fingerprint: Fingerprint = OPAQUE, codec: int = 0
) -> bytes:
    """Store a block; return its key."""
    one = item(data, *sizes, codec=codec)
    name = common_pb2.NamespaceRef(name="ns", fingerprint_digest=fingerprint.digest())
    opening = cache_pb2.PutOpen(namespace=name, items=[one], writer="stand")
    stream = PutStream(made.async_driver, SPACE, opening, [True])
    for offset in range(0, len(data), MIB):
        run = data[offset : offset + MIB]
        await put(stream, put_frame((0, offset, len(run)), payload=run))
    return one.block.key


async def send(made: FakeNode, compressor: Compressor) -> Sent:
    """Send all of a node's pending blocks, compressed where that pays."""
    sent, queue = Sent(), ReplicationQueue(1_000, 1 << 30, window_bytes=1 << 30)
    for effect in made.effects:
        assert isinstance(effect, Replicate)
        queue.push(effect, 0)
    made.effects.clear()

    async def write(frame: Frame[replication_pb2.ReplicateRequest]) -> None:
        sent.messages.append(decode_replicate_request(encode_message(frame)))

    writer = ReplicationEncoder(made.async_driver, write, lambda: None, sent.traffic)
    writer.compressor = compressor
    entries = queue.take()
    await writer.open(entries)
    for entry in entries:
        assert await writer.send(entry)
    await writer.flush()
    assert made.open_grants == 0
    return sent


async def take(made: FakeNode, messages: Messages) -> list[int]:
    """Receive messages; return the sequence numbers that were rejected."""
    stream = ReplicaStream(made.async_driver)
    for message in messages:
        await stream.receive(message)
    assert made.open_grants == 0
    return stream.pop_rejected()


def held(
    made: FakeNode, fingerprint: Fingerprint, *keys: bytes
) -> list[tuple[Miss | None, int, int]]:
    """Return each block's miss reason, group and checksum digest."""
    infos = made.driver.apply(Stat(SPACE, fingerprint.digest(), keys))
    return [(info.miss, info.group, info.digest) for info in infos]


async def test_tensors_are_compressed_and_arrive_unchanged() -> None:
    source, target = fake_node(16 * MIB, TENSORS), fake_node(16 * MIB, TENSORS)
    frame = len(KV) // 6
    keys = [
        await store(source, KV[: count * frame], *[frame] * count, fingerprint=TENSORS)
        for count in (6, 1, 3)
    ]
    compressor = Compressor("on")
    sent = await send(source, compressor)
    assert sent.ratio > 1.25
    assert (
        sum(message.payload.nbytes for message in sent.messages) == sent.traffic.wire_bytes[SPACE]
    )
    assert all(message.payload.nbytes <= MIB for message in sent.messages)
    assert await take(target, sent.messages) == []
    assert held(target, TENSORS, *keys) == held(source, TENSORS, *keys)
    arena = bytes(target.arena.view(0, target.arena.capacity))
    assert KV in arena, "the bytes themselves"
    await compressor.close()


async def test_text_is_compressed_but_noise_and_small_blocks_are_not() -> None:
    source, target = fake_node(), fake_node()
    compressor = Compressor("on")
    text = await store(source, TEXT, 100, len(TEXT) - 100)
    assert (await send_to(source, target, compressor)).ratio > 4
    rest = [await store(source, NOISE), await store(source, TEXT[:1_000])]
    assert (await send_to(source, target, compressor)).ratio == 1
    assert held(target, OPAQUE, text, *rest) == held(source, OPAQUE, text, *rest)
    await compressor.close()


async def send_to(source: FakeNode, target: FakeNode, compressor: Compressor) -> Sent:
    sent = await send(source, compressor)
    assert await take(target, sent.messages) == []
    return sent


async def test_flipped_bit_in_compressed_payload_rejects_only_that_block() -> None:
    """Method: a message with two compressed blocks, in which one bit is changed each time."""
    source, compressor = fake_node(), Compressor("on")
    keys = [await store(source, TEXT[:50_000]), await store(source, TEXT[50_000:90_000])]
    [message] = (await send(source, compressor)).messages
    first = sum(message.head.entries[0].parts[0].wire_sizes)
    assert 0 < first < 50_000
    for at in range(0, first, first // 40):
        wrong = bytearray(message.payload)
        wrong[at] ^= 1 << at % 8
        target = fake_node()
        assert await take(target, [Frame(message.head, memoryview(wrong))]) == [1]
        other = held(source, OPAQUE, keys[1])
        assert held(target, OPAQUE, *keys) == [(Miss.NEVER_STORED, 0, 0), *other]
    await compressor.close()


def announced(
    *, wire_codec: int = 1, wire_sizes: list[int], frame_bytes: int = 1_000
) -> Frame[replication_pb2.ReplicateRequest]:
    """Return a message with one block of zeros that declares this wire codec and these sizes."""
    one = item(bytes(frame_bytes))
    entry = replication_pb2.ReplicateEntry(
        sequence=1,
        tenant="default",
        namespace="ns",
        fingerprint_digest=OPAQUE.digest(),
        block=one.block,
        parent=one.parent,
        group=7,
        clock=1_700_000_000_000 << 16,
    )
    entry.parts.add(
        frame_sizes=one.frame_sizes,
        frame_crc32c=one.frame_crc32c,
        wire_codec=wire_codec,
        wire_sizes=wire_sizes,
    )
    head = replication_pb2.ReplicateRequest(entries=[entry])
    size = min(sum(wire_sizes), MIB)
    head.chunks.add(sequence=1, part=0, offset=0, length=size)
    return Frame(head, memoryview(bytes(size)))


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(announced(wire_sizes=[10, 10]), id="more sizes than frames"),
        pytest.param(announced(wire_sizes=[1_001]), id="more than the frame"),
        pytest.param(announced(wire_sizes=[10], frame_bytes=5 * MIB), id="too large a frame"),
        pytest.param(announced(wire_sizes=[10], wire_codec=9), id="unknown codec"),
        pytest.param(announced(wire_sizes=[10], wire_codec=2), id="tensors in an opaque block"),
        pytest.param(announced(wire_sizes=[10]), id="no zstd"),
    ],
)
async def test_invalid_wire_sizes_and_codecs_are_rejected(
    message: Frame[replication_pb2.ReplicateRequest],
) -> None:
    target = fake_node()
    assert await take(target, [message]) == [1]
    assert target.driver.engine.status().used_bytes == 0


async def test_frame_that_expands_beyond_its_declared_size_is_rejected() -> None:
    """Goal: a peer cannot force a large allocation. Method: the frame of a larger block."""
    source, compressor = fake_node(), Compressor("on")
    await store(source, bytes(2 * MIB))
    [message] = (await send(source, compressor)).messages
    part = message.head.entries[0].parts[0]
    small = item(bytes(MIB))
    part.frame_sizes[:], part.frame_crc32c[:] = small.frame_sizes, small.frame_crc32c
    assert await take(fake_node(), [message]) == [1]
    await compressor.close()


async def test_decompression_yields_to_the_event_loop() -> None:
    """Goal: heartbeats are answered, however much a small message expands."""
    source, compressor = fake_node(16 * MIB), Compressor("on")
    for _ in range(7):
        await store(source, bytes(MIB))
    [message] = (await send(source, compressor)).messages
    turns = 0

    async def beat() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    beating = asyncio.ensure_future(beat())
    assert await take(fake_node(16 * MIB), [message]) == []
    beating.cancel()
    assert turns >= 7
    await compressor.close()


async def test_codecs_are_imported_off_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: the first compressed block delays no heartbeat; importing takes half a second."""
    source, compressor = fake_node(), Compressor("on")
    await store(source, TEXT)
    messages = (await send(source, compressor)).messages
    load, threads = importlib.import_module, list[int]()

    def noted(name: str) -> Any:
        threads.append(threading.get_ident())
        return load(name)

    monkeypatch.setattr(importlib, "import_module", noted)
    assert await take(fake_node(), messages) == []
    assert threads
    assert threading.get_ident() not in threads
    await compressor.close()


async def test_time_of_a_cancelled_compression_is_counted() -> None:
    """Goal: a stream that breaks because compression is too slow eventually stops compressing."""
    source, traffic = fake_node(), TrafficStats()
    await store(source, TEXT)
    [effect] = source.effects
    assert isinstance(effect, Replicate)
    writer = ReplicationEncoder(source.async_driver, AsyncMock(), lambda: None, traffic)
    writer.compressor = AsyncMock(Compressor)
    writer.compressor.compress.side_effect = asyncio.CancelledError
    with pytest.raises(asyncio.CancelledError):
        await writer.open([QueueEntry(1, effect, 0)])
    assert traffic.compressing_s > 0
    writer.close()
    assert source.open_grants == 0


async def test_compression_of_an_incompressible_namespace_is_suspended_and_retried() -> None:
    now_s = [0.0]
    source, compressor = fake_node(16 * MIB), Compressor("on", lambda: now_s[0])
    for _ in range(4):
        await store(source, NOISE)
    await send(source, compressor)
    await store(source, TEXT)
    assert (await send(source, compressor)).ratio == 1
    now_s[0] = 60.0
    await store(source, TEXT)
    assert (await send(source, compressor)).ratio > 4
    await compressor.close()


async def test_the_policies_of_namespaces_that_are_gone_are_dropped() -> None:
    source, compressor = fake_node(16 * MIB), Compressor("on")
    compressor._policies[SPACE._replace(name="gone")].record(0.0, 1, 1, 0.0)
    await store(source, TEXT)
    await send(source, compressor)
    assert list(compressor._policies) == [SPACE]
    await compressor.close()


async def test_already_encoded_blocks_are_not_compressed() -> None:
    source, compressor = fake_node(16 * MIB, TENSORS), Compressor("on")
    frames = [bytes(encode(normal(SHAPE, seed), SHAPE, dense=False)) for seed in range(6)]
    sizes = map(len, frames)
    await store(source, b"".join(frames), *sizes, fingerprint=TENSORS, codec=Codec.LOSSLESS)
    assert (await send(source, compressor)).ratio == 1
    await compressor.close()


@pytest.mark.parametrize(
    ("mode", "address", "zone", "serves"),
    [
        ("auto", "10.0.2.1:7000", "b", True),
        ("auto", "10.0.1.1:7001", "b", False),
        ("auto", "127.0.0.1:7000", "b", False),
        ("auto", "10.0.2.1:7000", "a", False),
        ("on", "127.0.0.1:7000", "b", True),
        ("off", "10.0.2.1:7000", "b", False),
    ],
)
def test_compression_applies_by_mode_zone_and_address(
    mode: str, address: str, zone: str, serves: bool
) -> None:
    own, peer = Member("n-a-0", "a", 0, "10.0.1.1:7000"), Member("n-b-0", zone, 0, address)
    assert Compressor(mode).applies_to(own, peer) is serves
