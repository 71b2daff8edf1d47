"""The `find` and `read` fast paths match the events for a present block, or else return None."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from kvorum.core.keys import slot_of
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    NamespaceId,
    NamespaceRecord,
    Policy,
    WriteItem,
)
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Delete,
    EndRead,
    Lookup,
    LookupReply,
    PartSpan,
)
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.fake_node import OPAQUE, ROOT, SPACE

SIZE = 64 << 10
BLOCKS = 40  # more than the arena has room for
DIGEST = OPAQUE.digest()


def engine(policy: Policy = Policy(1)) -> Engine:  # noqa: B008  # frozen
    made = Engine(EngineSettings(capacity_bytes=24 * SIZE))
    made.handle(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, policy, 1)), 1_000)
    return made


def store(made: Engine, key: bytes, now_ms: int) -> None:
    one = WriteItem(key, ROOT, 0, slot_of(key), 0, 1, (SIZE,), key[:4])
    event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, (one,))
    (grant_id, _), _ = made.handle(event, now_ms)
    if grant_id:  # otherwise it is already stored
        made.handle(CommitWriteBatch(grant_id, (0,)), now_ms)


def find_by_event(
    made: Engine, key: bytes, lease_ms: int, now_ms: int
) -> tuple[PartSpan, int] | None:
    """Do the equivalent of `find` with an event."""
    event = Lookup(SPACE, DIGEST, (key,), (True,), lease_ms, locate=True)
    reply: LookupReply = made.handle(event, now_ms)[0]
    return (reply.spans[0], reply.lease_until_ms or 0) if reply.spans else None


def read_by_event(
    made: Engine, item: tuple[bytes, int, int], now_ms: int
) -> tuple[int, PartSpan] | None:
    """Do the equivalent of `read` with an event."""
    (grant_id, (answer,)), _ = made.handle(BeginReadBatch(SPACE, DIGEST, (item,)), now_ms)
    return (grant_id, answer) if isinstance(answer, PartSpan) else None


def test_read_fast_path_matches_the_read_event() -> None:
    """Goal: random stores and reads, some of them open for long, leave equal engines."""
    draw, keys = random.Random(6), [bytes([number]) * 64 for number in range(BLOCKS)]
    short, long = engine(), engine()
    open_reads: list[int] = []
    found = 0
    for step in range(3_000):
        key, now_ms, group = draw.choice(keys), 1_000 + 7 * step, draw.choice((0, 0, 0, 5))
        is_store, ends = draw.random() < 0.4, draw.random() < 0.5 or len(open_reads) > 5
        over = open_reads.pop(draw.randrange(len(open_reads))) if open_reads and ends else 0
        for made in (short, long):
            if over:
                made.handle(EndRead(over), now_ms)
            if is_store:
                store(made, key, now_ms)
        if not is_store:
            answer = short.read(SPACE, DIGEST, (key, 0, group), now_ms)
            assert answer == read_by_event(long, (key, 0, group), now_ms)
            if answer is None:
                read_by_event(short, (key, 0, group), now_ms)  # fall back to the event
            else:
                found += 1
                open_reads.append(answer[0])
    assert short.status() == long.status()
    assert short.status().counters["evicted_blocks"] > 50
    assert found > 500


@pytest.mark.slow
@pytest.mark.smoke
def test_find_fast_path_matches_the_lookup_event() -> None:
    """Goal: the same random stores, deletes and lookups leave equal engines on both paths."""
    draw, keys = random.Random(5), [bytes([number]) * 64 for number in range(BLOCKS)]
    short, long = engine(), engine()
    found = 0
    for step in range(3_000):
        key, now_ms, lease_ms = draw.choice(keys), 1_000 + 7 * step, draw.choice((0, 0, 50))
        what = draw.randrange(40)
        for made in (short, long):
            if what < 15:
                store(made, key, now_ms)
            elif what == 15:
                made.handle(Delete(SPACE, DIGEST, (key,), (slot_of(key),)), now_ms)
        if what > 15:
            answer, wanted = (
                short.find(SPACE, DIGEST, key, lease_ms, now_ms),
                find_by_event(long, key, lease_ms, now_ms),
            )
            assert answer == wanted
            found += answer is not None
            if answer is None:
                find_by_event(short, key, lease_ms, now_ms)  # fall back to the event
            else:
                short.count_read(slot_of(key))  # as the event does when it returns locations
        here = [dict(made._state.namespaces.live()[0].rows) for made in (short, long)]
        assert here[0] == here[1]
    assert short.status() == long.status()
    assert short.status().counters["evicted_blocks"] > 50
    assert found > 500


def test_fast_paths_return_none_for_misses_and_special_cases() -> None:
    """Goal: a fast path that does not apply returns None and changes no counter."""
    key = b"k" * 64
    plain, has_ttl = engine(), engine(Policy(1, ttl_ms=60_000))
    for made in (plain, has_ttl):
        store(made, key, 1_000)
        before = made.status()
        assert made.find(NamespaceId("default", "other"), DIGEST, key, 0, 1_000) is None
        assert made.find(SPACE, replace(OPAQUE, model="other").digest(), key, 0, 1_000) is None
        assert made.find(SPACE, DIGEST, b"n" * 64, 0, 1_000) is None
        assert made.read(SPACE, DIGEST, (b"n" * 64, 0, 0), 1_000) is None
        assert made.read(SPACE, DIGEST, (key, 1, 0), 1_000) is None
        assert made.status() == before
    assert has_ttl.find(SPACE, DIGEST, key, 0, 1_000) is None
    assert plain.find(SPACE, DIGEST, key, 0, 1_000) is not None


def test_adding_a_ttl_disables_the_find_fast_path() -> None:
    made, key = engine(), b"k" * 64
    store(made, key, 1_000)
    record = NamespaceRecord(SPACE, OPAQUE, Policy(1, ttl_ms=60_000), 2)
    made.handle(ApplyNamespace(record), 1_000)
    assert made.find(SPACE, DIGEST, key, 0, 1_000) is None
