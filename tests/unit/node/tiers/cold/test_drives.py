"""Several drives: one that fails loses only its own blocks, and brings no deleted block back."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import slot_of
from kvorum.node.engine.events.base import Condition, Miss
from kvorum.node.engine.events.blocks import Delete
from kvorum.node.tiers.cold.drive_list import DriveList
from kvorum.node.tiers.cold.ownership import FILE, Claim
from kvorum.node.tiers.cold.segments import space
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


@pytest.mark.slow
@pytest.mark.smoke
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


@pytest.mark.slow
@pytest.mark.smoke
async def test_lost_drive_loses_only_its_own_blocks_and_returns_empty(tmp_path):
    tiered = await start(tmp_path)
    await tiered.fill(range(100))
    own = on_drive(tiered, 1, range(100))
    resident = [number for number in own if isinstance(tiered.ask(number), bytes)]
    (tmp_path / "b").rename(tmp_path / "unmounted")
    assert await tiered.get(own[0]) is Miss.EVICTED
    await eventually_async(lambda: tiered.count("failed_drives") == 1)
    assert tiered.conditions() == [("b", "absent")]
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
        DriveList(tmp_path).read()


@pytest.fixture
def mount(tmp_path, monkeypatch):
    """Sets the mount table to the root file system and, with a `root`, a mount at "my drive"."""
    monkeypatch.setattr(space, "MOUNTS", tmp_path / "mountinfo")
    monkeypatch.setattr(space, "FSTAB", tmp_path / "fstab")

    def write(root, kind="ext4"):
        lines = ["20 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw"]
        if root:
            lines.append(rf"21 20 8:2 {root} {tmp_path}/my\040drive rw - {kind} /dev/sdb rw")
        space.MOUNTS.write_text("\n".join(lines))

    return write


@pytest.mark.parametrize("name", ["my drive", "my drive/kvorum"])
@pytest.mark.parametrize("root", [None, "/mnt/nvme0"], ids=["host", "container"])
async def test_empty_mount_point_is_not_used_until_the_operator_accepts_it(
    tmp_path, mount, name, root
):
    mount("/")
    await (await start(tmp_path, [name])).tiers.close()
    shutil.rmtree(tmp_path / "my drive")
    (tmp_path / "my drive").mkdir()
    mount(root)
    for _ in range(2):
        tiered = await start(tmp_path, [name])
        tiered.put(0)
        assert tiered.conditions() == [(Path(name).name, "absent")]
        await tiered.tiers.close()
        assert not list((tmp_path / "my drive").iterdir())
    (tmp_path / name).mkdir(exist_ok=True)
    (tmp_path / name / "drive.id").touch()
    tiered = await start(tmp_path, [name])
    await tiered.fill([0])
    await tiered.tiers.close()


async def test_new_drive_at_the_same_mount_point_is_used(tmp_path, mount):
    mount("/")
    await (await start(tmp_path, ["my drive"])).tiers.close()
    shutil.rmtree(tmp_path / "my drive")
    tiered = await start(tmp_path, ["my drive"])
    assert tiered.conditions() == []
    await tiered.tiers.close()


async def test_first_start_does_not_use_an_unmounted_entry_of_fstab(tmp_path, mount):
    space.FSTAB.write_text(
        f"#UUID=1 {tmp_path}/a ext4\n\n/swap none swap\nUUID=2\t{tmp_path}/my\\040drive ext4 nofail"
    )
    for root, expected in ((None, [("kvorum", "absent")]), ("/", [])):
        mount(root)
        tiered = await start(tmp_path, ["a", "my drive/kvorum"])
        assert tiered.conditions() == expected
        await tiered.tiers.close()


async def test_tmpfs_and_the_page_cache_are_reported(tmp_path, mount, monkeypatch, caplog):
    mount("/", "tmpfs")
    monkeypatch.setattr("kvorum.node.tiers.cold.segments.io._DIRECT", 0)
    tiered = await start(tmp_path, ["a", "my drive"])
    assert tiered.count(f"drive:page_cache:{tmp_path / 'a'}") == 1
    assert tiered.count(f"drive:tmpfs:{tmp_path / 'my drive'}") == 1
    assert f"uses the page cache: directory={tmp_path / 'a'}" in caplog.text
    await tiered.tiers.close()


async def test_only_a_path_that_never_worked_prevents_the_start(tmp_path):
    (tmp_path / "b").touch()
    with pytest.raises(InvalidArgumentError, match="it is not a directory"):
        await start(tmp_path, "b")
    tiered = await start(tmp_path)
    await tiered.fill(range(60))
    assert (tiered.count("failed_drives"), tiered.count("records")) == (1, 60)
    await tiered.tiers.close()


async def test_directory_of_another_node_prevents_the_start(tmp_path):
    tiered = await start(tmp_path)
    with pytest.raises(InvalidArgumentError, match="cannot use the cold tier directory"):
        await open_tiered(tmp_path / "d", tmp_path / "a")
    await tiered.tiers.close()


@pytest.mark.slow
@pytest.mark.smoke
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


async def filled(folder, claim):
    tiered = await open_tiered(folder / "a", state_dir=folder / "state", claim=claim)
    await tiered.fill(range(10))
    await tiered.tiers.close()


async def kept(folder, state, claim):
    tiered = await open_tiered(folder / "a", state_dir=folder / state, claim=claim)
    await eventually_async(lambda: not tiered.count("restoring"))
    found = await served(tiered, range(10))
    await tiered.tiers.close()
    return len(found)


@pytest.mark.parametrize("has_label", [True, False], ids=["labelled", "of 0.7.0"])
async def test_drive_of_another_cluster_is_refused_unless_it_is_discarded(tmp_path, has_label):
    await filled(tmp_path, Claim(b"first"))
    if not has_label:
        (tmp_path / "a" / FILE).unlink()
    with pytest.raises(InvalidArgumentError, match="another"):
        await kept(tmp_path, "other", Claim(b"second", has_history=False))
    assert await kept(tmp_path, "state", Claim(b"first")) == 10
    assert await kept(tmp_path, "other", Claim(b"second", has_history=False, discards=True)) == 0


async def test_own_drive_needs_no_confirmation_after_a_lost_state_or_a_rebuild(tmp_path):
    await filled(tmp_path, Claim(b"first"))
    assert await kept(tmp_path, "new", Claim(b"first", has_history=False)) == 0
    await filled(tmp_path, Claim(b"first"))
    assert await kept(tmp_path, "state", Claim(b"rebuilt", has_history=False)) == 0


async def test_corrupt_drive_list_is_refused_and_empties_no_drive(tmp_path):
    await filled(tmp_path, Claim())
    (tmp_path / "state/cold_drives").write_bytes(b"")
    with pytest.raises(InvalidArgumentError, match="cold_drives is corrupt"):
        await kept(tmp_path, "state", Claim())
    (tmp_path / "state/cold_drives").unlink()
    assert await kept(tmp_path, "state", Claim()) == 10
