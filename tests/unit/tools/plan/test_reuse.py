"""The traffic of a log: its curves against real engines and a block cache, and its notes."""

import json
from random import Random

import numpy as np
import pytest

from bench.plan import compare, write_log
from bench.prefix_tree import Trace, working_set
from bench.simulation import simulate
from kvorum.node.engine.eviction.lru import RadixLru
from kvorum.tools.errors import UsageError
from kvorum.tools.plan import policy_curve
from kvorum.tools.plan.reuse import traffic_of_log
from kvorum.tools.plan.simulation import Cache

BLOCK_TOKENS = 128


def conversations(count, system_prompts):
    """Return a trace in which a few conversations go on, amid long prompts that never return."""
    dice, parents, requests = Random(1), [-1] * system_prompts, []
    for number in range(count):
        now_ms, leaf, depth = 1_000 * number, dice.randrange(system_prompts), 1
        turns, blocks = (8, 2) if dice.random() < 0.15 else (1, 8)
        for _ in range(turns):
            for _ in range(blocks):
                parents.append(leaf)
                leaf, depth = len(parents) - 1, depth + 1
            requests.append((now_ms, leaf, depth * BLOCK_TOKENS))
            now_ms += int(dice.lognormvariate(10.3, 1))
    times, leaves, tokens = np.array(sorted(requests)).T
    return Trace("conversations", BLOCK_TOKENS, np.array(parents), leaves, times, tokens)


@pytest.fixture
def traffic_of(tmp_path):
    def read(log):
        path = tmp_path / "log.jsonl"
        if isinstance(log, Trace):
            write_log(log, path)
        else:
            path.write_text("\n".join(map(json.dumps, log)))
        return traffic_of_log(str(path), None, BLOCK_TOKENS)

    return read


@pytest.mark.parametrize(
    ("percents", "lru_error_min"),
    [pytest.param([5], 0.1, marks=pytest.mark.smoke), ([2, 10, 30], 0)],
)
@pytest.mark.slow
def test_the_plan_follows_the_real_engines_where_lru_does_not(traffic_of, percents, lru_error_min):
    trace = conversations(600, system_prompts=600)
    for row in compare(trace, traffic_of(trace), percents):
        assert row.planned == pytest.approx(row.replayed, abs=0.05)
        assert row.replayed - row.lru > lru_error_min


def test_with_lru_as_the_policy_both_curves_equal_a_cache(traffic_of, monkeypatch):
    monkeypatch.setattr(policy_curve, "POLICIES", {policy_curve.DEFAULT_EVICTION: RadixLru})
    dice = Random(2)
    parents = [dice.randrange(max(block - 9, -1), block) for block in range(200)]
    depths = []
    for parent in parents:
        depths.append(1 if parent < 0 else depths[parent] + 1)
    leaves = np.array([dice.randrange(200) for _ in range(150)])
    tokens = BLOCK_TOKENS * np.array(depths)[leaves]
    trace = Trace("tree", BLOCK_TOKENS, np.array(parents), leaves, np.arange(150), tokens)
    traffic = traffic_of(trace)
    for blocks in (30, 60, 120, 200):
        expected = simulate(trace, blocks, RadixLru()).token_hit_ratio
        for curve in (traffic.lru, traffic.kvorum):
            assert np.interp(blocks * BLOCK_TOKENS, *curve) == pytest.approx(expected, abs=0.002)


def test_a_long_log_is_sampled_within_the_limit(traffic_of, monkeypatch):
    trace, replayed, request = conversations(800, system_prompts=1), set(), Cache.request
    size = working_set(trace) // 40
    expected = simulate(trace, size, policy_curve.POLICIES[policy_curve.DEFAULT_EVICTION]())
    monkeypatch.setattr(policy_curve, "STEPS_MAX", 8_000)
    monkeypatch.setattr(Cache, "request", lambda *args: replayed.add(args[1:]) or request(*args))
    found = np.interp(size * BLOCK_TOKENS, *traffic_of(trace).kvorum)
    assert 500 < len(replayed) <= 1_000 < len(trace)
    assert found == pytest.approx(expected.token_hit_ratio, abs=0.05)


@pytest.mark.parametrize(
    ("prompts", "reuse"),
    [
        ([[1]], 0),
        ([[1] * 128, [2] * 128], 0),
        ([[1] * 128] * 2, 0.5),
        ([[1] * 256, [2]] * 2, 0.498),
    ],
)
def test_curves_ascend_from_zero_to_the_reuse(traffic_of, prompts, reuse):
    traffic = traffic_of({"prompt": one} for one in prompts)
    assert (traffic.reuse, traffic.requests_per_s) == (pytest.approx(reuse, abs=1e-3), None)
    for tokens, hit_ratios in (traffic.lru, traffic.kvorum):
        assert (tokens[0], hit_ratios[0], hit_ratios[-1]) == (0, 0, traffic.reuse)
        assert (np.diff(tokens) > 0).all()
        assert (np.diff(hit_ratios) >= 0).all()


def test_notes_name_shortened_prompts_and_several_models(traffic_of):
    log = [{"model": "a", "prompt": "Hi"}, {"model": "b", "prompt": "redacted-by-litellm"}]
    notes = " ".join(traffic_of(log).notes)
    assert "turn_off_message_logging" in notes
    assert "2 models" in notes
    with pytest.raises(UsageError, match="no text of a prompt"):
        traffic_of(log[1:])


def test_a_directory_of_sessions_is_one_traffic(tmp_path):
    requests = [{"t": t, "in": BLOCK_TOKENS, "hash_ids": [1]} for t in (0, 3)]
    for name in ("a.json", "b.json"):
        (tmp_path / name).write_text(json.dumps({"block_size": BLOCK_TOKENS, "requests": requests}))
    traffic = traffic_of_log(str(tmp_path), None, BLOCK_TOKENS)
    assert (traffic.reuse, traffic.requests_per_s) == (0.5, None)
