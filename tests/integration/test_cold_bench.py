"""The cold-tier benchmark runs and reports its documented fields."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def test_cold_bench_prints_one_row_of_rates(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "bench.cold", "--folder", str(tmp_path), "--gib", "0.01"]
    command += ["--block-kib", "64", "--json"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    [row] = json.loads(done.stdout)["rows"]
    assert row["blocks"] == 163
    assert min(row["write_gb_s"], row["read_gb_s"], row["start_s_per_10_gib"]) > 0
    assert list(tmp_path.iterdir()) == []
