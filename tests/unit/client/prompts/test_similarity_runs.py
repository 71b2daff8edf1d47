"""Which requests count toward a shared context."""

import numpy as np
import pytest

from kvorum.client.prompts.similarity import Observed, SimilarRun

SYSTEM = list(range(2_000))


def words(seed, count=20):
    return list(range(10_000 + 100 * seed, 10_000 + 100 * seed + count))


def runs(prompts):
    """Return the length and the prefix of the run after each prompt."""
    run, states = SimilarRun(0.85, uncounted_max=20, tokens_max=4_000), []
    for prompt in prompts:
        run.add(Observed(np.array(prompt, np.uint32), len(prompt)))
        states.append((run.length, run.prefix.size))
    return states


def conversation(seed, turns, turn_tokens=20, suffix=()):
    """`suffix` ends each prompt and is not kept in the history, like a template's `<think>`."""
    history = SYSTEM
    for turn in range(turns):
        history = history + words(1_000 * seed + turn, turn_tokens)
        yield [*history, *suffix]


@pytest.mark.parametrize("suffix", [(), (9_001, 9_002)])
@pytest.mark.parametrize("turn_tokens", [4, 100])
@pytest.mark.parametrize("repeats", [1, 3])
def test_one_conversation_never_reaches_ten(turn_tokens, suffix, repeats):
    turns = conversation(1, 60, turn_tokens, suffix)
    assert max(runs(turn for turn in turns for _ in range(repeats)))[0] < 10


def test_equal_requests_count_unless_they_may_differ_beyond_what_is_compared():
    assert runs([SYSTEM] * 10)[-1] == (10, len(SYSTEM))
    assert max(runs([SYSTEM * 2] * 30))[0] == 1


def test_edits_of_later_turns_do_not_count():
    edited = ([*turn, edit] for turn in conversation(1, 30) for edit in (9_001, 9_002))
    assert max(runs(edited))[0] < 10


def test_each_conversation_counts_for_the_system_prompt():
    turns = (turn for seed in range(10) for turn in conversation(seed, 3))
    assert runs(turns)[-1] == (10, len(SYSTEM))


def test_questions_may_start_alike():
    prompts = [SYSTEM + words(0)] + [SYSTEM + words(99, 8) + words(seed) for seed in range(1, 10)]
    assert runs(prompts)[-1] == (10, len(SYSTEM))


def test_one_odd_request_does_not_block_the_context_of_the_others():
    prompts = [[9_001, *SYSTEM]] + [SYSTEM + words(seed) for seed in range(40)]
    assert (10, len(SYSTEM)) in runs(prompts)
