"""Two nodes find out what only one of them has, whichever way it came and went."""

from __future__ import annotations

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, NamespaceNotFoundError, TooLargeError
from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import (
    BUCKETS,
    Condition,
    Delete,
    FindMissing,
    GetDigest,
    GetSketch,
    NamespaceDigest,
    NamespaceId,
)
from kvorum.node.engine.handlers import anti_entropy
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, words
from tests.unit.node.engine.steps import define, put

CHAT = NamespaceId("t", "chat")
ALL_SLOTS = tuple(range(limits.SLOTS))


def engine(*prompts: str, pages: int = 64) -> Engine:
    made = Engine(EngineSettings(capacity_bytes=pages * PAGE))
    define(made, "chat")
    for prompt in prompts:
        for word in words(prompt):
            put(made, "chat", word)
    return made


def digest(one: Engine) -> NamespaceDigest:
    return one.handle(GetDigest(CHAT), 0)[0]


def lacking(one: Engine, other: Engine, slots: tuple[int, ...] = ALL_SLOTS) -> set[bytes]:
    """What `one` has and `other` lacks."""
    sketch = other.handle(GetSketch(CHAT, slots, 64), 0)[0]
    found = one.handle(FindMissing(CHAT, slots, sketch), 0)[0]
    assert found is not None
    assert all((effect.namespace, effect.size_bytes) == (CHAT, PAGE) for effect in found)
    return {effect.key for effect in found}


def test_equal_blocks_are_equal_sums_in_whatever_order_they_came() -> None:
    one, other = engine("abc", "xy"), engine("xyz", "abc")
    ours, theirs = digest(one), digest(other)
    assert (ours.blocks, theirs.blocks) == (5, 6)
    unlike = [at for at in range(BUCKETS) if ours.sums[at] != theirs.sums[at]]
    assert unlike == [item("xyz").slot % BUCKETS]
    event = Delete(CHAT, fingerprint().digest(), (key_of("xyz"),), (item("xyz").slot,))
    other.handle(event, 1)
    assert digest(other) == ours


def test_a_block_of_another_group_is_another_one() -> None:
    one, other = engine("a"), engine("a")
    put(other, "chat", "a", content=2, condition=Condition.OVERWRITE)
    assert digest(one).sums != digest(other).sums
    assert lacking(one, other) == lacking(other, one) == {key_of("a")}


def test_each_learns_what_the_other_lacks() -> None:
    one, other = engine("abc", "pq"), engine("abc", "xyz")
    assert lacking(one, other) == {key_of("p"), key_of("pq")}
    assert lacking(other, one) == {key_of("x"), key_of("xy"), key_of("xyz")}


def test_a_node_that_has_nothing_lacks_everything() -> None:
    assert lacking(engine("abc"), engine()) == {key_of(word) for word in words("abc")}


def test_what_is_older_than_the_memory_of_deletes_is_not_brought() -> None:
    """Goal: a delete that everybody has forgotten is not undone by one who never heard of it."""
    one, later = engine("a"), EngineSettings(capacity_bytes=PAGE).tombstone_ttl_ms + 1
    put(one, "chat", "x", now_ms=1_000)
    event = FindMissing(CHAT, ALL_SLOTS, bytes(36 * 64))
    assert [effect.key for effect in one.handle(event, later)[0] or ()] == [key_of("x")]


def test_only_the_slots_that_were_named_are_compared() -> None:
    one, other = engine("abc", "pq"), engine()
    assert item("p").slot != item("a").slot
    assert lacking(one, other, (item("p").slot,)) == {key_of("p"), key_of("pq")}


def test_a_sketch_that_is_too_narrow_says_so() -> None:
    one, other = engine("abcdefgh", "pqrstuvw", "xyz"), engine("m")
    sketch = other.handle(GetSketch(CHAT, ALL_SLOTS, 4), 0)[0]
    assert one.handle(FindMissing(CHAT, ALL_SLOTS, sketch), 0)[0] is None


def test_a_node_that_is_about_to_evict_says_so() -> None:
    assert digest(engine("abc", pages=4)).has_room
    assert not digest(engine("abcd", pages=4)).has_room


def test_an_event_looks_at_a_bounded_number_of_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(anti_entropy, "COMPARED_MAX", 2)
    with pytest.raises(TooLargeError):
        engine("abc").handle(GetSketch(CHAT, ALL_SLOTS, 64), 0)


def test_what_does_not_exist_cannot_be_compared() -> None:
    with pytest.raises(NamespaceNotFoundError):
        Engine(EngineSettings(capacity_bytes=PAGE)).handle(GetDigest(CHAT), 0)
    for slots in ((-1,), (limits.SLOTS,)):
        with pytest.raises(InvalidArgumentError):
            engine().handle(GetSketch(CHAT, slots, 64), 0)
