"""Executes operations on the Redis keys that this node holds.

A batch locks its keys, reads them together, applies its operations to a `Draft`, and then writes
the changed keys together.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import (
    DeadlineError,
    KvorumError,
    NotOwnerError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.node.config import NodeConfig
from kvorum.node.engine.events.base import (
    Miss,
    NamespaceId,
    NamespaceRecord,
)
from kvorum.node.engine.events.cluster import ListBlocks
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.resp.blocks import KeyBlocks
from kvorum.node.member.resp.buffers import MemoryBudget
from kvorum.node.member.resp.draft import Draft, Entry, needs_entry
from kvorum.node.member.resp.eligibility import Eligibility
from kvorum.node.member.resp.locks import DATABASE, LockTable, Resource, Ticket
from kvorum.node.member.resp.operations import (
    CURSOR_BITS,
    WRITES,
    Action,
    Batch,
    DatabaseLocks,
    Operation,
    Result,
    block_key,
)
from kvorum.node.member.resp.protocol import Chunks

OPERATIONS_MAX: Final = 512
"""Reads, and writes, of Redis keys that a node executes at once, in up to 32 batches.

Further ones wait. That keeps each iteration of the event loop short, so that heartbeats and Raft
are not delayed.
"""
LOCK_WAIT_S_MAX: Final = 20.0
"""How long a RESP command waits for others on its keys.

