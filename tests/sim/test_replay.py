"""One seed is one run, in whatever interpreter: hash seeds and addresses must not matter."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PROGRAM = """
import json, sys
from tests.sim.engines import Choice, simulate
report = simulate(int(sys.argv[1]), Choice(is_stock=sys.argv[2] == "stock"))
print(json.dumps([report.digest, report.acked, report.reads, report.events, report.trace]))
"""


def run_elsewhere(seed: int, engine: str, hash_seed: str) -> object:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(seed), engine],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        check=True,
        timeout=60,
    )
    return json.loads(done.stdout)


@pytest.mark.parametrize("engine", ["stock", "embedded"])
def test_interpreters_agree_on_a_run(engine: str) -> None:
    assert run_elsewhere(5, engine, "1") == run_elsewhere(5, engine, "2")
