"""The directory of host nodes' blocks, against a dict of lists."""

import random
import subprocess
import sys
from itertools import takewhile

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, OverloadedError
from kvorum.placement.hosts.directory import (
    ENTRY_BYTES,
    Directory,
    location_ids,
    location_slot,
    pack_ids,
    unpack_ids,
)
from kvorum.placement.hosts.location_table import HOLDERS_MAX


def draw_ids(count, seed=0):
    rng = random.Random(seed)
    return [rng.getrandbits(64) for _ in range(count)]


def is_any(_):
    return True


def sweep_all(directory):
    while directory.needs_sweep:
        directory.sweep(100)


def check_queries(directory, model, ids, usable):
    """`model` has each block's holders, the earliest first."""
    holders = [[one for one in model[block_id] if one in usable] for block_id in ids]
    preferred = [one for some in holders for one in reversed(some)]
    expected = [min(some, key=preferred.index, default=0) for some in holders]
    assert directory.each(ids, usable.__contains__) == expected
    reached = list(takewhile(bool, ([x for x in holders[0] if x in some] for some in holders)))
    assert directory.furthest(ids, usable.__contains__) == (reached[-1][-1] if reached else None)


@pytest.mark.parametrize(("listings", "blocks", "entries_max"), [(5, 60, 2_000), (40, 8, 20_000)])
@pytest.mark.parametrize("seed", range(2))
def test_random_operations_agree_with_a_model(seed, listings, blocks, entries_max):
    rng, directory = random.Random(seed), Directory(entries_max * ENTRY_BYTES)
    ids = [0, 1 << 32, 2**64 - 1, *draw_ids(blocks, seed)]
    model, opened = {one: [] for one in ids}, [directory.open() for _ in range(listings)]
    for _ in range(500):
        listing, some, action = rng.choice(opened), rng.choices(ids, k=12), rng.random()
        if action < 0.55:
            directory.add(listing, some)
            for holders in (model[one] for one in some if listing not in model[one]):
                if len(holders) == HOLDERS_MAX:
                    del holders[HOLDERS_MAX // 2]
                holders.append(listing)
        elif action < 0.85:
            if action < 0.8:
                directory.remove(listing, some)
            else:
                directory.close(listing)
                opened[opened.index(listing)], some = directory.open(), ids
                assert len(set(opened)) == listings
            model |= {one: [x for x in model[one] if x != listing] for one in some}
        else:
            directory.sweep(entries_max // 4)
        for block_id in some:
            assert [x for x in directory.holders(block_id) if x in opened] == model[block_id][::-1]
        check_queries(directory, model, some, set(rng.sample(opened, 3)))
    for listing in opened:
        directory.close(listing)
    sweep_all(directory)
    assert (directory.entries, directory.dropped) == (0, 0)


@pytest.mark.parametrize("entries_max", [1, 150, 1_000])
def test_overflowing_rows_keep_exact_counts_and_invent_nothing(entries_max):
    rng, directory = random.Random(0), Directory(entries_max * ENTRY_BYTES)
    model = {directory.open(): set() for _ in range(3)}
    ids = draw_ids(400) + [n * directory._table.rows for n in range(1, 300)]  # one row
    for _ in range(60):
        listing, some = rng.choice(list(model)), rng.choices(ids, k=rng.choice([0, 5, 200, 1_500]))
        if rng.random() < 0.7:
            directory.add(listing, some)
            model[listing].update(some)
        else:
            directory.remove(listing, some)
            model[listing].difference_update(some)
        found = [(holder, one) for one in ids for holder in directory.holders(one)]
        assert len(set(found)) == directory.entries <= entries_max
        assert all(one in model[holder] for holder, one in found)
    for listing in model:
        directory.close(listing)
    sweep_all(directory)
    directory.sweep(1)
    assert {directory.open() for _ in model} == set(model)


@pytest.mark.parametrize("copies", [1, 4])
def test_a_half_full_directory_of_one_slot_loses_nothing_under_churn(copies):
    directory, kept = Directory(40_000 * ENTRY_BYTES), 20_000 // copies
    ids = [one >> 14 | 77 << 50 for one in draw_ids(10 * kept)]
    listings = [directory.open() for _ in range(copies)]
    for start in range(0, len(ids), 500):
        for listing in listings:
            directory.add(listing, ids[start : start + 500])
            if start >= kept:
                directory.remove(listing, ids[start - kept : start - kept + 500])
    assert (directory.entries, directory.dropped) == (20_000, 0)
    assert all(directory.each(ids[-kept:], is_any))


@pytest.mark.parametrize("leaving", [slice(1, None), slice(None, -1)])
def test_a_system_prompt_evicts_nothing_and_outlives_its_latest_or_earliest_holders(leaving):
    directory, others, prompt = Directory(4_000 * ENTRY_BYTES), draw_ids(2_000), draw_ids(16, 1)
    directory.add(directory.open(), others)
    listings = [directory.open() for _ in range(1_000)]
    for listing in listings:
        directory.add(listing, prompt)
    for listing in listings[leaving]:
        directory.remove(listing, prompt)
    del listings[leaving]
    assert directory.each(prompt, is_any) == listings * 16
    assert all(directory.each(others, is_any))
    assert not directory.dropped


def test_growth_keeps_locations_and_their_order_also_during_a_sweep():
    directory, ids = Directory(4 << 20), draw_ids(60_000)
    first, second, closed = (directory.open() for _ in range(3))
    directory.add(closed, ids[:10_000])
    directory.close(closed)
    rows = directory._table.rows
    for end in range(3_000, len(ids) + 1, 3_000):
        directory.add(first, ids[end - 3_000 : end])
        directory.add(second, ids[end - 3_000 : end])
        directory.sweep(10_000)
        assert all(directory.holders(one)[:2] == [second, first] for one in ids[:end:97])
    sweep_all(directory)
    assert directory._table.rows > 8 * rows
    assert directory.each(ids, is_any) == [second] * len(ids)
    assert (directory.entries, directory.dropped) == (2 * len(ids), 0)


def test_a_number_is_reused_only_after_its_entries_are_gone():
    directory = Directory(1 << 16)
    *_, last = (directory.open() for _ in range(65_535))
    directory.add(last, [7])
    directory.close(last)
    with pytest.raises(OverloadedError, match="too many listings"):
        directory.open()
    sweep_all(directory)
    assert (directory.open(), directory.holders(7)) == (last, [])


@pytest.mark.slow
def test_numpy_is_not_imported_before_the_first_listing():
    script = """
import sys
import kvorum.node.host.server, kvorum.node.member.server
from kvorum.placement.hosts.directory import Directory
one = Directory(1 << 20)
one.sweep(1)
assert not any([one.entries, one.dropped, one.needs_sweep, one.furthest([1], bool)])
assert one.each([1], bool) == [0] and "numpy" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_the_furthest_holder_is_found_among_many_with_the_same_system_prompt():
    ids, directory = draw_ids(30), Directory(1 << 20)
    longest, shorter, tail_only = (directory.open() for _ in range(3))
    directory.add(longest, ids[:20])
    directory.add(shorter, ids[:12])
    directory.add(tail_only, ids[5:])
    for _ in range(500):
        directory.add(directory.open(), ids[:8])
    assert directory.furthest(ids, is_any) == longest
    assert directory.furthest(ids, longest.__ne__) == shorter
    assert directory.furthest(ids[20:], is_any) == tail_only
    assert directory.furthest([1, *ids], is_any) is None


def test_a_full_directory_forgets_its_oldest_locations():
    ids, directory = draw_ids(3_000), Directory(1_000 * ENTRY_BYTES)
    listing = directory.open()
    for start in range(0, len(ids), 150):
        directory.add(listing, ids[start : start + 150])
    assert (directory.entries, directory.dropped) == (1_000, 2_000)
    assert all(directory.holders(one) for one in ids[-500:])
    assert not any(directory.holders(one) for one in ids[:1_500])


def test_ids_depend_on_the_namespace_and_survive_the_wire():
    names = [("t", "n", 1), ("t", "n", 2), ("t", "m", 1), ("u", "n", 1)]
    ids = [location_ids(*name, [bytes(range(64))])[0] for name in names]
    assert len(set(ids)) == 4
    assert list(unpack_ids(pack_ids(ids), "ids")) == ids
    assert location_slot(2**64 - 1) == limits.SLOTS - 1
    with pytest.raises(InvalidArgumentError, match="7 bytes"):
        unpack_ids(bytes(7), "ids")
