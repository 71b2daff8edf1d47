"""`FetchPlan` requests each block from the nearest usable replica until none is left."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.client.ops.planner.fetch import FetchPlan
from kvorum.client.transport.block_outcome import RECEIVED, YIELDED, BlockOutcome
from kvorum.core.lookups.miss_reason import MissReason

NEVER = float("inf")


def plan(*candidates: str, attempts: int = 3, down: str = "") -> FetchPlan:
    """Return a plan of blocks whose replicas are named by one letter each."""
    return FetchPlan(candidates, attempts, lambda node: node not in down)


def start_requests(fetch_plan: FetchPlan, now: float = 0.0) -> dict[str, list[int]]:
    """Start the requests that the plan assigns, as a fetch would."""
    requested = fetch_plan.assign(now)
    for node, positions in requested.items():
        fetch_plan.started(node, positions)
    return requested


def finish(fetch_plan: FetchPlan, positions: Sequence[int], outcome: BlockOutcome) -> None:
    for position in positions:
        fetch_plan.done(position, None, outcome)


def test_blocks_are_grouped_by_their_nearest_replica() -> None:
    fetch_plan = plan("ab", "ba", "ab")
    assert start_requests(fetch_plan) == {"a": [0, 2], "b": [1]}
    assert start_requests(fetch_plan) == {}, "they are under way"
    assert not fetch_plan.finished()
    finish(fetch_plan, [0, 1, 2], outcome=RECEIVED)
    assert fetch_plan.finished()
    assert fetch_plan.prefix() == (3, None)


def test_miss_is_retried_at_the_next_replica() -> None:
    fetch_plan = plan("ab", "ab")
    start_requests(fetch_plan)
    finish(fetch_plan, [0], outcome=RECEIVED)
    finish(fetch_plan, [1], MissReason.EVICTED)
    assert start_requests(fetch_plan) == {"b": [1]}
    finish(fetch_plan, [1], MissReason.CHECKSUM)
    assert start_requests(fetch_plan) == {}
    assert fetch_plan.finished()
    assert fetch_plan.prefix() == (1, MissReason.CHECKSUM)


def test_blocks_after_an_unavailable_block_are_not_requested() -> None:
    fetch_plan = plan("a", "ab")
    start_requests(fetch_plan)
    finish(fetch_plan, [0, 1], MissReason.EVICTED)
    assert start_requests(fetch_plan) == {}
    assert fetch_plan.finished()
    assert fetch_plan.prefix() == (0, MissReason.EVICTED)


def test_blocks_before_an_unavailable_block_are_awaited() -> None:
    fetch_plan = plan("a", "a", "a")
    start_requests(fetch_plan)
    finish(fetch_plan, [1], MissReason.EVICTED)
    assert not fetch_plan.finished()
    finish(fetch_plan, [0], outcome=RECEIVED)
    assert fetch_plan.finished()
    assert fetch_plan.prefix() == (1, MissReason.EVICTED)


def test_no_retry_is_scheduled_after_an_unavailable_block() -> None:
    """Goal: a fetch that waits for the earlier blocks sleeps instead of polling."""
    fetch_plan = plan("a", "a", "ab")
    start_requests(fetch_plan)
    finish(fetch_plan, [1, 2], MissReason.EVICTED)
    assert start_requests(fetch_plan) == {}
    assert not fetch_plan.finished()
    assert fetch_plan.next_retry_at() == NEVER


def test_down_nodes_are_skipped() -> None:
    fetch_plan = plan("ab", "a", down="a")
    assert start_requests(fetch_plan) == {"b": [0]}
    finish(fetch_plan, [0], outcome=RECEIVED)
    assert fetch_plan.finished()
    assert fetch_plan.prefix() == (1, MissReason.NODE_DOWN)


def test_block_still_in_flight_is_reported_as_timeout() -> None:
    fetch_plan = plan("a")
    start_requests(fetch_plan)
    assert fetch_plan.prefix() == (0, MissReason.TIMEOUT)


def test_only_one_response_can_claim_a_block() -> None:
    fetch_plan = plan("ab")
    start_requests(fetch_plan)
    fetch_plan.started("b", [0])
    first, second = object(), object()
    assert fetch_plan.claim(0, first)
    assert not fetch_plan.claim(0, second)
    fetch_plan.done(0, second, YIELDED)
    assert not fetch_plan.claim(0, second), "what the second says does not free the first's claim"
    fetch_plan.done(0, first, MissReason.CHECKSUM)
    assert fetch_plan.claim(0, second)


def test_received_block_cannot_be_claimed() -> None:
    fetch_plan = plan("ab")
    start_requests(fetch_plan)
    finish(fetch_plan, [0], outcome=RECEIVED)
    assert not fetch_plan.claim(0, object())


def test_a_hedge_goes_to_the_next_replica_and_uses_it_up() -> None:
    fetch_plan = plan("abc", "a", "bc")
    start_requests(fetch_plan)
    assert fetch_plan.hedge([0, 1]) == {"b": [0]}
    fetch_plan.started("b", [0])
    assert fetch_plan.hedge([0]) == {"c": [0]}
    finish(fetch_plan, [0], MissReason.EVICTED)
    finish(fetch_plan, [0], MissReason.EVICTED)
    assert start_requests(fetch_plan) == {"c": [0]}


def test_busy_node_is_retried_after_its_delay() -> None:
    fetch_plan = plan("a")
    start_requests(fetch_plan, now=0.0)
    finish(fetch_plan, [0], MissReason.TIMEOUT)
    fetch_plan.postpone("a", [0], until=5.0)
    assert start_requests(fetch_plan, now=1.0) == {}
    assert fetch_plan.next_retry_at() == 5.0
    assert not fetch_plan.finished()
    assert start_requests(fetch_plan, now=5.0) == {"a": [0]}
    assert fetch_plan.next_retry_at() == NEVER


def test_busy_node_does_not_delay_the_next_replica() -> None:
    fetch_plan = plan("ab")
    start_requests(fetch_plan)
    finish(fetch_plan, [0], MissReason.TIMEOUT)
    fetch_plan.postpone("a", [0], until=5.0)
    assert start_requests(fetch_plan, now=1.0) == {"b": [0]}


def test_postponed_block_does_not_delay_later_blocks() -> None:
    fetch_plan = plan("a", "bc")
    start_requests(fetch_plan)
    finish(fetch_plan, [0, 1], MissReason.TIMEOUT)
    fetch_plan.postpone("a", [0], until=5.0)
    assert start_requests(fetch_plan, now=1.0) == {"c": [1]}


def test_silent_node_is_retried_after_the_other_replicas() -> None:
    """There is no attempt limit, even once the node is marked as down."""
    down = set[str]()
    fetch_plan = FetchPlan(["ab"], 2, lambda node: node not in down)
    start_requests(fetch_plan)
    finish(fetch_plan, [0], MissReason.TIMEOUT)
    fetch_plan.mark_silent("a", [0], until=0.0)
    down.add("a")
    assert start_requests(fetch_plan) == {"b": [0]}
    assert fetch_plan.hedge([0]) == {}, "no read is hedged to it"
    finish(fetch_plan, [0], MissReason.NODE_DOWN)
    for now in range(1, 9):
        assert start_requests(fetch_plan, now) == {"a": [0]}
        finish(fetch_plan, [0], MissReason.TIMEOUT)
        fetch_plan.mark_silent("a", [0], until=now + 1)
        assert start_requests(fetch_plan, now) == {}
        assert not fetch_plan.finished()


def test_node_that_yielded_a_block_can_be_retried() -> None:
    fetch_plan = plan("ab")
    start_requests(fetch_plan)
    fetch_plan.started("b", [0])
    first, second = object(), object()
    assert fetch_plan.claim(0, first)
    fetch_plan.done(0, second, outcome=YIELDED)
    fetch_plan.mark_yielded("b", 0)
    assert fetch_plan.hedge([0]) == {"b": [0]}
    fetch_plan.done(0, first, MissReason.TIMEOUT)
    assert start_requests(fetch_plan) == {"b": [0]}


@pytest.mark.parametrize("attempts", [1, 2, 3])
def test_attempts_are_bounded(attempts: int) -> None:
    fetch_plan = plan("abc", attempts=attempts)
    requested = 0
    while batch := start_requests(fetch_plan, now=100.0):
        requested += 1
        finish(fetch_plan, [0], MissReason.TIMEOUT)
        fetch_plan.postpone(next(iter(batch)), [0], until=0.0)
    assert requested == attempts
    assert fetch_plan.finished()


def test_blocks_received_earlier_are_not_requested_again() -> None:
    fetch_plan = plan("a", "a", "a")
    fetch_plan.mark_received({0, 2})
    assert start_requests(fetch_plan) == {"a": [1]}
    finish(fetch_plan, [1], outcome=RECEIVED)
    assert fetch_plan.prefix() == (3, None)
    assert fetch_plan.received() == {0, 1, 2}


@given(st.data())
def test_plan_terminates_with_the_longest_available_prefix(data: st.DataObject) -> None:
    """For any placement, every block of the prefix that a live node holds is delivered."""
    count = data.draw(st.integers(1, 6))
    orders = [data.draw(st.permutations("abc")) for _ in range(count)]
    holds = {node: data.draw(st.sets(st.integers(0, count - 1))) for node in "abc"}
    down = data.draw(st.sampled_from(["", "a", "bc"]))
    fetch_plan = FetchPlan(orders, 3, lambda node: node not in down)
    for _ in range(3 * count + 1):
        requested = start_requests(fetch_plan)
        if fetch_plan.finished():
            break
        for node, positions in requested.items():
            for position in positions:
                found = position in holds[node]
                fetch_plan.done(position, None, RECEIVED if found else MissReason.EVICTED)
    assert fetch_plan.finished()
    had = [any(at in holds[node] for node in "abc" if node not in down) for at in range(count)]
    assert fetch_plan.prefix()[0] == (had.index(False) if False in had else count)


def test_corrupt_block_is_not_requested_from_the_same_node_again() -> None:
    fetch_plan = FetchPlan([["a", "b"], ["a", "b"], ["a"]], 4, lambda _: True)
    fetch_plan.mark_received([1])
    fetch_plan.mark_corrupt(0, {"a"})
    fetch_plan.mark_corrupt(2, {"a"})
    assert fetch_plan.assign(0.0) == {"b": [0]}
    fetch_plan.started("b", [0])
    owner = object()
    assert fetch_plan.claim(0, owner)
    fetch_plan.done(0, owner, outcome=RECEIVED)
    assert fetch_plan.assign(0.0) == {}
    assert fetch_plan.prefix() == (2, MissReason.CHECKSUM)


def test_a_silent_edge_costs_no_attempt_and_is_not_awaited_again() -> None:
    fetch_plan = FetchPlan(["ea"], 1, lambda _: True, edges="e")
    for node in "ea":
        assert fetch_plan.assign(0.0) == {node: [0]}
        fetch_plan.started(node, [0])
        if node == "e":
            fetch_plan.mark_silent(node, [0], 0.0)
        fetch_plan.done(0, node, MissReason.EVICTED)
    assert fetch_plan.finished()


@pytest.mark.parametrize("reason", [MissReason.INVALIDATED, MissReason.EXPIRED, MissReason.EVICTED])
def test_a_replica_that_never_received_a_block_does_not_hide_why_it_is_gone(reason):
    plan = FetchPlan([("a", "b")], 2, lambda _: True)
    for node, outcome in (("a", reason), ("b", MissReason.NEVER_STORED)):
        assert plan.assign(0.0) == {node: [0]}
        plan.started(node, [0])
        plan.done(0, node, outcome)
    assert plan.prefix() == (0, reason)
