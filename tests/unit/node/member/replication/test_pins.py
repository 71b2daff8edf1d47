"""Pins and unpins between engines, sent by `PinSender` as repair, refill and migration do."""

from __future__ import annotations

import asyncio
from itertools import count, permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    ApplyTombstone,
    BeginReplica,
    CommitReplica,
    Delete,
    EndRead,
    Pin,
    ReplicaGrant,
    SetSkew,
    Stat,
    Tick,
)
from kvorum.node.engine.events.cluster import DropSlots, ListPins, MergePins, PinMark
from kvorum.node.engine.events.tiers import BeginDemote, ForgetCold, NewCopy, SetCold
from kvorum.node.engine.index import pins
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.member.replication.pins import PinSender
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, record, slot, words
from tests.unit.node.engine.steps import put

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()
SLOTS = range(limits.SLOTS)
TIME_MS = count(1)
"""One clock for all nodes, which advances with every event."""


class Node:
    """An engine with the part of the driver that `PinSender` uses."""

    def __init__(self, **limit):
        self.engine = Engine(EngineSettings(**{"capacity_bytes": 16 * PAGE, **limit}))
        self.ahead_ms = 0
        self.senders = {}
        self.handle(ApplyNamespace(record("chat")))

    def now_ms(self):
        return next(TIME_MS) + self.ahead_ms

    def handle(self, event):
        return self.engine.handle(event, self.now_ms())[0]

    async def apply(self, event):
        return self.handle(event)

    def namespace(self, name):
        return self.engine.namespace(name)

    def store(self, prompt):
        for word in words(prompt):
            put(self.engine, "chat", word, now_ms=self.now_ms())
        return self

    def pin(self, *names, pinned=True):
        keys, slots = tuple(map(key_of, names)), tuple(map(slot, names))
        self.handle(Pin(SPACE, DIGEST, keys, pinned, slots))
        return self

    def unpin(self, *names):
        return self.pin(*names, pinned=False)

    def delete(self, word):
        event = Delete(SPACE, DIGEST, (key_of(word),), (slot(word),))
        return self.engine.handle(event, self.now_ms())[1]

    def fill(self):
        for number in range(40):
            self.store(chr(0x100 + number))
        return self

    def shows(self, prompt):
        """Return a letter per block: P is protected by a pin, b is only present."""
        check_invariants(self.engine)
        infos = self.handle(Stat(SPACE, DIGEST, tuple(map(key_of, words(prompt)))))
        return "".join("." if one.miss else "P" if one.pinned else "b" for one in infos)

    def offer(self, target, *, periodic=False):
        """Send the marks, and return the keys of the blocks to send."""

        async def merge(known, marks):
            return target.handle(MergePins(known.id, known.created, tuple(marks)))

        async def run():
            sender = self.senders.setdefault(target, PinSender(self, merge))
            pages = sender.send(SPACE, SLOTS, periodic=periodic)
            return [block.key async for page in pages for block in page]

        return asyncio.run(run())

    def copy(self, target, keys):
        for key in keys:
            snapshot = self.engine.snapshots(SPACE, [key], self.now_ms())[0]
            grant = target.handle(BeginReplica(snapshot.block))
            if isinstance(grant, ReplicaGrant):
                target.handle(CommitReplica(grant.id))
            self.handle(EndRead(snapshot.grant_id))

    def send(self, target, *, periodic=False):
        self.copy(target, self.offer(target, periodic=periodic))
        return target


def pinned(prompt, **limit):
    return Node(**limit).store(prompt).pin(*words(prompt))


def test_a_full_node_receives_a_pinned_prefix_and_keeps_it():
    source = Node().store("abcdef").pin("abc", "abcde")
    assert source.send(Node().fill()).fill().shows("abcdef") == "PPP.P."


def test_copies_are_pinned_in_whatever_order_they_arrive():
    source = pinned("abc")
    for order in permutations(words("abc")):
        target = Node()
        source.offer(target)
        source.copy(target, map(key_of, order))
        assert target.shows("abc") == "PPP"


@pytest.mark.parametrize("has_block", [True, False])
def test_an_unpin_beats_a_stale_pin_and_corrects_its_sender(has_block):
    stale, target = pinned("abc"), Node().store("abc" if has_block else "")
    stale.send(target.unpin("ab", "abc"))
    assert target.shows("abc") == ("Pbb" if has_block else "P..")
    assert stale.shows("abc") == "Pbb"


