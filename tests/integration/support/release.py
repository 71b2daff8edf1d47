"""The source of release 0.1.0, for tests that run it beside this version."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

RELEASE = "e729f89"
REPOSITORY = Path(__file__).parents[3]
ROOTS = ("cli", "client", "consensus", "core", "node", "offload", "placement", "proto")


def extract_release(tmp_path):
    """Return the PYTHONPATH of the release, extracted from the repository's history."""
    archive = tmp_path / "release.tar"
    command = [shutil.which("git") or "git", "archive", f"--output={archive}", RELEASE, *ROOTS]
    if subprocess.run(command, cwd=REPOSITORY, capture_output=True, check=False).returncode:
        pytest.skip(f"commit {RELEASE} is not in this checkout")
    shutil.unpack_archive(archive, tmp_path / "release", filter="data")
    return os.pathsep.join(str(tmp_path / "release" / root) for root in ROOTS)
