"""Batched operations give the same results as the same parts one by one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import DrainingError, InvalidArgumentError, KvorumError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    NamespaceId,
    Policy,
    Replicate,
    WriteItem,
    WriteReply,
)
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    EndRead,
    Lookup,
    Pin,
    Snapshot,
    WriteSpan,
)
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, record, words
from tests.unit.node.engine.steps import WriteGrant, define, lookup, write_answers

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()
PROMPTS = st.lists(st.text("abc", min_size=1, max_size=6), min_size=1, max_size=8)
CONDITION = st.sampled_from([Condition.IF_ABSENT, Condition.OVERWRITE])
BATCHES = st.lists(
    st.tuples(PROMPTS, CONDITION, st.integers(1, 2), st.booleans()), min_size=1, max_size=5
)


def engine_of(pages: int, *, policy: Policy | None = None, pinned: int = 0) -> Engine:
    settings = EngineSettings(
        capacity_bytes=pages * PAGE, staged_bytes_max=pages * PAGE, pinned_bytes_max=pinned
    )
    engine = Engine(settings)
    define(engine, "chat", policy)
    return engine


def items_of(prompts: Sequence[str], content: int, *, is_reversed: bool) -> list[WriteItem]:
    """Return every block of the prompts once, with sizes and checksums of its own."""
    names = dict.fromkeys(word for prompt in prompts for word in words(prompt))
    chosen = list(names)[::-1] if is_reversed else list(names)
    return [
        item(
            word,
            frame_sizes=(900,) * len(word),
            frame_crc32c=tuple(content * 100 + at for at in range(len(word))),
        )
        for word in chosen
    ]


def store(engine: Engine, items: Sequence[WriteItem], condition: Condition, at_once: int) -> object:
    """Store items in batches of `at_once`; return each outcome and the replicated blocks."""
    outcomes = []
    replicated = []
    for start in range(0, len(items), at_once):
        event = BeginWriteBatch(SPACE, DIGEST, "w", condition, items[start : start + at_once])
        batch, _ = engine.handle(event, 0)
        spans = [at for at, one in enumerate(batch.answers) if isinstance(one, WriteSpan)]
        replies: list[WriteReply | KvorumError] = []
        if spans:
            replies, effects = engine.handle(CommitWriteBatch(batch.grant_id, spans), 0)
            replicated += [one for one in effects if isinstance(one, Replicate)]
        ends = dict(zip(spans, replies, strict=True))
        outcomes += [_plain(ends.get(at, answer)) for at, answer in enumerate(batch.answers)]
        check_invariants(engine)
    return outcomes, [(one.key, one.slot, one.size_bytes, one.overwrite) for one in replicated]


def _plain(answer: object) -> object:
    return answer if isinstance(answer, WriteReply) else type(answer)


@pytest.mark.slow
@given(BATCHES)
def test_batched_stores_match_single_stores(
    batches: list[tuple[list[str], Condition, int, bool]],
) -> None:
    many, single = engine_of(1_000), engine_of(1_000)
    for prompts, condition, content, is_reversed in batches:
        items = items_of(prompts, content, is_reversed=is_reversed)
        assert store(many, items, condition, 1_000) == store(single, items, condition, 1)
        status = [replace(one.status(), largest_free_bytes=0) for one in (many, single)]
        assert status[0] == status[1]
        for prompt in prompts:
            assert lookup(many, "chat", prompt) == lookup(single, "chat", prompt)


@pytest.mark.slow
@pytest.mark.smoke
@given(BATCHES, st.integers(3, 12))
def test_batched_stores_in_a_small_arena_keep_the_invariants(
    batches: list[tuple[list[str], Condition, int, bool]], pages: int
) -> None:
    """Goal: eviction during a batch leaves the state consistent, and stored blocks readable."""
    engine = engine_of(pages)
    for prompts, condition, content, is_reversed in batches:
        store(engine, items_of(prompts, content, is_reversed=is_reversed), condition, 1_000)
        keys = [(key_of(word), 0, 0) for prompt in prompts for word in words(prompt)]
        read, _ = engine.handle(BeginReadBatch(SPACE, DIGEST, keys), 0)
        check_invariants(engine)
        if read.grant_id:
            engine.handle(EndRead(read.grant_id), 0)
        check_invariants(engine)


def test_aborted_batch_releases_all_memory() -> None:
    engine = engine_of(64)
    items = items_of(["abcabc", "bcabca"], 1, is_reversed=False)
    assert len(items) > 8
    event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items)
    batch, _ = engine.handle(event, 0)
    assert engine.status().open_writes == len(items)
    check_invariants(engine)
    engine.handle(AbortWriteBatch(batch.grant_id, [3]), 0)
    engine.handle(ApplyNamespace(record("chat", revision=2, deleted=True)), 0)
    replies, _ = engine.handle(CommitWriteBatch(batch.grant_id, [1, 2]), 0)
    assert all(isinstance(one, KvorumError) for one in replies)
    engine.handle(AbortWriteBatch(batch.grant_id), 0)
    status = engine.status()
    assert (status.used_bytes, status.staged_bytes, status.index_bytes) == (0, 0, 0)
    assert status.counters["aborted_writes"] == len(items) - 2
    check_invariants(engine)


def test_a_full_arena_refuses_the_rest_of_a_batch_with_the_reason() -> None:
    engine = engine_of(16, pinned=16 * PAGE)
    first = items_of(["aaaa", "bbbb", "cccc"], 1, is_reversed=False)
    store(engine, first, Condition.IF_ABSENT, 1_000)
    engine.handle(Pin(SPACE, DIGEST, tuple(one.key for one in first), True), 0)
    rest = [item(chr(0x100 + at), frame_sizes=(PAGE,), frame_crc32c=(at,)) for at in range(20)]
    event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, rest)
    batch, _ = engine.handle(event, 0)
    kinds = [type(one).__name__ for one in batch.answers]
    assert set(kinds) == {"WriteSpan", "ArenaFullError"}
    assert all(lookup(engine, "chat", prompt).present == 4 for prompt in ("aaaa", "bbbb"))
    check_invariants(engine)


@pytest.mark.parametrize("lease_ms", [0, 1_000])
def test_batched_reads_and_lookups_match_snapshots(lease_ms: int) -> None:
    engine = engine_of(64)
    prompt = "abcabcabcabcabca"
    store(engine, items_of([prompt], 3, is_reversed=False), Condition.IF_ABSENT, 1_000)
    keys = tuple(map(key_of, words(prompt)))
    reply, _ = engine.handle(Lookup(SPACE, DIGEST, keys, (True,) * 16, lease_ms), 5)
    assert reply.present == 16
    assert reply.lease_until_ms == (5 + lease_ms if lease_ms else None)
    items = [(key, 0, view.group) for key, view in zip(keys, reply.blocks, strict=True)]
    batch, _ = engine.handle(BeginReadBatch(SPACE, DIGEST, items * 2), 6)
    check_invariants(engine)
    for (key, _, _), view, span in zip(items, reply.blocks, batch.answers, strict=False):
        snapshot = engine.snapshots(SPACE, [key], 6)[0]
        assert isinstance(snapshot, Snapshot)
        (extent,) = snapshot.extents
        assert not isinstance(span, int)
        assert span[:3] == (extent.offset, extent.size, extent.frame_sizes)
        assert (view.size_bytes, view.group) == (extent.size, snapshot.block.group)
        engine.handle(EndRead(snapshot.grant_id), 6)
    engine.handle(EndRead(batch.grant_id), 7)
    assert engine.status().counters["read_hits"] == 32
    check_invariants(engine)


def test_spans_of_a_batch_never_overlap() -> None:
    engine = engine_of(64)
    items = items_of(["abcabc", "bcabca", "cc"], 1, is_reversed=True)
    event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items)
    batch, _ = engine.handle(event, 0)
    taken: set[int] = set()
    for span, one in zip(batch.answers, items, strict=True):
        assert isinstance(span, WriteSpan)
        assert span.size == sum(one.frame_sizes)
        place = set(range(span.offset, span.offset + span.size))
        assert not place & taken
        taken |= place


def test_batch_write_to_a_strong_tier_namespace_is_refused() -> None:
    engine = engine_of(8, policy=Policy(2, tier=2))
    for count in (1, 3, 12):  # one by one, a few, column by column
        items = items_of(["abcdefghijkl"[:count]], 1, is_reversed=False)
        event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items)
        batch, _ = engine.handle(event, 0)
        assert {type(answer) for answer in batch.answers} == {InvalidArgumentError}
    check_invariants(engine)


@pytest.mark.parametrize("count", [1, 3, 20])
def test_end_writes_refuses_open_commits_and_releases_their_memory(count: int) -> None:
    engine = engine_of(200)
    items = items_of(["a" * count], 1, is_reversed=False)
    batch, _ = engine.handle(BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items), 0)
    begin = BeginWriteBatch(SPACE, DIGEST, "w", Condition.OVERWRITE, (items[0],))
    (grant,) = write_answers(begin, engine.handle(begin, 0)[0])
    assert isinstance(grant, WriteGrant)
    engine.end_writes()
    replies, effects = engine.handle(CommitWriteBatch(batch.grant_id, range(count)), 0)
    (single,), replicated = engine.handle(grant.commit(), 0)
    assert [type(reply) for reply in (*replies, single)] == [DrainingError] * (count + 1)
    assert (*effects, *replicated) == ()
    assert (engine.status().used_bytes, engine.status().open_writes) == (0, 0)
    check_invariants(engine)


def test_a_prompt_that_replaces_another_is_contiguous():
    engine = engine_of(12)
    for letter in "ab":
        items = [item(word) for word in words(letter * 12)]
        begin = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items)
        grant_id, spans = engine.handle(begin, 0)[0]
        engine.handle(CommitWriteBatch(grant_id, range(12)), 0)
        assert [span.offset for span in spans] == list(range(0, 12 * PAGE, PAGE))
    check_invariants(engine)


def test_an_overwrite_cannot_move_a_block_to_another_parent():
    engine = engine_of(8)
    store(engine, items_of(["ab"], 1, is_reversed=False), Condition.IF_ABSENT, 2)
    first, second = items_of(["ab"], 2, is_reversed=False)
    items = [first, second._replace(parent=key_of("c"))]
    batch, _ = engine.handle(BeginWriteBatch(SPACE, DIGEST, "w", Condition.OVERWRITE, items), 0)
    assert isinstance(batch.answers[0], WriteSpan)
    assert batch.answers[1].field == "items.index"
