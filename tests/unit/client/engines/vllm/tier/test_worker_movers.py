"""How the scheduler combines the workers' shares of the host cache, and their results."""

import pytest

from kvorum.client.engines.vllm.formats.row_store import Names, Row
from kvorum.client.engines.vllm.tier.mover import Move, MoveKind, MoveResult
from kvorum.client.engines.vllm.tier.shares import Share
from kvorum.client.engines.vllm.tier.worker_movers import ShareFile, WorkerMovers
from kvorum.core.errors import InvalidArgumentError

ROWS = [Row(0, number) for number in range(3)]


def share_file(first_rank, *, size=1, writer=None, file_id=None, slots=10):
    share = Share(first_rank, size, first_rank if writer is None else writer, is_replicated=False)
    return ShareFile(share, (file_id or first_rank,), slots, 100 + first_rank, {})


def movers_of(*files):
    """The workers describe their files, and never report a move."""
    return WorkerMovers(lambda _, args: files if args == ("describe",) else [[] for _ in files])


def start_save(movers):
    movers.start(Move(7, MoveKind.SAVE, dict.fromkeys(ROWS, 0), Names(), 1.0, prompt=([], None)))


def test_shares_with_equal_kv_store_one_part_and_the_smallest_file_limits_the_rows():
    movers = movers_of(share_file(0), share_file(1, writer=0, slots=8), share_file(2))
    assert (movers.part_bytes, movers.slots) == ([100, 102], 8)


def test_the_ranks_of_a_share_must_map_one_file():
    with pytest.raises(InvalidArgumentError, match="ranks 0 to 1"):
        movers_of(share_file(0, size=2, file_id="a"), share_file(0, size=2, file_id="b"))


def test_a_move_ends_with_the_last_share_and_succeeds_for_the_rows_that_all_have_moved():
    movers = movers_of(share_file(0), share_file(1))
    start_save(movers)
    for _ in ("a step's output", "the same from a drain"):
        movers.receive([(0, MoveResult(7, ROWS[:2]))])
    assert movers.take_results() == []
    movers.receive([(1, MoveResult(7, ROWS[1:]))])
    assert [result.rows for result in movers.take_results()] == [[ROWS[1]]]


def test_a_drain_fails_a_move_that_a_share_does_not_report():
    movers = movers_of(share_file(0), share_file(1))
    start_save(movers)
    movers.receive([(0, MoveResult(7, ROWS))])
    movers.drain()
    movers.receive([(1, MoveResult(7, ROWS))])
    assert movers.take_results() == [MoveResult(7)]
