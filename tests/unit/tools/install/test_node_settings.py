"""The sizes follow from the machine, and stay once they are stored."""

import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvorum.core.config.setting_scopes import locality_warnings, role_warnings
from kvorum.node.tiers.cold.segments import space
from kvorum.system.memory.free_memory import FreeMemory
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.install import node_settings, systemd
from kvorum.tools.install.node_settings import HOST, MEMBER, MachineSettings, Resources

GIB = 1 << 30


@pytest.fixture
def size(tmp_path, monkeypatch):
    def sized(total_gib, available_gib, wanted=None, *, has_host=True):
        memory = FreeMemory("machine", total_gib * GIB, available_gib * GIB, 0)
        monkeypatch.setattr(node_settings, "free_memory", lambda: [memory])
        settings = MachineSettings.read(tmp_path)
        node_settings.add_single_host(settings, tmp_path, 7411, 7421)
        if not has_host:
            del settings.values[HOST]
        settings.size(wanted or Resources(), has_hosts=True)
        for path, text in settings.changed_files().items():
            path.write_text(text)
        return settings

    return sized


@pytest.mark.parametrize(
    ("total", "available", "host", "member"),
    [(4096, 4000, 1024, 6), (1024, 1000, 512, 6), (1024, 64, 48, 3), (4, 3, 1, 0.25)],
)
def test_default_arenas(size, total, available, host, member):
    settings = size(total, available)
    assert (settings.config(HOST).memory, settings.config(MEMBER).memory) == (
        host * GIB,
        member * GIB,
    )
    for role, scope in ((HOST, "host"), (MEMBER, "member")):
        config = settings.config(role)
        assert [*role_warnings(config, scope), *locality_warnings(config, "host", scope)] == []


def test_a_member_of_10_gib_holds_the_pins_that_the_guide_names(size):
    assert size(10, 9.5, has_host=False).config(MEMBER).pinned_max == 4.5 * GIB


def test_only_the_growth_of_a_running_node_must_be_available(size):
    size(64, 60)
    assert size(64, 2).changed_files() == {}
    assert size(64, 2, Resources(33 * GIB)).config(HOST).memory == 33 * GIB
    with pytest.raises(UsageError, match=r"7\.0 GiB more, but only 2\.0 GiB"):
        size(64, 2, Resources(40 * GIB))


def test_a_drive_that_is_not_mounted_is_refused(size, tmp_path, monkeypatch):
    (tmp_path / "nvme").mkdir()
    (tmp_path / "fstab").write_text(f"/dev/nvme0n1 {tmp_path}/nvme xfs nofail 0 0\n")
    monkeypatch.setattr(space, "FSTAB", tmp_path / "fstab")
    with pytest.raises(FileError, match="is not mounted"):
        size(64, 60, Resources.parse(None, [f"{tmp_path}/nvme"], None))


@pytest.fixture
def drives(tmp_path, monkeypatch):
    """Return flags for some empty drives of 1,000 GiB each."""

    def file_system(path):
        return SimpleNamespace(device=str(path), lacks_mount=False)

    usage = SimpleNamespace(total=1000 * GIB, free=1000 * GIB)
    monkeypatch.setattr("kvorum.tools.install.drives.file_system", file_system)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    for name in "ab":
        (tmp_path / name).mkdir()
    return lambda names, disk=None: Resources.parse(None, [f"{tmp_path}/{x}" for x in names], disk)


def test_the_default_disk_size_follows_the_drives(size, drives):
    for names, gib in (("a", 900), ("ab", 1800), ("b", 900)):
        assert size(64, 60, drives(names)).config(HOST).cold_max == gib * GIB


def test_a_chosen_disk_size_stays_when_the_drives_change(size, drives):
    size(64, 60, drives("ab", 10 * GIB))
    assert size(64, 60, drives("a")).config(HOST).cold_max == 10 * GIB


def test_a_disk_size_beyond_the_drives_gives_a_warning(size, drives):
    assert size(64, 60, drives("a")).warnings == []
    (warning,) = size(64, 60, drives("a", 2048 * GIB)).warnings
    assert "room for only 1000.0 GiB" in warning.replace(",", "")


def test_a_missing_drive_is_not_announced_as_usable(size, drives, tmp_path):
    size(64, 60, drives("ab"))
    (tmp_path / "b").rmdir()
    assert size(64, 60).describe().endswith("on 2 drives (1 missing)")


def test_ordinary_spellings_name_one_drive():
    wanted = Resources.parse(None, ["/mnt/a/, /mnt/a/kvorum", "/mnt/b/../a"], None)
    assert wanted.directories == (Path("/mnt/a/kvorum"),)


@pytest.mark.skipif(not shutil.which("systemd-escape"), reason="needs systemd-escape")
def test_a_unit_waits_for_the_mount_of_a_drive_with_any_name(size, tmp_path):
    drive = tmp_path / ".local-ssd 1%é"
    drive.mkdir()
    config = size(64, 60, Resources.parse(None, [str(drive)], None)).config(HOST)
    mount = subprocess.check_output(["systemd-escape", "-p", "--suffix=mount", drive], text=True)
    lines = systemd.render_unit(HOST, config, []).splitlines()
    assert [line.split("=")[0] for line in lines if mount.strip() in line] == ["Wants", "After"]


def test_admitted_users_stay_until_a_flag_replaces_them(tmp_path):
    def start(users, default):
        settings = MachineSettings.read(tmp_path)
        node_settings.add_single_host(settings, tmp_path, 7411, 7421)
        settings.admit(users, default)
        for path, text in settings.changed_files().items():
            path.write_text(text)
        return {settings.config(role).allow_users for role in settings.values}

    assert start(None, "") == {""}
    assert start(None, "ann") == {"ann"}
    assert start("bob,@ml", "ann") == start(None, "ann") == {"bob,@ml"}
    assert start("", "ann") == start(None, "ann") == {""}
