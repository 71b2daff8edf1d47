"""`plan_sketches` requests only slots that may differ, with enough cells to find the difference."""

from __future__ import annotations

import random

import pytest

from kvorum.core import limits
from kvorum.node.engine.events.cluster import BUCKETS, COMPARED_MAX, NamespaceDigest
from kvorum.node.member.replication.comparison import plan_sketches

SLOTS = range(limits.SLOTS)


def contents(numbers: dict[int, int], blocks: int = 0) -> NamespaceDigest:
    """Sums of blocks given as slot by number."""
    sums = [0] * BUCKETS
    for number, slot in numbers.items():
        sums[slot % BUCKETS] += number
    return NamespaceDigest(tuple(sums), blocks or len(numbers), has_room=True)


def test_no_sketch_is_requested_for_equal_digests() -> None:
    same = contents({7: 1, 8: 2})
    assert list(plan_sketches(same, same, SLOTS)) == []
    assert list(plan_sketches(same, same, ())) == []


def test_sketch_covers_only_the_slots_of_differing_buckets() -> None:
    ours, theirs = contents({7: 1, 8: 2, 9: 5}), contents({7: 1, 9: BUCKETS + 4})
    [request] = plan_sketches(ours, theirs, SLOTS)
    assert {slot % BUCKETS for slot in request.slots} == {2, 5}
    assert len(request.slots) == len(range(2, limits.SLOTS, BUCKETS)) + len(
        range(5, limits.SLOTS, BUCKETS)
    )
    assert request.width == 8


def test_partial_bucket_is_sketched_even_if_the_sums_are_equal() -> None:
    """Goal: a bucket's sum is not trusted for a subset of its slots."""
    same = contents({7: 3, 8: BUCKETS + 4})
    [request] = plan_sketches(same, same, [3, 4])
    assert request.slots == (3, 4)


def test_no_sketch_is_requested_for_locally_empty_slots() -> None:
    """Goal: no calls for namespaces that have nothing to send, however many there are."""
    assert list(plan_sketches(contents({}), contents({7: 1}), SLOTS)) == []
    assert list(plan_sketches(contents({7: 3}), contents({7: 3}), [4])) == []


@pytest.mark.parametrize("unlike", [1, 30, 300, 3_000])
def test_sketch_width_scales_with_the_number_of_differences(unlike: int) -> None:
    rng = random.Random(unlike)
    numbers = {rng.getrandbits(60): rng.randrange(limits.SLOTS) for _ in range(4_000 + unlike)}
    ours = contents(numbers)
    theirs = contents(dict(list(numbers.items())[unlike:]))
    cells = sum(3 * request.width for request in plan_sketches(ours, theirs, SLOTS))
    assert 1.3 * unlike <= cells <= max(6 * unlike, 24) + 24


def test_many_blocks_are_split_over_several_sketches() -> None:
    ours = contents({at + 1: at for at in SLOTS}, 20 * COMPARED_MAX)
    found = list(plan_sketches(ours, contents({}), SLOTS))
    assert len(found) == 40
    assert sorted(slot for request in found for slot in request.slots) == list(SLOTS)


def test_sketch_count_for_a_migration_is_proportional_to_its_slots() -> None:
    ours = contents({slot + 1: slot for slot in range(BUCKETS)}, 100_000)
    assert len(list(plan_sketches(ours, contents({}), range(limits.SLOTS // 16)))) <= 4
