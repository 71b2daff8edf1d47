"""A node's private disk can be filled and freed without losing its files."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from kvorum.tools.chaos.faults.disk_full import SmallDisk, missing

MIB = 1 << 20
WRITE = 'printf "$1" >> "$0/file" && cat "$0/file"'


def write(disk: SmallDisk, text: str) -> tuple[int, str]:
    """Append to a file as a node on that disk would; return the exit status and the content."""
    command = [*disk.prefix, "sh", "-c", WRITE, str(disk.directory), text]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    return done.returncode, done.stdout


@pytest.mark.skipif(bool(why := missing()), reason=why or "nothing is missing")
def test_a_disk_is_full_until_it_is_freed(tmp_path: Path) -> None:
    with SmallDisk(tmp_path / "disk", 2 * MIB) as disk:
        assert write(disk, "one") == (0, "one")
        disk.fill()
        status, _ = write(disk, "x" * 8_192)
        assert status != 0
        disk.free()
        status, text = write(disk, "")
        assert (status, text[:3]) == (0, "one")
    assert list((tmp_path / "disk").iterdir()) == []  # the disk is invisible outside
