"""An erasure removes exactly the blocks that its tag covers, wherever they are in the table."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from kvorum.core.owners import pack_owner, salt_tag, tags_of, user_tag, with_owner
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, Miss, NamespaceId
from kvorum.node.engine.events.blocks import (
    BeginWriteBatch,
    CommitWriteBatch,
    Delete,
    EraseBlocks,
    Pin,
)
from kvorum.node.engine.handlers import erasure
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, slot, words
from tests.unit.node.engine.steps import define, lookup

SPACE, OTHER_SPACE = NamespaceId("t", "n"), NamespaceId("t", "other")
DIGEST = fingerprint().digest()
ANY_TIME = 2**64 - 1
ANN, BOB, SALT = user_tag("ann"), user_tag("bob"), salt_tag("salt")
CHAT = user_tag("ann", "chat")
OWNERS = [pack_owner(*tags) for tags in [(0, 0), (0, ANN), (SALT, CHAT), (SALT, BOB), (0, BOB)]]


@pytest.fixture
def engine():
    engine = Engine(EngineSettings(capacity_bytes=1024 * PAGE, pinned_bytes_max=512 * PAGE))
    define(engine, SPACE.name)
    define(engine, OTHER_SPACE.name)
    return engine


def store(engine, word, owner, space=SPACE):
    event = BeginWriteBatch(
        space, DIGEST, with_owner("w", owner), Condition.IF_ABSENT, [item(word)]
    )
    batch, _ = engine.handle(event, 0)
    engine.handle(CommitWriteBatch(batch.grant_id, [0]), 0)


def erase(engine, tag, clock=ANY_TIME, spared=frozenset()):
    """Return how many blocks were removed, and the keys of those that stayed."""
    event, count, pinned = EraseBlocks(SPACE, tag, clock, spared=spared), 0, set()
    while True:
        page, _ = engine.handle(event, 0)
        check_invariants(engine)
        count += page.blocks
        pinned |= {key for key, _ in page.pinned}
        if page.following is None:
            return count, pinned
        event = replace(event, start=page.following)


@pytest.mark.parametrize("case", range(40))
def test_random_trees_lose_exactly_the_covered_blocks(engine, monkeypatch, case):
    rng = random.Random(case)
    monkeypatch.setattr(erasure, "_ERASED_ROWS", rng.choice([3, 8, 512]))
    owners = {}
    for _ in range(8):
        prompt = "".join(rng.choices("ab", weights=(4, 1), k=rng.randint(1, 11)))
        new = [word for word in words(prompt) if word not in owners]
        if rng.random() < 0.5:  # children then have rows before their parents
            rng.shuffle(new)
        owner = rng.choice(OWNERS)
        for word in new:
            owners[word] = owner if rng.random() < 0.8 else rng.choice(OWNERS)
            store(engine, word, owners[word])
    store(engine, "a", pack_owner(SALT, CHAT), OTHER_SPACE)
    pinned, spared = (key_of(rng.choice(list(owners))) for _ in range(2))
    engine.handle(Pin(SPACE, DIGEST, (pinned,), pinned=True), 0)
    protected = {spared, *(block.key for block in blocks_of(engine, SPACE)[pinned].line)}
    tag = rng.choice([ANN, CHAT, BOB, SALT])
    covered = {key_of(word) for word, owner in owners.items() if tag in tags_of(owner)}

    count, stayed = erase(engine, tag, spared=frozenset([spared]))

    assert stayed == covered & protected
    assert count == len(covered - protected)
    assert blocks_of(engine, SPACE).keys() == set(map(key_of, owners)) - (covered - protected)
    assert len(blocks_of(engine, OTHER_SPACE)) == 1
    for word in owners:
        if key_of(word) in covered - protected:
            store(engine, word, b"")
    check_invariants(engine)
    assert all(lookup(engine, SPACE.name, word).present == len(word) for word in owners)


def test_a_block_that_was_stored_after_the_erasure_stays(engine):
    store(engine, "a", pack_owner(0, ANN))
    store(engine, "b", pack_owner(0, ANN))
    first = blocks_of(engine, SPACE)[key_of("a")]

    assert erase(engine, ANN, engine._state.rows.clock[first.row]) == (1, set())

    assert blocks_of(engine, SPACE).keys() == {key_of("b")}


def test_an_erased_block_misses_as_never_stored_and_keeps_other_reasons():
    engine = Engine(EngineSettings(capacity_bytes=64 * PAGE, history_blocks_max=2))
    define(engine, SPACE.name)
    store(engine, "x", b"")
    engine.handle(Delete(SPACE, DIGEST, (key_of("x"),), (slot("x"),)), 0)
    for word in words("abcd"):
        store(engine, word, pack_owner(0, ANN))

    erase(engine, ANN)

    namespace, history = engine._state.namespaces.get(SPACE), engine._state.history
    assert history.reason(namespace, key_of("a")) is Miss.NEVER_STORED
    assert history.reason(namespace, key_of("x")) is Miss.INVALIDATED
