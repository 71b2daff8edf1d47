"""The distance between two lists of logprobs, and the rates that are reported."""

import math
from types import SimpleNamespace

import pytest

from kvorum.tools.doctor.vllm_check import Timing, distance, log_finding, rates
from kvorum.tools.doctor.vllm_engine import Ranks


def test_a_swap_at_the_end_of_the_list_is_no_difference():
    assert distance({"a": -1.0, "b": -3.0}, {"a": -1.0, "c": -3.0}) == 0


def test_a_missing_token_counts_as_the_last():
    assert distance({"a": -1.0, "b": -4.0}, {"c": -1.0, "b": -4.0}) == pytest.approx(6**0.5)


@pytest.mark.parametrize("broken", [{}, {"a": math.nan}, {"a": None}])
def test_missing_or_invalid_logprobs_exceed_any_tolerance(broken):
    assert distance(broken, {"a": -1.0}) == math.inf


def test_small_hits_give_no_transfer_rate():
    found, figures = rates(Timing(1000, (32 << 20) - 1, 0.5, 2.0), 1e9, 2)
    assert found.status == "warn"
    assert "B/s" not in found.detail
    assert "--max-model-len" in found.remedy
    assert figures["load_bytes_per_s"] is figures["save_bytes_per_s"] is None
    assert figures["plan_flags"].split()[::2] == ["--gpus", "--prompt-tokens", "--prefill-rate"]


@pytest.mark.parametrize("save_rate", [1e9, None])
def test_large_hits_give_the_rates_that_were_measured(save_rate):
    found, figures = rates(Timing(1000, 32 << 20, 0.5, 2.0), save_rate, 2)
    assert found.status == "ok"
    assert (figures["load_bytes_per_s"], figures["save_bytes_per_s"]) == (64 << 20, save_rate)
    assert "--link-rate" in figures["plan_flags"]
    assert ("--node-rate" in figures["plan_flags"]) == bool(save_rate)


@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("Kvorum loads hits in place: node=host-0 registered_bytes=1024 seconds=0.1", "ok"),
        ("Kvorum loads hits through a buffer: CUDA error 801", "warn"),
        ("every request bypasses Kvorum: the self-test failed", "fail"),
        ("request bypasses Kvorum: it has embeddings", "warn"),
    ],
)
def test_the_log_says_how_hits_are_loaded(line, status):
    log = "".join(f"(Worker_TP{rank} pid=7) INFO [worker.py:1] {line}\n" for rank in range(2))
    (found,) = map(log_finding, Ranks.log_lines(SimpleNamespace(log=log)))
    assert (found.status, found.detail) == (status, line)


def test_an_engines_orderly_release_of_the_arena_is_no_finding():
    log = "(EngineCore pid=7) INFO Kvorum unregistered an arena: node=host-0 seconds=0.1\n"
    assert Ranks.log_lines(SimpleNamespace(log=log)) == []
