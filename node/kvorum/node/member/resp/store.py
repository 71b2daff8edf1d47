"""Executes operations on the Redis keys that this node holds.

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
from collections.abc import AsyncIterator, Collection, Sequence
from typing import Final, NamedTuple, TypeVar

from kvorum.core import limits
from kvorum.core.checksum import crc32c, frame_views
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    KvorumError,
    NamespaceNotFoundError,
    NotOwnerError,
    OutcomeUnknownError,
    OverloadedError,
    QuotaError,
    TooLargeError,
    UnavailableError,
)
from kvorum.core.keys import slot_of
from kvorum.core.pacing.backoff import Backoff
from kvorum.node.config import NodeConfig
from kvorum.node.engine.events.base import (
    Condition,
    Event,
    Miss,
    NamespaceId,
    NamespaceRecord,
    WriteItem,
)
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Corrupt,
    Delete,
    EndRead,
    Snapshot,
    Touch,
    WriteSpan,
)
from kvorum.node.engine.events.cluster import ListBlocks
from kvorum.node.ipc.messages import TakeSnapshot
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.resp.buffers import MemoryBudget
from kvorum.node.member.resp.eligibility import Eligibility
from kvorum.node.member.resp.locks import DATABASE, LockTable, Resource, Ticket
from kvorum.node.member.resp.operations import (
    ABSENT,
    CURSOR_BITS,
    NO_EXPIRY,
    WRITES,
    Action,
    Batch,
    DatabaseLocks,
    Operation,
    Option,
    Result,
    block_key,
)
from kvorum.node.member.resp.protocol import CHUNK_BYTES, INTEGER_END, Chunks

OPERATIONS_MAX: Final = 32
"""Reads, and writes, of Redis keys that a node executes at once; further ones wait.

It keeps each iteration of the event loop short, so that heartbeats and Raft are not delayed.
"""
LOCK_WAIT_S_MAX: Final = 20.0
"""How long a RESP command waits for others on its keys.

