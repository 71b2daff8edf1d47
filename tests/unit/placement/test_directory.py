"""The directory of host nodes' blocks, against a set of pairs."""

import random

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.placement.directory import (
    ENTRY_BYTES,
    Directory,
    location_ids,
    location_slot,
    pack_ids,
    unpack_ids,
)


def draw_ids(count, seed=0):
    rng = random.Random(seed)
    return [rng.getrandbits(64) for _ in range(count)]


@pytest.mark.parametrize("seed", range(3))
def test_random_operations_agree_with_a_model(seed):
    rng, ids, directory = random.Random(seed), draw_ids(60, seed), Directory(20_000)
    model = {directory.open(): set() for _ in range(5)}
    for _ in range(400):
        listing, some, action = rng.choice(list(model)), rng.sample(ids, 8), rng.random()
        if action < 0.5:
            directory.add(listing, some)
            model[listing].update(some)
        elif action < 0.8:
            directory.remove(listing, some)
            model[listing].difference_update(some)
        elif action < 0.9:
            directory.close(listing)
            del model[listing]
            model[directory.open()] = set()
            assert len(model) == 5
        else:
            directory.sweep(200)
        for block_id in some:
            found = [one for one in directory.holders(block_id) if one in model]
            assert sorted(found) == sorted(one for one in model if block_id in model[one])
    for listing in model:
        directory.close(listing)
    while directory.needs_sweep:
        directory.sweep(100)
    assert directory.entries == 0


def test_the_furthest_holder_is_found_among_many_with_the_same_system_prompt():
    ids, directory = draw_ids(30), Directory(1 << 20)
    longest, shorter, tail_only = (directory.open() for _ in range(3))
    directory.add(longest, ids[:20])
    directory.add(shorter, ids[:12])
    directory.add(tail_only, ids[5:])
    for _ in range(500):
        directory.add(directory.open(), ids[:8])
    assert directory.furthest(ids, lambda _: True) == longest
    assert directory.furthest(ids, longest.__ne__) == shorter
    assert directory.furthest(ids[20:], lambda _: True) == tail_only
    assert directory.furthest([1, *ids], lambda _: True) is None


def test_a_full_directory_forgets_its_oldest_locations():
    ids, directory = draw_ids(3_000), Directory(1_000 * ENTRY_BYTES)
    listing = directory.open()
    directory.add(listing, ids)
    assert (directory.entries, directory.dropped) == (1_000, 2_000)
    assert all(directory.has(listing, one) for one in ids[-500:])
    assert not any(directory.has(listing, one) for one in ids[:1_500])


def test_ids_depend_on_the_namespace_and_survive_the_wire():
    names = [("t", "n", 1), ("t", "n", 2), ("t", "m", 1), ("u", "n", 1)]
    ids = [location_ids(*name, [bytes(range(64))])[0] for name in names]
    assert len(set(ids)) == 4
    assert list(unpack_ids(pack_ids(ids), "ids")) == ids
    assert location_slot(2**64 - 1) == limits.SLOTS - 1
    with pytest.raises(InvalidArgumentError, match="7 bytes"):
        unpack_ids(bytes(7), "ids")
