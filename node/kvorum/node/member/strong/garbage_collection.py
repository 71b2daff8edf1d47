"""Garbage collection of unreferenced payloads, and expiry of strong-tier blocks.

One rule, `ShardMachine.may_collect`, covers payloads that were never committed, deleted, replaced,
expired or invalidated. A commit may reference a payload until its deadline in log time, so no
payload is removed before then. Evaluating the rule needs the payload's header from disk, so each
cycle first marks the referenced payloads and checks only the rest. The payloads of a refused write
are removed earlier, because its coordinator knows that no commit will follow. So are those of a
deleted namespace, and a value that a smaller one has replaced on a full disk.

Readers check the TTL themselves; expiry only reclaims space. Each delete names the expired version,
so it cannot remove a newer one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from operator import countOf
from typing import Final, NoReturn

from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.shard.commands import Condition, DeleteItem, encode_delete
from kvorum.consensus.machines.shard.machine import GENERATION_DELETED
from kvorum.consensus.machines.shard.manifests import PARTS, split_key
from kvorum.consensus.machines.shard.manifests import PARTS as MANIFEST_PARTS
from kvorum.consensus.machines.shard.named_values import named_of
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.member.strong import manifest_ops
from kvorum.node.member.strong.context import StrongContext, named_records, payload_ids
from kvorum.node.member.strong.payload import Payload, PayloadId
from kvorum.node.member.strong.put import STAGE_MS
from kvorum.system import periodic

_LOG: Final = logging.getLogger(__name__)

STEP_ENTRIES: Final = 512
"""Manifests or payloads scanned between pauses."""
STEP_S: Final = 0.05
"""Length of a pause, so that a million payloads cost a twentieth of a core."""
CYCLE_S: Final = 5.0
"""Pause between collection cycles."""
DISCARD_S: Final = 0.5
"""How long the payloads of a refused write are kept, so that slower zones finish staging first."""

EXPIRY_CYCLE_S: Final = 1.0
"""Interval at which expiry cycles start."""
EXPIRY_STEP_S: Final = 0.02
"""Pause between partitions when there are many manifests."""
_SUBMIT_S: Final = 10.0


class PayloadCollector:
    """Removes local payloads that no manifest references or ever will.

    Attributes:
        collected_ms: every payload that lost its reference before this log time is removed.
    """

    def __init__(
        self, context: StrongContext, step_s: float = STEP_S, cycle_s: float = CYCLE_S
    ) -> None:
        self.collected = 0
        self.collected_ms = 0
        self._deleted_namespaces = 0
        self._context = context
        self._step_s = step_s
        self._cycle_s = cycle_s
        self._scanned = 0
        self._clean_state: tuple[int, int] | None = None

    def _state(self) -> tuple[int, int]:
        """Return what changes before a payload can be garbage: the references, or the payloads."""
        return self._context.group.machine.revision, len(self._context.store)

    async def run(self) -> NoReturn:
        """Collect until cancelled. A shard without garbage is not scanned until it changes."""
        while True:
            try:
                clock_ms = self._context.group.machine.clock_ms
                if self._state() != self._clean_state:
                    await self.cycle()
                # What a cycle leaves has not reached its deadline, so it was staged recently.
                is_clean = self._clean_state is not None or not len(self._context.store)
                self.collected_ms = max(
                    self.collected_ms, clock_ms if is_clean else clock_ms - STAGE_MS
                )
            except KvorumError as error:
                _LOG.warning("payload collection failed: %s", error)
            await self._context.store.keep_ballast()
            await asyncio.sleep(self._cycle_s)

    async def discard_refused(self) -> NoReturn:
        """Remove the payloads of refused writes in all zones, until cancelled."""
        refused = self._context.refused
        while True:
            await self._context.has_refused.wait()
            self._context.has_refused.clear()
            count = len(refused)
            await asyncio.sleep(DISCARD_S)
            for start in range(0, count, limits.BATCH_ITEMS_MAX):
                ids = [refused.popleft() for _ in range(min(count - start, limits.BATCH_ITEMS_MAX))]
                for remove in (self.discard, *(peer.discard for peer in self._context.peers)):
                    with contextlib.suppress(KvorumError):  # a later cycle collects them
                        await remove(ids)

    async def discard(self, ids: Sequence[PayloadId]) -> None:
        """Remove local payloads that no commit will reference, without waiting for the deadline."""
        heads = await self._context.store.read_headers(ids)
        expired = [replace(head, deadline_ms=0) for head in heads if head is not None]
        await self._context.store.remove([head.id for head in expired if self._may_collect(head)])

    async def cycle(self) -> int:
        """Run one mark-and-sweep cycle and return the number of payloads removed."""
        before, machine = self.collected, self._context.group.machine
        store, clock_ms = self._context.store, machine.clock_ms
        if not len(store):
            return 0
        state, referenced = self._state(), 0
        deleted = countOf(machine.manifests.floors.values(), GENERATION_DELETED)
        if deleted != self._deleted_namespaces:
            clock_ms += 2 * STAGE_MS  # past every deadline: only a header names the namespace
        for part in range(MANIFEST_PARTS):
            scanned = 0
            for manifest in machine.manifests.readable(part):
                scanned += 1
                for payload_id in payload_ids(manifest):
                    referenced += store.index.mark(payload_id)
            await self._pause(scanned)
        for key, record in named_records(machine):
            reference = named_of(record).reference
            if reference is not None and not machine.is_deleted(split_key(key)[0]):
                referenced += store.index.mark(PayloadId(reference.write_id, 0))
        for part in store.index.nonempty_partitions():
            scanned, unreferenced = store.index.unmarked(part, clock_ms)
            if unreferenced:
                await self._collect(unreferenced)
            await self._pause(scanned)
        self._deleted_namespaces = deleted
        self._clean_state = state if referenced == len(store) else None
        return self.collected - before

    async def _pause(self, scanned: int) -> None:
        self._scanned += scanned
        if self._scanned >= STEP_ENTRIES:
            self._scanned = 0
            await asyncio.sleep(self._step_s)

    async def _collect(self, unreferenced: Sequence[PayloadId]) -> None:
        """Remove those of the unreferenced payloads that are collectable."""
        store = self._context.store
        heads = await store.read_headers(unreferenced)
        # A payload without a header is corrupt, or was removed shortly before a crash.
        collectable = [
            payload_id
            for payload_id, head in zip(unreferenced, heads, strict=True)
            if head is None or self._may_collect(head)
        ]
        await store.remove(collectable)
        self.collected += len(collectable)

    def _may_collect(self, payload: Payload) -> bool:
        machine, (write_id, _) = self._context.group.machine, payload.id
        namespace, deadline_ms = payload.namespace, payload.deadline_ms
        if machine.is_deleted(namespace):
            return True
        if payload.is_named:
            name = payload.key.decode()
            return machine.may_collect_named(namespace, name, write_id, deadline_ms)
        return machine.may_collect(namespace, payload.key, write_id, deadline_ms)


class ExpirySweeper:
    """On the shard's leader, deletes blocks that have outlived their namespace's TTL."""

    def __init__(self, context: StrongContext) -> None:
        self.expired = 0
        self._context = context

    async def run(self) -> NoReturn:
        """Run until cancelled."""
        while True:
            await periodic.tick(EXPIRY_CYCLE_S)
            group = self._context.group
            if not group.is_leader or not len(group.machine.manifests):
                continue
            try:
                await self.cycle()
            except KvorumError as error:
                _LOG.info("expiry cycle failed: %s", error)

    async def cycle(self) -> None:
        """Scan every manifest once.

        Raises:
            KvorumError: a delete was not committed.
        """
        with_ttl = {e.number: e for e in self._context.namespaces() if e.policy.ttl_ms}
        if not with_ttl:
            return
        batch: list[DeleteItem] = []
        for part in range(PARTS):
            batch += self._expired(part, with_ttl)
            while len(batch) >= limits.BATCH_ITEMS_MAX:
                await self._delete(batch[: limits.BATCH_ITEMS_MAX])
                del batch[: limits.BATCH_ITEMS_MAX]
            await asyncio.sleep(
                EXPIRY_STEP_S if len(self._context.group.machine.manifests) > PARTS else 0
            )
        if batch:
            await self._delete(batch)

    def _expired(self, part: int, with_ttl: Mapping[int, NamespaceEntry]) -> list[DeleteItem]:
        machine = self._context.group.machine
        found = []
        for key, manifest in machine.manifests.items(part):
            namespace, block = split_key(key)
            entry = None if manifest.deleted else with_ttl.get(namespace)
            if entry is None or not machine.ownership.owns(manifest.slot):
                continue
            if manifest_ops.is_expired(entry, manifest, machine.clock_ms):
                found.append(
                    DeleteItem(
                        namespace, block, manifest.slot, Condition.IF_VERSION, manifest.version
                    )
                )
        return found

    async def _delete(self, items: list[DeleteItem]) -> None:
        body = encode_delete(self._context.group.machine.ownership.epoch, items)
        await self._context.group.submit(Kind.DELETE, body, _SUBMIT_S)
        self.expired += len(items)
