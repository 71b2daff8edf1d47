"""Imports entries of a backup into a shard, through the same paths as a client's writes.

Only absent entries are written, so an import can be repeated and never replaces newer data.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.shard.commands import Condition
from kvorum.consensus.machines.shard.named_values import NAME_BYTES_MAX
from kvorum.consensus.machines.shard.slot_ownership import NUMBER_MAX, Transition, TransitionSlots
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError, UnavailableError
from kvorum.core.keys import named_slot
from kvorum.core.owners import with_owner
from kvorum.core.validation import check_range
from kvorum.node.control.rpc.proto_conversion import check_put
from kvorum.node.member.strong.named_values import ValueName
from kvorum.node.member.strong.tier import StrongTier
from kvorum.node.runtime.clock import Clock
from kvorum.placement.moves import Fence
from kvorum.placement.tenancy import STRONG
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.backup_pb2 import Entry, EntryChunk, ImportEntriesResponse
from kvorum.v1.frames import Frame
from kvorum.v1.put_chunking import pack

_BATCH_BYTES: Final = 8 << 20
_BATCH_ENTRIES: Final = 64
_TTL_MS_MAX: Final = 2**62


class _Item(NamedTuple):
    entry: Entry
    data: bytearray


class EntryImport:
    """One `ImportEntries` call. `left_s` is its timeout.

    Attributes:
        counts: what happened to the entries so far.
    """

    def __init__(self, tier: StrongTier, clock: Clock, left_s: float) -> None:
        self.counts = ImportEntriesResponse()
        self._tier = tier
        self._clock = clock
        self._end = time.monotonic() + left_s
        self._writer = f"restore-{secrets.token_hex(8)}"
        self._started_ms = clock.unix_ms()  # one time for all, so that no block expires halfway

    @property
    def _left_s(self) -> float:
        return max(self._end - time.monotonic(), 0.001)

    async def raise_revision(self, revision: int) -> None:
        """Make the shard give out only versions above `revision`.

        This is the step by which a migration's target catches up with its source. For a slot that
        the shard already owns, it changes nothing else.
        """
        check_range(revision, 0, NUMBER_MAX, "revision_min")
        context = self._tier.context
        if context.group.machine.revision >= revision:
            return
        slots = context.slot_ownership
        for slot in filter(slots.ownership.owns, range(limits.SLOTS)):
            known = slots.migrations.find(slot)
            fence = Fence(0, 0) if known is None else known.fence
            body = TransitionSlots(fence, (slot,), Transition.SERVE_READS, revision=revision)
            result = await context.group.submit(Kind.TURN_SLOTS, body.encode(), self._left_s)
            if result.outcome is Outcome.OK:
                return
            break
        raise UnavailableError("the shard's slots are changing", retry_after_s=0.5)

    async def run(self, chunks: AsyncIterator[EntryChunk]) -> None:
        """Store the entries in batches.

        Raises:
            KvorumError: an entry is malformed or was not stored; earlier ones may have been.
        """
        batch, size = list[_Item](), 0
        async for item in _assemble(chunks):
            entry = item.entry
            if 0 < entry.expires_unix_ms <= self._started_ms:
                self.counts.expired += entry.part == entry.parts - 1
                continue
            batch.append(item)
            size += len(item.data)
            if size >= _BATCH_BYTES or len(batch) >= _BATCH_ENTRIES:
                await self._store(batch)
                batch, size = [], 0
        await self._store(batch)

    async def _store(self, batch: list[_Item]) -> None:
        def kind(item: _Item) -> tuple[int, bool]:
            return item.entry.namespace, item.entry.is_named

        for (number, is_named), run in groupby(sorted(batch, key=kind), kind):
            namespace = self._namespace(number)
            if not is_named:
                await self._store_blocks(namespace, list(run))
                continue
            writes = (self._store_value(namespace, item) for item in run)
            for outcome in await asyncio.gather(*writes, return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome

    def _namespace(self, number: int) -> NamespaceEntry:
        for entry in self._tier.context.namespaces():
            if entry.number == number and entry.policy.tier == STRONG:
                return entry
        raise UnavailableError(f"strong namespace number {number} is not known here yet")

    async def _store_value(self, namespace: NamespaceEntry, item: _Item) -> None:
        entry = item.entry
        name = entry.key.decode(errors="replace")
        if name.encode() != entry.key or not 0 < len(entry.key) <= NAME_BYTES_MAX:
            raise InvalidArgumentError("invalid name of a named value", field="entry.key")
        if list(entry.frame_crc32c) != [crc32c(item.data)]:
            raise ChecksumError(f"named value {name!r:.140} is corrupt", field="data")
        left_ms = min(max(entry.expires_unix_ms - self._clock.unix_ms(), 1), _TTL_MS_MAX)
        written = await self._tier.named_values.put(
            ValueName(namespace, name, named_slot(namespace.name, name)),
            memoryview(item.data),
            (Condition.IF_ABSENT, 0),
            left_ms if entry.expires_unix_ms else 0,
            self._left_s,
        )
        self.counts.stored += written.applied
        self.counts.present += not written.applied

    async def _store_blocks(self, namespace: NamespaceEntry, items: Sequence[_Item]) -> None:
        for owner, run in groupby(items, lambda item: item.entry.owner):
            await self._put(namespace, list(run), with_owner(self._writer, owner))

    async def _put(self, namespace: NamespaceEntry, items: Sequence[_Item], writer: str) -> None:
        opening = cache_pb2.PutOpen(items=[_put_item(item.entry) for item in items], writer=writer)
        check_put(opening, limits.PART_BYTES_MAX)
        owned = [self._tier.context.ownership.owns(item.entry.slot) for item in items]
        results = await self._tier.put(namespace, opening, owned, _frames(items), self._end)
        for item, result in zip(items, results, strict=True):
            if isinstance(result, KvorumError):
                raise result
            if item.entry.part < item.entry.parts - 1:
                continue
            if result.outcome == cache_pb2.PUT_OUTCOME_STAGED:
                raise UnavailableError("the other parts of a block did not arrive in time")
            self.counts.stored += result.outcome == cache_pb2.PUT_OUTCOME_STORED
            self.counts.present += result.outcome != cache_pb2.PUT_OUTCOME_STORED


async def _assemble(chunks: AsyncIterator[EntryChunk]) -> AsyncIterator[_Item]:
    """Yield each entry with all its bytes."""
    item, size = None, 0
    async for chunk in chunks:
        if chunk.HasField("entry") != (item is None):
            raise InvalidArgumentError("an entry's chunks are out of order", field="chunk.entry")
        if item is None:
            item, size = _Item(chunk.entry, bytearray()), sum(chunk.entry.frame_sizes)
            check_range(size, 0, limits.PART_BYTES_MAX, "entry.frame_sizes")
        check_range(len(chunk.data), 0, size - len(item.data), "chunk.data")
        item.data.extend(chunk.data)
        if len(item.data) == size:
            yield item
            item = None
    if item is not None:
        raise InvalidArgumentError("the last entry is incomplete", field="chunk.data")


def _put_item(entry: Entry) -> cache_pb2.PutItem:
    return cache_pb2.PutItem(
        block=common_pb2.BlockRef(key=entry.key, slot=entry.slot),
        parent=bytes(limits.KEY_BYTES),  # the strong tier does not record it
        part=entry.part,
        parts=entry.parts,
        frame_sizes=entry.frame_sizes,
        frame_crc32c=entry.frame_crc32c,
        codec=entry.codec,
    )


async def _frames(items: Sequence[_Item]) -> AsyncIterator[Frame[cache_pb2.PutRequest]]:
    for message in pack([memoryview(item.data)] for item in items):
        yield Frame(message.head, memoryview(b"".join(message.pieces)))
