"""A loop drive really loses data and hangs, and leaves nothing behind."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.tools.chaos.faults import drives
from kvorum.tools.chaos.runner import check_machine
from kvorum.tools.chaos.scenarios import SCENARIOS
from kvorum.tools.errors import UnsupportedError
from tests.integration.support.settling import eventually

needs_drives = pytest.mark.skipif(bool(drives.missing()), reason=drives.missing())
SIZE_BYTES = 32 << 20
KILLED = f"""
import os, pathlib, subprocess, sys
from kvorum.tools.chaos.faults.drives import LoopDrive
with LoopDrive(pathlib.Path(sys.argv[1]), {SIZE_BYTES}) as drive:
    drive.hang()
    script = 'echo x >"$0" && sync "$0"; echo resumed'
    try:
        subprocess.Popen([*drive.prefix, "sh", "-c", script, drive.directory / "file"]).wait(1)
    except subprocess.TimeoutExpired:
        print("hung", flush=True)
    os.kill(os.getpid(), 9)
"""


def wait_detached(directory):
    """The backing's device is released last."""
    eventually(
        lambda: [path.read_text() for path in Path("/sys/block").glob("loop*/loop/backing_file")],
        "no loop device",
        holds=lambda images: not any(directory.name in image for image in images),
        tolerate=OSError,
    )


@pytest.mark.parametrize("name", ["power-loss", "hung-drive"])
def test_the_scenarios_say_that_they_need_root(monkeypatch, name):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(UnsupportedError, match="needs root"):
        check_machine(SCENARIOS[name])


@needs_drives
@pytest.mark.slow
def test_a_power_cut_keeps_only_synced_data(tmp_path):
    with drives.LoopDrive(tmp_path / "home", SIZE_BYTES) as drive:

        def run(script):
            command = [*drive.prefix, "sh", "-c", f'cd "$0" && {script}', drive.directory]
            return subprocess.check_output(command)

        run("echo kept >a.txt && sync a.txt . && echo lost >b.txt")
        assert not any(drive.directory.iterdir())
        assert drive.cut_power()
        assert run("cat *.txt") == b"kept\n"
    assert not any(tmp_path.iterdir())
    wait_detached(tmp_path)


@needs_drives
@pytest.mark.slow
def test_a_hung_drive_is_thawed_and_unmounted_after_a_kill(tmp_path):
    command = [sys.executable, "-c", KILLED, tmp_path / "home"]
    done = subprocess.run(command, capture_output=True, timeout=60, check=False)
    assert done.stdout.split() == [b"hung", b"resumed"], done.stderr
    wait_detached(tmp_path)
