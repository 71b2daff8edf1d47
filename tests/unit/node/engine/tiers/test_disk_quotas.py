"""A quota's share of the disk: a quarter of the arena here, which is 16 blocks on disk."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import DropCold, Event, NamespaceId, Policy, ReplicaBlock
from kvorum.node.engine.events.blocks import EndRead, Pin, SetQuota, Tick
from kvorum.node.engine.events.cluster import GetDigest
from kvorum.node.engine.events.tiers import (
    BeginDemote,
    NewCopy,
    RestoreColdBatch,
    SetCold,
    SetColdCapacity,
)
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.tiers import disk_quotas
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, words
from tests.unit.node.engine.steps import cold_rows, define, lookup, put

SPACE = NamespaceId("t", "batch")
RECORD_BYTES = 2 * PAGE
QUOTA_BYTES = 8 * PAGE
NAMES = [chr(0x100 + number) for number in range(400)]


class Node:
    """An engine whose disk takes every write at once."""

    def __init__(self, *, scope: str = "tenant", disk_blocks: int = 64) -> None:
        self.engine = Engine(EngineSettings(capacity_bytes=4 * QUOTA_BYTES, tick_items_max=64))
        self.now_ms = 0
        self.disk: dict[int, ReplicaBlock] = {}
        self.writes = 0
        own_bytes = QUOTA_BYTES if scope == "namespace" else 0
        define(self.engine, "batch", Policy(2, quota_bytes=own_bytes))
        define(self.engine, "chat")
        self.apply(SetQuota("t", QUOTA_BYTES if scope == "tenant" else 0))
        self.apply(SetColdCapacity(disk_blocks * RECORD_BYTES))

    def apply(self, event: Event[Any]) -> Any:
        reply, effects = self.engine.handle(event, self.now_ms)
        for effect in effects:
            if isinstance(effect, DropCold):
                del self.disk[effect.handle]
        return reply

    def store(self, *prompts: str, namespace: str = "batch") -> None:
        for word in itertools.chain.from_iterable(map(words, prompts)):
            self.now_ms += 1_000
            put(self.engine, namespace, word, now_ms=self.now_ms)
            self.write()
        check_invariants(self.engine)

    def write(self) -> None:
        batch = self.apply(BeginDemote(1 << 20))
        for block, _ in batch.blocks:
            self.writes += 1
            if self.apply(
                SetCold(block.namespace, [NewCopy(block.key, block.group, self.writes)])
            ) == [True]:
                self.disk[self.writes] = block
        if batch.grant_id:
            self.apply(EndRead(batch.grant_id))

    def on_disk(self, names: list[str]) -> list[str]:
        keys = {block.key for block in self.disk.values()}
        return [name for name in names if key_of(name) in keys]

    def restarted(self) -> Node:
        node = Node()
        node.now_ms = self.now_ms
        node.disk = dict(self.disk)
        node.apply(RestoreColdBatch(cold_rows([*self.disk.values()], [*self.disk])))
        return node


@pytest.mark.parametrize(("scope", "kept"), [("namespace", ["a"]), ("tenant", [])])
def test_quota_evicts_the_oldest_copies_that_it_covers(scope: str, kept: list[str]) -> None:
    node = Node(scope=scope)
    node.store("a", namespace="chat")
    node.store(*NAMES[:40])
    assert node.on_disk(["a"]) == kept
    assert len(node.on_disk(NAMES[22:40])) == len(node.on_disk(NAMES)) == 16
    assert node.engine.status().namespaces[0].disk_bytes == 16 * RECORD_BYTES


def test_prompt_loses_its_tail_first_across_segments() -> None:
    node = Node()
    node.store("a" * 7, *NAMES[:8])
    for count, name in zip(range(7, -1, -1), NAMES[8:], strict=False):
        node.store(name)
        assert node.on_disk(words("a" * 7)) == words("a" * count)


@pytest.mark.parametrize("change", [SetQuota("t", 0), SetColdCapacity(64 * RECORD_BYTES)])
def test_displaced_blocks_are_written_again_only_when_there_is_more_room(change):
    node = Node(disk_blocks=12)
    node.store(*NAMES[:7])
    node.apply(Tick())
    node.write()
    assert (node.writes, len(node.disk)) == (7, 3)
    node.apply(change)
    node.apply(Tick())
    node.write()
    assert node.on_disk(NAMES) == NAMES[:7]


def test_prompt_larger_than_the_share_keeps_its_head() -> None:
    node = Node(disk_blocks=12)
    node.store("a" * 7)
    assert node.on_disk(words("a" * 7)) == words("aaa")


def test_pinned_leased_and_recently_used_blocks_stay() -> None:
    node = Node()
    node.store("aaaaa", "b", "c", "d")
    node.apply(Pin(SPACE, fingerprint().digest(), (key_of("aaaaa"),), True))
    lookup(node.engine, "batch", "b", node.now_ms, lease_ms=600_000)
    for name in NAMES[:30]:
        lookup(node.engine, "batch", "c", node.now_ms)
        node.store(name)
    assert node.on_disk([*words("aaaaa"), *"bcd"]) == [*words("aaaaa"), *"bc"]
    assert len(node.disk) == 16


@pytest.mark.parametrize("lease_ms", [0, 600_000])
def test_block_without_room_on_disk_stays_in_memory_and_is_written_once(lease_ms: int) -> None:
    node = Node(disk_blocks=8)
    node.store("aa")
    lookup(node.engine, "batch", "aa", node.now_ms, lease_ms)
    node.store(*"bcde")
    node.apply(Tick())
    node.write()
    assert (len(node.disk), node.writes, node.engine.status().blocks) == (2, 6, 6)


@pytest.mark.parametrize("change", ["quota", "capacity", "restart"])
def test_lower_limit_is_reached_in_bounded_steps(change: str) -> None:
    node = Node(disk_blocks=512)
    node.store(*NAMES[:128])
    if change == "quota":
        node.apply(SetQuota("t", QUOTA_BYTES // 8))
    elif change == "capacity":
        node.apply(SetColdCapacity(64 * RECORD_BYTES))
    else:
        node = node.restarted()
    node.apply(Tick())
    assert 64 <= len(node.disk) < 128
    for _ in range(20):
        node.apply(Tick())
    assert len(node.on_disk(NAMES[110:])) == len(node.disk) == 16
    check_invariants(node.engine)


@pytest.mark.slow
@pytest.mark.smoke
def test_small_sample_still_evicts_old_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_quotas, "_SAMPLE_ROWS", 32)
    node = Node(disk_blocks=512)
    node.store(*NAMES)
    assert len(node.disk) == 128
    assert node.on_disk(NAMES[:200] + NAMES[-64:]) == NAMES[-64:]


def test_full_share_takes_no_repair_even_with_an_empty_arena() -> None:
    node = Node()
    digest = GetDigest(SPACE, disk_room_bytes=1 << 30)
    node.store(*NAMES[:10])
    assert node.apply(digest).has_room
    node.store(*NAMES[10:20])
    assert not node.apply(digest).has_room
    assert not node.restarted().apply(digest).has_room