It is less than `FORWARD_S_MAX`, after which the sender would turn to a member without these locks.
"""

_HEADER: Final = struct.Struct("<4sq")  # the magic, and the Unix expiry time in ms or NO_EXPIRY
_MAGIC: Final = b"KVR1"
_ROOT: Final = bytes(limits.KEY_BYTES)
_ROW_BITS: Final = 32
_ROOM_S: Final = 10.0
"""How long a write waits for transfers in progress to release arena memory."""
_ROOM_AFTER_TIMEOUT_S: Final = 0.5
"""The same until a write succeeds again, so that the waits of queued writes do not add up."""
_HANDOVER_S: Final = 3.0
_POLL_S: Final = 0.002

_ReplyT = TypeVar("_ReplyT")


class _StalledError(Exception):
    """The node stalled during an operation, which has had no effect and must start again."""


class _Entry(NamedTuple):
    """A key that is open for reading. `frames` are views of the arena, the header first."""

    key: bytes
    expires_ms: int
    snapshot: Snapshot
    frames: Sequence[memoryview]


class _Run(NamedTuple):
    """What the operations of a batch have in common.

    Attributes:
        since_ms: the running time at which the batch arrived.
        locks: orders the operations. A transaction has the node's locks, and a table of its own.
        frozen_ms: in a transaction, the Unix time by which keys expire, so that none does midway.
    """

    record: NamespaceRecord
    inline_bytes: int
    since_ms: int
    locks: LockTable
    frozen_ms: int | None


class KeyStore:
    """Executes batches on this node.

    Args:
        node: the node's components.
        replicator: its replication queues.
        eligibility: decides which keys it may answer for.
        config: its settings.
    """

    def __init__(
        self,
        node: ServiceContext,
        replicator: Replicator,
        eligibility: Eligibility,
        config: NodeConfig,
    ) -> None:
        self._node = node
        self._driver = node.driver
        self._replicator = replicator
        self._eligibility = eligibility
        self._part_bytes_max = config.part_bytes_max
        # Half of what the engine may stage, so that it does not refuse the blocks of peers.
        self._staging = MemoryBudget(config.capacity_bytes // 4)
        self._member = node.lifecycle.identity.member
        self._locks = LockTable()
        self._transactions: set[Ticket] = set()
        # Separate, so that writes that wait for arena memory do not hold up reads.
        self._reads = asyncio.Semaphore(OPERATIONS_MAX)
        self._writes = asyncio.Semaphore(OPERATIONS_MAX)
        self._room_s = _ROOM_S
        self._cursor_tag = secrets.randbits(CURSOR_BITS - _ROW_BITS)

    def lease(self) -> LocalLease:
        """Return a lease that has no locks yet."""
        return LocalLease(self)

    async def lock(self, locks: Sequence[DatabaseLocks], *, last_resort: bool) -> Ticket:
        """Wait for the locks of a transaction, which last until `unlock`.

        Raises:
            DeadlineError: the wait took too long.
            TooLargeError: a value cannot be stored; also `QuotaError`.
            KvorumError: another member should be tried.
        """
        since_ms = self._driver.clock.running_ms()
        wanted: dict[Resource, bool] = {}
        for one in locks:
            name, slots = one.namespace, {*one.read_slots, *one.written_slots}
            record = self._record(name, one.created)
            try:
                await self._eligibility.wait_current(slots, record.policy.replicas, since_ms)
            except UnavailableError as error:  # not a refusal, as in `execute`
                raise DeadlineError(error.message) from None
            may_be_draining = last_resort and not one.written_slots
            await self._admit(
                record, slots, last_resort=last_resort, may_be_draining=may_be_draining
            )
            if one.largest_bytes:
                self._check_size(_HEADER.size + one.largest_bytes)
                self._check_quota(record, _HEADER.size + one.largest_bytes)
            wanted[name, DATABASE] = one.is_whole
            wanted |= {(name, slot): False for slot in one.read_slots}
            wanted |= {(name, slot): True for slot in one.written_slots}
        ticket = self._locks.request(wanted)
        self._transactions.add(ticket)
        try:
            await ticket.wait(self._lock_wait_s(since_ms))
        except BaseException:
            self.unlock(ticket)
            raise
        return ticket

    def unlock(self, ticket: Ticket) -> None:
        """Release the locks of a transaction."""
        self._transactions.remove(ticket)
        self._locks.release(ticket)

    async def finish_transactions(self) -> None:
        """Wait briefly for the transactions so far, before another member takes over their keys."""
        earlier = set(self._transactions)
        ends_ms = self._driver.clock.running_ms() + _HANDOVER_S * 1000
        while earlier & self._transactions:
            if self._driver.clock.running_ms() > ends_ms:
                return
            await asyncio.sleep(_POLL_S)

    def unix_ms(self) -> int:
        """Return the time by which keys expire."""
        return self._driver.clock.unix_ms()

    async def execute(self, batch: Batch, frozen_ms: int | None = None) -> list[Result]:
        """Execute a batch, in order for each key. A failed operation has an error as its result.

        Args:
            batch: the operations.
            frozen_ms: only for a transaction, which must have their locks: when it began to run.

        Raises:
            KvorumError: nothing was executed, and another member should be tried.
        """
        since_ms, is_locked = self._driver.clock.running_ms(), frozen_ms is not None
        slots = {one.slot for one in batch.operations}
        written = {one.slot for one in batch.operations if one.action in WRITES}
        replicas = self._record(batch.namespace, batch.created).policy.replicas
        try:
            await self._eligibility.wait_current(slots, replicas, since_ms)
        except UnavailableError as error:  # not a refusal: the next member may lack writes too
            return [Result(error=error)] * len(batch.operations)
        record = self._record(batch.namespace, batch.created)
        may_be_draining = is_locked or (batch.last_resort and not written)
        await self._admit(
            record, slots, last_resort=batch.last_resort, may_be_draining=may_be_draining
        )
        locks = LockTable() if is_locked else self._locks
        run = _Run(record, batch.inline_bytes, since_ms, locks, frozen_ms)
        calls = [self._execute(run, one) for one in batch.operations]
        results = [await calls[0]] if len(calls) == 1 else await asyncio.gather(*calls)
        # A substitute passes its writes on before it replies, because the primary may take over.
        homes = self._node.map_store.map.homes
        await self._replicate_to({homes(self._member.shard, slot, 1)[0].name for slot in written})
        return results

    async def read_copy(self, record: NamespaceRecord, key: bytes, version: int) -> Chunks | None:
        """Return the local copy of a value if it has this version."""
        async with self._open(record, block_key(key), promote=False) as entry:
            if isinstance(entry, Miss) or entry.snapshot.block.group != version:
                return None
            return await self._copy(entry)

    async def _admit(
        self,
        record: NamespaceRecord,
        slots: Collection[int],
        *,
        last_resort: bool,
        may_be_draining: bool,
    ) -> None:
        node = self._node
        if node.lifecycle.draining and not may_be_draining:
            await self.finish_transactions()
            await self._replicate_to(set(self._replicator.streams))
            node.lifecycle.require_serving()
        if not all(map(node.served_slots.serves, slots)):
            raise NotOwnerError("the key's slot belongs to another shard")
        replicas = record.policy.replicas
        if refusal := self._eligibility.refusal(slots, replicas, last_resort=last_resort):
            # It may have accepted writes while the member that takes over was down.
            await self._replicate_to(set(self._replicator.streams))
            raise UnavailableError(refusal)

    def _record(self, name: NamespaceId, created: int) -> NamespaceRecord:
        record = self._driver.record(name)
        if record is None or record.deleted or record.created < created:
            raise UnavailableError(f"{self._member.name} has not synced the namespace yet")
        return record

    def _lock_wait_s(self, since_ms: int) -> float:
        return LOCK_WAIT_S_MAX - (self._driver.clock.running_ms() - since_ms) / 1000

    async def _replicate_to(self, names: set[str]) -> None:
        """Wait briefly until those of these members that are up have the writes so far."""
        for stream in filter(None, map(self._replicator.streams.get, names)):
            queue, last = stream.queue, stream.queue.last
            ends_ms = self._driver.clock.running_ms() + _HANDOVER_S * 1000
            while queue and queue.acknowledged < last and stream.connected and stream.is_up:
                if self._driver.clock.running_ms() > ends_ms:
                    break
                await asyncio.sleep(_POLL_S)

    async def _execute(self, run: _Run, operation: Operation) -> Result:
        record, slot, is_write = run.record, operation.slot, operation.action in WRITES
        # Locks are granted in order, so they also keep the order of a batch.
        ticket = run.locks.request({(record.id, DATABASE): False, (record.id, slot): is_write})
        try:
            if ticket.missing:
                await ticket.wait(self._lock_wait_s(run.since_ms))
            if operation.action in (Action.LIST, Action.COUNT):
                return await self._list(run, operation)
            async with self._writes if is_write else self._reads:
                while True:
                    try:
                        return await self._apply(run, operation)
                    except _StalledError:
                        replicas = record.policy.replicas
                        await self._eligibility.wait_current([slot], replicas, run.since_ms)
        except KvorumError as error:
            return Result(error=error)
        finally:
            run.locks.release(ticket)

    async def _apply(self, run: _Run, operation: Operation) -> Result:
        record, inline_bytes = run.record, run.inline_bytes
        action, key = operation.action, block_key(operation.key)
        if action is Action.SET and not operation.options:
            return await self._set(record, operation, None)
        async with self._open(record, key, run.frozen_ms) as found:
            entry = None if isinstance(found, Miss) else found
            if Option.GET in operation.options:
                return await self._swap(record, operation, entry, inline_bytes)
            if action is Action.SET:
                return await self._set(record, operation, entry)
            if action is Action.EXPIRE:
                return await self._expire(record, operation, entry)
            if action is Action.DELETE:
                await self._delete(record, key)  # also if absent: another replica may have it
                return Result(ok=entry is not None)
            return await self._read(record, entry, inline_bytes if action is Action.GET else -1)

    @contextlib.asynccontextmanager
    async def _open(
        self,
        record: NamespaceRecord,
        key: bytes,
        now_ms: int | None = None,
        *,
        promote: bool = True,
    ) -> AsyncIterator[_Entry | Miss]:
        found = await self._driver.apply(TakeSnapshot(record.id, key, promote))
        if isinstance(found, Miss):
            yield found
            return
        try:
            yield self._entry(found, now_ms or self.unix_ms())
        finally:
            self._driver.post(EndRead(found.grant_id))

    def _entry(self, snapshot: Snapshot, now_ms: int) -> _Entry | Miss:
        extent = snapshot.extents[0]
        frames = frame_views(self._driver.view(extent), extent.frame_sizes)
        header = bytes(frames[0][:CHUNK_BYTES])
        if not self._is_intact(snapshot, 0, frames[0]):
            return Miss.CHECKSUM
        key = header[_HEADER.size :]
        if not header.startswith(_MAGIC) or block_key(key) != snapshot.block.key:
            return Miss.NEVER_STORED  # a block that was stored through another protocol
        _, expires_ms = _HEADER.unpack_from(header)
        if expires_ms != NO_EXPIRY and expires_ms < now_ms:
            return Miss.EXPIRED
        return _Entry(key, expires_ms, snapshot, frames)

    def _is_intact(self, snapshot: Snapshot, index: int, frame: bytes | memoryview) -> bool:
        """Verify a frame. A corrupt block is dropped, and fetched again from another replica."""
        is_intact = crc32c(frame) == snapshot.extents[0].frame_crc32c[index]
        if not is_intact:
            self._driver.post(Corrupt(snapshot.grant_id))
        return is_intact

    async def _copy(self, entry: _Entry) -> Chunks | None:
        chunks: list[bytes] = []
        for index, frame in enumerate(entry.frames[1:], 1):
            if chunks:
                await asyncio.sleep(0)
            chunks.append(bytes(frame))
            if not self._is_intact(entry.snapshot, index, chunks[-1]):
                return None
        return chunks

    async def _read(self, record: NamespaceRecord, entry: _Entry | None, limit: int) -> Result:
        if entry is None:
            return Result()
        block, size, value = entry.snapshot.block, sum(map(len, entry.frames[1:])), None
        self._driver.post(Touch(record.id, block.fingerprint_digest, (block.key,), 0))
        if size <= limit and (value := await self._copy(entry)) is None:
            return Result()
        ttl_ms = entry.expires_ms
        if ttl_ms != NO_EXPIRY:
            ttl_ms = max(ttl_ms - self.unix_ms(), 0)
        return Result(ok=True, size=size, ttl_ms=ttl_ms, version=block.group, value=value)

    def _expires_ms(self, operation: Operation) -> int:
        if operation.expires_ms is not None:
            return operation.expires_ms
        if operation.ttl_ms is None:
            return NO_EXPIRY
        return min(max(self.unix_ms() + operation.ttl_ms, 0), INTEGER_END - 1)

    async def _set(
        self, record: NamespaceRecord, operation: Operation, old: _Entry | None
    ) -> Result:
        if (Option.XX if old is None else Option.NX) in operation.options:
            return Result()
        expires_ms = self._expires_ms(operation)
        if old is not None and Option.KEEPTTL in operation.options:
            expires_ms = old.expires_ms
        chunks, checksums = list(filter(None, operation.value)), list[int]()
        for chunk in chunks:
            if checksums:
                await asyncio.sleep(0)
            checksums.append(crc32c(chunk))
        await self._write(record, operation.key, expires_ms, chunks, checksums)
        return Result(ok=True)

    async def _swap(
        self, record: NamespaceRecord, operation: Operation, old: _Entry | None, limit: int
    ) -> Result:
        found = await self._read(record, old, limit)
        if not found.ok or found.value is not None:
            await self._set(record, operation, old if found.ok else None)
        return found if found.ok else Result(ttl_ms=ABSENT)

    async def _expire(
        self, record: NamespaceRecord, operation: Operation, old: _Entry | None
    ) -> Result:
        if old is None:
            return Result()
        expires_ms, has_expiry = self._expires_ms(operation), old.expires_ms != NO_EXPIRY
        holds = {
            Option.NX: not has_expiry,
            Option.XX: has_expiry,
            Option.GT: has_expiry and expires_ms > old.expires_ms,
            Option.LT: not has_expiry or expires_ms < old.expires_ms,
        }
        if not all(holds[option] for option in operation.options):
            return Result()
        if operation.deletes:
            await self._delete(record, old.snapshot.block.key)
        else:  # with the old checksums, so that a corrupt value stays detectable
            checksums = old.snapshot.extents[0].frame_crc32c[1:]
            await self._write(record, old.key, expires_ms, old.frames[1:], checksums)
        return Result(ok=True)

    def _require_current(self, record: NamespaceRecord, slot: int) -> None:
        """Stop a write whose condition may be outdated, or that was repeated on another member.

        In the latter case its sender has cancelled the call, which ends it while it waits.
        """
        if not self._eligibility.is_current([slot], record.policy.replicas):
            raise _StalledError

    async def _delete(self, record: NamespaceRecord, key: bytes) -> None:
        self._require_current(record, slot_of(key))
        digest = record.fingerprint.digest()
        await self._change(Delete(record.id, digest, (key,), (slot_of(key),)))

    async def _change(self, event: Event[_ReplyT]) -> _ReplyT:
        try:
            return await self._driver.apply(event)
        except UnavailableError as error:  # the data process may still apply it
            raise OutcomeUnknownError(f"the write may have been applied: {error.message}") from None

    def _check_size(self, size: int) -> None:
        if size > self._part_bytes_max:
            raise TooLargeError(
                f"key and value are too large: {size} bytes",
                field="part_max",
                limit=f"{self._part_bytes_max} bytes",
            )

    def _check_quota(self, record: NamespaceRecord, size: int) -> None:
        for quota in self._quotas(record):
            if size > quota:
                raise QuotaError(
                    f"key and value exceed the quota: {size} bytes", limit=f"{quota} bytes"
                )

    def _quotas(self, record: NamespaceRecord) -> list[int]:
        quotas = (record.policy.quota_bytes, self._node.groups.view.quotas.get(record.id.tenant))
        return [quota for quota in quotas if quota]

    async def _write(
        self,
        record: NamespaceRecord,
        key: bytes,
        expires_ms: int,
        chunks: Sequence[bytes | memoryview],
        checksums: Sequence[int],
    ) -> None:
        header, block = _HEADER.pack(_MAGIC, expires_ms) + key, block_key(key)
        sizes = (len(header), *map(len, chunks))
        self._check_size(sum(sizes))
        item = WriteItem(block, _ROOT, 0, slot_of(block), 0, 1, sizes, (crc32c(header), *checksums))
        ends_s = time.monotonic() + self._room_s
        async with self._staging.hold(sum(sizes)):
            grant_id, span = await self._reserve(record, item, ends_s)
            await self._commit(record, item.slot, grant_id, span, (header, *chunks))

    async def _commit(
        self,
        record: NamespaceRecord,
        slot: int,
        grant_id: int,
        span: WriteSpan,
        frames: Sequence[bytes | memoryview],
    ) -> None:
        try:
            views = frame_views(self._driver.span(span.offset, span.size), map(len, frames))
            for index, (view, frame) in enumerate(zip(views, frames, strict=True)):
                if index > 1:
                    await asyncio.sleep(0)
                view[:] = frame
            self._require_current(record, slot)
        except BaseException:
            self._driver.post(AbortWriteBatch(grant_id))
            raise
        (reply,) = await self._change(CommitWriteBatch(grant_id, (0,)))
        # Without the namespace, a concurrent FLUSHDB has removed the key already.
        if isinstance(reply, KvorumError) and not isinstance(reply, NamespaceNotFoundError):
            raise reply

    async def _reserve(
        self, record: NamespaceRecord, item: WriteItem, ends_s: float
    ) -> tuple[int, WriteSpan]:
        # A unique writer name gives every write its own version and timestamp.
        writer, digest = secrets.token_hex(8), record.fingerprint.digest()
        event = BeginWriteBatch(record.id, digest, writer, Condition.OVERWRITE, [item])
        backoff = Backoff(_POLL_S, 0.1)
        while True:
            grant_id, (span,) = await self._driver.apply(event)
            if isinstance(span, WriteSpan):
                self._room_s = _ROOM_S
                return grant_id, span
            if not isinstance(span, KvorumError):
                raise InternalError("the engine reported a new value as already stored")
            if not self._may_fit_later(record, item, span):
                raise span
            if time.monotonic() > ends_s:
                self._room_s = _ROOM_AFTER_TIMEOUT_S
                raise span
            # No pause is due if the event only reached its limit of evictions.
            await asyncio.sleep(0 if span.retry_after_s == 0 else backoff.next_s())

    def _may_fit_later(self, record: NamespaceRecord, item: WriteItem, error: KvorumError) -> bool:
        if isinstance(error, QuotaError):
            return all(2 * sum(item.frame_sizes) <= quota for quota in self._quotas(record))
        return isinstance(error, OverloadedError)

    async def _list(self, run: _Run, operation: Operation) -> Result:
        record = run.record
        cluster_map, shard = self._node.map_store.map, self._member.shard
        step = len(cluster_map.shard_members(shard))
        candidates = range(operation.slot % step, limits.SLOTS, step)
        # By owner, because both shards serve a slot while it migrates.
        slots = tuple(slot for slot in candidates if cluster_map.slots.owners[slot] == shard)
        # Rows differ between nodes and restarts, so a cursor from elsewhere starts again.
        tag, row = divmod(operation.cursor, 1 << _ROW_BITS)
        start = row if tag == self._cursor_tag else 0
        page = await self._driver.apply(ListBlocks(record.id, slots, start))
        wants_keys = operation.action is Action.LIST

        async def find(key: bytes) -> bytes | Miss:
            async with (
                self._reads,
                self._open(record, key, run.frozen_ms, promote=wants_keys) as entry,
            ):
                return entry if isinstance(entry, Miss) else entry.key

        found = await asyncio.gather(*(find(block.key) for block in page.blocks))
        keys = [one for one in found if isinstance(one, bytes)]
        return Result(
            ok=True,
            size=len(keys) + found.count(Miss.OFFLOADED),
            keys=keys if wants_keys else (),
            cursor=page.following and self._cursor_tag << _ROW_BITS | page.following,
        )


class LocalLease:
    """A `Lease` on this node."""

    def __init__(self, store: KeyStore) -> None:
        self._store = store
        self._ticket: Ticket | None = None
        self._frozen_ms: int | None = None

    @property
    def is_held(self) -> bool:
        """Whether it has locks."""
        return self._ticket is not None

    async def lock(self, locks: Sequence[DatabaseLocks], *, last_resort: bool) -> None:
        """See `Lease`."""
        self.close()
        self._ticket = await self._store.lock(locks, last_resort=last_resort)

    async def execute(self, batch: Batch, *, unlock: bool) -> list[Result]:
        """See `Lease`."""
        if self._ticket is None:
            raise UnavailableError("the keys are no longer locked")
        self._frozen_ms = self._frozen_ms or self._store.unix_ms()
        results = await self._store.execute(batch, self._frozen_ms) if batch.operations else []
        if unlock and not any(map(Result.lacks_value, results, batch.operations)):
            self.close()
        return results

    def close(self) -> None:
        """See `Lease`."""
        if self._ticket is not None:
            self._store.unlock(self._ticket)
        self._ticket = self._frozen_ms = None
