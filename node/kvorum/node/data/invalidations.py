"""A core node's log of deleted and overwritten blocks, which mirrors follow."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import takewhile
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.core.structures.fair_record import FairRecord, HighWaterMarks
from kvorum.node.engine.events.base import (
    Effect,
    NamespaceId,
    Outcome,
    PersistTombstone,
    ReplicaBlock,
    Replicate,
    ReplicateTombstone,
)
from kvorum.node.engine.events.blocks import (
    AbortReplica,
    BeginReplicas,
    CommitReplicas,
    DropOverwritten,
    ReplicaGrant,
    Stat,
)
from kvorum.node.engine.events.cluster import Block
from kvorum.node.ipc.mirror_messages import POLL_S, Invalidations, ReadInvalidations
from kvorum.node.ipc.server import Handlers
from kvorum.node.runtime.driver import Driver
from kvorum.system.periodic import wait_for_event

ENTRIES_MAX: Final = 8_192
"""Invalidations that a node keeps. A mirror that lacks a discarded one drops its namespace."""


class InvalidationLog:
    """Runs in the data process, so that an entry exists before its write is acknowledged.

    It stays empty until a mirror has read it.

    Args:
        driver: runs the engine.
        on_overwrite: called with the namespace, key, slot and timestamp of every overwrite.
    """

    def __init__(
        self, driver: Driver, on_overwrite: Callable[[NamespaceId, bytes, int, int], None]
    ) -> None:
        self._on_overwrite = on_overwrite
        self._driver = driver
        self._positions = FairRecord[NamespaceId, Block, int](ENTRIES_MAX)
        self._discarded = HighWaterMarks[NamespaceId]()
        self._end = 0
        self._is_followed = False
        self._waiting: dict[asyncio.Event, frozenset[int]] = {}  # with the slots of each
        self._replicas: dict[int, ReplicaBlock] = {}  # by open grant

    def handlers(self) -> Handlers:
        """Return the handlers of reads, and of replicated blocks, which cause no effect."""
        return {
            ReadInvalidations: self.read,
            BeginReplicas: self._begin_replicas,
            CommitReplicas: self._commit_replicas,
            AbortReplica: self._abort_replica,
            DropOverwritten: self._drop_overwritten,
        }

    def apply_effect(self, effect: Effect) -> None:
        """Log a delete, or a client's overwrite."""
        if isinstance(effect, ReplicateTombstone | PersistTombstone):
            for key in effect.keys if self._is_followed else ():
                self.append(Block(effect.namespace, key, effect.slot))
        elif isinstance(effect, Replicate) and effect.overwrite:
            self._log_overwrite(effect)

    def before_commit(self, block: ReplicaBlock) -> None:
        """Log a peer's block that is an overwrite, or may replace another writer's copy."""
        if block.overwrite:
            self._log_overwrite(block)
        elif self._is_followed and self._exists(block):
            self.append(Block(block.namespace, block.key, block.slot))

    def discard(self, name: NamespaceId) -> None:
        """Have the mirrors drop all blocks of a namespace."""
        self._end += 1
        self._discarded.raise_to(name, self._end)
        for appended in self._waiting:
            appended.set()

    async def read(self, request: ReadInvalidations) -> Invalidations:
        """Handle `ReadInvalidations`."""
        self._is_followed = True
        slots, appended = frozenset(request.slots), asyncio.Event()
        found = self._after(request.position, slots)
        if found.blocks or found.lost or found.reset:
            return found
        self._waiting[appended] = slots
        try:
            await wait_for_event(appended, POLL_S)
        finally:
            del self._waiting[appended]
        return self._after(found.position, slots)

    def _after(self, position: int | None, slots: frozenset[int]) -> Invalidations:
        if position is None or not self._discarded.floor <= position <= self._end:
            return Invalidations((), self._end, reset=True)
        if position == self._end:
            return Invalidations((), self._end, reset=False)
        lost, blocks = self._discarded.above(position), list[Block]()
        for name in self._positions.partitions.keys() - lost:
            entries = reversed(self._positions.partitions[name].items())
            new = takewhile(lambda entry: entry[1] > position, entries)
            blocks += [block for block, _ in new if not slots or block.slot in slots]
        return Invalidations(tuple(blocks), self._end, reset=False, lost=tuple(lost))

    def _log_overwrite(self, write: Replicate | ReplicaBlock | DropOverwritten) -> None:
        self._on_overwrite(write.namespace, write.key, write.slot, write.clock)
        self.append(Block(write.namespace, write.key, write.slot))

    def append(self, block: Block) -> None:
        """Have the mirrors drop a block."""
        if not self._is_followed:
            return
        self._end += 1
        if displaced := self._positions.put(block.namespace, block, self._end):
            name, _, position = displaced
            self._discarded.raise_to(name, position)
        for appended, slots in self._waiting.items():
            if not slots or block.slot in slots:
                appended.set()

    def _begin_replicas(self, event: BeginReplicas) -> list[ReplicaGrant | Outcome | KvorumError]:
        replies = self._driver.apply(event)
        for block, reply in zip(event.blocks, replies, strict=True):
            if isinstance(reply, ReplicaGrant):
                self._replicas[reply.id] = block
        return replies

    def _commit_replicas(self, event: CommitReplicas) -> list[Outcome | KvorumError]:
        for grant_id in event.grant_ids:
            if (block := self._replicas.pop(grant_id, None)) is not None:
                self.before_commit(block)
        return self._driver.apply(event)

    def _drop_overwritten(self, event: DropOverwritten) -> None:
        # A mirror may have filled from this node since the writer's node logged the overwrite.
        self._log_overwrite(event)
        self._driver.apply(event)

    def _abort_replica(self, event: AbortReplica) -> None:
        self._replicas.pop(event.grant_id, None)
        self._driver.apply(event)

    def _exists(self, block: ReplicaBlock) -> bool:
        """Return whether another writer's copy is stored, which a peer's block may replace."""
        try:
            stat = Stat(block.namespace, block.fingerprint_digest, (block.key,))
            return self._driver.apply(stat)[0].miss is None
        except KvorumError:  # the namespace is gone
            return False
