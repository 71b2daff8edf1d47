"""Ranks with equal KV that share the windows of their loads."""

import itertools
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum.client.engines.vllm.worker import shared_windows
from kvorum.client.engines.vllm.worker.shared_windows import SharedWindows

RANKS, SLOTS, WINDOW_BYTES = 3, 2, 4_099


def content(number):
    return random.Random(number).randbytes(WINDOW_BYTES - number % 3)


class Ring:
    """All ranks of a host. `fetches` has each window's number, and whether it was shared."""

    def __init__(self, directory):
        self.ranks = [
            SharedWindows(directory, at, RANKS, SLOTS, WINDOW_BYTES) for at in range(RANKS)
        ]
        self.fetches = []

    def load(self, rank, number, blocks=None):
        blocks = number if blocks is None else blocks
        data, private = content(blocks), bytearray(WINDOW_BYTES)

        def memory(area):
            return private if area is None else area.array.data

        def fetch(area):
            self.fetches.append((number, area is not None))
            memory(area)[: len(data)] = data
            return len(data)

        with self.ranks[rank].load(number, blocks, fetch) as window:
            return bytes(memory(window.area)[: window.size])


@pytest.fixture
def ring(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_windows, "_FREE_BYTES_MIN", 0)
    monkeypatch.setattr(shared_windows, "_WAIT_S_MAX", 3_600.0)
    ring = Ring(tmp_path / "engine")
    yield ring
    for rank in ring.ranks:
        rank.close()
    assert not list(tmp_path.iterdir())


def test_concurrent_ranks_fetch_each_window_once(ring, tmp_path):
    numbers = range(200)

    def load_all(rank):
        with ThreadPoolExecutor(SLOTS) as threads:
            return list(threads.map(lambda number: ring.load(rank, number), numbers))

    with ThreadPoolExecutor(RANKS) as ranks:
        loaded = list(ranks.map(load_all, range(RANKS)))
    assert loaded == [[content(number) for number in numbers]] * RANKS
    shared = [number for number, is_shared in ring.fetches if is_shared]
    assert len(shared) == len(set(shared))
    # A thread that falls a whole turn behind the others of its rank fetches for itself.
    assert len(ring.fetches) < 1.5 * len(numbers)
    assert not list((tmp_path / "engine").iterdir())


def test_each_rank_fetches_if_shared_memory_is_full(ring, monkeypatch):
    monkeypatch.setattr(shared_windows, "_FREE_BYTES_MIN", 1 << 62)
    assert [ring.load(rank, 0) for rank in range(RANKS)] == [content(0)] * RANKS
    assert ring.fetches == [(0, False)] * RANKS


def test_a_stopped_rank_is_awaited_once_and_shares_again_when_it_has_caught_up(ring, monkeypatch):
    def load_all(ranks, numbers):
        ring.fetches.clear()
        for number, rank in itertools.product(numbers, ranks):
            assert ring.load(rank, number) == content(number)
        return ring.fetches

    with monkeypatch.context() as patch:
        patch.setattr(shared_windows, "_WAIT_S_MAX", 0.0)
        load_all([0, 1], range(4))
    assert load_all([0, 1], range(4, 8)) == [(number, True) for number in range(4, 8)]
    assert load_all([2], range(8)) == [(number, False) for number in range(6)]
    assert load_all([0, 1, 2], range(8, 12)) == [(number, True) for number in range(8, 12)]


def test_a_window_is_not_replaced_while_a_rank_reads_it(ring, monkeypatch):
    monkeypatch.setattr(shared_windows, "_WAIT_S_MAX", 0.0)
    ring.load(0, 0)
    with ring.ranks[1].load(0, 0, fetch=None) as window:
        assert ring.load(0, SLOTS) == content(SLOTS)
        assert bytes(window.area.array[: window.size]) == content(0)
    assert ring.fetches == [(0, True), (SLOTS, False)]


def test_a_rank_that_skips_a_window_delays_no_other(ring):
    for number in range(3 * SLOTS):
        ring.ranks[0].skip(number)
        assert ring.load(1, number) == ring.load(2, number) == content(number)
    assert len(ring.fetches) == 3 * SLOTS


def test_a_fetch_that_raises_leaves_no_earlier_bytes_to_other_ranks(ring):
    for rank in range(RANKS):
        ring.load(rank, 0)
    with pytest.raises(ZeroDivisionError), ring.ranks[0].load(SLOTS, SLOTS, lambda _: 1 / 0):
        pass
    assert ring.load(1, SLOTS) == b""


def test_ranks_that_disagree_on_a_window_do_not_share_it(ring):
    ring.load(0, 0)
    assert ring.load(1, 0, blocks=7) == content(7)
