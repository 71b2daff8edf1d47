"""Several drives: one that fails loses only its own blocks, and brings no deleted block back."""

from __future__ import annotations

import errno
import os
import shutil
import threading
from pathlib import Path

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import slot_of
from kvorum.node.engine.events import Condition, Delete, Miss
from kvorum.node.tiers.cold.drive_list import DriveList
from kvorum.node.tiers.cold.drives import divide_quota
from tests.integration.support.settling import eventually_async
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.tiered_driver import SIZE, key, open_tiered


async def start(folder, names="abc"):
    directories = [folder / name for name in names]
    tiered = await open_tiered(*directories, cold_bytes_max=192 * MIB, state_dir=folder / "state")
    await eventually_async(lambda: not tiered.count("restoring"))
    return tiered


def on_drive(tiered, number, blocks):
    slots = tiered.tiers._drives.slots_of(tiered.tiers._drives.all[number], 0.0)
    return [one for one in blocks if slots[slot_of(key(one))]]


async def served(tiered, numbers):
    return [number for number in numbers if await tiered.get(number) == payload(number, SIZE)]


async def test_blocks_are_spread_and_restored_in_any_order_of_the_drives(tmp_path):
    tiered = await start(tmp_path)
    await tiered.fill(range(90))
    assert all(len(drive.store.catalog) > 15 for drive in tiered.tiers._drives.all)
    await tiered.tiers.close()
    again = await start(tmp_path, "cab")
    assert await served(again, range(90)) == list(range(90))
    await again.tiers.close()


async def test_directory_of_an_earlier_release_is_kept_when_drives_are_added(tmp_path):
    tiered = await open_tiered(tmp_path / "b")
    await tiered.fill(range(20))
    await tiered.tiers.close()
    (tmp_path / "b/drive.id").unlink()
    again = await start(tmp_path)
    assert await served(again, range(20)) == list(range(20))
    await again.tiers.close()


async def test_lost_drive_loses_only_its_own_blocks_and_returns_empty(tmp_path):
    tiered = await start(tmp_path)
    await tiered.fill(range(100))
    own = on_drive(tiered, 1, range(100))
    resident = [number for number in own if isinstance(tiered.ask(number), bytes)]
    (tmp_path / "b").rename(tmp_path / "unmounted")
    assert await tiered.get(own[0]) is Miss.EVICTED
    assert tiered.count("failed_drives") == 1
    await eventually_async(lambda: not tiered.is_present(own[1]))
    await eventually_async(lambda: tiered.count("records") == 100 - len(own) + len(resident))
    kept = [number for number in range(100) if number not in own or number in resident]
    assert await served(tiered, range(100)) == kept
    await tiered.fill(range(100, 160))
    assert await served(tiered, range(100, 160)) == list(range(100, 160))
    check_invariants(tiered.driver.engine)

    tiered.driver.apply(Delete(SPACE, OPAQUE.digest(), (key(own[1]),), (slot_of(key(own[1])),)))
    tiered.put(resident[0], Condition.OVERWRITE, salt=1_000)
    await tiered.tiers.close()
    (tmp_path / "unmounted").rename(tmp_path / "b")
    again = await start(tmp_path)
    assert again.count("failed_drives") == 0
    assert isinstance(await again.get(own[1]), Miss)
    assert await again.get(resident[0]) == payload(resident[0] + 1_000, SIZE)
    await again.tiers.close()


async def test_drive_that_was_absent_at_a_start_returns_empty(tmp_path):
    tiered = await start(tmp_path)
    await tiered.fill(range(30))
    others = sorted(set(range(30)) - set(on_drive(tiered, 2, range(30))))
    await tiered.tiers.close()
    await (await start(tmp_path, "ab")).tiers.close()
    again = await start(tmp_path)
    assert await served(again, range(30)) == others
    await again.tiers.close()
    DriveList(tmp_path / "state").clear()  # as a start without `cold_dir` does
    again = await start(tmp_path)
    assert await served(again, range(30)) == []
    await again.tiers.close()


def test_unreadable_drive_list_does_not_make_a_drive_current(tmp_path):
    (tmp_path / "cold_drives").symlink_to("cold_drives")  # `stat` fails, also for root
    with pytest.raises(OSError, match="cold_drives"):
        DriveList(tmp_path).is_current(tmp_path / "a")


async def test_directory_that_replaces_a_drive_is_named_in_a_warning(tmp_path, caplog):
    await (await start(tmp_path, "ab")).tiers.close()
    await (await start(tmp_path)).tiers.close()
    assert not caplog.records
    shutil.rmtree(tmp_path / "b")
    await (await start(tmp_path)).tiers.close()
    [message] = caplog.messages
    assert message.endswith(f"is it mounted? directory={tmp_path / 'b'}")


async def test_node_starts_without_an_unusable_drive_but_not_without_all(tmp_path):
    (tmp_path / "b").touch()
    tiered = await start(tmp_path)
    await tiered.fill(range(60))
    assert (tiered.count("failed_drives"), tiered.count("records")) == (1, 60)
    await tiered.tiers.close()
    with pytest.raises(InvalidArgumentError, match="cannot use the cold tier directory"):
        await start(tmp_path, "b")


async def test_other_drives_take_the_writes_of_one_that_rejects_them(tmp_path, monkeypatch):
    tiered = await start(tmp_path)
    await tiered.fill(range(60))
    real = os.pwritev

    def fail_on_b(fd, views, offset):
        if Path(f"/proc/self/fd/{fd}").readlink().parent.name == "b":
            raise OSError(errno.EIO, "I/O error")
        return real(fd, views, offset)

    monkeypatch.setattr(os, "pwritev", fail_on_b)
    await tiered.fill(range(60, 120))
    assert tiered.count("disk_errors") > 0
    assert await served(tiered, range(120)) == list(range(120))
    monkeypatch.undo()
    await tiered.tiers.close()


async def test_drive_that_hangs_is_failed_while_the_others_go_on(tmp_path, monkeypatch):
    tiered = await start(tmp_path)
    real, release = os.pwritev, threading.Event()

    def hang_on_b(fd, views, offset):
        if Path(f"/proc/self/fd/{fd}").readlink().parent.name == "b":
            release.wait(60)
        return real(fd, views, offset)

    monkeypatch.setattr(os, "pwritev", hang_on_b)
    own = on_drive(tiered, 1, range(30))
    for number in range(30):
        tiered.put(number)
    await eventually_async(lambda: tiered.count("records") == 30 - len(own))
    tiered.tiers._drives.all[1].store._threads._progress_s -= 3_600
    await eventually_async(lambda: tiered.count("records") == 30)
    assert tiered.count("failed_drives") == 1
    release.set()
    await tiered.tiers.close()


def test_quota_is_divided_by_the_sizes_of_the_file_systems(tmp_path):
    assert divide_quota([tmp_path / "a", tmp_path / "b"], 100) == [50, 50]
    sizes = [shutil.disk_usage(path).total for path in (tmp_path, "/dev/shm")]  # noqa: S108
    shares = divide_quota([tmp_path / "a", Path("/dev/shm")], sum(sizes))  # noqa: S108
    assert shares == sizes or tmp_path.is_relative_to("/dev/shm")  # noqa: S108


def test_cold_max_beyond_the_file_system_is_reported(tmp_path, caplog):
    divide_quota([tmp_path], 1 << 20)
    assert not caplog.records
    assert divide_quota([tmp_path], 1 << 60) == [1 << 60]
    assert "cold_max exceeds the drives" in caplog.text
