"""The simulated disk loses exactly the data that a real one may lose."""

import errno
import random

import pytest

from tests.sim.disk import SECTOR_BYTES, SimDisk


class FakeProcess:
    """A user of the disk that never crashes."""

    def point(self, what: str) -> None:
        """Pass."""


USER = FakeProcess()


def disk_with(data: bytes, *, synced: bool, seed: int = 0) -> SimDisk:
    disk = SimDisk(random.Random(seed))
    inode = disk.create(USER, "file")
    disk.sync_directory(USER)
    disk.write(USER, inode, 0, data)
    if synced:
        disk.sync(USER, inode)
    return disk


def test_synced_data_survives_every_power_loss() -> None:
    for seed in range(200):
        disk = disk_with(b"durable" * 500, synced=True, seed=seed)
        disk.write(USER, disk.inode("file"), 3500, b"x" * 3000)
        disk.lose_power()
        assert disk.inode("file").seen[:3500] == b"durable" * 500


def test_power_loss_leaves_unsynced_data_in_every_possible_state() -> None:
    """Nothing, all, a torn prefix, scattered sectors, a length without its bytes."""
    data = bytes(range(1, 251)) * 12
    shapes = set()
    for seed in range(300):
        disk = disk_with(data, synced=False, seed=seed)
        disk.lose_power()
        seen = bytes(disk.inode("file").seen)
        if seen == data[: len(seen)]:
            shapes.add("all" if seen == data else "prefix" if seen else "nothing")
        elif seen[:SECTOR_BYTES] != data[:SECTOR_BYTES]:
            shapes.add("a hole at the beginning")
        if len(seen) == len(data) and not any(seen):
            shapes.add("zeros")
    assert shapes == {"all", "prefix", "nothing", "a hole at the beginning", "zeros"}


def test_a_killed_process_leaves_the_page_cache() -> None:
    disk = disk_with(b"cached", synced=False)
    assert disk.inode("file").seen == b"cached"


def test_file_name_is_durable_only_after_a_directory_sync() -> None:
    found = set()
    disk = SimDisk(random.Random(0))
    for seed in range(50):
        disk = SimDisk(random.Random(seed))
        inode = disk.create(USER, "old")
        disk.sync(USER, inode)
        disk.sync_directory(USER)
        disk.create(USER, "new")
        disk.rename(USER, "new", "old")
        disk.lose_power()
        assert disk.exists("old")
        found.add((disk.inode("old") is inode, disk.exists("new")))
    assert found >= {(True, False), (False, False), (True, True)}
    disk.rename(USER, "old", "kept")
    disk.sync_directory(USER)
    disk.lose_power()
    assert "kept" in disk.names()
    assert "old" not in disk.names()


def test_failed_sync_loses_pages_and_later_syncs_succeed() -> None:
    disk = disk_with(b"a" * 100, synced=True)
    inode = disk.inode("file")
    disk.write(USER, inode, 100, b"b" * 100)
    disk.fail_syncs = 1
    with pytest.raises(OSError, match="input/output"):
        disk.sync(USER, inode)
    disk.sync(USER, inode)
    disk.lose_power()
    assert len(disk.inode("file").seen) < 200
    assert disk.inode("file").seen[:100] == b"a" * 100


def test_full_disk_raises_enospc_or_writes_partially() -> None:
    disk = disk_with(b"", synced=True)
    disk.full = True
    outcomes: set[int | None] = set()
    for _ in range(50):
        try:
            outcomes.add(disk.write(USER, disk.inode("file"), 0, b"c" * 1000) < 1000)
        except OSError as error:
            outcomes.add(error.errno)
    assert outcomes == {True, errno.ENOSPC}
