"""Conversations: only the end of a branch that its conversation leaves is passed over."""

from __future__ import annotations

import tracemalloc

from kvorum.node.engine.eviction.learned import Conversations
from kvorum.node.engine.eviction.policy import NO_ROW


def test_continuing_at_the_end_passes_over_no_row() -> None:
    conversations = Conversations()
    assert conversations.store(NO_ROW, [0, 1]) == NO_ROW
    assert conversations.use(1) == NO_ROW
    assert conversations.store(1, [2]) == NO_ROW


def test_switching_branches_passes_over_the_end_of_the_previous_branch() -> None:
    conversations = Conversations()
    conversations.store(NO_ROW, [0, 1])
    conversations.store(1, [2])
    assert conversations.store(1, [3]) == 2
    assert conversations.use(2) == 3
    assert conversations.use(2) == NO_ROW


def test_conversations_that_share_a_prefix_do_not_pass_each_other_over() -> None:
    conversations = Conversations()
    conversations.store(NO_ROW, [0, 1])
    assert conversations.store(0, [2]) == NO_ROW
    assert conversations.use(0) == NO_ROW
    conversations.store(2, [3])
    assert conversations.store(2, [4]) == 3
    assert conversations.use(1) == NO_ROW


def test_eighth_fork_of_a_first_chain_starts_a_separate_conversation() -> None:
    conversations = Conversations()
    conversations.store(NO_ROW, [0, 1, 2])
    for row in range(3, 10):
        assert conversations.store(1, [row]) == row - 1
    assert conversations.store(1, [10]) == NO_ROW
    assert conversations.use(10) == NO_ROW


def test_dropping_rows_moves_the_end_back_and_row_numbers_can_be_reused() -> None:
    conversations = Conversations()
    conversations.store(NO_ROW, [0, 1, 2])
    assert conversations.drop(2, 1)
    assert conversations.store(1, [2]) == NO_ROW
    for row, parent_row in ((2, 1), (1, 0), (0, NO_ROW)):
        conversations.drop(row, parent_row)
    assert conversations.store(NO_ROW, [1, 0]) == NO_ROW
    assert conversations.use(0) == NO_ROW


def test_a_conversation_of_one_row_costs_a_few_bytes() -> None:
    """A node's index limit relies on the memory cost per key."""
    conversations, rows = Conversations(), 20_000
    tracemalloc.start()
    try:
        for row in range(rows):
            conversations.store(NO_ROW, (row,))
        assert tracemalloc.get_traced_memory()[0] < 16 * rows
    finally:
        tracemalloc.stop()
