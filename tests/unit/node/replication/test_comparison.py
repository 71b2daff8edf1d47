"""What is asked of another node is no more than what may differ, and enough to find it."""

from __future__ import annotations

import random

import pytest

from kvorum.core import limits
from kvorum.node.engine.events import BUCKETS, COMPARED_MAX, NamespaceDigest
from kvorum.node.replication.comparison import plan_sketches

SLOTS = range(limits.SLOTS)


def contents(numbers: dict[int, int], blocks: int = 0) -> NamespaceDigest:
    """Sums of blocks given as slot by number."""
    sums = [0] * BUCKETS
    for number, slot in numbers.items():
        sums[slot % BUCKETS] += number
    return NamespaceDigest(tuple(sums), blocks or len(numbers), has_room=True)


def test_nothing_is_asked_about_equal_nodes() -> None:
    same = contents({7: 1, 8: 2})
    assert list(plan_sketches(same, same, SLOTS)) == []
    assert list(plan_sketches(same, same, ())) == []


def test_the_slots_of_unlike_buckets_are_asked_for_and_no_others() -> None:
    ours, theirs = contents({7: 1, 8: 2, 9: 5}), contents({7: 1, 9: BUCKETS + 4})
    [ask] = plan_sketches(ours, theirs, SLOTS)
    assert {slot % BUCKETS for slot in ask.slots} == {2, 5}
    assert len(ask.slots) == len(range(2, limits.SLOTS, BUCKETS)) + len(
        range(5, limits.SLOTS, BUCKETS)
    )
    assert ask.width == 8


def test_a_part_of_a_bucket_is_asked_for_though_the_sums_are_equal() -> None:
    """Goal: a sum tells nothing of slots that are not compared."""
    same = contents({7: 3, 8: BUCKETS + 4})
    [ask] = plan_sketches(same, same, [3, 4])
    assert ask.slots == (3, 4)


def test_nothing_is_asked_about_slots_that_are_empty_here() -> None:
    """Goal: no calls for namespaces that have nothing to bring, however many there are."""
    assert list(plan_sketches(contents({}), contents({7: 1}), SLOTS)) == []
    assert list(plan_sketches(contents({7: 3}), contents({7: 3}), [4])) == []


@pytest.mark.parametrize("unlike", [1, 30, 300, 3_000])
def test_a_sketch_is_as_wide_as_the_unlike_buckets_suggest(unlike: int) -> None:
    rng = random.Random(unlike)
    numbers = {rng.getrandbits(60): rng.randrange(limits.SLOTS) for _ in range(4_000 + unlike)}
    ours = contents(numbers)
    theirs = contents(dict(list(numbers.items())[unlike:]))
    cells = sum(3 * ask.width for ask in plan_sketches(ours, theirs, SLOTS))
    assert 1.3 * unlike <= cells <= max(6 * unlike, 24) + 24


def test_many_blocks_are_asked_for_in_turns() -> None:
    ours = contents({at + 1: at for at in SLOTS}, 20 * COMPARED_MAX)
    found = list(plan_sketches(ours, contents({}), SLOTS))
    assert len(found) == 40
    assert sorted(slot for ask in found for slot in ask.slots) == list(SLOTS)


def test_the_slots_of_a_move_cost_their_share_of_a_large_node() -> None:
    ours = contents({slot + 1: slot for slot in range(BUCKETS)}, 100_000)
    assert len(list(plan_sketches(ours, contents({}), range(limits.SLOTS // 16)))) <= 4
