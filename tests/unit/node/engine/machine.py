"""The base of the state machine: the engine, its model, the driver's arena and the invariants."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeVar

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvorum.core.errors import NamespaceNotFoundError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    Effect,
    Event,
    Extent,
    Miss,
    NamespaceId,
    Policy,
    ReplicaBlock,
    WriteItem,
)
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReadBatch,
    BeginReplica,
    BeginWriteBatch,
    Corrupt,
    CorruptPart,
    Tick,
)
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.arena import TaggedArena
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.model import Model
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, record

ReplyT = TypeVar("ReplyT")

PARTS = {"one": 1, "two": 2}
POLICIES = {
    "one": (Policy(2), Policy(2, quota_bytes=6 * PAGE), Policy(2, idle_ttl_ms=15_000)),
    "two": (Policy(3), Policy(3, ttl_ms=20_000)),
}
NAME = st.sampled_from(sorted(PARTS))
# Few blocks, so that events collide: two segments deep, with branches.
WORD = st.sampled_from(["a", "aa", "aab", "aaa", "aaaa", "aaaaa"])
PROMPT = st.sampled_from(["aa", "aab", "aaaaa"])


@dataclass(frozen=True, eq=False)
class OpenWrite:
    """An open write grant, with the model of the namespace in which it was granted."""

    model: Model
    word: str
    item: WriteItem
    writer: str
    condition: Condition
    extent: Extent


@dataclass(frozen=True, eq=False)
class OpenReplica:
    """A replica grant."""

    model: Model
    word: str
    block: ReplicaBlock
    extents: tuple[Extent, ...]


@dataclass(frozen=True, eq=False)
class OpenRead:
    """A read grant, or a snapshot's."""

    model: Model
    word: str
    group: int
    extents: tuple[Extent, ...]
    report: Corrupt | CorruptPart


class Machine(RuleBasedStateMachine):
    """Rules for time and namespaces, and the invariants that are checked after every event."""

    def __init__(self) -> None:
        super().__init__()
        self.engine = Engine(
            EngineSettings(
                capacity_bytes=12 * PAGE,
                staged_bytes_max=7 * PAGE,
                pinned_bytes_max=5 * PAGE,
                history_blocks_max=512,
            )
        )
        self.now_ms = 1_000_000
        self.arena = TaggedArena()
        self.engine.attach(self.arena.copy)
        self.effects: tuple[Effect, ...] = ()
        self.models: dict[str, Model] = {}
        self.earlier = dict.fromkeys(PARTS, frozenset[str]())
        self.revisions = dict.fromkeys(PARTS, 0)
        self.writes: dict[int, OpenWrite] = {}
        self.replicas: dict[int, OpenReplica] = {}
        self.reads: dict[int, OpenRead] = {}
        self.looked_up = 0
        for name in PARTS:
            self.define(name, 0)

    # ------------------------------------------------------------ the driver

    def handle(self, event: Event[ReplyT]) -> ReplyT:
        """Let the engine handle an event; its effects stay in `effects`."""
        reply, self.effects = self.engine.handle(event, self.now_ms)
        self._learn_evictions(event)
        return reply

    def named(self, name: str) -> tuple[NamespaceId, bytes]:
        """Return the namespace's id and fingerprint digest, as events carry them."""
        return NamespaceId("t", name), fingerprint(PARTS[name]).digest()

    def namespace(self, name: str) -> Namespace:
        """Return the engine's state of a namespace."""
        return self.engine._state.namespaces.get(NamespaceId("t", name))

    def is_live(self, model: Model) -> bool:
        """Whether the namespace that a grant was given in still exists."""
        return any(one is model for one in self.models.values())

    def _learn_evictions(self, event: Event[ReplyT]) -> None:
        """Remove evicted blocks from the model, and check that they were evictable."""
        for name, model in self.models.items():
            namespace = self.namespace(name)
            for word in sorted(model.blocks, key=len, reverse=True):
                reason = self.engine._state.history.reason(namespace, key_of(word))
                if key_of(word) in namespace.rows or reason is not Miss.EVICTED:
                    continue
                assert isinstance(event, BeginWriteBatch | BeginReplica), event
                assert not model.kept(word, self.now_ms)
                assert not model.blocks[word].held_with & set(self.reads)
                assert model.children(word) == []
                del model.blocks[word]
                model.reasons[word] = Miss.EVICTED

    # ------------------------------------------------------------ namespaces and time

    @rule(name=NAME, which=st.integers(0, 2))
    def define(self, name: str, which: int) -> None:
        """Create a namespace, or change its policy."""
        policies = POLICIES[name]
        policy = policies[which % len(policies)]
        self.revisions[name] += 1
        updated = record(name, PARTS[name], policy=policy, revision=self.revisions[name])
        assert self.handle(ApplyNamespace(updated)) is True
        assert self.handle(ApplyNamespace(updated)) is False
        history = self.engine._state.history
        fresh = Model(
            policy,
            self.earlier[name],
            lambda word: history.reason(self.namespace(name), key_of(word)),
        )
        self.models.setdefault(name, fresh).policy = policy

    @precondition(lambda self: len(self.models) == len(PARTS))
    @rule(name=NAME, really=st.integers(0, 7))
    def undefine(self, name: str, really: int = 0) -> None:
        """Delete a namespace, but only sometimes, so that blocks can accumulate."""
        if really:
            return
        self.revisions[name] += 1
        gone = record(name, PARTS[name], revision=self.revisions[name], deleted=True)
        model = self.models.pop(name)
        self.earlier[name] |= {*model.blocks, *model.reasons}
        assert self.handle(ApplyNamespace(gone)) is True
        with pytest.raises(NamespaceNotFoundError):
            self.handle(BeginReadBatch(*self.named(name), ()))

    @rule(wait_ms=st.sampled_from([0, 1, 4_000, 12_000]))
    def tick(self, wait_ms: int) -> None:
        """Advance the time."""
        self.now_ms += wait_ms
        self.handle(Tick())
        for model in self.models.values():
            for word in sorted(model.blocks, key=len):
                model.find(word, self.now_ms)

    # ------------------------------------------------------------ invariants

    @invariant()
    def engine_invariants_hold(self) -> None:
        check_invariants(self.engine)

    @invariant()
    def agrees_with_the_model(self) -> None:
        for name, model in self.models.items():
            blocks = blocks_of(self.engine, NamespaceId("t", name))
            live = {word for word in model.blocks if not model.expired(word, self.now_ms)}
            assert {key_of(word) for word in live} <= set(blocks)
            assert set(blocks) <= {key_of(word) for word in model.blocks}
            for word in live:
                block = blocks[key_of(word)]
                assert block.group == model.blocks[word].group
                for part, extent in enumerate(block.extents):
                    assert extent.frame_crc32c == model.blocks[word].parts[part]
                    assert self.arena.holds(extent, word)

    @invariant()
    def hits_and_misses_add_up_to_lookups(self) -> None:
        status = self.engine.status()
        assert status.lookup_hits + status.lookup_misses == self.looked_up

    @invariant()
    def open_grants_keep_their_bytes(self) -> None:
        for one in self.reads.values():
            assert all(self.arena.holds(extent, one.word) for extent in one.extents)
