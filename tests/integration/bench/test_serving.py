"""`bench.serving`: its traffic, and a short run on real engines."""

import itertools
import json
import subprocess
import sys

import pytest

from bench.serving import models, traffic
from bench.serving.report import FIGURES, summarize
from bench.serving.systems import SYSTEMS
from tests.engines.environments import ROOT


def test_each_turn_extends_the_last_and_many_change_engine():
    conversations = traffic.conversations(32, traffic.TURNS, "text")
    pairs = [pair for turns in conversations for pair in itertools.pairwise(turns)]
    for before, after in pairs:
        history = before.prompt + before.answer
        assert after.prompt[: len(history)] == history
    assert 0.3 < sum(before.engine != after.engine for before, after in pairs) / len(pairs) < 0.7
    assert traffic.CLIENTS > traffic.ENGINES * models.RUNNING_REQUESTS


def test_rounds_give_medians_but_keep_every_failure():
    names = ("requests_per_s", "delivered", "failed")
    empty = dict.fromkeys(FIGURES)
    rounds = [(9.0, 1.0, 0), (4.0, 0.5, 2), (5.0, 1.0, 1)]
    rows = [empty | dict(zip(names, figures, strict=True)) for figures in rounds]
    summary = summarize([empty | {"error": "did not start"}, *rows])
    assert [summary[name] for name in names] == [5.0, 0.5, 3]
    assert (summary["error"], summary["cache_cpu_s"]) == ("did not start", None)


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.alone
@pytest.mark.timeout(1_800)
def test_every_system_serves_the_hybrid_model():
    if not (ROOT / ".venv/engines/lmcache.stamp").exists():
        pytest.skip("needs the environments of `make test-engines`")
    command = ["-m", "bench.serving", "--models", "hybrid", "--conversations", "4", "--json"]
    tables = json.loads(subprocess.check_output([sys.executable, *command], cwd=ROOT))
    assert [row["system"] for row in tables["rows"]] == list(SYSTEMS)
    assert [row["system"] for row in tables["zone_killed"]] == ["kvorum", "kvorum-disk"]
    assert [row["system"] for row in tables["rolling_restart"]] == ["kvorum-disk"]
    assert {row["failed"] for rows in tables.values() for row in rows} == {0}
    assert all(0 < row["delivered"] <= 1 for row in tables["rows"])
    assert all(row["engine_cpu_s"] > 0 for row in tables["rows"])
    assert [row["cache_cpu_s"] > 0 for row in tables["rows"]] == [False, False, True, True, True]
