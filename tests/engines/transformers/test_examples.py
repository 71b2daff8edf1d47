"""Goal: the examples work as documented when a new user runs them.

Method: run each in its own process against a running node.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.tools.demo import model as demo_model
from kvorum.tools.local.cluster import LocalCluster

pytestmark = [pytest.mark.engine, pytest.mark.slow, pytest.mark.timeout(300)]

EXAMPLES = Path(__file__).parents[3] / "examples"


def run(example: str, cluster: LocalCluster, *flags: str) -> str:
    """Return what the example printed."""
    ended = subprocess.run(
        [
            *(sys.executable, "-W", "error", str(EXAMPLES / example)),
            *("--endpoints", ",".join(cluster.endpoints), *flags),
        ],
        env={**os.environ, "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.smoke
def test_raw_numpy_example_round_trips_kv(cluster: LocalCluster) -> None:
    lines = run("raw_numpy.py", cluster).splitlines()
    assert lines[0] == "stored 4 blocks, acknowledged by zones a"
    assert lines[1].startswith("found 192 of 300 tokens")
    assert lines[-1] == "every byte is what was stored"


@pytest.mark.release
def test_transformers_example_hits_and_repeats_its_answers(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    pytest.importorskip("torch")
    pytest.importorskip("transformers")
    for part in demo_model.load(demo_model.TINY):
        part.save_pretrained(tmp_path)
    flags = ("--model", str(tmp_path), "--patience", "5")
    first = run("transformers_cached_generator.py", cluster, *flags).splitlines()
    second = run("transformers_cached_generator.py", cluster, *flags).splitlines()
    assert first[0].startswith("0 of ")
    shared = first[1].split()[0]
    assert int(shared) % 64 == 0 < int(shared)
    assert [line.split()[0] for line in second] == [shared, shared]
    assert [line.split(":", 1)[1] for line in first] == [line.split(":", 1)[1] for line in second]


@pytest.mark.parametrize(
    ("example", "pinned"), [("customer_service.py", 1_664), ("compliance_review.py", 1_024)]
)
@pytest.mark.release
def test_prompt_layer_examples_hit_on_their_own_cluster(example: str, pinned: int) -> None:
    pytest.importorskip("transformers")
    command = [sys.executable, str(EXAMPLES / example), "--requests", "2", "--json"]
    result = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    assert (result["pinned_tokens"], result["identical_answers"]) == (pinned, 2)
    assert 0.9 < result["hit_ratio"] < 1
    assert result["latency_ratio"] > 0
