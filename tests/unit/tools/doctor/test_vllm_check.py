"""The distance between two lists of logprobs, and the rates that are reported."""

import math

import pytest

from kvorum.tools.doctor.vllm_check import Timing, distance, rates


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
