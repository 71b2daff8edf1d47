"""The benchmark programs run to their end with small inputs."""

import importlib
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
MODULES = sorted(path.stem for path in ROOT.glob("bench/*.py"))


@pytest.mark.parametrize("module", MODULES)
def test_module_imports_without_running_its_benchmark(module, capfd):
    pytest.importorskip("transformers")
    capfd.readouterr()
    importlib.import_module(f"bench.{module}")
    assert capfd.readouterr().out == ""


POSITIVE = r"(?=[\d,.]*[1-9])[\d,.]+"
IDLE_USAGE = rf"[\d.]+ %, {POSITIVE} wake-ups/s"
RESULTS = {
    "idle --namespaces 3 --seconds 2 --rounds 1": [
        f"kvorum 3 namespaces: member {IDLE_USAGE}; host node {IDLE_USAGE}"
    ],
    "lookups --shards 1 --count 10": [
        rf"{tokens} tokens {case} p50 {POSITIVE} ms p99 {POSITIVE} ms .*'whole': [1-9].*"
        for tokens in (1_024, 8_192, 32_768, 131_072)
        for case in ("repeated", "grown", "new")
    ],
    "manifests --blocks 11000 --folder {folder}": ["blocks 10,752.00", f"restart_s {POSITIVE}"],
    "memory --memory 64MiB --times 2": [
        rf"wrote 1\d\d\.\d MiB in {POSITIVE} blocks into an arena of 64.0 MiB, 0 refused",
        "resident memory: .*: OK",
    ],
    "operations --rounds 1 --seconds 0.01 --size 3x5000 --tier eventual": [
        rf"\| eventual \| {operation} \| 3 x 5,000 \|( {POSITIVE} ms, {POSITIVE}x \|){{5}}"
        for operation in ("store", "lookup", "fetch")
    ],
}
"""For each command, patterns of lines which show that it did its work."""


@pytest.mark.parametrize("command", RESULTS)
@pytest.mark.release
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
    lines = [" ".join(line.split()) for line in done.stdout.splitlines()]
    for pattern in RESULTS[command]:
        assert any(re.fullmatch(pattern, line) for line in lines), f"{pattern}\n{done.stdout}"


@pytest.mark.release
def test_semantic_lookups_have_the_outcomes_that_they_are_reported_as():
    command = [sys.executable, "-m", "bench.semantic", "lookup", "--entries", "300", "--json"]
    printed = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    _, *rows = json.loads(printed)
    assert {row["lookup"]: row["correct"] for row in rows} == {"hit": 1, "hint": 1, "miss": 1}
