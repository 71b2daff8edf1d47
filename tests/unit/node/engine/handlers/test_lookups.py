"""Find and read: of one block that is here they are the events, of any other they are nothing."""

from __future__ import annotations

import random
from dataclasses import replace

from kvorum.core.keys import slot_of
from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    Delete,
    EndRead,
    Lookup,
    LookupReply,
    NamespaceId,
    NamespaceRecord,
    PartSpan,
    Policy,
    WriteItem,
)
from tests.unit.node.stand import OPAQUE, ROOT, SPACE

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
    if grant_id:  # else it is here already
        made.handle(CommitWriteBatch(grant_id, (0,)), now_ms)


def told(made: Engine, key: bytes, lease_ms: int, now_ms: int) -> tuple[PartSpan, int] | None:
    """Look up as `find` does, by the event."""
    event = Lookup(SPACE, DIGEST, (key,), (True,), lease_ms, locate=True)
    reply: LookupReply = made.handle(event, now_ms)[0]
    return (reply.spans[0], reply.lease_until_ms or 0) if reply.spans else None


def granted(made: Engine, item: tuple[bytes, int, int], now_ms: int) -> tuple[int, PartSpan] | None:
    """Read as `read` does, by the event."""
    (grant_id, (answer,)), _ = made.handle(BeginReadBatch(SPACE, DIGEST, (item,)), now_ms)
    return (grant_id, answer) if isinstance(answer, PartSpan) else None


def test_a_read_does_and_says_what_the_event_does() -> None:
    """Goal: random stores and reads, some of them open for long, end with equal engines."""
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
            assert answer == granted(long, (key, 0, group), now_ms)
            if answer is None:
                granted(short, (key, 0, group), now_ms)  # the event has to be told
            else:
                found += 1
                open_reads.append(answer[0])
    assert short.status() == long.status()
    assert short.status().counters["evicted_blocks"] > 50
    assert found > 500


def test_a_lookup_does_and_says_what_the_event_does() -> None:
    """Goal: the same random stores, deletes and lookups end with equal engines, whichever way."""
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
                told(long, key, lease_ms, now_ms),
            )
            assert answer == wanted
            found += answer is not None
            if answer is None:
                told(short, key, lease_ms, now_ms)  # the event has to be told
            else:
                short.count_read(slot_of(key))  # as the event does where places are told
        here = [dict(made._state.namespaces.live()[0].rows) for made in (short, long)]
        assert here[0] == here[1]
    assert short.status() == long.status()
    assert short.status().counters["evicted_blocks"] > 50
    assert found > 500


def test_anything_unusual_is_left_to_the_event() -> None:
    """Goal: of what isn't as usual nothing is said, and nothing is counted."""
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


def test_a_namespace_that_gets_an_end_of_time_is_usual_no_more() -> None:
    made, key = engine(), b"k" * 64
    store(made, key, 1_000)
    record = NamespaceRecord(SPACE, OPAQUE, Policy(1, ttl_ms=60_000), 2)
    made.handle(ApplyNamespace(record), 1_000)
    assert made.find(SPACE, DIGEST, key, 0, 1_000) is None