It is less than `FORWARD_S_MAX`, after which the sender would turn to a member without these locks.
"""

_BATCHES_MAX: Final = 32
_BATCH_OPERATIONS_MIN: Final = OPERATIONS_MAX // _BATCHES_MAX
_LISTINGS: Final = frozenset({Action.LIST, Action.COUNT})
_ROW_BITS: Final = 32
_HANDOVER_S: Final = 3.0
_POLL_S: Final = 0.002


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
        self._blocks = KeyBlocks(node, config)
        self._member = node.lifecycle.identity.member
        self._locks = LockTable()
        self._transactions: set[Ticket] = set()
        # Separate, so that writes that wait for arena memory do not hold up reads.
        self._reads = MemoryBudget(OPERATIONS_MAX)
        self._writes = MemoryBudget(OPERATIONS_MAX)
        self._promotions = asyncio.Semaphore(_BATCHES_MAX)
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
                self._blocks.check_size(record, one.largest_bytes)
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
        results = await self._execute(run, batch.operations, {x: x in written for x in slots})
        # A substitute passes its writes on before it replies, because the primary may take over.
        await self._replicate_to(set[str]().union(*self._eligibility.holders(written, 1)))
        return results

    async def read_copy(self, record: NamespaceRecord, key: bytes, version: int) -> Chunks | None:
        """Return the local copy of a value if it has this version."""
        async with self._blocks.open(record, [block_key(key)], promote=False) as (entry,):
            if isinstance(entry, Miss) or entry.snapshot is None or entry.version != version:
                return None
            if (value := await entry.copy()) is None:
                self._blocks.discard(entry.snapshot)
            return value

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

    async def _execute(
        self, run: _Run, operations: Sequence[Operation], is_written: Mapping[int, bool]
    ) -> list[Result]:
        """Execute the operations on free slots apart, so that their locks are not held up."""
        name = run.record.id
        free = {x for x, writes in is_written.items() if run.locks.is_free((name, x), writes)}
        if len(free) in (0, len(is_written)):
            return await self._execute_locked(run, operations, is_written)
        groups: tuple[list[Operation], list[Operation]] = [], []
        for operation in operations:
            groups[operation.slot in free].append(operation)
        calls = [self._execute_locked(run, group, is_written) for group in groups]
        results = [iter(found) for found in await asyncio.gather(*calls)]
        return [next(results[operation.slot in free]) for operation in operations]

    async def _execute_locked(
        self, run: _Run, operations: Sequence[Operation], is_written: Mapping[int, bool]
    ) -> list[Result]:
        record, slots = run.record, {operation.slot for operation in operations}
        wanted = {(record.id, slot): is_written[slot] for slot in slots}
        turns = self._writes if any(wanted.values()) else self._reads
        ticket = run.locks.request({(record.id, DATABASE): False} | wanted)
        results: dict[int, Result] = {}
        failure = Result()
        try:
            await ticket.wait(self._lock_wait_s(run.since_ms))
            for at, operation in enumerate(operations):
                if operation.action in _LISTINGS:
                    results[at] = await self._list(run, operation)
            async with turns.hold(max(len(operations), _BATCH_OPERATIONS_MIN)):
                while left := {at: x for at, x in enumerate(operations) if at not in results}:
                    results |= await self._attempt(run, left, slots)
                    if len(results) < len(operations):
                        replicas = record.policy.replicas
                        await self._eligibility.wait_current(slots, replicas, run.since_ms)
        except KvorumError as error:
            failure = Result(error=error)
        finally:
            run.locks.release(ticket)
        return [results.get(at, failure) for at in range(len(operations))]

    async def _attempt(
        self, run: _Run, operations: Mapping[int, Operation], slots: Collection[int]
    ) -> dict[int, Result]:
        """Return results by position. An operation without one has had no effect, and is repeated.

        Keys that are on disk go one by one, because the arena may not hold them all at once.
        """
        keys = list({operation.key for operation in operations.values() if needs_entry(operation)})
        blocks, now_ms = list(map(block_key, keys)), run.frozen_ms or self.unix_ms()
        is_alone = len(keys) == 1
        async with self._blocks.open(run.record, blocks, now_ms, promote=is_alone) as found:
            cold: dict[bytes, dict[int, Operation]] = {}
            if not is_alone:
                cold = {key: {} for key, x in zip(keys, found, strict=True) if x is Miss.OFFLOADED}
            others: dict[int, Operation] = {}
            for at, operation in operations.items():
                cold.get(operation.key, others)[at] = operation
            entries = {one.key: one for one in found if isinstance(one, Entry)}
            check_size = partial(self._blocks.check_size, run.record)
            draft = Draft(entries, run.inline_bytes, self.unix_ms, now_ms, check_size)
            results = await self._apply(run.record, draft, others, slots)

        async def attempt_alone(own: Mapping[int, Operation]) -> None:
            try:
                async with self._promotions:
                    results.update(await self._attempt(run, own, slots))
            except KvorumError as error:
                results.update(dict.fromkeys(own, Result(error=error)))

        if cold:
            await asyncio.gather(*map(attempt_alone, cold.values()))
        return results

    async def _apply(
        self,
        record: NamespaceRecord,
        draft: Draft,
        operations: Mapping[int, Operation],
        slots: Collection[int],
    ) -> dict[int, Result]:
        """Apply operations and store their changes. Only results that still hold are returned."""
        results: dict[int, Result] = {}
        last_changes: dict[bytes, int] = {}  # positions by key
        for at, operation in operations.items():
            count = draft.change_count
            try:
                results[at] = await draft.apply(operation)
            except KvorumError as error:
                results[at] = Result(error=error)
            if draft.change_count > count:
                last_changes[operation.key] = at
        self._blocks.touch(record, draft.used.values())
        for snapshot in draft.corrupt:
            self._blocks.discard(snapshot)
        # After a stall, a write's condition may be outdated. Or it was repeated on another member,
        # and then its sender has cancelled this call, which ends while it waits.
        is_current = partial(self._eligibility.is_current, slots, record.policy.replicas)
        outcomes = await self._blocks.save(record, draft.changes, is_current)
        unsaved = last_changes.keys() - {key for key, error in outcomes.items() if error is None}
        for at, operation in operations.items():
            if operation.key not in unsaved:
                continue
            # Only a key's last change was refused. Its other operations are repeated without it.
            failure = outcomes.get(operation.key)
            is_unknown = isinstance(failure, OutcomeUnknownError)
            if is_unknown or (failure is not None and at == last_changes[operation.key]):
                results[at] = Result(error=failure)
            else:
                del results[at]
        return results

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

        async def read(blocks: Sequence[bytes], *, promote: bool) -> list[bytes | Miss]:
            async with self._blocks.open(record, blocks, run.frozen_ms, promote=promote) as entries:
                return [one if isinstance(one, Miss) else one.key for one in entries]

        async def read_cold(block: bytes) -> bytes | Miss:
            async with self._promotions:
                return (await read([block], promote=True))[0]

        blocks = [block.key for block in page.blocks]
        async with self._reads.hold(max(len(blocks), _BATCH_OPERATIONS_MIN)):
            found = await read(blocks, promote=False)
        if wants_keys:
            cold = [x for x, key in zip(blocks, found, strict=True) if key is Miss.OFFLOADED]
            found = [one for one in found if one is not Miss.OFFLOADED]
            found += await asyncio.gather(*map(read_cold, cold))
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
