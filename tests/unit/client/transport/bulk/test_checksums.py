"""Corrupt frames are detected however their bytes are split into pieces."""

from __future__ import annotations

import itertools
import os
import struct

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.client.transport.bulk.checksums import (
    CHUNK_BYTES,
    chunks,
    copy_with_checksums,
    corrupt_frames,
    packed_checksums,
)
from kvorum.core.checksum import FrameSums, crc32c


@given(
    frames=st.lists(st.binary(min_size=1, max_size=40), min_size=1, max_size=8),
    cuts=st.lists(st.integers(1, 60), max_size=20),
    data=st.data(),
)
def test_exactly_the_frames_that_differ_are_bad(
    frames: list[bytes], cuts: list[int], data: st.DataObject
) -> None:
    wrong = data.draw(st.sets(st.integers(0, len(frames) - 1)))
    sums = b"".join(struct.pack("<I", crc32c(frame)) for frame in frames)
    sent = [
        bytes([frame[0] ^ 1]) + frame[1:] if at in wrong else frame
        for at, frame in enumerate(frames)
    ]
    stream = memoryview(b"".join(sent))
    checker = FrameSums([len(frame) for frame in frames])
    for cut in cuts:
        checker.update(stream[:cut])
        stream = stream[cut:]
    checker.update(stream)
    assert set(corrupt_frames(checker, sums)) == wrong


@given(st.lists(st.integers(0, 3 * CHUNK_BYTES), max_size=6))
def test_groups_are_of_one_size_and_nothing_is_lost(sizes: list[int]) -> None:
    groups = list(chunks(memoryview(bytes(size)) for size in sizes))
    totals = [sum(map(len, group)) for group in groups]
    assert all(total == CHUNK_BYTES for total in totals[:-1])
    assert sum(totals) == sum(sizes)
    assert all(0 < total <= CHUNK_BYTES for total in totals)


@pytest.mark.parametrize("size", [1, CHUNK_BYTES - 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 5])
def test_a_copy_has_the_bytes_and_the_checksum_of_what_was_copied(size: int) -> None:
    data = os.urandom(size)
    target = np.zeros(size + 2, dtype=np.uint8)
    sums = copy_with_checksums(target[1:-1], [memoryview(data)], [size])
    assert target[1:-1].tobytes() == data
    assert (target[0], target[-1]) == (0, 0)
    assert sums == struct.pack("<I", crc32c(data))


@given(
    runs=st.lists(st.binary(min_size=1, max_size=30), min_size=1, max_size=6),
    cuts=st.sets(st.integers(1, 179), max_size=6),
)
def test_runs_and_frames_need_not_have_the_same_borders(runs: list[bytes], cuts: set[int]) -> None:
    data = b"".join(runs)
    borders = [0, *sorted(cut for cut in cuts if cut < len(data)), len(data)]
    frames = [data[a:b] for a, b in itertools.pairwise(borders)]
    sizes, views = [len(frame) for frame in frames], [memoryview(run) for run in runs]
    wanted = b"".join(struct.pack("<I", crc32c(frame)) for frame in frames)
    target = np.zeros(len(data), dtype=np.uint8)
    assert packed_checksums(views, sizes) == wanted
    assert copy_with_checksums(target, views, sizes) == wanted
    assert target.tobytes() == data