def test_an_unpin_ends_a_pin_that_waits_for_its_block():
    source, target = pinned("a"), Node()
    keys = source.offer(target)
    source.unpin("a").offer(target)
    source.copy(target, keys)
    assert target.shows("a") == "b"


def test_a_deleted_tail_stays_unpinned_when_it_is_stored_again():
    node, stale, peer = (pinned("abc", tombstones_max=2) for _ in range(3))
    for effect in node.delete("ab"):
        peer.handle(ApplyTombstone(SPACE, effect.keys, effect.slot, effect.clock))
    for one in (node, peer):
        assert one.shows("abc") == "P.."
        for other in "xy":  # displaces the tombstones
            one.delete(other)
    assert peer.send(Node()).store("abc").shows("abc") == "Pbb"
    assert stale.send(node).shows("abc") == "P.."
    assert stale.send(node.store("abc")).shows("abc") == "Pbb"


def test_a_delete_ends_a_pin_that_the_node_never_had():
    stale, node = pinned("a"), Node()
    node.delete("a")
    assert stale.send(node.store("a")).shows("a") == stale.shows("a") == "b"


def test_an_old_delete_in_its_slot_does_not_keep_a_pinned_block_from_being_copied():
    source, target = Node().store("ab").pin("a"), Node(tombstones_max=0)
    target.delete("ax")
    source.send(target)
    source.copy(target, [key_of("ab")])
    assert target.shows("ab") == "P."


def test_the_pin_limit_holds_and_the_rest_is_pinned_once_there_is_room():
    source, target = pinned("abc"), pinned("x", pinned_bytes_max=3 * PAGE)
    assert source.send(target, periodic=True).shows("abc") == "PPb"
    assert target.engine.status().counters["replica_pins_refused"] == 1
    assert source.offer(target.fill(), periodic=True) == []
    assert source.send(target.unpin("x"), periodic=True).shows("abc") == "PPP"


def test_a_discarded_unpin_still_rejects_the_pin_until_the_slot_has_moved_away():
    stale, node = pinned("a"), Node(unpins_max=2).store("a").unpin("a", "x", "y")
    assert stale.send(node).shows("a") == "b"
    while node.handle(DropSlots((slot("a"),))):
        pass
    assert stale.send(node).shows("a") == "P"


def test_discarded_unpins_do_not_reject_the_pins_of_another_namespace():
    node, busy = Node(unpins_max=2).store("a"), record("busy")
    node.handle(ApplyNamespace(busy))
    source = pinned("a")
    keys = tuple(map(key_of, "wxyz"))
    node.handle(Pin(busy.id, DIGEST, keys, False, (slot("a"),) * 4))
    assert source.send(node).shows("a") == "P"


def test_discarded_unpins_do_not_reject_the_pins_of_a_sender_that_has_applied_them():
    source, node = pinned("a"), Node(unpins_max=0).store("a")
    node.handle(Pin(SPACE, DIGEST, (key_of("x"),), False, (slot("a"),)))
    marks = source.handle(ListPins(SPACE, None, 0)).marks
    for lag_ms, shown in ((None, "b"), (1_000_000, "b"), (0, "P")):
        node.handle(MergePins(SPACE, 1, marks, lag_ms))
        assert node.shows("a") == shown


def test_marks_are_bounded(monkeypatch):
    monkeypatch.setattr(pins, "WAITING_MAX", 10)
    node, names = Node(unpins_max=10), [f"{number}" for number in range(500)]
    node.unpin(*names)
    marks = tuple(PinMark(key_of(f"p{name}"), 1, 1 << 16, True, PAGE) for name in names)
    node.handle(MergePins(SPACE, 1, marks))
    table = node.engine._state.pins
    (kept,) = table._marks.values()
    assert (len(kept.by_key), len(table._waiting)) == (10, 10)
    assert len(kept.log) < 100
    before = node.store("a").engine.status().index_bytes
    assert node.pin("a").engine.status().index_bytes > before
    assert node.unpin("a").engine.status().index_bytes == before


def test_marks_beyond_one_page_arrive():
    source, target = (Node(capacity_bytes=2_600 * PAGE) for _ in range(2))
    for number in range(1_200):
        source.store(chr(0x100 + number)).pin(chr(0x100 + number))
    assert source.send(target).engine.status().pinned_bytes == 1_200 * PAGE


