"""Compressed blocks on their way to and from the drives."""

import contextlib

import pytest

from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.node.engine.events.base import Miss, Policy
from kvorum.node.engine.events.blocks import EndRead
from kvorum.node.engine.events.tiers import BeginDemote
from kvorum.node.tiers.cold.segments import format as segment_format
from kvorum.node.tiers.warm import WarmSettings, WarmTier
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import MIB
from tests.unit.node.tiers import tiered_driver
from tests.unit.node.tiers.test_warm import tensor
from tests.unit.node.tiers.tiered_driver import SIZE, open_tiered


@pytest.fixture(autouse=True)
def compressible_payloads(monkeypatch):
    monkeypatch.setattr(tiered_driver, "payload", lambda number, size: tensor(number)[:size])


@contextlib.asynccontextmanager
async def running(directory, codec=CodecPolicy.LOSSLESS, **options):
    node = await open_tiered(directory, policy=Policy(2, codec=codec.number), **options)
    warm = WarmTier(node.driver, WarmSettings(start_above=0, stop_below=0))
    node.tiers.demoter.recoding = warm.lossless
    try:
        await eventually_async(lambda: node.tiers.demoter.knows_use)
        yield node, warm
    finally:
        await warm.close()
        await node.tiers.close()


async def store(node, warm, numbers):
    for number in numbers:
        node.put(number)
        assert await warm.run_once()
        node.tiers.demoter.wake()
        await node.copied()


async def assert_intact(node, numbers):
    for number in numbers:
        assert await node.get(number) == tensor(number)[:SIZE]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_lossless_blocks_are_written_compressed_and_restored(tmp_path, is_killed):
    async with running(tmp_path, memory=MIB) as (node, warm):
        await store(node, warm, range(20))
        saved_bytes = node.driver.engine.saved_disk_bytes
        assert 20 * SIZE / node.count("written_bytes") > 1.4
        assert saved_bytes > 0.25 * 20 * SIZE
        await assert_intact(node, range(20))
        assert node.count("read_records")
        if is_killed:  # its last file has no index, so it is scanned
            (copy := tmp_path / "copy").mkdir()
            for file in filter(lambda path: path.is_file(), tmp_path.iterdir()):
                (copy / file.name).write_bytes(file.read_bytes())
    for _ in range(2):  # the second start reads the index that the first has added
        async with running(tmp_path / "copy" if is_killed else tmp_path, memory=MIB) as (node, _):
            assert node.driver.engine.saved_disk_bytes == saved_bytes
            await assert_intact(node, range(20))


async def test_other_policies_write_only_records_that_earlier_releases_read(tmp_path):
    async with running(tmp_path, CodecPolicy.AUTO) as (node, warm):
        # The writer waits, so that the block is compressed first.
        node.tiers.demoter.recoding = lambda: [tiered_driver.SPACE]
        await store(node, warm, [0])
        assert node.driver.engine.saved_bytes
        assert (node.count("written_bytes"), node.driver.engine.saved_disk_bytes) == (SIZE, 0)
    [segment] = tmp_path.glob("*.seg")
    assert not segment_format.read_header(memoryview(segment.read_bytes())).recoded
    async with running(tmp_path) as (node, _):
        await assert_intact(node, [0])


async def test_corrupt_compressed_block_is_not_written_uncompressed(tmp_path):
    async with running(tmp_path, CodecPolicy.AUTO) as (node, warm):
        node.tiers.demoter.recoding = lambda: [tiered_driver.SPACE]
        node.put(0)
        assert await warm.run_once()
        batch = node.driver.apply(BeginDemote(MIB))
        node.driver.view(batch.blocks[0].extents[0])[-1] ^= 1  # no frame's checksum covers it
        node.driver.apply(EndRead(batch.grant_id))
        node.tiers.demoter.wake()
        await eventually_async(lambda: not node.is_present(0), deadline_s=10)
        assert not node.count("demotion_copied_blocks")


async def test_blocks_are_written_uncompressed_if_the_encoder_is_far_behind(tmp_path):
    async with running(tmp_path, memory=MIB) as (node, _):
        for number in range(8):
            node.put(number)
        await eventually_async(lambda: node.count("demotion_copied_blocks"))
        assert not node.driver.engine.saved_disk_bytes


async def test_compaction_moves_compressed_records(tmp_path):
    async with running(tmp_path, memory=MIB, cold_bytes_max=8 * MIB) as (node, warm):
        await store(node, warm, range(20))
        node.delete(*range(2, 12))
        await node.tiers._drives.all[0].store.compact()
        await eventually_async(lambda: node.count("compacted_records"))
    async with running(tmp_path, memory=MIB, cold_bytes_max=8 * MIB) as (node, _):
        await assert_intact(node, [0, 1, *range(12, 20)])


async def test_corrupt_compressed_record_is_a_miss(tmp_path):
    async with running(tmp_path) as (node, warm):
        await store(node, warm, [0, 1])
    [segment] = tmp_path.glob("*.seg")
    data = bytearray(segment.read_bytes())
    data[10_000] ^= 1
    segment.write_bytes(data)
    async with running(tmp_path) as (node, _):
        assert await node.get(0) is Miss.CHECKSUM
        await assert_intact(node, [1])
