"""Tail-first eviction on a node that holds only some segments of each prompt."""

import random

import pytest

from kvorum.core import limits
from kvorum.core.errors import ArenaFullError
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, NamespaceId, SegmentEvicted
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginWriteBatch,
    CommitWriteBatch,
    Delete,
    Lookup,
    Pin,
    Prune,
    Stat,
    Tick,
    Touch,
    WriteSpan,
)
from kvorum.node.engine.events.cluster import SetMirroredSlots
from kvorum.node.engine.eviction.registry import POLICIES
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import (
    PAGE,
    SEGMENT,
    fingerprint,
    item,
    key_of,
    record,
    slot,
    words,
)

SPACE, DIGEST = NamespaceId("t", "n"), fingerprint().digest()
PROMPT = "abcdefghijklmnopqrstuvwx"
LOCAL = (0, 2, 4)


class Node:
    def __init__(self, blocks, policy="learned"):
        self.engine = Engine(EngineSettings(capacity_bytes=blocks * PAGE, eviction=policy))
        self.now_ms, self.evicted = 0, []
        self.send(ApplyNamespace(record("n")))

    def send(self, event):
        self.now_ms += 1
        reply, effects = self.engine.handle(event, self.now_ms)
        self.evicted += [one for one in effects if isinstance(one, SegmentEvicted)]
        return reply

    def lookup(self, mode, prompt=PROMPT, segments=LOCAL, lease_ms=0):
        keys = keys_of(prompt, segments)
        successors = tuple(key for at in segments for key in keys_of(prompt, [at + 1])[:1])
        owned = (True,) * len(keys)
        return self.send(
            Lookup(SPACE, DIGEST, keys, owned, lease_ms, mode=mode, successors=successors)
        )

    def store(self, prompt=PROMPT, segments=LOCAL):
        items = [item(word) for word in names_of(prompt, segments)]
        grant, answers = self.send(BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items))
        if grant:
            granted = [at for at, one in enumerate(answers) if isinstance(one, WriteSpan)]
            self.send(CommitWriteBatch(grant, granted))
        return answers

    def announce_and_store(self, order=LOCAL):
        self.lookup(LookupMode.ANNOUNCE)
        return [answer for segment in order for answer in self.store(segments=[segment])]

    def stat(self):
        return self.send(Stat(SPACE, DIGEST, keys_of(PROMPT, LOCAL)))

    def held(self):
        return "".join("." if info.miss else "#" for info in self.stat())


def names_of(prompt, segments):
    return [word for at in segments for word in words(prompt)[at * SEGMENT : (at + 1) * SEGMENT]]


def keys_of(prompt, segments):
    return tuple(map(key_of, names_of(prompt, segments)))


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("order", [(0, 2, 4), (4, 2, 0), (4, 0, 2)])
def test_the_tail_is_evicted_first_in_any_order_of_arrival(policy, order):
    node = Node(12, policy)
    node.announce_and_store(order)
    for count in range(1, 13):
        node.store(chr(64 + count), [0])
        node.lookup(LookupMode.USE, chr(64 + count), [0], lease_ms=10_000)
        assert node.held() == "#" * (12 - count) + "." * count
    assert [one.successors for one in node.evicted] == [
        keys_of(PROMPT, [at])[:1] for at in (5, 3, 1)
    ]


@pytest.mark.parametrize("order", [(0, 2, 4), (4, 2, 0), (0, 4, 2)])
def test_a_prompt_larger_than_the_arena_keeps_its_beginning(order):
    node = Node(8)
    node.announce_and_store(order)
    assert node.held() == "########...."


def test_a_block_after_a_gap_does_not_evict_the_prefix_before_it():
    def store(word):
        begin = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, [item(word)])
        grant, (answer,) = node.send(begin)
        return node.send(CommitWriteBatch(grant, [0]))[0] if grant else answer

    node, (first, _, third, fourth) = Node(2), names_of(PROMPT, [0])
    node.lookup(LookupMode.ANNOUNCE)
    store(first)
    store(third)
    assert isinstance(store(fourth), ArenaFullError)
    assert node.held()[:4] == "#.#."


def test_adjacent_segments_are_linked_without_an_announcement():
    node = Node(8)
    answers = [node.store(segments=[segment]) for segment in range(3)]
    assert all(isinstance(answer, ArenaFullError) for answer in answers[2])
    assert node.lookup(LookupMode.USE, segments=(0, 1, 2)).present == 8


def test_peek_changes_nothing_and_retain_touches_only_the_given_blocks():
    node = Node(12)
    node.announce_and_store()
    node.now_ms += 1_000
    assert node.lookup(LookupMode.PEEK).present == 12
    assert node.lookup(LookupMode.RETAIN, segments=[0], lease_ms=500).present == 4
    touched = [(info.idle_ms < 1_000, info.lease_ms > 0) for info in node.stat()]
    assert touched == [(True, True)] * 4 + [(False, False)] * 8
    assert node.engine.status().lookup_hits == 12


def test_peek_leases_the_blocks_before_its_first_miss_without_refreshing_them():
    node = Node(12)
    node.announce_and_store((0, 4))
    node.now_ms += 1_000
    assert node.lookup(LookupMode.PEEK, lease_ms=500).present == 4
    found = [info for info in node.stat() if not info.miss]
    assert [info.lease_ms > 0 for info in found] == [True] * 4 + [False] * 4
    assert all(info.idle_ms > 1_000 for info in found)


