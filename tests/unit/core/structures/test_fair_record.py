"""A full record takes from the partition that has the most."""

import random

from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.structures import fair_record
from kvorum.core.structures.fair_record import FairRecord, FairShares, HighWaterMarks


def test_the_oldest_entry_of_a_largest_partition_is_displaced():
    rng, record, model = random.Random(1), FairRecord(20), {name: [] for name in range(5)}
    for step in range(5_000):
        name, key = rng.choice((step // 500 % 5, rng.randrange(5))), rng.randrange(30)
        had_key = key in model[name]
        if had_key:
            model[name].remove(key)
        if rng.random() < 0.2:
            assert (record.pop(name, key) is not None) == had_key
            continue
        model[name].append(key)
        is_over = sum(map(len, model.values())) > 20
        displaced = record.put(name, key, step)
        assert (displaced is not None) == is_over
        if displaced:
            assert len(model[displaced[0]]) == max(map(len, model.values()))
            assert model[displaced[0]].pop(0) == displaced[1]
        assert {name: list(keys) for name, keys in record.partitions.items()} == {
            name: keys for name, keys in model.items() if keys
        }


def test_marks_beyond_the_limit_become_the_floor(monkeypatch):
    monkeypatch.setattr(fair_record, "_MARKS_MAX", 2)
    marks = HighWaterMarks()
    for name, number in (("a", 5), ("a", 4), ("b", 3)):
        marks.raise_to(name, number)
    assert [marks.get(name) for name in "abc"] == [5, 3, 0]
    marks.raise_to("c", 9)
    assert [marks.get(name) for name in "abcd"] == [5, 3, 9, 3]


def test_a_partition_below_its_share_has_room_in_a_full_record():
    shares = FairShares(10)

    def fill(name):
        count = 0
        while shares.has_room(name):
            shares.add(name)
            count += 1
        return count

    assert [fill(name) for name in "abcde"] == [10, 5, 4, 1, 0]


@given(st.lists(st.tuples(st.integers(0, 2), st.lists(st.integers(0, 9), unique=True))))
def test_put_all_keeps_the_limit_and_takes_from_the_largest(batches):
    record = FairRecord(8)
    for value, (partition, keys) in enumerate(batches):
        wanted = {(x, key): old for x, key, old in record.items()}
        wanted |= {(partition, key): value for key in keys}
        displaced = record.put_all(partition, dict.fromkeys(keys, value))
        kept = list(record.items())
        assert {(x, key): old for x, key, old in (*kept, *displaced)} == wanted
        assert len(record) == len(kept) == min(len(wanted), 8)
        sizes = {x: len(entries) for x, entries in record.partitions.items()}
        for loser, _, old in displaced:
            assert sizes.get(loser, 0) + 1 >= max(sizes.values())
            assert old <= min(record.partitions.get(loser, {0: old}).values())
