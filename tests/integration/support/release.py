"""The releases, and the source of the last one for tests that run it beside this version."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

RELEASES = {
    "0.1.0": "e729f89",
    "0.2.0": "ed3f8ebd",
    "0.3.0": "c9ca88ff",
    "0.4.0": "c27c7a93",
    "0.5.0": "5d787db6",
    "0.6.0": "8e6b515d",
    "0.7.0": "2a2bacb7",
    "0.8.0": "df190c1d",
}
"""The commit of each release, oldest first."""
NEWEST = list(RELEASES)[-1]
REPOSITORY = Path(__file__).parents[3]


def extract_release(tmp_path, release=NEWEST):
    """Extract a release into `tmp_path / "release"` and return its PYTHONPATH.

    Skips the test only in a shallow clone or a source archive, which have no history.
    """
    archive, commit = tmp_path / "release.tar", RELEASES[release]
    command = [shutil.which("git") or "git", "archive", f"--output={archive}", commit]
    result = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    git = REPOSITORY / ".git"
    if result.returncode and (not git.exists() or (git / "shallow").exists()):
        pytest.skip(f"release {release} (commit {commit}) needs a clone with full history")
    assert result.returncode == 0, f"cannot extract release {release}: {result.stderr}"
    shutil.unpack_archive(archive, tmp_path / "release", filter="data")
    if (build := tmp_path / "release/native/build.py").exists():  # as `pip install` does
        subprocess.run([sys.executable, build], check=os.environ.get("KVORUM_NATIVE") == "required")
    return os.pathsep.join(str(path.parent) for path in sorted(tmp_path.glob("release/*/kvorum")))
