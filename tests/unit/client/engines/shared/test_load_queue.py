"""Bursts of 32k-token hits of an 8B model, in virtual time. Each takes 2 s to compute."""

import pytest

from kvorum.client.engines.shared.load_queue import LEAD_S_MAX, LoadQueue

TOKENS, SIZE_BYTES, COMPUTE_S = 32_768, 4 << 30, 2.0


def new_queue(*, uses_break_even=True):
    queue = LoadQueue(1.0, uses_break_even=uses_break_even)
    queue.observe_compute(TOKENS, COMPUTE_S)
    return queue


def burst(queue, load_s, step_s=0.05, step_tokens=0):
    """Run 40 loads in turn, and return when each waiting one was given up."""
    waiting, given_up, now_s, ends_s = list(range(40)), [], 0.0, load_s
    for key in waiting:
        queue.add(key, TOKENS, SIZE_BYTES, now_s)
    while waiting:
        now_s += step_s
        while waiting and now_s >= ends_s:
            queue.remove(waiting.pop(0), 1.0)
            ends_s += load_s
        for key in set(queue.step(now_s, step_tokens)) - set(waiting[:1]):
            waiting.remove(key)
            queue.remove(key, 0.0)
            given_up.append(now_s)
    return given_up


@pytest.mark.parametrize("load_s", [0.1, 1.9])
def test_a_queue_that_is_faster_than_computing_keeps_all_loads(load_s):
    assert burst(new_queue(), load_s) == []


def test_long_steps_do_not_make_loads_look_slow():
    assert burst(new_queue(), 0.5, step_s=10.0) == []


def test_on_a_slow_link_all_waiting_loads_are_given_up_early():
    given_up = burst(new_queue(), 30.0)
    assert given_up == pytest.approx([1.0 + COMPUTE_S] * 39, abs=0.5)


def test_fast_loads_make_up_for_a_stall_of_limited_length():
    queue = new_queue()
    for key in range(100):
        limit_s = queue.add(key, TOKENS, 1 << 20, 0.0)
        queue.remove(key, 1.0)
    assert limit_s == 4 * COMPUTE_S + LEAD_S_MAX
    assert burst(queue, 30.0) == pytest.approx([LEAD_S_MAX + 1.0 + COMPUTE_S] * 39, abs=0.5)


def test_an_engine_that_is_busy_with_other_prompts_keeps_somewhat_slow_loads():
    assert burst(new_queue(), 2.1)
    assert burst(new_queue(), 2.1, step_tokens=400) == []


def test_a_load_of_small_kv_may_run_longer_than_its_prefill():
    assert new_queue().add("small", TOKENS, 1 << 20, 0.0) == 4 * COMPUTE_S


def test_without_break_even_only_the_limits_apply():
    assert burst(new_queue(uses_break_even=False), 30.0, step_s=1.0) == []
    assert len(burst(new_queue(uses_break_even=False), 2_000.0, step_s=1.0)) == 39


def test_new_hits_avoid_a_slow_queue_until_it_has_recovered():
    queue = new_queue()
    burst(queue, 30.0)
    assert not queue.is_too_slow_for(TOKENS), "one load at a time still runs"
    queue.add("next", TOKENS, SIZE_BYTES, 30.0)
    assert queue.is_too_slow_for(TOKENS)
    queue.remove("next", 1.0)
    queue.add("after a fast one", TOKENS, SIZE_BYTES, 30.1)
    assert not queue.is_too_slow_for(TOKENS)
