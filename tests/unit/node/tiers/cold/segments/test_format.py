"""Record headers round-trip, and every flipped bit of a header is detected."""

from __future__ import annotations

import pytest

from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, TooLargeError
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.tiers.cold.segments.format import (
    HEADER_BYTES_MAX,
    pack_index,
    pack_record,
    read_header,
    read_rows,
)
from kvorum.node.tiers.cold.segments.io import SCRATCH_BYTES
from kvorum.node.tiers.settings import GRANULE_BYTES
from tests.unit.node.tiers.blocks import block

SHAPES = [
    ((1,),),
    ((100, 100, 100),),
    ((4096,),),
    ((65_536, 65_536), (65_536, 65_536)),
    ((5, 70_000, 9),),
    ((10,), (20, 30), ()),
]


@pytest.mark.parametrize("sizes", SHAPES, ids=str)
def test_header_round_trips_all_block_metadata(sizes: tuple[tuple[int, ...], ...]) -> None:
    made, _ = block(7, sizes, overwrite=True, namespace=NamespaceId("tänant", "n" * 128))
    record, header = pack_record(made, 12)
    assert read_header(memoryview(header.ljust(GRANULE_BYTES, b"\xff"))) == record
    assert record.block == made
    assert record.sequence == 12


def test_codecs_round_trip_and_all_raw_equals_no_codecs() -> None:
    made, _ = block(1, ((10,), (20,)))
    coded = made._replace(codecs=(1, 0))
    assert read_header(memoryview(pack_record(coded, 1)[1])).block == coded
    raw = made._replace(codecs=(0, 0))
    assert read_header(memoryview(pack_record(raw, 1)[1])).block == made


@pytest.mark.parametrize("sizes", SHAPES, ids=str)
def test_parts_follow_the_header_without_overlap(sizes: tuple[tuple[int, ...], ...]) -> None:
    made, _ = block(3, sizes)
    record, header = pack_record(made, 1)
    at = len(header)
    for offset, size in zip(record.offsets, record.part_bytes, strict=True):
        assert offset >= at
        assert record.is_inline or offset % GRANULE_BYTES == 0
        at = offset + size
    assert at <= record.granules * GRANULE_BYTES < at + GRANULE_BYTES


def test_small_blocks_share_the_granule_of_their_header() -> None:
    assert pack_record(block(1, ((1024,),))[0], 1)[0].granules == 1
    assert pack_record(block(1, ((4096,),))[0], 1)[0].granules == 2


def test_every_flipped_bit_of_a_header_is_found() -> None:
    _, header = pack_record(block(1, ((10, 20),))[0], 5)
    for position in range(len(header) * 8):
        damaged = bytearray(header)
        damaged[position // 8] ^= 1 << position % 8
        with pytest.raises(ChecksumError):
            read_header(memoryview(bytes(damaged).ljust(GRANULE_BYTES, b"\0")))


@pytest.mark.parametrize("length", [0, 3, 60, 200])
def test_truncated_header_raises_checksum_error(length: int) -> None:
    _, header = pack_record(block(1)[0], 5)
    with pytest.raises(ChecksumError):
        read_header(memoryview(header)[:length])


def test_a_block_with_too_many_frames_is_refused() -> None:
    made, _ = block(1, ((1,),))
    huge = made._replace(frame_sizes=((1,) * 60_000,) * 5, frame_crc32c=((0,) * 60_000,) * 5)
    with pytest.raises(TooLargeError) as caught:
        pack_record(huge, 1)
    assert caught.value.field == "frame_sizes"
    assert HEADER_BYTES_MAX <= SCRATCH_BYTES  # a header is read into the scratch buffer


@pytest.mark.parametrize("owners", [(b"a" * 16, b"b" * 16), (b"", b"b" * 16)])
@pytest.mark.parametrize("recoded", [(), (7, 9)])
def test_owners_round_trip_in_headers_and_in_an_index(owners, recoded) -> None:
    blocks = [block(at, ((10, 10),))[0]._replace(owner=owner) for at, owner in enumerate(owners)]
    packed = [pack_record(made, at + 1, recoded) for at, made in enumerate(blocks)]
    for record, header in packed:
        assert read_header(memoryview(header)) == record
        assert header[4] == (3 if record.block.owner else 2)  # 0.8.0 reads only version 2
    index = pack_index((at, header) for at, (_, header) in enumerate(packed))
    (found,) = read_rows(memoryview(index), crc32c(index))
    assert [found.rows.block(at) for at in range(2)] == blocks
    assert found.rows.recoded == [recoded] * 2