def test_a_pin_from_a_clock_that_was_ahead_arrives_once_the_clock_is_corrected():
    source, target = Node().store("a"), Node().store("a")
    source.ahead_ms = 3_600_000
    assert source.pin("a").send(target).shows("a") == "b"
    source.handle(SetSkew(-3_600_000, is_sure=True))
    assert source.send(target).shows("a") == "P"


def test_invalid_marks_and_those_of_an_earlier_namespace_change_nothing():
    node, mark = Node().store("a"), PinMark(key_of("a"), slot("a"), 1 << 16, True)
    node.handle(MergePins(SPACE, 7, (mark,)))
    for bad in (mark._replace(key=b"short"), mark._replace(slot=limits.SLOTS)):
        with pytest.raises(InvalidArgumentError):
            node.handle(MergePins(SPACE, 1, (mark, bad)))
    assert node.shows("a") == "b"


@settings(max_examples=40)
@given(
    st.lists(
        st.tuples(
            st.permutations(range(3)),
            st.sampled_from(["pin", "unpin", "send"]),
            st.sampled_from(words("abc")),
        ),
        max_size=20,
    )
)
def test_all_nodes_end_with_the_latest_change_of_each_block(steps):
    """Method: each change reaches one node only, between exchanges in any order."""
    nodes, latest = [Node().store("abc") for _ in range(3)], {}
    for (first, second, _), action, word in steps:
        if action == "send":
            nodes[first].send(nodes[second], periodic=True)
        else:
            latest[word] = action == "pin"
            nodes[first].pin(word, pinned=latest[word])
    for source, target in permutations(nodes, 2):
        source.send(target, periodic=True)
    depth = max((len(word) for word, is_pinned in latest.items() if is_pinned), default=0)
    assert {node.shows("abc") for node in nodes} == {("P" * depth).ljust(3, "b")}


def pin_for(node, word, ttl_ms):
    node.handle(Pin(SPACE, DIGEST, (key_of(word),), pinned=True, ttl_ms=ttl_ms))
    return node


def wait(time_ms, *nodes):
    for node in nodes:
        node.ahead_ms += time_ms
        node.handle(Tick())


@pytest.mark.parametrize("has_block", [True, False])
def test_a_copied_pin_expires_with_the_original(has_block):
    source, target = pin_for(Node().store("a"), "a", 10_000), Node().store("a" * has_block)
    wait(6_000, source, target)
    assert source.send(target).shows("a") == "P"
    wait(6_000, source, target)
    assert (source.shows("a"), target.shows("a")) == ("b", "b")


@pytest.mark.parametrize("ttl_ms", [0, 60_000])
def test_an_expiry_does_not_end_a_renewal_that_the_node_missed(ttl_ms):
    missed = pin_for(Node().store("a"), "a", 10_000)
    renewed = missed.send(Node())
    for _ in range(200):
        pin_for(renewed, "a", 10_000)
    pin_for(renewed, "a", ttl_ms)
    wait(20_000, missed, renewed)
    assert missed.send(renewed).shows("a") == "P"
    assert renewed.send(missed).shows("a") == "P"


def copy_to_disk(node, handles):
    """Give every block that needs one a cold copy, and return how many did."""
    grant_id, demotions = node.handle(BeginDemote(bytes_max=1 << 30, blocks_max=64, is_final=True))
    for one in demotions:
        node.handle(SetCold(SPACE, [NewCopy(one.block.key, one.block.group, next(handles))]))
    if grant_id:
        node.handle(EndRead(grant_id))
    return len(demotions)


def test_a_full_index_keeps_a_pinned_prefix_that_is_only_on_disk():
    node, handles = Node(index_bytes_max=32 << 10, eviction="prefix-lru").store("abcd"), count(1)
    copy_to_disk(node, handles)
    node.fill().pin("abc")
    assert not node.engine.status().pinned_bytes
    for number in range(200):
        copy_to_disk(node.store(chr(0x200 + number)), handles)
    assert node.shows("abcd") == "PPP."


def test_a_pin_has_a_prefix_written_again_that_a_full_disk_evicted():
    node, handles = Node().store("abc"), count(1)
    copy_to_disk(node, handles)
    node.handle(ForgetCold([1, 2, 3], is_displaced=True))
    assert copy_to_disk(node, handles) == 0
    assert copy_to_disk(node.pin("ab"), handles) == 2
