"""Which blocks are compressed in the arena, and that readers get what was stored."""

from __future__ import annotations

import hashlib
import subprocess
import sys
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from kvorum.core.checksum import frame_checksums, frame_views
from kvorum.core.codecs import Codec, FrameShape, encode_frame
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import slot_of
from kvorum.core.layout import BlockLayout
from kvorum.node.control.blocks.get_stream import GetStream
from kvorum.node.data.scrubber import Scrubber
from kvorum.node.engine.engine import RECODED_SOURCE, Engine
from kvorum.node.engine.events.base import Condition, Miss, NamespaceRecord, Policy, WriteItem
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    EndRead,
    Lookup,
    Stat,
    Touch,
    WriteSpan,
)
from kvorum.node.engine.events.tiers import BeginDemote
from kvorum.node.engine.index.parts import packed
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers import warm_codec
from kvorum.node.tiers.cold.promotion import Promoter
from kvorum.node.tiers.settings import TieringSettings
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
    policy: CodecPolicy = CodecPolicy.LOSSLESS,
    memory: int = 4 * MIB,
    time: Time | None = None,
    fingerprint: Fingerprint = SHAPED,
) -> Driver:
    engine = Engine(EngineSettings(capacity_bytes=memory, read_buffer_bytes=MIB))
    driver = Driver(engine, Arena(memory + MIB), Clock(time or Time()))
    driver.on_effect = lambda _: None
    record = NamespaceRecord(SPACE, fingerprint, Policy(1, codec=policy.number), 1)
    driver.apply(ApplyNamespace(record))
    return driver


def put(driver: Driver, number: int, data: bytes, sizes: tuple[int, ...] = SIZES, codec=0) -> None:
    item = WriteItem(
        key(number), ROOT, 0, slot_of(key(number)), 0, 1, sizes,
        frame_checksums(memoryview(data), sizes), codec=codec,
    )  # fmt: skip
    digest = driver.namespace(SPACE).fingerprint.digest()
    grant, [span] = driver.apply(BeginWriteBatch(SPACE, digest, "w", Condition.IF_ABSENT, [item]))
    assert isinstance(span, WriteSpan)
    driver.span(span.offset, span.size)[:] = data
    driver.apply(CommitWriteBatch(grant, [0]))


def put_encoded(driver: Driver, number: int) -> None:
    """Store a block as a node of 0.6.0 has compressed it."""
    raw = frame_views(memoryview(tensor(number)), SIZES)
    frames = [encode_frame(Codec.LOSSLESS, frame, FrameShape.of(LAYOUT)) for frame in raw]
    put(driver, number, b"".join(frames), tuple(map(len, frames)), Codec.LOSSLESS)


async def get(driver: Driver, number: int) -> tuple[bool, bytes] | Miss:
    """Read a block as the bulk plane does; return whether it was compressed, and its bytes."""
    is_recoded = driver.engine.sources(SPACE, [key(number)]) == [RECODED_SOURCE]
    promoter = Promoter(driver, None, TieringSettings())
    await promoter.promote(SPACE, [key(number)])
    await promoter.close()
    digest = driver.namespace(SPACE).fingerprint.digest()
    grant, [answer] = driver.apply(BeginReadBatch(SPACE, digest, [(key(number), 0, 0)]))
    if isinstance(answer, Miss):
        return answer
    data = bytes(driver.span(answer.offset, answer.size))
    driver.apply(EndRead(grant))
    assert not answer.codec
    assert packed(frame_checksums(memoryview(data), answer.frame_sizes)) == answer.frame_crc32c
    return is_recoded, data


async def compress(tier: WarmTier) -> int:
    """Run rounds until none compresses a block, and close the tier; return their blocks."""
    while await tier.run_once():
        pass
    await tier.close()
    return tier.counters.recoded_blocks


@pytest.mark.parametrize("fingerprint", [SHAPED, OPAQUE])
async def test_new_blocks_get_smaller_and_decode_to_what_was_stored(fingerprint) -> None:
    driver = driver_of(fingerprint=fingerprint)
    for number in range(8):
        put(driver, number, tensor(number))
    before = driver.engine.status().used_bytes
    tier = WarmTier(driver)
    assert await compress(tier) == 8
    status, counts = driver.engine.status(), tier.status()
    assert before / status.used_bytes > 1.45
    assert status.open_reads == status.open_writes == 0
    assert counts["arena_saved_bytes"] == counts["saved_bytes"] >= before - status.used_bytes
    for number in range(8):
        assert await get(driver, number) == (True, tensor(number))


async def test_block_that_was_read_is_compressed_again_only_once_it_is_idle() -> None:
    time = Time()
    driver = driver_of(time=time)
    put(driver, 0, tensor(0))
    assert await compress(WarmTier(driver))
    await get(driver, 0)
    time.pass_ms(9_000)
    assert not await compress(WarmTier(driver))
    time.pass_ms(1_000)
    assert await compress(WarmTier(driver))


@pytest.mark.parametrize("policy", [CodecPolicy.RAW, CodecPolicy.INT8, CodecPolicy.AUTO])
async def test_other_policies_compress_only_a_full_arena_and_only_if_they_allow_it(
    policy: CodecPolicy,
) -> None:
    driver = driver_of(policy)
    put(driver, 0, tensor(0))
    assert not await compress(WarmTier(driver))
    assert await compress(WarmTier(driver, EAGER)) == (policy is CodecPolicy.AUTO)


