"""An engine's files in shared memory end with it, and those of a live engine stay."""

import subprocess
import sys

import pytest

from kvorum.client.engines.shared.shared_files import SharedFiles

ENGINE = """
import sys
from pathlib import Path
from kvorum.client.engines.shared.shared_files import SharedFiles

files = SharedFiles(Path(sys.argv[1], "cache[0]"))
files.path.touch()
files.path.with_suffix(".1").touch()
print(flush=True)
sys.exit(sys.stdin.read() or 1)
"""


def names(directory):
    return sorted(file.name for file in directory.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
def test_the_files_of_a_dead_process_are_removed(tmp_path, is_killed):
    (tmp_path / "unrelated").touch()
    command = [sys.executable, "-c", ENGINE, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as engine:
        engine.stdout.readline()
        SharedFiles(tmp_path / "neighbour").close()
        assert names(tmp_path)[:2] == ["cache[0]", "cache[0].1"]
        if is_killed:
            engine.kill()
    if is_killed:
        SharedFiles(tmp_path / "next").close()
    assert names(tmp_path) == ["unrelated"]


def test_a_directory_stays_until_its_last_rank_ends(tmp_path):
    first, second = (SharedFiles(tmp_path / "windows") for _ in range(2))
    (first.path / "window").mkdir(parents=True)
    first.close()
    assert first.path.exists()
    second.close()
    assert names(tmp_path) == []
