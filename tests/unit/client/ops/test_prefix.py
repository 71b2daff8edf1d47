"""`PrefixMerge` combines the responses of several nodes, in any order, into the longest prefix."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.client.ops.prefix import PrefixMerge
from kvorum.client.transport.lookup_messages import BlockInfo, Span
from kvorum.core.miss_reason import MissReason

HERE = BlockInfo(None, group=1, size_bytes=10, parts=1)
GONE = BlockInfo(MissReason.NEVER_STORED)


def info(text: str) -> list[BlockInfo | None]:
    """Return a response: `1` present, `2` in another group, `.` missing, `-` not queried."""
    other = BlockInfo(None, group=2, size_bytes=10, parts=1)
    return [{"1": HERE, "2": other, ".": GONE, "-": None}[letter] for letter in text]


def merge(*spans: tuple[int, str]) -> PrefixMerge:
    """Return a merge of spans, each of so many blocks and of nodes named by one letter."""
    made, begin = [], 0
    for size, nodes in spans:
        made.append(Span(begin, begin + size, tuple(nodes)))
        begin += size
    return PrefixMerge(made)


def test_one_node_with_all_blocks_completes_the_merge() -> None:
    state = merge((3, "ab"), (2, "ab"))
    assert state.first_choices() == ["a"]
    state.add("a", info("11111"))
    assert state.complete
    assert state.reason() is None
    assert state.untried({"a"}) == []
    assert [found.nodes for found in state.found] == [("a",)] * 5


def test_a_gap_in_one_zone_is_filled_by_another() -> None:
    state = merge((4, "abc"))
    state.add("a", info("11.1"))
    assert len(state.found) == 2
    assert state.needs_failover()
    assert state.untried({"a"}) == ["b", "c"]
    assert state.awaited({"b"}) == ["b"]
    state.add("b", info("..1."))
    assert len(state.found) == 4
    assert state.found[2].nodes == ("b",)
    assert state.found[3].nodes == ("a",)


def test_nodes_that_cannot_extend_the_prefix_are_not_queried() -> None:
    state = merge((2, "ab"), (2, "cd"))
    state.add("a", info(".1--"))
    state.add("b", info("..--"))
    state.add("c", info("--.."))
    assert state.untried({"a", "b", "c"}) == []
    assert state.awaited({"d"}) == []


def test_an_answer_about_a_later_segment_waits_for_the_earlier_one() -> None:
    state = merge((2, "ab"), (2, "cd"))
    assert state.first_choices() == ["a", "c"]
    state.add("c", info("--11"))
    assert len(state.found) == 0
    assert not state.needs_failover(), "the first segment's nodes have not spoken"
    state.add("a", info("11--"))
    assert len(state.found) == 4


def test_first_response_with_the_block_decides_its_group() -> None:
    state = merge((2, "abc"))
    state.add("c", info("12"))
    state.add("b", info("21"))
    state.add("a", info("2."))
    assert state.found[0].info.group == 1, "the first answer counts: nothing found is taken back"
    again = merge((2, "abc"))
    again.add("a", info(".."))
    again.fail("b", MissReason.NODE_DOWN)
    again.add("c", info("12"))
    assert [found.nodes for found in again.found] == [("c",), ("c",)]


def test_a_node_that_holds_another_group_is_not_among_the_holders() -> None:
    state = merge((1, "ab"), (1, "abc"))
    state.add("b", info(".1"))
    state.add("c", info("-2"))
    state.add("a", info("1."))
    assert [found.nodes for found in state.found] == [("a",), ("b",)]


def test_failed_nodes_are_not_queried_again() -> None:
    state = merge((1, "abc"))
    state.fail("a", MissReason.NODE_DOWN)
    assert state.first_choices() == ["b"]
    assert state.untried(set()) == ["b", "c"]


def test_a_node_answers_for_its_own_spans_only() -> None:
    state = merge((2, "a"), (2, "b"), (2, "a"))
    state.add_partial("a", info("111."))
    assert len(state.found) == 2
    state.add_partial("b", info("11"))
    assert "".join(found.nodes[0] for found in state.found) == "aabba"


@pytest.mark.parametrize(
    ("reasons", "expected"),
    [
        ([MissReason.NEVER_STORED, MissReason.EVICTED], MissReason.EVICTED),
        ([MissReason.NEVER_STORED, MissReason.INVALIDATED], MissReason.INVALIDATED),
        ([MissReason.FINGERPRINT, MissReason.FINGERPRINT], MissReason.FINGERPRINT),
    ],
)
def test_most_specific_miss_reason_wins(reasons: list[MissReason], expected: MissReason) -> None:
    state = merge((1, "ab"))
    for node, reason in zip("ab", reasons, strict=True):
        state.add(node, [BlockInfo(reason)])
    assert state.reason() is expected


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (MissReason.TIMEOUT, MissReason.TIMEOUT),
        (MissReason.NODE_DOWN, MissReason.NEVER_STORED),
        (MissReason.DENIED, MissReason.DENIED),
    ],
)
def test_timeout_or_denial_overrides_never_stored_but_node_down_does_not(
    failure: MissReason, expected: MissReason
) -> None:
    state = merge((1, "ab"))
    state.add("a", [GONE])
    state.fail("b", failure)
    assert state.reason() is expected


def test_reason_is_node_down_when_all_replicas_are_down() -> None:
    state = merge((1, "ab"))
    state.fail("a", MissReason.NODE_DOWN)
    state.fail("b", MissReason.NODE_DOWN)
    assert state.reason() is MissReason.NODE_DOWN


@given(st.data())
def test_prefix_covers_the_union_of_all_responses(data: st.DataObject) -> None:
    sizes = data.draw(st.lists(st.integers(1, 4), min_size=1, max_size=4))
    count = sum(sizes)
    nodes = "abcd"
    holds = {
        node: data.draw(st.lists(st.booleans(), min_size=count, max_size=count)) for node in nodes
    }
    state = merge(*((size, nodes) for size in sizes))
    for node in data.draw(st.permutations(nodes)):
        state.add(node, [HERE if held else GONE for held in holds[node]])
    union = [any(holds[node][at] for node in nodes) for at in range(count)]
    expected = union.index(False) if False in union else count
    assert len(state.found) == expected
    for at, found in enumerate(state.found):
        assert found.nodes
        assert all(holds[node][at] for node in found.nodes)


def test_reason_is_stale_epoch_when_a_replica_no_longer_owns_the_slot() -> None:
    state = merge((2, "ab"), (1, "cd"))
    state.add("c", info("--."))  # queried only for its own blocks
    state.add("a", info("1--"))
    assert state.reason() is MissReason.STALE_EPOCH
    state.add("b", info("11-"))
    assert state.reason() is MissReason.NEVER_STORED
