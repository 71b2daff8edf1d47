"""Who is passed over: the end that a conversation leaves, and nobody else's."""

from __future__ import annotations

import tracemalloc

from kvorum.node.engine.eviction.learned import Conversations
from kvorum.node.engine.eviction.policy import NO_ROW


def test_going_on_at_the_end_passes_nobody_over() -> None:
    conversations = Conversations()
    assert conversations.store(NO_ROW, [0, 1]) == NO_ROW
    assert conversations.use(1) == NO_ROW
    assert conversations.store(1, [2]) == NO_ROW


def test_going_another_way_passes_the_old_end_over_and_coming_back_the_new_one() -> None:
    conversations = Conversations()
    conversations.store(NO_ROW, [0, 1])
    conversations.store(1, [2])
    assert conversations.store(1, [3]) == 2
    assert conversations.use(2) == 3
    assert conversations.use(2) == NO_ROW


def test_others_that_begin_alike_pass_nobody_over() -> None:
    conversations = Conversations()
    conversations.store(NO_ROW, [0, 1])
    assert conversations.store(0, [2]) == NO_ROW
    assert conversations.use(0) == NO_ROW
    conversations.store(2, [3])
    assert conversations.store(2, [4]) == 3
    assert conversations.use(1) == NO_ROW


def test_where_a_first_chain_forked_eight_times_others_begin() -> None:
    conversations = Conversations()
    conversations.store(NO_ROW, [0, 1, 2])
    for row in range(3, 10):
        assert conversations.store(1, [row]) == row - 1
    assert conversations.store(1, [10]) == NO_ROW
    assert conversations.use(10) == NO_ROW


def test_the_end_moves_back_when_blocks_go_and_numbers_of_rows_may_come_again() -> None:
    conversations = Conversations()
    conversations.store(NO_ROW, [0, 1, 2])
    assert conversations.drop(2, 1)
    assert conversations.store(1, [2]) == NO_ROW
    for row, parent_row in ((2, 1), (1, 0), (0, NO_ROW)):
        conversations.drop(row, parent_row)
    assert conversations.store(NO_ROW, [1, 0]) == NO_ROW
    assert conversations.use(0) == NO_ROW


def test_a_conversation_of_one_row_costs_a_few_bytes() -> None:
    """A node's bound on its index counts on what a key costs."""
    conversations, rows = Conversations(), 20_000
    tracemalloc.start()
    try:
        for row in range(rows):
            conversations.store(NO_ROW, (row,))
        assert tracemalloc.get_traced_memory()[0] < 16 * rows
    finally:
        tracemalloc.stop()
