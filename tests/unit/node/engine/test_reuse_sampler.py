"""The sampled miss-ratio curve against an exact LRU cache, and its working set against known ones.

Method: prompts of one block go through a real engine as a client sends them: a lookup, and a store
after a miss.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from dataclasses import asdict

import numpy as np
import pytest

from kvorum.autoscaler.signals.working_set import ReuseHistogram
from kvorum.core import limits
from kvorum.core.status.tally import Tally
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Miss, NamespaceId
from kvorum.node.engine.events.blocks import Delete, Lookup, Tick
from kvorum.node.engine.events.load import AddTally, GetReuse, SetSampledSlots
from kvorum.node.engine.reuse_sampler import ENTRIES_MAX, HALF_LIFE_MS
from kvorum.node.engine.settings import EngineSettings
from kvorum.v1 import load_pb2
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, slot
from tests.unit.node.engine.steps import define, lookup, put


def engine_of(blocks):
    engine = Engine(EngineSettings(capacity_bytes=blocks * PAGE, eviction="radix-lru"))
    define(engine, "n")
    return engine


def word(number):
    return chr(0x10000 + number)


def serve(engine, numbers, now_ms=1):
    for one in map(word, numbers):
        if not lookup(engine, "n", one, now_ms).present:
            put(engine, "n", one, now_ms=now_ms)


def histogram(*engines):
    samples = (engine.handle(GetReuse(), 1)[0] for engine in engines)
    return ReuseHistogram(load_pb2.ReuseSample(**asdict(one)) for one in samples)


def working_set_blocks(*engines):
    return histogram(*engines).working_set_bytes(0.9) / PAGE


def exact_miss_ratio(numbers, blocks):
    cache, misses = OrderedDict(), 0
    for number in numbers:
        misses += cache.pop(number, True)
        cache[number] = False
        if len(cache) > blocks:
            cache.popitem(last=False)
    return misses / len(numbers)


@pytest.mark.slow
def test_the_curve_matches_an_exact_lru_below_and_above_the_arena_size():
    """Half of the blocks are sampled, and their popularity follows Zipf's law."""
    weights = np.arange(1, 6_001) ** -0.8
    numbers = np.random.default_rng(1).choice(6_000, 15_000, p=weights / weights.sum()).tolist()
    engine = engine_of(1_024)
    serve(engine, numbers)
    curve = histogram(engine).curve(zones=1)
    for blocks in (256, 512, 1_024, 2_048, 4_096):
        estimate = curve.miss_ratio[bisect_right(curve.capacity_bytes, blocks * PAGE) - 1]
        assert estimate == pytest.approx(exact_miss_ratio(numbers, blocks), abs=0.03), blocks


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("blocks", [50, 600])
def test_the_working_set_of_a_loop_is_found_whether_or_not_it_fits(blocks):
    engine = engine_of(200)
    serve(engine, [*range(blocks)] * 3)
    assert working_set_blocks(engine) == pytest.approx(blocks, rel=0.1)


def test_a_miss_at_two_replicas_enters_the_curve_once():
    """Method: a loop that does not fit runs three times, so only the first third is compulsory."""
    first, second, name = engine_of(50), engine_of(50), NamespaceId("t", "n")
    for one in map(word, [*range(100)] * 3):
        for engine in (first, second):
            event = Lookup(name, fingerprint().digest(), (key_of(one),), (True,), 0)
            event.is_tallied, event.is_repeated = True, engine is second
            assert not engine.handle(event, 1)[0].present
            put(engine, "n", one, now_ms=1)
    first.handle(AddTally(name, Tally(missed_blocks={Miss.EVICTED: 300})), 1)
    assert histogram(first, second).curve(zones=2).miss_ratio[-1] == pytest.approx(1 / 3)


@pytest.mark.slow
@pytest.mark.smoke
def test_a_scan_has_no_working_set_and_takes_bounded_memory():
    engine = engine_of(64)
    serve(engine, [*range(1_200), *range(900, 905)])
    assert working_set_blocks(engine) == 0
    assert len(engine._state.reuse) <= min(ENTRIES_MAX, 8 * 64)


def test_a_deleted_block_is_no_avoidable_miss():
    engine = engine_of(200)
    for _ in range(3):
        serve(engine, range(100))
        words = [word(number) for number in range(100)]
        keys, slots = tuple(map(key_of, words)), tuple(map(slot, words))
        engine.handle(Delete(NamespaceId("t", "n"), fingerprint().digest(), keys, slots), 1)
    assert working_set_blocks(engine) == 0


def test_a_block_that_is_stored_again_counts_once_in_the_depth():
    engine = engine_of(16)
    serve(engine, range(4_000))
    sampler = engine._state.context.reuse
    before = len(sampler), sampler._depth_bytes

    for key in list(sampler._entries):
        sampler.add(key, sampler._entries[key].slot, PAGE, is_fresh=True)

    assert before[0] > 0
    assert (len(sampler), sampler._depth_bytes) == before


def test_adding_a_shard_does_not_change_the_working_set():
    """The new shard also receives blocks that are never requested again."""
    old, new, half = engine_of(512), engine_of(512), limits.SLOTS // 2
    new.handle(SetSampledSlots(bytes(limits.SLOTS)), 1)
    serve(old, [*range(300)] * 2)
    moved = [number for number in range(800) if slot(word(number)) >= half]
    for number in moved:
        put(new, "n", word(number), now_ms=1)
    old.handle(SetSampledSlots(b"\1" * half + bytes(half)), 1)
    new.handle(SetSampledSlots(bytes(half) + b"\1" * half), 1)
    for number in [*range(300)] * 2:
        serve(new if number in moved else old, [number])
    assert working_set_blocks(old, new) == pytest.approx(300, rel=0.2)


@pytest.mark.slow
@pytest.mark.smoke
def test_the_working_set_follows_the_traffic():
    engine = engine_of(200)
    engine.handle(Tick(), 10_000)
    serve(engine, [*range(600)] * 2, 10_000)
    engine.handle(Tick(), 10_000 + 4 * HALF_LIFE_MS)
    serve(engine, [*range(40)] * 30, 10_000 + 4 * HALF_LIFE_MS)
    assert working_set_blocks(engine) == pytest.approx(40, rel=0.1)
