"""PartWriter: bytes are written in order and verified frame by frame."""

from __future__ import annotations

import random

import pytest

from kvorum.core.checksum import frame_checksums
from kvorum.core.errors import ChecksumError, InvalidArgumentError, TooLargeError
from kvorum.node.control.blocks.put_stream import PartWriter

DATA = random.Random(5).randbytes(1_000)
SIZES = (300, 1, 699)
CHECKSUMS = frame_checksums(memoryview(DATA), SIZES)


def make_writer() -> tuple[PartWriter, bytearray]:
    place = bytearray(len(DATA))
    return PartWriter(memoryview(place), SIZES, CHECKSUMS), place


@pytest.mark.parametrize("chunk", [1, 7, 299, 300, 301, 1_000])
def test_chunks_need_not_align_with_frames(chunk: int) -> None:
    writer, place = make_writer()
    for offset in range(0, len(DATA), chunk):
        assert not writer.complete
        writer.write(offset, memoryview(DATA)[offset : offset + chunk])
    assert writer.complete
    assert place == DATA


@pytest.mark.parametrize("offset", [0, 99, 101, 500])
def test_a_gap_and_a_repetition_are_refused(offset: int) -> None:
    writer, place = make_writer()
    writer.write(0, memoryview(DATA)[:100])
    with pytest.raises(InvalidArgumentError) as caught:
        writer.write(offset, memoryview(DATA)[100:200])
    assert caught.value.field == "chunks.offset"
    assert place[100:] == bytes(900)


def test_more_than_was_announced_is_refused() -> None:
    writer, _ = make_writer()
    with pytest.raises(TooLargeError):
        writer.write(0, memoryview(DATA + b"x"))


@pytest.mark.parametrize(("byte", "frame"), [(0, 0), (299, 0), (300, 1), (301, 2), (999, 2)])
def test_one_flipped_bit_is_found_at_the_end_of_its_frame(byte: int, frame: int) -> None:
    writer, _ = make_writer()
    wrong = bytearray(DATA)
    wrong[byte] ^= 1
    end = sum(SIZES[: frame + 1])
    writer.write(0, memoryview(wrong)[: end - 1])
    with pytest.raises(ChecksumError, match=f"frame {frame} of 3"):
        writer.write(end - 1, memoryview(wrong)[end - 1 : end])
