"""`PrefixMerge` combines the responses of several nodes, in any order, into the longest prefix."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.client.ops.prefix import PrefixMerge
from kvorum.client.transport.lookup_messages import Span
from kvorum.client.types.results import ColdBlock, LocatedBlock
from kvorum.core.lookups.block_states import STATE, pack_missing, with_cold_flags
from kvorum.core.lookups.miss_reason import MissReason

SHAPE = (1, 10, 10)
STATES = {
    "1": STATE.pack(0, 0, 1, 10, 1),
    "2": STATE.pack(0, 0, 1, 10, 2),
    "c": with_cold_flags(STATE.pack(0, 0, 1, 10, 1), b"\1"),
    "L": STATE.pack(0, 0, 1, 11, 1),
    ".": pack_missing(0, bytes([MissReason.NEVER_STORED])),
    "s": pack_missing(0, bytes([MissReason.STALE_EPOCH])),
}


class Merge(PrefixMerge):
    def respond(self, node: str, text: str) -> None:
        """Add a response: a letter of `STATES` for each block, or `-` if it was not queried."""
        positions = [at for at, span in enumerate(self._spans) if text[span.begin] != "-"]
        self.add(node, positions, b"".join(STATES[letter] for letter in text.replace("-", "")))


def merge(*spans: tuple[int, str]) -> Merge:
    """Return a merge of spans, each of so many blocks and of nodes named by one letter."""
    made, begin = [], 0
    for size, nodes in spans:
        made.append(Span(begin, begin + size, tuple(nodes)))
        begin += size
    return Merge(made, tuple(bytes([at]) * 64 for at in range(begin)), SHAPE)


def test_replicas_agree_on_a_block_in_any_tier_and_the_nearest_decides_if_it_is_cold() -> None:
    merged = merge((2, "ab"))
    merged.expected = {"a", "b"}
    merged.respond("b", "c1")
    merged.respond("a", "1c")
    assert [type(block) for block in merged.blocks] == [LocatedBlock, ColdBlock]
    assert {block.nodes for block in merged.blocks} == {("a", "b")}


def test_one_node_with_all_blocks_completes_the_merge() -> None:
    state = merge((3, "ab"), (2, "ab"))
    assert state.first_choices() == {"a": [0, 1]}
    state.respond("a", "11111")
    assert state.complete
    assert state.reason() is None
    assert state.untried({"a"}) == []
    assert [found.nodes for found in state.blocks] == [("a",)] * 5


def test_a_gap_in_one_zone_is_filled_by_another() -> None:
    state = merge((4, "abc"))
    state.respond("a", "11.1")
    assert len(state.blocks) == 2
    assert state.needs_failover()
    assert state.untried({"a"}) == ["b", "c"]
    assert state.awaited({"b"}) == ["b"]
    state.respond("b", "..1.")
    assert len(state.blocks) == 4
    assert state.blocks[2].nodes == ("b",)
    assert state.blocks[3].nodes == ("a",)


def test_nodes_that_cannot_extend_the_prefix_are_not_queried() -> None:
    state = merge((2, "ab"), (2, "cd"))
    state.respond("a", ".1--")
    state.respond("b", "..--")
    state.respond("c", "--..")
    assert state.untried({"a", "b", "c"}) == []
    assert state.awaited({"d"}) == []


def test_an_answer_about_a_later_segment_waits_for_the_earlier_one() -> None:
    state = merge((2, "ab"), (2, "cd"))
    assert state.first_choices() == {"a": [0], "c": [1]}
    state.respond("c", "--11")
    assert len(state.blocks) == 0
    assert not state.needs_failover(), "the first segment's nodes have not spoken"
    state.respond("a", "11--")
    assert len(state.blocks) == 4


def test_first_response_with_the_block_decides_its_group() -> None:
    state = merge((2, "abc"))
    state.respond("c", "12")
    state.respond("b", "21")
    state.respond("a", "2.")
    assert state.blocks[0].group == 1, "the first answer counts: nothing found is taken back"
    again = merge((2, "abc"))
    again.respond("a", "..")
    again.fail("b", MissReason.NODE_DOWN)
    again.respond("c", "12")
    assert [found.nodes for found in again.blocks] == [("c",), ("c",)]


def test_a_node_that_holds_another_group_is_not_among_the_holders() -> None:
    state = merge((1, "ab"), (1, "abc"))
    state.respond("b", ".1")
    state.respond("c", "-2")
    state.respond("a", "1.")
    assert [found.nodes for found in state.blocks] == [("a",), ("b",)]


def test_failed_nodes_are_not_queried_again() -> None:
    state = merge((1, "abc"))
    state.fail("a", MissReason.NODE_DOWN)
    assert state.first_choices() == {"b": [0]}
    assert state.untried(set()) == ["b", "c"]


def test_a_node_answers_for_its_own_spans_only() -> None:
    state = merge((2, "a"), (2, "b"), (2, "a"))
    state.respond("a", "11--1.")
    assert len(state.blocks) == 2
    state.respond("b", "--11--")
    assert "".join(found.nodes[0] for found in state.blocks) == "aabba"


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
        state.add(node, [0], pack_missing(0, bytes([reason])))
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
    state.respond("a", ".")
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
        state.respond(node, "".join("1" if held else "." for held in holds[node]))
    union = [any(holds[node][at] for node in nodes) for at in range(count)]
    expected = union.index(False) if False in union else count
    assert len(state.blocks) == expected
    for at, found in enumerate(state.blocks):
        assert found.nodes
        assert all(holds[node][at] for node in found.nodes)


def test_reason_is_stale_epoch_when_a_replica_no_longer_owns_the_slot() -> None:
    state = merge((2, "ab"), (1, "cd"))
    state.respond("c", "--.")  # queried only for its own blocks
    state.respond("a", "1s-")
    assert state.reason() is MissReason.STALE_EPOCH
    state.respond("b", "11-")
    assert state.reason() is MissReason.NEVER_STORED


def test_a_block_of_another_size_is_sought_at_the_other_replicas() -> None:
    state = merge((2, "ab"))
    state.respond("a", "1L")
    assert (len(state.blocks), state.reason()) == (1, MissReason.FINGERPRINT)
    state.respond("b", "11")
    assert state.complete


def test_replicas_that_report_the_same_blocks_are_all_holders() -> None:
    state = merge((1, "a"), (2, "bcd"))
    for node, text in (("d", "-11"), ("c", "-22"), ("b", "-11"), ("a", "1--")):
        state.respond(node, text)
    assert [block.nodes for block in state.blocks] == [("a",), ("b", "d"), ("b", "d")]


def test_a_short_response_confirms_only_its_blocks() -> None:
    state = merge((2, "a"), (2, "a"))
    state.add("a", [0, 1], STATES["1"])
    assert (len(state.blocks), state.reason()) == (1, MissReason.NODE_DOWN)
