"""The directory of a killed cluster is removed with its secrets; that of a live one is kept."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from kvorum.node.tiers.cold.segments.io import LOCK_FILE
from kvorum.tools.local.scratch_directory import ScratchDirectory, sweep

MAKE_AND_WAIT = """
import sys
from kvorum.tools.local.scratch_directory import ScratchDirectory
print(ScratchDirectory().path, flush=True)
sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)
    return tmp_path


def test_sweep_removes_the_directory_of_a_killed_cluster() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", MAKE_AND_WAIT],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        path = Path(process.stdout.readline().strip())
        assert path.is_absolute(), "the child printed no directory"
        (path / "cluster.toml").write_text("secret")
        assert sweep() == [], "it lives"
        assert path.is_dir()
        process.kill()
        process.wait()
    assert sweep() == [path]
    assert not path.exists()
    assert sweep() == []


def test_scratch_directory_is_private_and_kept_until_removed() -> None:
    scratch = ScratchDirectory()
    assert scratch.path.stat().st_mode & 0o777 == 0o700
    assert sweep() == [], "it is in use by this process"
    scratch.remove()
    assert not scratch.path.exists()


def test_sweep_keeps_a_cold_tier_and_a_copy_of_a_scratch_directory(temporary: Path) -> None:
    (temporary / "kvorum-cold").mkdir()
    (temporary / "kvorum-cold" / LOCK_FILE).touch()
    scratch = ScratchDirectory()
    shutil.copytree(scratch.path, temporary / "kvorum-saved")
    scratch.remove()
    assert sweep() == []


def test_sweep_ignores_unrelated_directories(temporary: Path) -> None:
    """Directories without a lock, of another name, and links to elsewhere."""
    (temporary / "kvorum-other").mkdir()
    (temporary / "elsewhere").mkdir()
    (temporary / "elsewhere" / "kvorum-link.scratch-lock").touch()
    (temporary / "elsewhere" / "lock").touch()
    (temporary / "kvorum-link").symlink_to(temporary / "elsewhere")
    (temporary / "kvorum-linked-lock").mkdir()
    link = temporary / "kvorum-linked-lock" / "kvorum-linked-lock.scratch-lock"
    link.symlink_to(temporary / "elsewhere" / "lock")
    assert sweep() == []
    assert (temporary / "elsewhere" / "lock").exists()
    assert (temporary / "kvorum-other").is_dir()
    assert (temporary / "kvorum-linked-lock").is_dir()
