"""Seeded random events that insert and remove blocks in every way, with a simulated disk."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from kvorum.core.errors import ArenaFullError, OverloadedError, QuotaError
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    DropCold,
    Event,
    NamespaceId,
    Policy,
    ReplicaBlock,
)
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReplicas,
    BeginWriteBatch,
    CommitReplicas,
    CommitWriteBatch,
    Delete,
    EndRead,
    Lookup,
    Pin,
    ReplicaGrant,
    Snapshot,
    Tick,
    WriteSpan,
)
from kvorum.node.engine.events.tiers import (
    BeginPromote,
    CommitPromote,
    DemoteBlocks,
    ForgetCold,
    NewCopy,
    RestoreColdBatch,
    SetCold,
)
from kvorum.node.engine.index.table import LINKED
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.prompts import PAGE, SEGMENT, item, key_of, record, slot, words
from tests.unit.node.engine.steps import cold_rows

SPACE = NamespaceId("t", "chat")


class Workload:
    """Drives one engine. With `is_batched` false, each block is committed in its own event.

    Attributes:
        disk: the key of each cold copy, by handle.
        reads: the open read grants.
    """

    def __init__(self, seed: int, pages: int, *, is_batched: bool = True, **settings: int) -> None:
        self.random = random.Random(seed)
        self.parts = self.random.choice([1, 1, 2])
        self.is_batched = is_batched
        size = pages * self.parts * PAGE
        eviction = self.random.choice(["prefix-lru", "learned"])
        self.engine = Engine(
            EngineSettings(
                capacity_bytes=size, staged_bytes_max=size, eviction=eviction, **settings
            )
        )
        self.now_ms = 1_000
        self.disk: dict[int, bytes] = {}
        self.reads: list[int] = []
        self._handles = itertools.count(1)
        policy = Policy(2, ttl_ms=self.random.choice([0, 0, 400]))
        namespace = record("chat", self.parts, policy=policy)
        self.digest = namespace.fingerprint.digest()
        self.apply(ApplyNamespace(namespace))

    def apply(self, event: Event[Any]) -> Any:
        reply, effects = self.engine.handle(event, self.now_ms)
        for effect in effects:
            if isinstance(effect, DropCold):
                del self.disk[effect.handle]
        return reply

    def step(self) -> str:
        """Run a random operation on a random prompt, and return a description."""
        self.now_ms += 10
        self.apply(Tick())
        inserts = [self.store, self.store, self.replicate, self.restore]
        uses = [self.look_up, self.read, self.end_read, self.pin, self.demote, self.promote]
        operation = self.random.choice([*inserts * 2, *uses, self.delete, self.lose_copy])
        tail = self.random.choices("ab", [5, 1], k=self.random.randrange(2 * SEGMENT))
        prompt = self.random.choice("abcde") + "".join(tail)
        operation(words(prompt))
        return f"{operation.__name__} {prompt}"

    def describe(self) -> dict[Any, Any]:
        """Return the index's state without row numbers, which depend on the batching."""
        rows = self.engine._state.rows
        found: dict[Any, Any] = {
            key: {
                "flags": rows.flags[block.row] & ~LINKED,
                "parent": block.parent_row and block.parent_row.key,
                "group": block.group,
                "stored_ms": rows.stored_ms[block.row],
                "used_ms": rows.used_ms[block.row],
                "holds": rows.holds[block.row],
            }
            for key, block in blocks_of(self.engine, SPACE).items()
        }
        status = self.engine.status()
        found["counters"] = status.counters
        found["sizes"] = {"index": status.index_bytes, "history": status.history_blocks}
        return found

    def store(self, names: list[str]) -> None:
        content = (self.random.randrange(1, 9),)
        sizes = (PAGE * self.random.choice([1, 1, 1, 1, 2]),)
        items = [
            item(name, part, self.parts, sizes, content)
            for name in self._disordered(names)
            for part in range(self.parts)
        ]
        is_overwrite = self.random.random() < 0.1
        condition = Condition.OVERWRITE if is_overwrite else Condition.IF_ABSENT
        batch = self.apply(BeginWriteBatch(SPACE, self.digest, "w", condition, items))
        granted = [at for at, one in enumerate(batch.answers) if isinstance(one, WriteSpan)]
        for positions in self._batches(granted):
            self.apply(CommitWriteBatch(batch.grant_id, positions))

    def replicate(self, names: list[str]) -> None:
        answers = self.apply(BeginReplicas(self._blocks(names)))
        granted = [one.id for one in answers if isinstance(one, ReplicaGrant)]
        for grant_ids in self._batches(granted):
            self.apply(CommitReplicas(grant_ids))

    def restore(self, names: list[str]) -> None:
        for blocks in self._batches(self._blocks(names)):
            handles = [next(self._handles) for _ in blocks]
            answers = self.apply(RestoreColdBatch(cold_rows(blocks, handles)))
            for block, handle in itertools.compress(zip(blocks, handles, strict=True), answers):
                self.disk[handle] = block.key

    def look_up(self, names: list[str]) -> None:
        keys = tuple(map(key_of, names))
        mode = self.random.choice([LookupMode.USE, LookupMode.RETAIN, LookupMode.ANNOUNCE])
        request = SPACE, self.digest, keys, (True,) * len(keys), self.random.choice([0, 50])
        self.apply(Lookup(*request, mode=mode, successors=keys[SEGMENT::SEGMENT]))

    def read(self, names: list[str]) -> None:
        """Open a read as a peer does, which does not count as a use."""
        snapshot = self.engine.snapshots(SPACE, [key_of(self.random.choice(names))], self.now_ms)[0]
        if isinstance(snapshot, Snapshot):
            self.reads.append(snapshot.grant_id)

    def end_read(self, _: list[str]) -> None:
        if len(self.reads) > 1:
            self.apply(EndRead(self.reads.pop(0)))

    def pin(self, names: list[str]) -> None:
        self.apply(Pin(SPACE, self.digest, (key_of(names[-1]),), True, ttl_ms=200))

    def demote(self, names: list[str]) -> None:
        batch = self.apply(DemoteBlocks(SPACE, tuple(map(key_of, names)), 1 << 20))
        copies = [NewCopy(block.key, block.group, next(self._handles)) for block, _ in batch.blocks]
        for copy, is_set in zip(copies, self.apply(SetCold(SPACE, copies)), strict=True):
            if is_set:
                self.disk[copy.handle] = copy.key
        if batch.grant_id:
            self.apply(EndRead(batch.grant_id))

    def promote(self, names: list[str]) -> None:
        """Promote in runs of any length, of which some blocks fail."""
        keys = list(map(key_of, self._disordered(names)))
        with suppress(ArenaFullError, OverloadedError, QuotaError):
            while keys:
                size = self.random.choice([1, 3, 100]) * self.parts * PAGE
                batch = self.apply(BeginPromote(SPACE, keys, bytes_max=size))
                keys = keys[batch.taken :]
                if batch.grant_id:
                    failed = [at for at in range(len(batch.blocks)) if self.random.random() < 0.1]
                    self.apply(CommitPromote(batch.grant_id, failed))

    def delete(self, names: list[str]) -> None:
        self.apply(Delete(SPACE, self.digest, (key_of(names[-1]),), (slot(names[-1]),)))

    def lose_copy(self, _: list[str]) -> None:
        if self.disk:
            handle = self.random.choice(list(self.disk))
            del self.disk[handle]
            self.apply(ForgetCold([handle], is_corrupt=self.random.random() < 0.5))

    def _disordered(self, names: list[str]) -> list[str]:
        """Sometimes shuffle blocks and leave some out, which makes orphans."""
        if self.random.random() < 0.7:
            return names
        return self.random.sample(names, self.random.randint(1, len(names)))

    def _batches(self, values: Sequence[Any]) -> list[Sequence[Any]]:
        return [values] if values and self.is_batched else [[value] for value in values]

    def _blocks(self, names: list[str]) -> list[ReplicaBlock]:
        stored_ms = self.now_ms - self.random.choice([0, 0, 300])
        return [
            ReplicaBlock(
                SPACE,
                self.digest,
                *item(name)[:4],
                group=self.random.randrange(1, 3),
                clock=stored_ms << COUNTER_BITS,
                stored_ms=stored_ms,
                overwrite=self.random.random() < 0.05,
                frame_sizes=((PAGE,),) * self.parts,
                frame_crc32c=((1,),) * self.parts,
            )
            for name in self._disordered(names)
        ]
