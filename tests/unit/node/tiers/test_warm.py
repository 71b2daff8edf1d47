"""Blocks are encoded in the arena while it is full, and decode to what was stored."""

from __future__ import annotations

import hashlib
import subprocess
import sys
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from kvorum.core.checksum import frame_checksums
from kvorum.core.codecs import Codec, FrameShape, decode_frame
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.keys import slot_of
from kvorum.core.layout import BlockLayout
from kvorum.node.control.blocks.get_stream import GetStream
from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    EndRead,
    Lookup,
    Miss,
    NamespaceRecord,
    PartSpan,
    Policy,
    Stat,
    Touch,
    WriteItem,
    WriteSpan,
)
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.warm import WarmSettings, WarmTier
from kvorum.v1 import cache_pb2
from tests.unit.node.control.blocks.test_get_stream import Reader
from tests.unit.node.fake_node import MIB, OPAQUE, ROOT, SPACE, DirectDriver, Time
from tests.unit.offload import engines

LAYERS = 4
SHAPED = replace(
    OPAQUE, layout="LKHTD", kv_dtype="bfloat16", layers=LAYERS, kv_heads=4, head_size=64,
    block_tokens=64,
)  # fmt: skip
LAYOUT = BlockLayout.of(SHAPED)
SIZES = (LAYOUT.frame_bytes,) * LAYERS
EAGER = WarmSettings(start_above=0.0, stop_below=0.0)


