"""The cold tier's benchmarks run and report their documented fields."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.release]

ROOT = Path(__file__).parents[2]


def rows_of(folder, *arguments):
    command = [sys.executable, "-m", "bench.disk", *arguments, "--folder", str(folder), "--json"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert list(folder.iterdir()) == []
    return json.loads(done.stdout)["rows"]


@pytest.mark.timeout(300)
def test_reads_come_from_the_named_tier(tmp_path):
    rows = rows_of(tmp_path, "reads", "--tokens=256", "--prompts=8", "--rounds=1")
    shares = {row["reader"]: row["from_files"] for row in rows}
    assert min(shares["disk"], shares["ram-disk"]) >= 0.5
    assert shares["arena"] == 0


def test_writes_report_a_rate(tmp_path):
    rows = rows_of(tmp_path, "writes", "--blocks=4", "--rounds=1")
    assert rows[0]["writer"] == "disk"
    assert rows[0].keys() == {"writer", "gb_per_s", "of_fio", "of_fio_queued"}


def test_restart_restores_every_block(tmp_path):
    [row] = rows_of(tmp_path, "restart", "--blocks=5000")
    assert (row["restored"], row["fetched_whole"]) == (5_000, 1.0)
