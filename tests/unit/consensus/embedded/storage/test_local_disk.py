"""`LocalDisk` on a real directory: ordering, errors and locking."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from kvorum.consensus.embedded.ports import (
    Append,
    Lane,
    Operation,
    Rename,
    Sync,
    SyncDirectory,
    Truncate,
    Unlink,
)
from kvorum.consensus.embedded.storage.local_disk import LocalDisk
from kvorum.consensus.errors import DiskFailedError, DiskFullError
from tests.unit.full_disk import FullDisk


@pytest.fixture
async def folder(tmp_path: Path) -> AsyncIterator[LocalDisk]:
    folder = LocalDisk(tmp_path / "f", asyncio.get_running_loop())
    yield folder
    folder.close()
    assert folder.wait_released(5.0)


def _note(done: list[int], number: int, _error: object) -> None:
    done.append(number)


async def submitted(folder: LocalDisk, lane: Lane, *operations: Operation) -> object:
    future = asyncio.get_running_loop().create_future()
    folder.submit(lane, operations, future.set_result)
    return await asyncio.wait_for(future, 5.0)


async def test_append_truncate_rename_and_unlink_take_effect(folder: LocalDisk) -> None:
    assert folder.names() == []
    assert folder.size("a") == 0
    assert (
        await submitted(folder, Lane.LOG, Append("a", b"12"), Append("a", b"345"), Sync("a"))
        is None
    )
    assert (folder.names(), folder.size("a")) == (["a"], 5)
    assert folder.read("a", 1, 3) == b"234"
    folder.run([Truncate("a", 2), Append("a", b"x"), Rename("a", "b"), Append("b", b"y")])
    folder.run([SyncDirectory(), Unlink("nothing")])
    assert (folder.names(), folder.read("b", 0, 99)) == (["b"], b"12xy")
    folder.run([Append("c", b"new"), Rename("c", "b"), Append("b", b"!")])
    assert folder.read("b", 0, 99) == b"new!"
    folder.run([Unlink("b"), Append("b", b"again")])
    assert folder.read("b", 0, 99) == b"again"


async def test_batches_of_a_lane_keep_their_order(folder: LocalDisk) -> None:
    done: list[int] = []
    for number in range(50):
        folder.submit(Lane.LOG, [Append("a", bytes([number]))], partial(_note, done, number))
    await submitted(folder, Lane.LOG, Sync("a"))
    assert done == list(range(50))
    assert folder.read("a", 0, 99) == bytes(range(50))


async def test_log_lane_rejects_writes_after_an_error(
    folder: LocalDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_file: int) -> None:
        raise OSError(errno.EIO, "input/output error")

    monkeypatch.setattr(os, "fdatasync", fail)
    assert isinstance(
        await submitted(folder, Lane.LOG, Append("a", b"1"), Sync("a")), DiskFailedError
    )
    monkeypatch.undo()
    assert isinstance(await submitted(folder, Lane.LOG, Append("a", b"2")), DiskFailedError)
    assert folder.read("a", 0, 9) == b"1"
    assert await submitted(folder, Lane.SNAPSHOT, Append("b", b"2")) is None


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
async def test_full_disk_is_distinguished_from_failure(
    folder: LocalDisk, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def fail(*_: object) -> int:
        raise OSError(number, "no room")

    monkeypatch.setattr(os, "write", fail)
    assert isinstance(await submitted(folder, Lane.SNAPSHOT, Append("a", b"1")), DiskFullError)
    monkeypatch.undo()
    assert await submitted(folder, Lane.SNAPSHOT, Append("a", b"1")) is None


async def test_no_callback_runs_after_close(tmp_path: Path) -> None:
    folder = LocalDisk(tmp_path / "f", asyncio.get_running_loop())
    called: list[object] = []
    folder.submit(Lane.LOG, [Append("a", b"1"), Sync("a")], called.append)
    folder.close()
    await asyncio.to_thread(folder.wait_released, 5.0)
    await asyncio.sleep(0.01)
    assert called == []


async def test_locked_or_missing_paths_raise_disk_failed(folder: LocalDisk, tmp_path: Path) -> None:
    with pytest.raises(DiskFailedError, match="in use"):
        LocalDisk(tmp_path / "f", asyncio.get_running_loop())
    with pytest.raises(DiskFailedError):
        LocalDisk(tmp_path / "none" / "f", asyncio.get_running_loop())
    with pytest.raises(DiskFailedError):
        folder.read("none", 0, 1)


async def test_read_returns_data_or_an_error(folder: LocalDisk) -> None:
    folder.run([Append("a", b"12345")])
    found = asyncio.get_running_loop().create_future()
    folder.submit_read(Lane.SNAPSHOT, "a", 2, 2, found.set_result)
    assert await found == b"34"
    missing = asyncio.get_running_loop().create_future()
    folder.submit_read(Lane.SNAPSHOT, "none", 2, 2, missing.set_result)
    assert isinstance(await missing, DiskFailedError)
    assert folder.free_bytes() > 0


async def test_new_directory_is_synced_in_its_parent_before_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    fsync = os.fsync

    def note(file: int) -> None:
        synced.append(str(Path(f"/proc/self/fd/{file}").readlink()))
        fsync(file)

    monkeypatch.setattr(os, "fsync", note)
    for _ in range(2):
        folder = LocalDisk(tmp_path / "f", asyncio.get_running_loop())
        folder.close()
        assert folder.wait_released(5.0)
    assert synced == [str(tmp_path)]


async def test_a_write_waits_for_a_free_descriptor(folder: LocalDisk, monkeypatch) -> None:
    real_open, failures = os.open, [errno.EMFILE, errno.ENFILE]

    def scarce(*arguments):
        if failures:
            raise OSError(failures.pop(), "no descriptor")
        return real_open(*arguments)

    monkeypatch.setattr(os, "open", scarce)
    assert await submitted(folder, Lane.LOG, Append("a", b"1"), Sync("a")) is None
    assert (failures, folder.read("a", 0, 1)) == ([], b"1")


async def test_a_snapshot_may_borrow_half_of_the_ballast(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = LocalDisk(tmp_path, asyncio.get_running_loop(), ballast_bytes=64 << 10)
    FullDisk(tmp_path, monkeypatch).fill()
    half = bytes(32 << 10)
    assert await submitted(folder, Lane.SNAPSHOT, Append("a", half)) is None
    assert isinstance(await submitted(folder, Lane.SNAPSHOT, Append("a", b"1")), DiskFullError)
    assert await submitted(folder, Lane.LOG, Append("b", half)) is None
    assert await submitted(folder, Lane.SNAPSHOT, Unlink("a")) is None
    assert (tmp_path / "ballast").stat().st_size == len(half)
    folder.close()
    assert folder.wait_released(5.0)