@pytest.mark.parametrize("segments", [(0, 2), LOCAL], ids=["few blocks", "many blocks"])
def test_a_lease_ends_when_all_who_took_it_have_released_it(segments):
    node = Node(4 * len(segments))
    node.announce_and_store(segments)
    node.lookup(LookupMode.PEEK, segments=segments, lease_ms=1)  # expires without a release
    node.now_ms += 1
    for _ in range(2):
        node.lookup(LookupMode.PEEK, segments=segments, lease_ms=60_000)
    for _ in range(2):
        assert isinstance(node.store("A", [0])[0], ArenaFullError)
        node.lookup(LookupMode.RELEASE, segments=segments)
    assert isinstance(node.store("A", [0])[0], WriteSpan)
    check_invariants(node.engine)


def test_a_lease_for_a_reader_lasts_until_that_reader_releases_its_own():
    node, segments = Node(8), (0, 2)
    node.announce_and_store(segments)
    node.send(Touch(SPACE, DIGEST, keys_of(PROMPT, segments), 60_000, for_reader=True))
    node.lookup(LookupMode.RELEASE, segments=segments)  # of a lease that was never taken
    assert isinstance(node.store("A", [0])[0], ArenaFullError)
    node.lookup(LookupMode.PEEK, segments=segments, lease_ms=60_000)
    node.lookup(LookupMode.RELEASE, segments=segments)
    assert isinstance(node.store("A", [0])[0], WriteSpan)


def test_a_lease_with_too_many_holders_to_count_is_never_released():
    node = Node(8)
    node.store(segments=[0])
    for mode, times in ((LookupMode.PEEK, 300), (LookupMode.RELEASE, 299)):
        for _ in range(times):
            node.lookup(mode, segments=[0], lease_ms=60_000)
    assert all(info.lease_ms for info in node.stat()[:4])


@pytest.mark.parametrize(
    ("lease_ms", "age_ms", "held"),
    [(0, 0, "####........"), (500, 0, "########...."), (0, 1_000, "#" * 12)],
    ids=["unused", "leased", "used after the eviction"],
)
def test_prune_evicts_later_segments_unless_they_are_in_use(lease_ms, age_ms, held):
    node = Node(12)
    node.announce_and_store()
    node.lookup(LookupMode.RETAIN, segments=(0, 2), lease_ms=lease_ms)
    node.send(Prune(SPACE, keys_of(PROMPT, [2])[:1], age_ms))
    assert node.held() == held
    assert node.engine.status().counters["pruned_blocks"] == held.count(".")


def test_a_pinned_tail_does_not_keep_earlier_segments():
    node = Node(12, "radix-lru")
    node.announce_and_store()
    node.send(Pin(SPACE, DIGEST, keys_of(PROMPT, [4]), pinned=True))
    node.store("ABCD", [0])
    node.store("EFGH", [0])
    assert node.held() == "........####"


def test_announcements_are_bounded(monkeypatch):
    monkeypatch.setattr(limits, "ANNOUNCED_BLOCKS_MAX", 24)
    node = Node(12)
    for letter in "ABCDE":
        node.lookup(LookupMode.ANNOUNCE, letter + PROMPT)
    assert len(node.engine._state.retention.links._expected) == 24


@pytest.mark.slow
@pytest.mark.parametrize("policy", POLICIES)
def test_random_events_keep_the_invariants_and_leak_no_link(policy):
    """Prompts share prefixes, and hints name segments in any order, as a faulty client might."""
    rng, node = random.Random(policy), Node(32, policy)
    for _ in range(150):
        prompt = "".join(rng.choice(["aaaa", "aaaa", "aabb"]) for _ in range(5))
        segments = rng.sample(range(5), rng.randint(1, 4))
        word = rng.choice(words(prompt))
        keys = (key_of(word),)
        node.lookup(rng.choice(list(LookupMode)), prompt, segments, rng.choice([0, 5]))
        node.store(prompt, sorted(segments))
        node.send(
            rng.choice(
                [
                    Delete(SPACE, DIGEST, keys, (slot(word),)),
                    Prune(SPACE, keys, 0),
                    Pin(SPACE, DIGEST, keys, pinned=rng.random() < 0.3),
                ]
            )
        )
        check_invariants(node.engine)
    node.send(ApplyNamespace(record("n", revision=2, deleted=True)))
    node.send(Tick())
    assert (node.engine.status().used_bytes, node.engine.status().index_bytes) == (0, 0)


def test_a_rank_that_fills_the_staging_limit_leaves_room_for_the_other_rank():
    node, ranked = Node(32), record("ranks", parts=2)
    node.send(ApplyNamespace(ranked))
    for part in range(2):
        for word in words(PROMPT):
            begin = BeginWriteBatch(
                ranked.id,
                ranked.fingerprint.digest(),
                "w",
                Condition.IF_ABSENT,
                [item(word, part, 2)],
            )
            if grant := node.send(begin).grant_id:
                node.send(CommitWriteBatch(grant, [0]))
    assert node.engine.status().blocks == 15


def test_evicting_a_mirrored_copy_prunes_nothing():
    node = Node(12)
    node.announce_and_store()
    node.send(SetMirroredSlots(tuple(item(word).slot for word in names_of(PROMPT, LOCAL)), 0))
    for count in range(1, 13):
        node.store(chr(64 + count), [0])
        node.lookup(LookupMode.USE, chr(64 + count), [0], lease_ms=10_000)
    assert (node.held(), node.evicted) == ("." * 12, [])
