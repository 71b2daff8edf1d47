"""Anti-entropy: two engines find the blocks that only one of them has."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, NamespaceNotFoundError, TooLargeError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, NamespaceId, Policy
from kvorum.node.engine.events.blocks import Delete, Pin, SetQuota, Touch
from kvorum.node.engine.events.cluster import (
    BUCKETS,
    FindMissing,
    GetDigest,
    GetSketch,
    ListVersions,
    MergePins,
    NamespaceDigest,
    PinMark,
)
from kvorum.node.engine.handlers import anti_entropy
from kvorum.node.engine.settings import EngineSettings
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
    """Return the keys that `one` has and `other` lacks."""
    sketch = other.handle(GetSketch(CHAT, slots, 64), 0)[0]
    found = one.handle(FindMissing(CHAT, slots, sketch), 0)[0]
    assert found is not None
    assert all((effect.namespace, effect.size_bytes) == (CHAT, PAGE) for effect in found)
    return {effect.key for effect in found}


def test_digest_does_not_depend_on_the_order_of_stores_and_deletes() -> None:
    one, other = engine("abc", "xy"), engine("xyz", "abc")
    ours, theirs = digest(one), digest(other)
    assert (ours.blocks, theirs.blocks) == (5, 6)
    unlike = [at for at in range(BUCKETS) if ours.sums[at] != theirs.sums[at]]
    assert unlike == [item("xyz").slot % BUCKETS]
    event = Delete(CHAT, fingerprint().digest(), (key_of("xyz"),), (item("xyz").slot,))
    other.handle(event, 1)
    assert digest(other) == ours


def test_blocks_with_different_groups_compare_as_different() -> None:
    one, other = engine("a"), engine("a")
    put(other, "chat", "a", content=2, condition=Condition.OVERWRITE)
    assert digest(one).sums != digest(other).sums
    assert lacking(one, other) == lacking(other, one) == {key_of("a")}


def test_find_missing_returns_the_blocks_that_the_peer_lacks() -> None:
    one, other = engine("abc", "pq"), engine("abc", "xyz")
    assert lacking(one, other) == {key_of("p"), key_of("pq")}
    assert lacking(other, one) == {key_of("x"), key_of("xy"), key_of("xyz")}


def test_empty_peer_lacks_every_block() -> None:
    assert lacking(engine("abc"), engine()) == {key_of(word) for word in words("abc")}


def test_block_older_than_the_tombstone_ttl_is_not_repaired() -> None:
    """Goal: a node that missed a delete does not undo it after its tombstone has expired."""
    one, later = engine("a"), EngineSettings(capacity_bytes=PAGE).tombstone_ttl_ms + 1
    put(one, "chat", "x", now_ms=1_000)
    event = FindMissing(CHAT, ALL_SLOTS, bytes(36 * 64))
    assert [effect.key for effect in one.handle(event, later)[0] or ()] == [key_of("x")]


def test_only_the_requested_slots_are_compared() -> None:
    one, other = engine("abc", "pq"), engine()
    assert item("p").slot != item("a").slot
    assert lacking(one, other, (item("p").slot,)) == {key_of("p"), key_of("pq")}


def test_find_missing_returns_none_for_a_sketch_that_is_too_small() -> None:
    one, other = engine("abcdefgh", "pqrstuvw", "xyz"), engine("m")
    sketch = other.handle(GetSketch(CHAT, ALL_SLOTS, 4), 0)[0]
    assert one.handle(FindMissing(CHAT, ALL_SLOTS, sketch), 0)[0] is None


def test_digest_reports_whether_the_arena_has_room() -> None:
    assert digest(engine("abc", pages=4)).has_room
    assert not digest(engine("abcd", pages=4)).has_room


def test_sketch_over_too_many_blocks_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(anti_entropy, "COMPARED_MAX", 2)
    with pytest.raises(TooLargeError):
        engine("abc").handle(GetSketch(CHAT, ALL_SLOTS, 64), 0)


def test_unknown_namespace_or_invalid_slot_cannot_be_compared() -> None:
    with pytest.raises(NamespaceNotFoundError):
        Engine(EngineSettings(capacity_bytes=PAGE)).handle(GetDigest(CHAT), 0)
    for slots in ((-1,), (limits.SLOTS,)):
        with pytest.raises(InvalidArgumentError):
            engine().handle(GetSketch(CHAT, slots, 64), 0)


@pytest.mark.parametrize("scope", ["namespace", "tenant"])
def test_digest_reports_the_room_that_a_quota_leaves(scope: str) -> None:
    made = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(made, "chat", Policy(2, quota_bytes=4 * PAGE if scope == "namespace" else 0))
    define(made, "other")
    if scope == "tenant":
        made.handle(SetQuota("t", 5 * PAGE), 0)
    put(made, "other", "x")
    for word in words("abc"):
        put(made, "chat", word)
    assert (digest(made).has_room, digest(made).room_bytes) == (True, PAGE)
    put(made, "chat", "abcd")
    assert not digest(made).has_room


def test_node_whose_index_is_full_has_no_room() -> None:
    used = engine("abc").status().index_bytes
    made = Engine(EngineSettings(capacity_bytes=64 * PAGE, index_bytes_max=used * 10))
    define(made, "chat")
    for word in "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ":
        put(made, "chat", word)
    assert digest(made).blocks < 52
    assert not digest(made).has_room


def test_block_that_may_have_expired_idle_on_the_peer_is_not_repaired() -> None:
    made = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(made, "chat", Policy(2, idle_ttl_ms=1_000))
    put(made, "chat", "a")
    compare = FindMissing(CHAT, ALL_SLOTS, bytes(8 * 36))
    assert made.handle(compare, 900)[0]
    made.handle(Touch(CHAT, fingerprint().digest(), (key_of("a"),), 0), 900)
    assert made.handle(compare, 1_500)[0] == ()
    assert made.handle(replace(compare, aged=True), 1_500)[0]


def test_pinned_block_is_not_requested_if_pins_fill_the_quota() -> None:
    made = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(made, "chat", Policy(2, quota_bytes=2 * PAGE))
    for word in "ab":
        put(made, "chat", word)
    made.handle(Pin(CHAT, fingerprint().digest(), (key_of("a"),), pinned=True), 1)
    marks = tuple(PinMark(key_of(x), item(x).slot, 1, pinned=True, size_bytes=PAGE) for x in "xy")
    record = made.namespace(CHAT)
    assert record is not None
    assert made.handle(MergePins(CHAT, record.created, marks), 1)[0].lacking == [0]


def versions(one, disk_state=()):
    return {x.namespace.name: x for x in one.handle(ListVersions(disk_state), 0)[0]}


def on_block(kind, word, *fields):
    return kind(CHAT, fingerprint().digest(), (key_of(word),), *fields, (item(word).slot,))


CHANGES = {
    "store": lambda one: put(one, "chat", "x"),
    "overwrite": lambda one: put(one, "chat", "a", content=2, condition=Condition.OVERWRITE),
    "delete": lambda one: one.handle(on_block(Delete, "ab"), 0),
    "delete of an absent block": lambda one: one.handle(on_block(Delete, "x"), 0),
    "pin": lambda one: one.handle(on_block(Pin, "a", True), 0),
    "unpin of an absent block": lambda one: one.handle(on_block(Pin, "x", False), 0),
    "full arena": lambda one: [put(one, "other", word) for word in words("pqrstu")],
    "full tenant quota": lambda one: one.handle(SetQuota("t", 2 * PAGE), 0),
}


@pytest.mark.parametrize("change", CHANGES)
def test_version_changes_with_everything_that_a_comparison_reads(change):
    one = engine("ab", pages=8)
    define(one, "other")
    before = versions(one)["chat"]
    CHANGES[change](one)
    assert versions(one)["chat"].version != before.version


def test_version_ignores_reads_and_the_stores_of_other_namespaces():
    one = engine("ab")
    define(one, "other")
    before = versions(one)
    assert (before["chat"].is_empty, before["other"].is_empty) == (False, True)
    one.handle(Touch(CHAT, fingerprint().digest(), (key_of("a"),), 1_000), 0)
    put(one, "other", "x")
    assert versions(one)["chat"] == before["chat"]
    assert versions(one, (True,))["chat"] != before["chat"]


def test_room_for_pins_changes_only_the_version_of_a_namespace_that_refused_one():
    one = engine("ab", pages=2)  # one page can be pinned
    define(one, "other")
    before = versions(one)["other"]
    one.handle(on_block(Pin, "a", True), 0)
    assert versions(one)["other"] == before
    other = one.namespace(before.namespace)
    mark = PinMark(key_of("x"), item("x").slot, 1, True, PAGE)
    assert not one.handle(MergePins(other.id, other.created, (mark,)), 1)[0].lacking
    refused = versions(one)["other"]
    one.handle(on_block(Pin, "a", False), 1)
    assert versions(one)["other"] != refused


def test_empty_namespaces_are_listed_only_if_wanted():
    one = engine("ab")
    for name in ("empty", "wanted"):
        define(one, name)
    listed = one.handle(ListVersions(wanted=(CHAT._replace(name="wanted"),)), 0)[0]
    assert [x.namespace.name for x in listed] == ["chat", "wanted"]


def test_namespace_with_only_an_unpin_is_not_empty():
    one = engine()
    one.handle(on_block(Pin, "x", False), 0)
    assert not versions(one)["chat"].is_empty
