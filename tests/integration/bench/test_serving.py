"""`bench.serving`: its traffic, and a short run on real engines."""

import itertools
import json
import subprocess
import sys

import pytest

from bench.serving import models, traffic
from tests.engines.environments import ROOT


def test_each_turn_extends_the_last_and_many_change_engine():
    conversations = traffic.conversations(32, traffic.TURNS, "text")
    pairs = [pair for turns in conversations for pair in itertools.pairwise(turns)]
    for before, after in pairs:
        history = before.prompt + before.answer
        assert after.prompt[: len(history)] == history
    assert 0.3 < sum(before.engine != after.engine for before, after in pairs) / len(pairs) < 0.7
    assert traffic.CLIENTS > traffic.ENGINES * models.RUNNING_REQUESTS


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.alone
@pytest.mark.timeout(1_800)
def test_every_system_serves_the_hybrid_model():
    if not (ROOT / ".venv/engines/lmcache.stamp").exists():
        pytest.skip("needs the environments of `make test-engines`")
    command = ["-m", "bench.serving", "--models", "hybrid", "--conversations", "4", "--json"]
    tables = json.loads(subprocess.check_output([sys.executable, *command], cwd=ROOT))
    assert [row["system"] for row in tables["rows"]] == ["none", "offload", "lmcache", "kvorum"]
    assert [row["system"] for row in tables["zone_killed"]] == ["kvorum"]
    assert {row["failed"] for rows in tables.values() for row in rows} == {0}
    assert all(0 < row["delivered"] <= 1 for row in tables["rows"])
