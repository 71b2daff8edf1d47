"""Switching the eviction policy of a full engine, and choosing the cold blocks to warm."""

from __future__ import annotations

import itertools
import random

import pytest

from kvorum.core.config.tuning import EVICTIONS
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import EndRead, Lookup, Pin, Tick
from kvorum.node.engine.events.load import ListPopular, MakeRoom, SetEviction
from kvorum.node.engine.events.tiers import (
    BeginDemote,
    BeginPromote,
    CommitPromote,
    NewCopy,
    SetCold,
)
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, words
from tests.unit.node.engine.steps import define, lookup, put

SPACE, DIGEST = NamespaceId("t", "n"), fingerprint().digest()


def engine_of(blocks, eviction="learned"):
    engine = Engine(EngineSettings(capacity_bytes=blocks * PAGE, eviction=eviction))
    define(engine, "n")
    return engine


def store(engine, prompt, now_ms=0):
    for word in words(prompt):
        put(engine, "n", word, now_ms=now_ms)


def switch(engine, name, now_ms=0):
    engine.handle(SetEviction(name), now_ms)
    ticks = 0
    while engine.is_switching:
        engine.handle(Tick(), now_ms)
        ticks += 1
    return ticks


def present(engine):
    return engine._state.namespaces.get(SPACE).rows.keys()


def test_the_new_policy_chooses_the_victims():
    """Block a is used often and early, b once and late."""
    survivors = {}
    for name in ("lru", "lfu"):
        engine = engine_of(2)
        store(engine, "a")
        store(engine, "b")
        switch(engine, name)
        for prompt in "aaab":
            lookup(engine, "n", prompt)
        store(engine, "c")
        survivors[engine.eviction] = key_of("a") in present(engine)
    assert survivors == {"radix-lru": False, "lfu": True}


@pytest.mark.slow
@pytest.mark.smoke
def test_the_order_of_use_survives_a_switch_in_several_steps():
    engine = engine_of(1_000, "lfu")
    prompts = [chr(0x1000 + number) for number in range(1_000)]
    for prompt in prompts:
        store(engine, prompt)
    random.Random(1).shuffle(prompts)
    for now_ms, prompt in enumerate(prompts, 1):
        lookup(engine, "n", prompt, now_ms)
    engine.handle(SetEviction("lru"), 2_000)
    engine.handle(Tick(), 2_000)
    lookup(engine, "n", prompts[0], 2_001)
    assert switch(engine, "lru", 2_002) > 1
    for number in range(500):
        store(engine, chr(0x2000 + number), 3_000)
    kept = [prompt for prompt in prompts if key_of(prompt) in present(engine)]
    assert kept == [prompts[0], *prompts[501:]]


def test_pins_and_leases_survive_and_an_empty_name_restores_the_setting():
    engine = engine_of(8, "hybrid")
    for prompt in ("pp", "ll", "xxxx"):
        store(engine, prompt)
    engine.handle(Pin(SPACE, DIGEST, (key_of("pp"),), pinned=True), 0)
    lookup(engine, "n", "ll", lease_ms=10_000)
    switch(engine, "lfu")
    assert engine.status().blocks == 8
    for prompt in "abcdefgh":
        store(engine, prompt)
    assert [lookup(engine, "n", prompt).present for prompt in ("pp", "ll")] == [2, 2]
    switch(engine, "")
    assert engine.eviction == "hybrid"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_switches_during_traffic_keep_the_policy_consistent(seed, monkeypatch):
    """Long, forking prompts with links between their segments; some switches are abandoned."""
    monkeypatch.setattr("kvorum.node.engine.handlers.tuning._SWITCH_ROWS", 2)
    engine, draw, seen = engine_of(40), random.Random(seed), set()
    for now_ms in range(500):
        prompt = "".join(draw.choices("ab", (4, 1), k=draw.randint(1, 14)))
        prompt = draw.choice("xyz") + prompt
        if draw.random() < 0.5:
            store(engine, prompt, now_ms)
        keys = tuple(map(key_of, words(prompt)))
        mode = draw.choice((LookupMode.USE, LookupMode.RETAIN))
        engine.handle(Lookup(SPACE, DIGEST, keys, (True,) * len(keys), 3, mode=mode), now_ms)
        if draw.random() < 0.05:
            engine.handle(SetEviction(draw.choice(EVICTIONS)), now_ms)
        engine.handle(Tick(), now_ms)
        seen.add(engine.eviction)
        check_invariants(engine)
    assert len(seen) > 3


def fill_with_copies(engine, prompts):
    """Store each prompt, look it up so many times, and give its blocks cold copies."""
    handles = itertools.count(1)
    for prompt, lookups in prompts.items():
        store(engine, prompt)
        for _ in range(lookups):
            lookup(engine, "n", prompt)
        batch = engine.handle(BeginDemote(1 << 20), 0)[0]
        for block, _ in batch.blocks:
            engine.handle(SetCold(SPACE, [NewCopy(block.key, block.group, next(handles))]), 0)
        engine.handle(EndRead(batch.grant_id), 0)


def warm(engine):
    promoted = []
    for _, key in engine.handle(ListPopular(100), 0)[0]:
        if engine.handle(MakeRoom(SPACE, key), 0)[0]:
            grant = engine.handle(BeginPromote(SPACE, [key]), 0)[0]
            engine.handle(CommitPromote(grant.grant_id), 0)
            promoted.append(key)
    check_invariants(engine)
    return promoted


def test_warming_takes_popular_prefixes_in_order():
    engine = engine_of(6, "radix-lru")
    fill_with_copies(engine, {"bb": 3, "aaa": 9, "c": 1, "xxx": 0, "yyy": 0})
    assert warm(engine) == [key_of(word) for word in ("a", "aa", "aaa", "b", "bb")]


def test_warming_displaces_nothing_that_is_more_popular():
    engine = engine_of(4, "radix-lru")
    fill_with_copies(engine, {"aaa": 3, "x": 0, "hhh": 5})
    assert warm(engine) == [key_of("a")]
    assert engine.handle(MakeRoom(SPACE, key_of("aaa")), 0)[0] == 0
