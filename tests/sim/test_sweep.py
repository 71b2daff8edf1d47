"""The simulator's command line: its output and exit status."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.engines import Choice
from tests.sim.oracle import Violation
from tests.sim.run import Report
from tests.sim.sweep import Totals, described, total

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def command(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.sim", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    )


def test_passing_run_prints_json_and_exits_with_zero() -> None:
    done = command("--seeds", "9:10", "--jobs", "1", "--json")
    found = json.loads(done.stdout)
    assert done.returncode == 0, done.stderr
    assert found["violations"] == []
    assert found["seeds"] == 1
    assert min(found["acked"], found["reads"], found["elections"]) > 0


def test_violating_run_prints_its_seed_and_last_events() -> None:
    done = command("--seeds", "9", "--ablate", "h6-no-pre-vote", "--jobs", "1")
    assert done.returncode == 1, done.stderr
    assert "seed 9" in done.stdout
    assert "needless-election" in done.stdout
    assert "VIOLATION" in done.stdout


def test_violations_are_listed_once_for_each_kind() -> None:
    totals = Totals()
    for kinds in (("stuck", "stuck", "divergence"), ()):
        violations = [Violation(kind, 1.0, f"{kind} {n}") for n, kind in enumerate(kinds)]
        totals.add(Report(7, elections=2, acked=10, reads=5, violations=violations))
    found = totals.as_json()
    assert [(v["seed"], v["kind"], v["text"]) for v in found["violations"]] == [
        (7, "divergence", "divergence 2"),
        (7, "stuck", "stuck 0"),
    ]
    assert (found["seeds"], found["elections"], found["acked"], found["reads"]) == (2, 4, 20, 10)
    assert "7" in described(totals.failed[0])


def test_parallel_sweep_matches_a_single_process() -> None:
    seeds = [9, 19, 29]
    alone, together = total(seeds, Choice(), jobs=1), total(seeds, Choice(), jobs=2)
    assert (alone.acked, alone.faults) == (together.acked, together.faults)