async def test_element_type_of_a_client_selects_the_codec_for_its_own_namespace() -> None:
    async def saved_bytes(digest: bytes, element_type: str) -> int:
        driver = driver_of(fingerprint=OPAQUE)
        values = np.random.default_rng(0).standard_normal(LAYOUT.part_bytes // 4, np.float32)
        put(driver, 0, values.tobytes())
        tier = WarmTier(driver, WarmSettings(gain_min=0.01))
        tier.set_element_type(SPACE, digest, element_type)
        await compress(tier)
        assert (await get(driver, 0))[1] == values.tobytes()
        return tier.counters.saved_bytes

    guessed = await saved_bytes(SHAPED.digest(), "uint8")
    assert 0 == await saved_bytes(OPAQUE.digest(), "uint8") < guessed
    assert await saved_bytes(OPAQUE.digest(), "float32") > 1.3 * guessed


@pytest.mark.parametrize("fingerprint", [SHAPED, OPAQUE, replace(OPAQUE, kv_dtype="float32")])
async def test_prompt_that_does_not_compress_is_only_sampled_and_delays_no_other(
    fingerprint, monkeypatch
) -> None:
    time = Time()
    driver = driver_of(memory=32 * MIB, time=time, fingerprint=fingerprint)
    for number in range(80):
        put(driver, number, tensor(number, is_random=True))
    time.pass_ms(10)
    values = np.random.default_rng(0).standard_normal(LAYOUT.part_bytes // 4, np.float32)
    put(driver, 80, values.tobytes() if fingerprint.kv_dtype == "float32" else tensor(80))
    encode = Mock(wraps=warm_codec.encode)
    monkeypatch.setattr(warm_codec, "encode", encode)
    tier = WarmTier(driver, WarmSettings(round_blocks_max=4), now_s=lambda: 0.0)
    for _ in range(21):
        await tier.run_once()
        assert tier.lossless() == [SPACE]
    await tier.close()
    assert (tier.counters.futile_blocks, tier.counters.recoded_blocks) == (80, 1)
    assert encode.call_count == 4 + 1  # the first round, and the block that compresses


async def test_namespace_that_never_compresses_is_throttled_until_it_does() -> None:
    now_s = [0.0]
    driver = driver_of()
    for number in range(4):
        put(driver, number, tensor(number, is_random=True))
    settings = replace(EAGER, futile_bytes_max=1, round_blocks_max=2)
    tier = WarmTier(driver, settings, now_s=lambda: now_s[0])
    assert tier.lossless() == [SPACE]
    await tier.run_once()
    await tier.run_once()
    assert tier.counters.futile_blocks == 2
    now_s[0] += 1
    assert tier.lossless() == []  # the drives do not wait for it
    await tier.run_once()
    assert tier.counters.futile_blocks == 4
    assert await get(driver, 0) == (False, tensor(0, is_random=True))
    put(driver, 4, tensor(4))
    now_s[0] += 1
    assert await tier.run_once() == 1
    assert tier.lossless() == [SPACE]
    await tier.close()


async def test_corrupt_block_is_dropped_instead_of_encoded() -> None:
    driver = driver_of()
    put(driver, 0, tensor(0))
    put(driver, 1, tensor(1))
    driver.span(0, 1)[0] ^= 1
    tier = WarmTier(driver)
    assert (await compress(tier), tier.counters.corrupt) == (1, 1)
    assert await get(driver, 0) is Miss.CHECKSUM
    assert await get(driver, 1) == (True, tensor(1))


@pytest.mark.parametrize("position", [0, 1_000, -1])
@pytest.mark.parametrize("is_scrubbed", [False, True])
async def test_corrupt_compressed_block_is_a_miss(position: int, *, is_scrubbed: bool) -> None:
    """The last byte is in the tail, which no frame's own checksum covers."""
    driver = driver_of(fingerprint=OPAQUE)
    put(driver, 0, tensor(0) + b"trailer", (LAYOUT.part_bytes + 7,))
    assert await compress(WarmTier(driver))
    scrubber = Scrubber(driver, None, 1 << 40)
    assert await scrubber.run_pass() == 0
    batch = driver.apply(BeginDemote(MIB))
    driver.view(batch.blocks[0].extents[0])[position] ^= 1
    driver.apply(EndRead(batch.grant_id))
    if is_scrubbed:
        assert await scrubber.run_pass() == 1
    assert await get(driver, 0) is Miss.CHECKSUM
    assert not driver.engine.status().used_bytes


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
    assert await compress(tier) == encoded
    assert [await get(driver, number) for number in range(8)] == [
        (number < encoded, tensor(number)) for number in range(8)
    ]


@pytest.mark.parametrize("blocks", [1, 16])
async def test_lookups_report_the_raw_size_once_the_namespace_is_raw(blocks: int) -> None:
    """Clients reject any other size there."""
    driver = driver_of(memory=8 * MIB)
    for number in range(blocks):
        put_encoded(driver, number)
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
        assert await compress(WarmTier(driver))
        assert await get(driver, 0) == (True, tensor(0))
        counts = driver.offloader.counts()
    if engine is engines.Stub:
        assert min(counts["checksum"], counts["compress"], counts["decompress"] - 1) >= 1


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
    assert await get(driver, 0) == (False, tensor(0))


@pytest.mark.parametrize("layers", [(0, LAYERS), (1, 3)])
async def test_grpc_readers_of_a_raw_namespace_get_raw_frames(layers: tuple[int, int]) -> None:
    driver = driver_of()
    put_encoded(driver, 0)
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
