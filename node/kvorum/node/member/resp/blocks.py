"""Reads and writes the blocks that hold Redis keys, many at a time.

A key is one block of the eventual tier, so it is verified, evicted, tiered and replicated like any
other. The first frame has the expiry time and the key, and each further frame a chunk of the value.
An expired key counts as absent, and its block stays until it is evicted or overwritten.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import struct
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias, TypeVar

from kvorum.core import limits
from kvorum.core.checksum import crc32c, frame_views
from kvorum.core.errors import (
    InternalError,
    KvorumError,
    NamespaceNotFoundError,
    OutcomeUnknownError,
    OverloadedError,
    QuotaError,
    TooLargeError,
    UnavailableError,
)
from kvorum.core.keys import slot_of
from kvorum.core.pacing.backoff import Backoff
from kvorum.node.config import NodeConfig
from kvorum.node.engine.events.base import Condition, Event, Miss, NamespaceRecord, WriteItem
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Corrupt,
    Delete,
    EndReads,
    Snapshot,
    Touch,
    WriteSpan,
)
from kvorum.node.ipc.messages import TakeSnapshots
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.resp.buffers import MemoryBudget
from kvorum.node.member.resp.draft import Entry
from kvorum.node.member.resp.operations import NO_EXPIRY, block_key
from kvorum.node.member.resp.protocol import CHUNK_BYTES

_HEADER: Final = struct.Struct("<4sq")  # the magic, and the Unix expiry time in ms or NO_EXPIRY
_MAGIC: Final = b"KVR1"
_ROOT: Final = bytes(limits.KEY_BYTES)
_ROOM_S: Final = 10.0
"""How long a write waits for transfers in progress to release arena memory."""
_ROOM_AFTER_TIMEOUT_S: Final = 0.5
"""The same until a write succeeds again, so that the waits of queued writes do not add up."""
_PAUSE_S_MIN: Final = 0.002
_PAUSE_S_MAX: Final = 0.1

_ReplyT = TypeVar("_ReplyT")
Outcomes: TypeAlias = dict[bytes, KvorumError | None]
"""By key: None if its change is stored, or else the reason."""


class _Write(NamedTuple):
    key: bytes
    item: WriteItem
    frames: Sequence[bytes | memoryview]


class KeyBlocks:
    """This node's blocks of Redis keys."""

    def __init__(self, node: ServiceContext, config: NodeConfig) -> None:
        self._node = node
        self._driver = node.driver
        self._part_bytes_max = config.part_bytes_max
        # Half of what the engine may stage, so that it does not refuse the blocks of peers.
        self._staging = MemoryBudget(config.capacity_bytes // 4)
        self._room_s = _ROOM_S

    # Reading

    @contextlib.asynccontextmanager
    async def open(
        self,
        record: NamespaceRecord,
        blocks: Sequence[bytes],
        now_ms: int | None = None,
        *,
        promote: bool,
    ) -> AsyncIterator[list[Entry | Miss]]:
        """Yield what each block holds. The values are readable within the context."""
        found = (
            await self._driver.apply(TakeSnapshots(record.id, blocks, promote)) if blocks else []
        )
        try:
            now_ms = now_ms or self._driver.clock.unix_ms()
            yield [one if isinstance(one, Miss) else self._entry(one, now_ms) for one in found]
        finally:
            if grants := [one.grant_id for one in found if isinstance(one, Snapshot)]:
                self._driver.post(EndReads(grants))

    def _entry(self, snapshot: Snapshot, now_ms: int) -> Entry | Miss:
        extent = snapshot.extents[0]
        first, *chunks = frame_views(self._driver.view(extent), extent.frame_sizes)
        if crc32c(first) != extent.frame_crc32c[0]:
            self.discard(snapshot)
            return Miss.CHECKSUM
        header = bytes(first[:CHUNK_BYTES])
        key = header[_HEADER.size :]
        if not header.startswith(_MAGIC) or block_key(key) != snapshot.block.key:
            return Miss.NEVER_STORED  # a block that was stored through another protocol
        _, expires_ms = _HEADER.unpack_from(header)
        if expires_ms != NO_EXPIRY and expires_ms < now_ms:
            return Miss.EXPIRED
        return Entry(key, expires_ms, chunks, extent.frame_crc32c[1:], snapshot)

    def discard(self, corrupt: Snapshot) -> None:
        """Drop a block that is open, and have it fetched again from another replica."""
        self._driver.post(Corrupt(corrupt.grant_id))

    def touch(self, record: NamespaceRecord, used: Collection[Snapshot]) -> None:
        """Count an access to blocks."""
        if used:
            keys = tuple([one.block.key for one in used])
            self._driver.post(Touch(record.id, record.fingerprint.digest(), keys, 0))

    # Writing

    def check_size(self, record: NamespaceRecord, size: int) -> None:
        """Raise `TooLargeError` or `QuotaError` if a key and value of this size can never fit."""
        size += _HEADER.size
        if size > self._part_bytes_max:
            raise TooLargeError(
                f"key and value are too large: {size} bytes",
                field="part_max",
                limit=f"{self._part_bytes_max} bytes",
            )
        for quota in self._quotas(record):
            if size > quota:
                raise QuotaError(
                    f"key and value exceed the quota: {size} bytes", limit=f"{quota} bytes"
                )

    def _quotas(self, record: NamespaceRecord) -> list[int]:
        quotas = (record.policy.quota_bytes, self._node.groups.view.quotas.get(record.id.tenant))
        return [quota for quota in quotas if quota]

    async def save(
        self,
        record: NamespaceRecord,
        changes: Mapping[bytes, Entry | None],
        may_commit: Callable[[], bool],
    ) -> Outcomes:
        """Store new entries, and delete the keys that have None.

        Once `may_commit` is false, the remaining keys stay as they are, and have no outcome.
        """
        outcomes: Outcomes = {}
        if writes := [_write_of(entry) for entry in changes.values() if entry is not None]:
            try:
                await self._write(record, writes, may_commit, outcomes)
            except KvorumError as error:
                outcomes = {write.key: outcomes.get(write.key, error) for write in writes}
        deleted = [key for key, entry in changes.items() if entry is None]
        if deleted and may_commit():
            blocks = tuple(map(block_key, deleted))
            event = Delete(record.id, record.fingerprint.digest(), blocks, (*map(slot_of, blocks),))
            try:
                await self._change(event)
                outcomes |= dict.fromkeys(deleted)
            except KvorumError as error:
                outcomes |= dict.fromkeys(deleted, error)
        return outcomes

    async def _write(
        self,
        record: NamespaceRecord,
        writes: Sequence[_Write],
        may_commit: Callable[[], bool],
        outcomes: Outcomes,
    ) -> None:
        # A unique writer name gives every write its own version and timestamp.
        writer, digest = secrets.token_hex(8), record.fingerprint.digest()
        ends_s, backoff = time.monotonic() + self._room_s, Backoff(_PAUSE_S_MIN, _PAUSE_S_MAX)
        async with self._staging.hold(sum([sum(one.item.frame_sizes) for one in writes])):
            while writes:
                items = [write.item for write in writes]
                event = BeginWriteBatch(record.id, digest, writer, Condition.OVERWRITE, items)
                grant_id, answers = await self._driver.apply(event)
                spans = {at: one for at, one in enumerate(answers) if isinstance(one, WriteSpan)}
                if spans:
                    self._room_s = _ROOM_S
                    if not await self._commit(grant_id, writes, spans, may_commit, outcomes):
                        return
                waiting, pause_s = [], 0.0
                for write, answer in zip(writes, answers, strict=True):
                    if isinstance(answer, WriteSpan):
                        continue
                    if not isinstance(answer, KvorumError):
                        raise InternalError("the engine reported a new value as already stored")
                    if not self._should_wait(record, write.item, answer, ends_s):
                        outcomes[write.key] = answer
                        continue
                    waiting.append(write)
                    # No pause is due if the event only reached its limit of evictions.
                    if answer.retry_after_s != 0:
                        pause_s = pause_s or backoff.next_s()
                if writes := waiting:
                    await asyncio.sleep(pause_s)

    def _should_wait(
        self, record: NamespaceRecord, item: WriteItem, error: KvorumError, ends_s: float
    ) -> bool:
        may_fit_later = isinstance(error, OverloadedError)
        if isinstance(error, QuotaError):
            size = sum(item.frame_sizes)
            may_fit_later = all(2 * size <= quota for quota in self._quotas(record))
        if may_fit_later and time.monotonic() > ends_s:
            self._room_s = _ROOM_AFTER_TIMEOUT_S
            return False
        return may_fit_later

    async def _commit(
        self,
        grant_id: int,
        writes: Sequence[_Write],
        spans: Mapping[int, WriteSpan],
        may_commit: Callable[[], bool],
        outcomes: Outcomes,
    ) -> bool:
        """Fill the spans of a grant and commit them; return False if `may_commit` forbids that."""
        is_ready = False
        try:
            for position, span in spans.items():
                target, start = self._driver.span(span.offset, span.size), 0
                for index, frame in enumerate(writes[position].frames):
                    if index > 1:
                        await asyncio.sleep(0)
                    target[start : start + len(frame)] = frame
                    start += len(frame)
            is_ready = may_commit()
        finally:
            if not is_ready:
                self._driver.post(AbortWriteBatch(grant_id))
        if not is_ready:
            return False
        replies = await self._change(CommitWriteBatch(grant_id, tuple(spans)))
        for position, reply in zip(spans, replies, strict=True):
            outcomes[writes[position].key] = None
            # Without the namespace, a concurrent FLUSHDB has removed the key already.
            if isinstance(reply, KvorumError) and not isinstance(reply, NamespaceNotFoundError):
                outcomes[writes[position].key] = reply
        return True

    async def _change(self, event: Event[_ReplyT]) -> _ReplyT:
        try:
            return await self._driver.apply(event)
        except UnavailableError as error:  # the data process may still apply it
            raise OutcomeUnknownError(f"the write may have been applied: {error.message}") from None


def _write_of(entry: Entry) -> _Write:
    header, block = _HEADER.pack(_MAGIC, entry.expires_ms) + entry.key, block_key(entry.key)
    frames, checksums = (header, *entry.chunks), (crc32c(header), *entry.checksums)
    item = WriteItem(block, _ROOT, 0, slot_of(block), 0, 1, tuple(map(len, frames)), checksums)
    return _Write(entry.key, item, frames)
