"""The benchmark programs run to their end with small inputs."""

import importlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
MODULES = sorted(path.stem for path in ROOT.glob("bench/*.py"))


@pytest.mark.slow
@pytest.mark.parametrize("module", MODULES)
def test_module_imports(module):
    pytest.importorskip("transformers")
    assert importlib.import_module(f"bench.{module}").__doc__


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "analyze --requests 100",
        "autoscaler 8",
        "cold --gib 0.02 --folder {folder}",
        "comparison --blocks 20000",
        "index --keys 2000",
        "lookups --shards 1 --count 5",
        "machines --manifests 2000",
        "manifests --blocks 11000 --folder {folder}",
        "memory --memory 64MiB --times 2",
    ],
)
def test_program_prints_a_result(command, tmp_path):
    module, *flags = (word.format(folder=tmp_path) for word in command.split())
    done = subprocess.run(
        [sys.executable, "-m", f"bench.{module}", *flags],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert any(character.isdigit() for character in done.stdout)


@pytest.mark.slow
def test_semantic_lookups_have_the_outcomes_that_they_are_reported_as():
    command = [sys.executable, "-m", "bench.semantic", "lookup", "--entries", "300", "--json"]
    printed = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    _, *rows = json.loads(printed)
    assert {row["lookup"]: row["correct"] for row in rows} == {"hit": 1, "hint": 1, "miss": 1}
