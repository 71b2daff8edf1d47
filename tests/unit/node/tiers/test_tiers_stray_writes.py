"""A client that writes to the arena while a tier works on it causes a miss at most."""

from unittest import mock

import pytest

from kvorum.core.checksum import frame_checksums
from kvorum.node.control.blocks import get_stream
from kvorum.node.engine.events.base import Miss
from kvorum.node.tiers import warm_codec
from kvorum.node.tiers.cold.segments import reader
from kvorum.node.tiers.warm import WarmTier
from kvorum.v1 import cache_pb2
from tests.integration.support.stray_writes import flip, map_as_client
from tests.unit.node.control.blocks.test_get_stream import Reader
from tests.unit.node.fake_node import MIB, SPACE, DirectDriver
from tests.unit.node.tiers import test_warm as warm
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.tiered_driver import SIZE, open_tiered


def find(mapping, data):
    """Return the part of a mapping that starts with these bytes."""
    return mapping[bytes(mapping).index(data[:64]) :]


async def test_a_write_during_compression_is_not_compressed(monkeypatch):
    driver, encode_frame = warm.driver_of(), warm_codec.encode_frame
    warm.put(driver, 0, warm.tensor(0))
    block = find(map_as_client(driver._arena), warm.tensor(0))

    def write_and_encode(codec, data, shape):
        if data.nbytes == warm.LAYOUT.part_bytes:  # not the sample
            flip(block, 100)
        return encode_frame(codec, data, shape)

    monkeypatch.setattr(warm_codec, "encode_frame", write_and_encode)
    assert await warm.compress(WarmTier(driver)) == 1
    assert await warm.get(driver, 0) == (True, warm.tensor(0))


async def compressed_block(monkeypatch):
    """Return a driver whose block 0 is compressed, and that block in a client's mapping."""
    driver, write = warm.driver_of(), mock.Mock(wraps=warm_codec.write)
    monkeypatch.setattr(warm_codec, "write", write)
    warm.put(driver, 0, warm.tensor(0))
    assert await warm.compress(WarmTier(driver)) == 1
    (target,) = write.call_args.args[1]
    return driver, find(map_as_client(driver._arena), bytes(target))[: target.nbytes]


@pytest.mark.parametrize("offset", [0, 2, 7, 8, 16, 60_000])
async def test_a_write_to_a_compressed_block_is_a_miss(monkeypatch, offset):
    driver, block = await compressed_block(monkeypatch)
    flip(block, offset, 0x80)
    assert await warm.get(driver, 0) is Miss.CHECKSUM


async def test_a_frame_does_not_change_while_the_codec_parses_it(monkeypatch):
    driver, block = await compressed_block(monkeypatch)
    decode_frames = warm_codec.decode_frames

    def write_and_decode(*arguments):
        flip(block, 60_000)
        decode_frames(*arguments)

    monkeypatch.setattr(warm_codec, "decode_frames", write_and_decode)
    assert await warm.get(driver, 0) == (True, warm.tensor(0))


async def test_a_write_after_the_check_of_an_encoded_block_gets_no_new_checksum(monkeypatch):
    driver, verify = warm.driver_of(warm.CodecPolicy.RAW), get_stream.verify
    warm.put_encoded(driver, 0)
    mapping, received = map_as_client(driver._arena), Reader()

    def verify_and_write(data, *frames):
        verify(data, *frames)
        flip(find(mapping, bytes(data)), 20_000)

    monkeypatch.setattr(get_stream, "verify", verify_and_write)
    arguments = DirectDriver(driver), SPACE, warm.SHAPED.digest(), received.send
    stream = get_stream.GetStream(*arguments, lease_broken=False, is_compacted=True)
    await stream.run([cache_pb2.GetItem(block={"key": warm.key(0)})], [True])
    header = received.frames[0].head.chunks[0].header
    assert tuple(header.frame_crc32c) == frame_checksums(memoryview(warm.tensor(0)), warm.SIZES)


async def test_a_write_during_a_read_from_a_drive_keeps_the_record(tmp_path, monkeypatch):
    tiered = await open_tiered(tmp_path, memory=MIB)
    await tiered.fill(range(10))
    await tiered.fill(range(10, 12))
    mapping, check_parts = map_as_client(tiered.driver._arena), reader.check_parts

    def write_and_check(*arguments):
        monkeypatch.undo()
        flip(find(mapping, payload(0, SIZE)), 100)
        check_parts(*arguments)

    monkeypatch.setattr(reader, "check_parts", write_and_check)
    assert await tiered.get(0) == payload(0, SIZE)
    assert reader.check_parts is check_parts, "the block has come from the drive"
    await tiered.tiers.close()
