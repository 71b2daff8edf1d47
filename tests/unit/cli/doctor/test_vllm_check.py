"""The distance between two lists of logprobs."""

import math

import pytest

from kvorum.cli.doctor.vllm_check import distance


def test_a_swap_at_the_end_of_the_list_is_no_difference():
    assert distance({"a": -1.0, "b": -3.0}, {"a": -1.0, "c": -3.0}) == 0


def test_a_missing_token_counts_as_the_last():
    assert distance({"a": -1.0, "b": -4.0}, {"c": -1.0, "b": -4.0}) == pytest.approx(6**0.5)


@pytest.mark.parametrize("broken", [{}, {"a": math.nan}, {"a": None}])
def test_missing_or_invalid_logprobs_exceed_any_tolerance(broken):
    assert distance(broken, {"a": -1.0}) == math.inf
