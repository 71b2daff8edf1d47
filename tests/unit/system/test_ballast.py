"""A ballast gives its space to writes on a full disk, and takes it back."""

import errno
import os
from functools import partial

import pytest

from kvorum.system.ballast import Ballast
from tests.unit.full_disk import FullDisk

KIB = 1 << 10


def write(path, size_bytes):
    with path.open("ab") as file:
        os.write(file.fileno(), bytes(size_bytes))


@pytest.fixture
def ballast(tmp_path, monkeypatch):
    made = Ballast(tmp_path, 256 * KIB)
    made.refill()
    FullDisk(tmp_path, monkeypatch).fill()
    return made


def test_a_write_gets_only_what_it_needs_until_that_is_free_again(ballast, tmp_path):
    ballast.with_room(partial(write, tmp_path / "log", 100))
    assert ballast.size_bytes == 252 * KIB
    (tmp_path / "log").unlink()
    ballast.refill()
    assert ballast.size_bytes == 256 * KIB


def test_a_write_that_can_wait_leaves_half(ballast, tmp_path):
    large = partial(write, tmp_path / "log", 200 * KIB)
    with pytest.raises(OSError, match="No space"):
        ballast.with_room(large, can_wait=True)
    assert ballast.size_bytes == 128 * KIB
    ballast.with_room(large)
    with pytest.raises(OSError, match="No space"):
        ballast.with_room(large)


def test_another_error_releases_nothing(ballast):
    def fail():
        raise OSError(errno.EIO, "failed")

    with pytest.raises(OSError, match="failed"):
        ballast.with_room(fail)
    assert ballast.size_bytes == 256 * KIB


def test_a_new_ballast_leaves_most_of_a_small_disk(ballast, tmp_path):
    (tmp_path / "ballast").unlink()
    new = Ballast(tmp_path, ballast.target_bytes)
    for _ in range(3):
        new.refill()
    assert new.size_bytes == 64 * KIB
