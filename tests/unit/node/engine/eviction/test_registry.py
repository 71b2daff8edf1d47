"""The contract of every eviction policy, and the behaviour of the default one."""

from __future__ import annotations

import random

import pytest

from kvorum.node.engine.eviction.policy import NO_ROW, EvictionPolicy
from kvorum.node.engine.eviction.registry import DEPRECATED_NAMES, POLICIES
from kvorum.node.engine.settings import DEFAULT_EVICTION, EVICTIONS


class Tree:
    """A model of the engine: a tree of rows, of which only leaves are candidates."""

    def __init__(self, policy: EvictionPolicy) -> None:
        self.policy = policy
        self.parent_row: dict[int, int] = {}
        self.ns_id: dict[int, int] = {}
        self.candidates: set[int] = set()
        self.free = list(range(40))
        self.now_ms = 0

    def settle(self, row: int) -> None:
        wanted = row in self.parent_row and row not in self.parent_row.values()
        if wanted and row not in self.candidates:
            self.candidates.add(row)
            self.policy.insert(row, 1)
        elif not wanted and row in self.candidates:
            self.candidates.discard(row)
            self.policy.remove(row)

    def use(self, row: int, *, is_end: bool) -> None:
        if row in self.candidates:
            self.policy.remove(row)
        self.policy.use(self.now_ms, row, is_end=is_end)
        if row in self.candidates:
            self.policy.insert(row, 1)

    def store(self, parent_row: int, ns_id: int, rows: list[int], keys: list[int]) -> None:
        self.policy.store(self.now_ms, ns_id, parent_row, rows, keys)
        for row in rows:
            self.parent_row[row], self.ns_id[row] = parent_row, ns_id
            parent_row = row
        for row in {*rows, self.parent_row[rows[0]]} - {NO_ROW}:
            self.settle(row)

    def evict(self, row: int) -> None:
        assert row in self.candidates
        self.candidates.discard(row)
        self.policy.remove(row)
        self.policy.drop(row)
        parent_row = self.parent_row.pop(row)
        self.free.append(row)
        if parent_row != NO_ROW:
            self.settle(parent_row)


def play(policy: EvictionPolicy, seed: int, steps: int = 400) -> list[int]:
    """Random requests over two namespaces; return the victims in their order."""
    rng = random.Random(seed)
    tree = Tree(policy)
    evicted = []
    for _ in range(steps):
        tree.now_ms += rng.randrange(60_000)
        kind = rng.randrange(4)
        if kind < 2 and len(tree.free) > 3:
            parent_row = rng.choice([NO_ROW, *tree.parent_row])
            if parent_row != NO_ROW:
                tree.use(parent_row, is_end=False)
            ns_id = rng.randrange(2) if parent_row == NO_ROW else tree.ns_id[parent_row]
            rows = [tree.free.pop() for _ in range(rng.randrange(1, 4))]
            tree.store(parent_row, ns_id, rows, [rng.randrange(60) for _ in rows])
        elif kind == 2 and tree.parent_row:
            tree.use(rng.choice(list(tree.parent_row)), is_end=rng.random() < 0.5)
        else:
            scope = rng.choice([None, 0, 1])
            victim = next(policy.victims(tree.now_ms, scope), None)
            mine = [row for row in tree.candidates if scope in (None, tree.ns_id[row])]
            assert (victim is None) == (not mine)
            if victim is not None:
                assert victim in mine
                evicted.append(victim)
                tree.evict(victim)
        assert len(policy) == len(tree.candidates)
        assert all((row in policy) == (row in tree.candidates) for row in range(40))
    return evicted


def test_settings_know_every_policy_without_loading_one() -> None:
    assert set(EVICTIONS) == set(POLICIES)
    assert set(POLICIES) > DEPRECATED_NAMES


@pytest.mark.parametrize("name", POLICIES)
def test_policy_returns_a_victim_exactly_when_there_is_a_candidate(name: str) -> None:
    for seed in range(8):
        play(POLICIES[name](), seed)


@pytest.mark.parametrize("name", POLICIES)
def test_the_same_events_give_the_same_victims(name: str) -> None:
    assert play(POLICIES[name](), 5) == play(POLICIES[name](), 5)


@pytest.mark.parametrize("name", POLICIES)
def test_all_candidates_are_eventually_evicted_deepest_first(name: str) -> None:
    tree = Tree(POLICIES[name]())
    tree.store(NO_ROW, 0, [1, 2, 3], [11, 12, 13])
    order = []
    for victim in tree.policy.victims(1_000):
        order.append(victim)
        tree.evict(victim)
    assert order == [3, 2, 1]
    assert len(tree.policy) == 0


def test_default_policy_continues_with_the_parents_of_recently_used_rows() -> None:
    """Method: a deep candidate of another namespace lets row 2 count among those used last."""
    tree = Tree(POLICIES[DEFAULT_EVICTION]())
    tree.policy.store(0, 1, NO_ROW, [0], [10])
    tree.policy.insert(0, 1_000)
    tree.store(NO_ROW, 0, [1, 2], [11, 12])
    tree.store(NO_ROW, 1, [3], [13])
    for victim in tree.policy.victims(0, 0):
        tree.evict(victim)
    assert tree.candidates == {3}


def test_default_policy_does_not_admit_partial_blocks() -> None:
    policy = POLICIES[DEFAULT_EVICTION]()
    assert policy.admits(3, is_partial=False)
    assert not policy.admits(1, is_partial=True)


def test_default_policy_is_lru_before_it_has_learned() -> None:
    tree = Tree(POLICIES[DEFAULT_EVICTION]())
    for row in range(5):
        tree.now_ms = 100_000 * row
        tree.store(NO_ROW, 0, [row], [row])
    tree.now_ms = 600_000
    order = []
    for victim in tree.policy.victims(tree.now_ms):
        order.append(victim)
        tree.evict(victim)
    assert order == [0, 1, 2, 3, 4]


def test_default_policy_learns_to_evict_abandoned_branches_first() -> None:
    """Method: two hundred conversations fork once and go on along the new branch only."""
    tree = Tree(POLICIES[DEFAULT_EVICTION]())
    for turn in range(200):
        base = 3 * (turn % 8)
        tree.store(NO_ROW, 0, [base, base + 1], [2 * turn + 1_000, 2 * turn + 1_001])
        tree.now_ms += 5_000
        tree.use(base, is_end=False)
        tree.store(base, 0, [base + 2], [turn + 9_000])
        for _ in range(3):
            tree.now_ms += 5_000
            tree.use(base + 2, is_end=True)
        if turn < 199:
            for row in (base + 2, base + 1, base):
                tree.evict(row)
    assert next(tree.policy.victims(tree.now_ms)) == 3 * (199 % 8) + 1


def test_default_policy_keeps_a_new_block_even_if_all_others_were_reused() -> None:
    """Method: a hundred rows are reused repeatedly; others are stored once and never reused."""
    tree = Tree(POLICIES[DEFAULT_EVICTION]())
    tree.free = list(range(200))
    for row in range(100):
        tree.store(NO_ROW, 0, [row], [row])
    for turn in range(2_000):
        tree.now_ms += 50
        tree.use(turn % 100, is_end=True)
        if not turn % 4:
            tree.store(NO_ROW, 0, [100 + turn // 4 % 60], [1_000 + turn])
            victim = next(tree.policy.victims(tree.now_ms))
            assert victim != 100 + turn // 4 % 60
            if turn >= 200:
                tree.evict(victim)
                if victim < 100:
                    tree.store(NO_ROW, 0, [victim], [victim])
