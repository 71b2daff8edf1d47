"""LeaseBoard: a generation is never used twice in a row, and never 0."""

from __future__ import annotations

import mmap
import os
import struct

import pytest

from kvorum.node.bulk.shm import LeaseBoard


def test_release_changes_the_generation_in_shared_mappings() -> None:
    board = LeaseBoard(4)
    fd = board.descriptor()
    shared = mmap.mmap(fd, 16, prot=mmap.PROT_READ)
    taken = board.acquire()
    assert taken is not None
    slot, generation = taken
    assert generation
    assert struct.unpack_from("<I", shared, 4 * slot) == (generation,)
    board.release(slot)
    assert struct.unpack_from("<I", shared, 4 * slot) == (generation + 1,)
    assert board.acquire() == (slot, generation + 1)
    os.close(fd)
    board.close()


def test_slots_are_bounded() -> None:
    board = LeaseBoard(2)
    assert {board.acquire(), board.acquire()} == {(0, 1), (1, 1)}
    assert board.acquire() is None
    assert board.in_use == 2
    board.release(1)
    assert board.acquire() == (1, 2)
    board.close()


def test_generation_skips_zero_when_it_wraps() -> None:
    board = LeaseBoard(1)
    board.counters[0] = 2**32 - 1
    assert board.acquire() == (0, 2**32 - 1)
    board.release(0)
    assert board.acquire() == (0, 1)
    board.close()


def test_the_file_cannot_be_resized_or_written_by_others() -> None:
    board = LeaseBoard(4)
    fd = os.open(f"/proc/self/fd/{board._fd}", os.O_RDWR)
    with pytest.raises(PermissionError):
        os.ftruncate(fd, 0)
    with pytest.raises(PermissionError):
        os.pwrite(fd, b"\0", 0)
    with pytest.raises(PermissionError):
        mmap.mmap(fd, 16)
    os.close(fd)
    board.close()