def tensor(number: int, *, is_random: bool = False) -> bytes:
    """Return a block of bfloat16 elements, normally distributed as KV is, or of random bits."""
    drawn = np.random.default_rng(number)
    if is_random:
        return drawn.bytes(LAYOUT.part_bytes)
    numbers = drawn.standard_normal(LAYOUT.part_bytes // 2, np.float32)
    return (numbers.view(np.uint32) >> 16).astype("<u2").tobytes()


def key(number: int) -> bytes:
    return hashlib.sha3_512(f"warm {number}".encode()).digest()


def driver_of(
    policy: CodecPolicy = CodecPolicy.LOSSLESS, memory: int = 4 * MIB, time: Time | None = None
) -> Driver:
    engine = Engine(EngineSettings(capacity_bytes=memory))
    driver = Driver(engine, Arena(memory), Clock(time or Time()))
    driver.on_effect = lambda _: None
    record = NamespaceRecord(SPACE, SHAPED, Policy(1, codec=policy.number), 1)
    driver.apply(ApplyNamespace(record))
    return driver


def put(driver: Driver, number: int, data: bytes) -> None:
    item = WriteItem(
        key(number), ROOT, 0, slot_of(key(number)), 0, 1, SIZES,
        frame_checksums(memoryview(data), SIZES),
    )  # fmt: skip
    event = BeginWriteBatch(SPACE, SHAPED.digest(), "w", Condition.IF_ABSENT, [item])
    grant, [span] = driver.apply(event)
    assert isinstance(span, WriteSpan)
    driver.span(span.offset, span.size)[:] = data
    driver.apply(CommitWriteBatch(grant, [0]))


def get(driver: Driver, number: int) -> tuple[int, bytes] | Miss:
    """Read a block as a client does; return its codec and the decoded bytes."""
    grant, [answer] = driver.apply(BeginReadBatch(SPACE, SHAPED.digest(), [(key(number), 0, 0)]))
    if not isinstance(answer, PartSpan):
        assert isinstance(answer, Miss)
        return answer
    data, decoded = driver.span(answer.offset, answer.size), bytearray()
    assert frame_checksums(data, answer.frame_sizes) == tuple(
        int.from_bytes(answer.frame_crc32c[at : at + 4], "little") for at in range(0, 4 * LAYERS, 4)
    )
    at, shape = 0, FrameShape.of(LAYOUT)
    for size in answer.frame_sizes:
        into = memoryview(bytearray(LAYOUT.frame_bytes))
        decode_frame(Codec(answer.codec), data[at : at + size], into, shape)
        decoded += into
        at += size
    driver.apply(EndRead(grant))
    return answer.codec, bytes(decoded)


async def test_blocks_get_smaller_and_decode_to_what_was_stored() -> None:
    driver = driver_of()
    for number in range(8):
        put(driver, number, tensor(number))
    before = driver.engine.status().used_bytes
    tier = WarmTier(driver, EAGER)
    while await tier.run_once():
        pass
    status = driver.engine.status()
    assert status.used_bytes < 0.85 * before
    assert status.open_reads == status.open_writes == 0
    for number in range(8):
        assert get(driver, number) == (Codec.LOSSLESS, tensor(number))
    counts = tier.status()
    assert counts["recoded_blocks"] == 8
    assert 0.15 * counts["recoded_bytes"] < counts["saved_bytes"] < counts["recoded_bytes"]
    await tier.close()


@pytest.mark.parametrize("policy", [CodecPolicy.RAW, CodecPolicy.INT8, CodecPolicy.AUTO])
async def test_only_namespaces_whose_codec_policy_allows_it_are_encoded(
    policy: CodecPolicy,
) -> None:
    driver = driver_of(policy)
    put(driver, 0, tensor(0))
    tier = WarmTier(driver, EAGER)
    assert await tier.run_once() == (policy is CodecPolicy.AUTO)
    await tier.close()


async def test_opaque_blocks_and_an_arena_with_room_are_left_alone() -> None:
    driver = driver_of()
    driver.apply(
        ApplyNamespace(
            NamespaceRecord(SPACE, OPAQUE, Policy(1, codec=CodecPolicy.LOSSLESS.number), 2)
        )
    )
    assert await WarmTier(driver, EAGER).run_once() == 0
    driver = driver_of()
    put(driver, 0, tensor(0))
    assert await WarmTier(driver, WarmSettings()).run_once() == 0


async def test_encoding_of_incompressible_blocks_is_suspended_and_retried() -> None:
    now_s = [0.0]
    driver = driver_of()
    for number in range(4):
        put(driver, number, tensor(number, is_random=True))
    settings = replace(EAGER, sample_bytes=2 * LAYOUT.part_bytes, round_blocks_max=2)
    tier = WarmTier(driver, settings, now_s=lambda: now_s[0])
    assert await tier.run_once() == 0
    assert tier.counters.futile_blocks == 2
    assert await tier.run_once() == 0
    assert tier.counters.futile_blocks == 2  # suspended
    now_s[0] += settings.retry_s
    assert await tier.run_once() == 0
    assert tier.counters.futile_blocks == 4  # retried with other blocks
    assert get(driver, 0) == (Codec.RAW, tensor(0, is_random=True))
    await tier.close()


async def test_corrupt_block_is_dropped_instead_of_encoded() -> None:
    driver = driver_of()
    put(driver, 0, tensor(0))
    put(driver, 1, tensor(1))
    _, [span] = driver.apply(BeginReadBatch(SPACE, SHAPED.digest(), [(key(0), 0, 0)]))
    assert isinstance(span, PartSpan)
    driver.apply(EndRead(_))
    driver.span(span.offset, 1)[0] ^= 1
    tier = WarmTier(driver, EAGER)
    assert await tier.run_once() == 1
    assert tier.counters.corrupt == 1
    assert get(driver, 0) is Miss.CHECKSUM
    assert get(driver, 1) == (Codec.LOSSLESS, tensor(1))
    await tier.close()


@pytest.mark.slow
@pytest.mark.smoke
def test_data_process_does_not_import_the_codecs() -> None:
    code = (
        "import sys, kvorum.node.data.process\n"
        "assert 'kvorum.core.codecs' not in sys.modules\n"
        "assert 'zstandard' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


@pytest.mark.parametrize(
    ("policy", "compacts_raw", "encoded"),
    [(CodecPolicy.RAW, True, 4), (CodecPolicy.RAW, False, 0), (CodecPolicy.AUTO, False, 4)],
)
async def test_compaction_encodes_the_idle_colder_half(
    policy: CodecPolicy, *, compacts_raw: bool, encoded: int
) -> None:
    time = Time()
    driver = driver_of(policy, 10 * LAYOUT.part_bytes, time)
    for number in range(8):
        put(driver, number, tensor(number))
        driver.catch_up()
        time.pass_ms(1_000)
    tier = WarmTier(driver)
    tier.compacts, tier.compacts_raw = True, compacts_raw
    assert await tier.run_once() == 0
    time.pass_ms(60_000)
    tier.compacts = False
    assert await tier.run_once() == 0
    tier.compacts = True
    while await tier.run_once():
        pass
    codecs = [Codec.LOSSLESS.value] * encoded + [0] * (8 - encoded)
    assert [get(driver, number) for number in range(8)] == [
        (codec, tensor(number)) for number, codec in enumerate(codecs)
    ]
    await tier.close()


@pytest.mark.parametrize("blocks", [1, 16])
async def test_lookups_report_the_raw_size_once_the_namespace_is_raw(blocks: int) -> None:
    """Clients reject any other size there."""
    driver = driver_of(memory=8 * MIB)
    for number in range(blocks):
        put(driver, number, tensor(number))
    tier = WarmTier(driver, EAGER)
    while await tier.run_once():
        pass
    await tier.close()
    lookup = Lookup(SPACE, SHAPED.digest(), tuple(map(key, range(blocks))), (True,) * blocks, 0)
    assert max(view.size_bytes for view in driver.apply(lookup).blocks) < LAYOUT.part_bytes
    raw = Policy(1, codec=CodecPolicy.RAW.number)
    driver.apply(ApplyNamespace(NamespaceRecord(SPACE, SHAPED, raw, 2)))
    assert {view.size_bytes for view in driver.apply(lookup).blocks} == {LAYOUT.part_bytes}
    assert driver.apply(Stat(SPACE, SHAPED.digest(), (key(0),)))[0].size_bytes == LAYOUT.part_bytes
    assert driver.engine.find(SPACE, SHAPED.digest(), key(0), 0, driver.clock.now_ms()) is None


@pytest.mark.parametrize("engine", [engines.Stub, engines.WrongResults])
async def test_blocks_survive_any_offload_engine(engine: type[engines.Stub]) -> None:
    driver = driver_of()
    put(driver, 0, tensor(0))
    with engines.offloading(engine()) as driver.offloader:
        tier = WarmTier(driver, EAGER)
        assert await tier.run_once()
        await tier.close()
        counts = driver.offloader.counts()
    assert get(driver, 0) == (Codec.LOSSLESS, tensor(0))
    if engine is engines.Stub:
        assert min(counts["checksum"], counts["compress"], counts["decompress"]) >= LAYERS


async def test_compaction_leaves_a_leased_block_where_a_view_maps_it() -> None:
    time = Time()
    driver = driver_of(CodecPolicy.RAW, 4 * LAYOUT.part_bytes, time)
    for number in range(3):
        put(driver, number, tensor(number))
    driver.apply(Touch(SPACE, SHAPED.digest(), (key(0),), 60_000))
    driver.apply(Touch(SPACE, SHAPED.digest(), (key(1), key(2)), 0))
    time.pass_ms(30_000)
    tier = WarmTier(driver)
    tier.compacts = True
    assert await tier.run_once()
    await tier.close()
    assert get(driver, 0) == (Codec.RAW, tensor(0))


@pytest.mark.parametrize("layers", [(0, LAYERS), (1, 3)])
async def test_grpc_readers_of_a_raw_namespace_get_raw_frames(layers: tuple[int, int]) -> None:
    driver = driver_of()
    put(driver, 0, tensor(0))
    tier = WarmTier(driver, EAGER)
    assert await tier.run_once()
    await tier.close()
    item = cache_pb2.GetItem(block={"key": key(0)}, frame_begin=layers[0], frame_end=layers[1])

    async def read(*, is_compacted: bool = True) -> tuple[Any, bytes]:
        reader = Reader()
        stream = GetStream(
            DirectDriver(driver),
            SPACE,
            SHAPED.digest(),
            reader.send,
            lease_broken=False,
            is_compacted=is_compacted,
        )
        await stream.run([item], [True])
        return reader.frames[0].head.chunks[0].header, reader.items()[0][1]

    assert (await read())[0].codec == Codec.LOSSLESS
    driver.apply(ApplyNamespace(NamespaceRecord(SPACE, SHAPED, Policy(1), 2)))
    # Without compaction, only a client can have stored these frames, and it gets them back.
    assert (await read(is_compacted=False))[0].codec == Codec.LOSSLESS
    header, data = await read()
    sizes = SIZES[slice(*layers)]
    assert data == tensor(0)[layers[0] * SIZES[0] : layers[1] * SIZES[0]]
    assert (header.codec, tuple(header.frame_sizes)) == (0, sizes)
    assert tuple(header.frame_crc32c) == frame_checksums(memoryview(data), sizes)
