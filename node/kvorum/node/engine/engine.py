"""The engine's entry point: takes one event, returns one reply and a list of effects.

The engine does no I/O, reads no clock and draws no random numbers, so a sequence of events always
has the same outcome.
    events/    requests, replies and effects
    handlers/  one handler per group of events
    memory/    arena allocation and reservations for writes in progress
    index/     visible blocks, namespaces, pins and tombstones
    eviction/  which blocks are evictable, and in which order
    tiers/     the order of disk writes, and memory for disk reads
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from itertools import repeat
from typing import Any, Final, TypeVar

from kvorum.core.errors import InternalError
from kvorum.node.engine.events.base import (
    Effect,
    Event,
    FilterView,
    Miss,
    NamespaceId,
    NamespaceRecord,
)
from kvorum.node.engine.events.blocks import (
    AbortReplica,
    AbortWriteBatch,
    ApplyNamespace,
    ApplyTombstone,
    BeginReadBatch,
    BeginReplica,
    BeginReplicas,
    BeginWriteBatch,
    CommitReplica,
    CommitReplicas,
    CommitWriteBatch,
    Corrupt,
    CorruptPart,
    Delete,
    DescribeReplicas,
    DropOverwritten,
    EndRead,
    EndReads,
    EraseBlocks,
    EvictAhead,
    GetFilter,
    LocateParts,
    Lookup,
    PartSpan,
    Pin,
    Prune,
    SetQuota,
    SetSkew,
    Snapshot,
    Stat,
    Tick,
    Touch,
)
from kvorum.node.engine.events.cluster import (
    CheckClaims,
    DropBlocks,
    DropOlder,
    DropSlots,
    DropSuspects,
    FindMissing,
    FindSavedPins,
    GetDigest,
    GetHeldSlots,
    GetPinRoom,
    GetReadLoad,
    GetSketch,
    Invalidate,
    ListBlocks,
    ListChangedPins,
    ListLastUse,
    ListMostUsed,
    ListOccupiedSlots,
    ListPins,
    ListPrefixes,
    ListTombstones,
    ListVersions,
    MergePins,
    ReleasePins,
    SetHotSlots,
    SetLastUse,
    SetMirroredSlots,
    SetPinDisk,
    StampPins,
)
from kvorum.node.engine.events.load import (
    AddTally,
    EvictTo,
    GetPinnedBytes,
    GetReuse,
    LimitWriters,
    ListPopular,
    MakeRoom,
    SetEviction,
    SetSampledSlots,
)
from kvorum.node.engine.events.tiers import (
    AbortRecode,
    BeginDemote,
    BeginPromote,
    BeginRecode,
    CommitPromote,
    CommitRecode,
    DemoteBlocks,
    ForgetCold,
    ListInUse,
    ListUnpinnedCopies,
    MarkInUse,
    RestoreColdBatch,
    SetCold,
    SetColdCapacity,
    StageRecode,
)
from kvorum.node.engine.handlers import reads
from kvorum.node.engine.handlers.admin import AdminHandler
from kvorum.node.engine.handlers.anti_entropy import (
    AntiEntropyHandler,
    CatchUpHandler,
    MigrationHandler,
)
from kvorum.node.engine.handlers.batch_writes import BatchWriteHandler
from kvorum.node.engine.handlers.erasure import ErasureHandler
from kvorum.node.engine.handlers.lookups import FilterBuilder, LookupHandler
from kvorum.node.engine.handlers.pins import PinHandler
from kvorum.node.engine.handlers.promotion import PromotionHandler
from kvorum.node.engine.handlers.reads import ReadHandler
from kvorum.node.engine.handlers.recoding import RecodeHandler
from kvorum.node.engine.handlers.replicas import ClockSkewHandler, ReplicaHandler
from kvorum.node.engine.handlers.restore import ColdRestoreHandler
from kvorum.node.engine.handlers.tiers import ColdTierHandler
from kvorum.node.engine.handlers.tuning import EvictionSwitcher, WarmingHandler
from kvorum.node.engine.handlers.writes import WriteHandler
from kvorum.node.engine.index import tombstones
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.pins import RestorePins, TakePinChanges
from kvorum.node.engine.index.table import NO_ROW, RECODED
from kvorum.node.engine.memory.allocator import ArenaCopy, GenerationTable
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.state import State
from kvorum.node.engine.status import EngineStatus, ListUsage, NamespaceUsage

ReplyT = TypeVar("ReplyT")
RECODED_SOURCE: Final = -1
"""Stands for the compressed bytes that a block has in the arena; see `Engine.sources`."""


class Engine:
    """Owns the block index of one node and dispatches events to their handlers."""

    def __init__(self, settings: EngineSettings) -> None:
        self.settings = settings
        self._state = state = State(settings)
        self._clock = state.clock
        self._effects = state.effects
        self._access_buffer = state.access_buffer
        self._reads = ReadHandler(state)
        self._writes = WriteHandler(state)
        self._replicas = ReplicaHandler(state)
        self._cold_tier = ColdTierHandler(state, self._reads)
        self._promotions = PromotionHandler(state, self._reads)
        self._recode = RecodeHandler(state, self._reads)
        self._scrub = reads.ScrubHandler(state, self._reads)
        self._cold_restore = ColdRestoreHandler(state, self._replicas)
        self._clock_skew = ClockSkewHandler(state)
        self._catch_up = CatchUpHandler(state)
        self._batch_writes = BatchWriteHandler(state, self._writes)
        self._filters = FilterBuilder(state.rows, state.clock)
        self._eviction = EvictionSwitcher(state)
        self._warming = WarmingHandler(state)
        self._lookups = LookupHandler(state)
        self._handlers = self._build_handlers(
            self._lookups, AdminHandler(state), AntiEntropyHandler(state), MigrationHandler(state)
        )

    def handle(self, event: Event[ReplyT], now_ms: int) -> tuple[ReplyT, tuple[Effect, ...]]:
        """Handle an event at Unix time `now_ms`; return the reply and the effects to execute.

        Raises:
            KvorumError: the event was rejected. Events whose reply type includes errors return
                them instead. If it evicted blocks first, the next event returns those effects, as
                it does those of `snapshots` and of deferred updates.
        """
        if self._access_buffer.pending:
            self._access_buffer.flush()
        self._clock.advance(now_ms)
        handler = self._handlers.get(type(event))
        if handler is None:
            raise InternalError(f"unknown engine event {type(event).__name__}")
        # `_build_handlers` pairs each event class with a handler that returns its reply type.
        reply: ReplyT = handler(event)
        effects = tuple(self._effects)
        self._effects.clear()
        return reply, effects

    def has_owners(self, name: NamespaceId) -> bool:
        """Return whether any block of a namespace has had an owner since the start."""
        namespace = self._state.namespaces.find(name)
        return namespace is not None and namespace.has_owners

    def erased_at(self, name: NamespaceId, tag: int) -> int:
        """Return the timestamp of the last erasure of a tag that it remembers, or 0."""
        namespace = self._state.namespaces.find(name)
        return 0 if namespace is None else self._state.erasures.latest(namespace, tag)

    @property
    def eviction(self) -> str:
        """Name of the eviction policy in use."""
        return self._eviction.active

    @property
    def is_switching(self) -> bool:
        """Whether the eviction policy is being replaced, which every `Tick` advances."""
        return self._eviction.active != self._eviction.wanted

    @property
    def unwritten_blocks(self) -> int:
        """Number of blocks that lack a cold copy.

        With `copies_only_pins`, it is too low until `ListUnpinnedCopies` has been handled.
        """
        self.catch_up()
        state = self._state
        if self.settings.copies_only_pins:
            return max(state.retention.pinned_blocks - len(state.store.copies), 0)
        return state.store.blocks - len(state.store.copies)

    @property
    def has_pins(self) -> bool:
        """Whether any block is pinned."""
        return self._state.retention.pinned_blocks > 0

    def pinned_copies(self, handles: Iterable[int]) -> list[int]:
        """Return those of some cold copies whose block is pinned, or an ancestor of one that is."""
        pins, row_of = self._state.rows.pins, self._state.store.copies.row
        return [one for one in handles if (row := row_of(one)) is not None and pins[row]]

    def has_unwritten_pin(self, name: NamespaceId, keys: Iterable[bytes]) -> bool:
        """Return whether one of the blocks is pinned, and it or an ancestor has no cold copy."""
        table, namespace = self._state.rows, self._state.namespaces.find(name)
        rows = () if namespace is None else map(namespace.rows.get, keys)
        pinned = (row for row in rows if row is not None and table.pins[row])
        return not all(map(table.is_written, pinned))

    @property
    def is_purging(self) -> bool:
        """Whether blocks of deleted namespaces wait to be dropped."""
        return self._state.sweeper.is_purging

    @property
    def skew_ms(self) -> int:
        """What timestamps add to the time of an event."""
        return self._clock.skew_ms

    def timestamp(self) -> int:
        """Return a new HLC timestamp, at the time of the last event."""
        return self._clock.tick()

    def sources(self, name: NamespaceId, keys: Sequence[bytes]) -> list[int]:
        """Return what a promotion of each block would read: `RECODED_SOURCE`, a handle, or 0."""
        namespace = self._state.namespaces.find(name)
        if namespace is None:
            return [0] * len(keys)
        rows = list(map(namespace.rows.get, keys, repeat(NO_ROW)))
        handles, flags = self._state.store.copies.handles(rows), self._state.rows.flags
        if self._state.parts.runs.recoded:
            for at, row in enumerate(rows):
                if row != NO_ROW and flags[row] & RECODED:
                    handles[at] = RECODED_SOURCE
        return handles

    @property
    def saved_bytes(self) -> int:
        """What compression saves in the arena now."""
        return self._state.parts.runs.saved_bytes

    @property
    def saved_disk_bytes(self) -> int:
        """What compression saves in the cold tier now."""
        return self._state.store.copies.saved_bytes

    @property
    def unwritten_share(self) -> float:
        """The share of the arena that has no cold copy, if all blocks had the same size."""
        self.catch_up()
        store, capacity_bytes = self._state.store, self.settings.capacity_bytes
        resident = store.blocks - store.copies.cold_blocks
        used_share = 1 - self.free_bytes / capacity_bytes
        return used_share * self.unwritten_blocks / max(resident, 1)

    @property
    def free_bytes(self) -> int:
        """Arena bytes that are not allocated."""
        return self._state.parts.allocator.free_bytes

    def may_write(self, tenant: str) -> bool:
        """Return whether `LimitWriters` lets a tenant's bytes enter the arena's memory."""
        return self._state.reservations.may_write(tenant)

    def used_ranges(self) -> list[tuple[int, int]]:
        """Return the (offset, bytes) of all memory in use, with the read buffers."""
        return self._state.parts.allocator.used_ranges() + self._state.read_buffers.used_ranges()

    def has_room(self, size_bytes: int) -> bool:
        """Return whether so many contiguous bytes are free, so that a write need not evict."""
        return self._state.parts.allocator.fits(size_bytes)

    @property
    def mirrored(self) -> Collection[int]:
        """The slots of other shards of which this node holds copies."""
        return self._state.context.mirrored

    def serves_mirror(self, slot: int, now_ms: int) -> bool:
        """Return whether a slot of another shard may be read here."""
        return self._state.hot_misses.serves_mirror(slot, now_ms)

    def publish(self, ledger: GenerationTable) -> None:
        """Store generation counters in `ledger`; see `Allocator.bump_generation`."""
        self._state.parts.allocator.ledger = ledger

    def attach(self, copy: ArenaCopy) -> None:
        """Move payloads with `copy` when the arena is compacted.

        A move is not an effect, because it must also happen if its event is then rejected.
        """
        self._state.parts.allocator.copy = copy

    def watch_keys(self, listener: Callable[[Namespace, Sequence[bytes], bool], None]) -> None:
        """Add one of `EngineContext.key_listeners`."""
        self._state.context.key_listeners.append(listener)

    def watch_pins(self, listener: Callable[[], None]) -> None:
        """Call `listener` whenever `TakePinChanges` has a new change to return."""
        self._state.pins.listeners.append(listener)

    def catch_up(self) -> None:
        """Apply the policy updates that the last event deferred; see `AccessBuffer`."""
        if self._access_buffer.pending:
            self._access_buffer.flush()

    def find(
        self, namespace: NamespaceId, digest: bytes, key: bytes, lease_ms: int, now_ms: int
    ) -> tuple[PartSpan, int] | None:
        """Fast path for a `Lookup` of one resident block in a slot that this shard owns.

        Returns the block's location and lease expiry, or None if the caller must use `handle`.
        """
        if self._access_buffer.pending:
            self._access_buffer.flush()
        self._clock.advance(now_ms)
        return self._lookups.lookup_one(namespace, digest, key, lease_ms)

    def read(
        self, namespace: NamespaceId, digest: bytes, item: tuple[bytes, int, int], now_ms: int
    ) -> tuple[int, PartSpan] | None:
        """Fast path for a `BeginReadBatch` of one resident block.

        Returns the grant id and the block's location, or None if the caller must use `handle`.
        """
        if self._access_buffer.pending:
            self._access_buffer.flush()
        self._clock.advance(now_ms)
        return self._reads.read_one(namespace, digest, item)

    def count_read(self, slot: int) -> None:
        """Count a shared-memory read of a block located by `find`, which sends no read event."""
        self._state.slot_reads.add(slot)

    def end_writes(self) -> None:
        """Reject all further write commits, including those of open grants."""
        self._handlers[CommitWriteBatch] = self._batch_writes.reject

    def snapshots(
        self, namespace: NamespaceId, keys: Sequence[bytes], now_ms: int
    ) -> list[Snapshot | Miss]:
        """Open a read of each whole block, as for replication, without counting an access.

        Its bytes stay valid until `EndRead`. A block that is not readable has its miss reason,
        OFFLOADED if it is cold or recoded.

        Raises:
            OverloadedError: too many reads would be open, so none is.
        """
        self.catch_up()
        self._clock.advance(now_ms)
        return self._reads.snapshots(namespace, keys)

    def read_versions(
        self,
        namespace: NamespaceId,
        items: Sequence[tuple[bytes, int, int]],
        bytes_max: int,
        now_ms: int,
    ) -> tuple[int, list[list[tuple[int, int]] | Miss]]:
        """Like `snapshots`, for a run of blocks whose (key, group, size) a peer knows.

        Returns one grant id, or 0, and for each leading item the offset and size of its parts.
        Another version is EVICTED. The run has at least one item, and ends before it would exceed
        `bytes_max` or have a block that needs a promotion. If that is the first, it is OFFLOADED.
        """
        self.catch_up()
        self._clock.advance(now_ms)
        return self._reads.read_versions(namespace, items, bytes_max)

    def namespace(self, name: NamespaceId) -> NamespaceRecord | None:
        """Return the latest record of a namespace, its tombstone if it was deleted."""
        return self._state.namespaces.record(name)

    def namespaces(self) -> tuple[NamespaceRecord, ...]:
        """Return all namespace records, including tombstones."""
        return self._state.namespaces.records()

    def status(self) -> EngineStatus:
        """Return current usage and counters."""
        return replace(self.totals(), namespaces=tuple(map(_usage, self._state.namespaces.live())))

    def totals(self) -> EngineStatus:
        """Return the status without its namespaces, which take long to list if there are many."""
        self.catch_up()
        state, counters, store = self._state, self._state.counters, self._state.store
        recent_reads, recent_slots = state.slot_reads.total()
        return EngineStatus(
            arena_bytes=self.settings.capacity_bytes,
            used_bytes=state.parts.allocator.used_bytes,
            largest_free_bytes=state.parts.allocator.largest_free_bytes,
            pinned_bytes=state.retention.pinned_bytes,
            pinned_blocks=state.retention.pinned_blocks,
            staged_bytes=state.reservations.staged_bytes,
            draining_bytes=store.draining_bytes,
            index_bytes=state.reservations.index_bytes_total,
            blocks=store.blocks - state.sweeper.purging_blocks,
            cold_blocks=store.copies.cold_blocks,
            candidates=state.retention.candidates,
            open_reads=len(self._reads),
            open_writes=len(self._writes)
            + len(self._replicas)
            + len(self._promotions)
            + len(self._recode)
            + len(self._batch_writes),
            history_blocks=len(state.history),
            tombstones=len(state.tombstones),
            tombstones_overflowed=state.tombstones.overflowed,
            lookup_hits=counters.lookup_hits,
            lookup_misses=counters.lookup_misses,
            misses=dict(counters.misses),
            counters=counters.by_name(),
            hot_slots=state.slot_reads.hottest(),
            recent_reads=recent_reads,
            recent_slots=recent_slots,
            namespaces=(),
        )

    def _list_usage(self, event: ListUsage) -> list[NamespaceUsage]:
        namespaces = self._state.namespaces
        found = namespaces.live() if event.namespace is None else (namespaces.get(event.namespace),)
        used = [one for one in found if one.rows or one.lookup_hits or one.lookup_misses]
        used.sort(key=lambda one: -len(one.rows))
        return [_usage(one) for one in used[: event.count_max]]

    def _build_handlers(
        self,
        lookups: LookupHandler,
        admin: AdminHandler,
        anti_entropy: AntiEntropyHandler,
        migration: MigrationHandler,
    ) -> dict[type[Event[Any]], Callable[[Any], Any]]:
        pins = PinHandler(self._state)
        return {
            ApplyNamespace: self._apply_namespace,
            EraseBlocks: ErasureHandler(self._state).erase,
            SetQuota: self._state.reservations.quotas.set,
            Lookup: lookups.lookup,
            EndRead: self._reads.end,
            EndReads: self._reads.end_all,
            Corrupt: self._reads.corrupt,
            Touch: lookups.touch,
            LocateParts: lookups.locate_parts,
            AddTally: lookups.add_tally,
            BeginReplica: self._replicas.begin,
            CommitReplica: self._replicas.commit,
            AbortReplica: self._replicas.abort,
            BeginReplicas: self._replicas.begin_many,
            CommitReplicas: self._replicas.commit_many,
            DescribeReplicas: self._replicas.describe,
            DropOverwritten: self._replicas.drop_overwritten,
            Pin: admin.pin,
            StampPins: admin.stamp_pins,
            SetPinDisk: pins.set_disk,
            GetPinnedBytes: pins.bytes_by_slot,
            ListPins: pins.page,
            ListChangedPins: pins.changed,
            MergePins: pins.merge,
            GetPinRoom: pins.room,
            FindSavedPins: pins.find_saved,
            ReleasePins: pins.release,
            RestorePins: pins.restore,
            TakePinChanges: lambda _: self._state.pins.take_changes(),
            Delete: admin.delete,
            Prune: admin.prune,
            ApplyTombstone: admin.apply_tombstone,
            tombstones.RestoreTombstones: admin.restore_tombstones,
            Stat: admin.stat,
            BeginReadBatch: self._reads.begin_batch,
            CorruptPart: self._reads.corrupt_part,
            BeginWriteBatch: self._batch_writes.begin,
            EvictAhead: self._batch_writes.make_room,
            CommitWriteBatch: self._batch_writes.commit,
            AbortWriteBatch: self._batch_writes.abort,
            BeginDemote: self._cold_tier.begin_demote,
            DemoteBlocks: self._cold_tier.demote_blocks,
            SetCold: self._cold_tier.set_cold,
            BeginPromote: self._promotions.begin,
            CommitPromote: self._promotions.commit,
            RestoreColdBatch: self._cold_restore.restore,
            ForgetCold: self._cold_tier.forget,
            SetColdCapacity: self._state.reservations.quotas.set_cold_capacity,
            ListInUse: self._cold_tier.list_in_use,
            ListUnpinnedCopies: self._cold_tier.list_unpinned,
            MarkInUse: self._cold_tier.mark_in_use,
            BeginRecode: self._recode.begin,
            StageRecode: self._recode.stage,
            CommitRecode: self._recode.commit,
            AbortRecode: self._recode.abort,
            reads.BeginScrub: self._scrub.begin,
            reads.EndScrub: self._scrub.end,
            GetFilter: self._get_filter,
            ListVersions: anti_entropy.versions,
            GetDigest: anti_entropy.digest,
            GetSketch: anti_entropy.sketch,
            FindMissing: anti_entropy.compare,
            ListBlocks: anti_entropy.page,
            ListPrefixes: anti_entropy.prefixes,
            ListMostUsed: anti_entropy.most_used,
            CheckClaims: anti_entropy.check,
            ListTombstones: migration.list_tombstones,
            ListOccupiedSlots: migration.occupied_slots,
            GetHeldSlots: migration.held_slots,
            DropSlots: migration.drop,
            DropBlocks: migration.drop_blocks,
            SetSkew: self._clock_skew.set_skew,
            Invalidate: migration.invalidate,
            DropOlder: self._catch_up.drop_older,
            DropSuspects: self._catch_up.drop_suspects,
            ListLastUse: self._catch_up.list_last_use,
            SetLastUse: self._catch_up.set_last_use,
            SetHotSlots: self._state.hot_misses.set_hot,
            SetMirroredSlots: self._state.hot_misses.set_mirrored,
            GetReadLoad: lambda event: self._state.slot_reads.load(
                self._state.rows, self._clock.now_ms, event.half_life_ms
            ),
            GetReuse: lambda _: self._state.reuse.sample(),
            SetSampledSlots: lambda event: self._state.reuse.set_owned(event.slots),
            SetEviction: self._eviction.set,
            ListPopular: self._warming.list_popular,
            MakeRoom: self._warming.make_room,
            LimitWriters: self._limit_writers,
            EvictTo: self._evict_to,
            ListUsage: self._list_usage,
            Tick: self._tick,
        }

    def _apply_namespace(self, event: ApplyNamespace) -> bool:
        state = self._state
        changed, ended = state.namespaces.apply(event.record)
        if ended is not None:
            state.staging.end_namespace(ended)
            state.sweeper.add_deleted(ended)
        elif changed and (namespace := state.namespaces.find(event.record.id)) is not None:
            state.sweeper.recheck(namespace)
        return changed

    def _limit_writers(self, event: LimitWriters) -> None:
        self._state.reservations.writers = event.tenants

    def _evict_to(self, event: EvictTo) -> int:
        state = self._state
        state.read_buffers.forget_idle()
        buffered_bytes = state.read_buffers.used_bytes
        state.reservations.evict_to(event.size_bytes - buffered_bytes, event.blocks_max)
        return state.parts.allocator.used_bytes + buffered_bytes

    def _get_filter(self, event: GetFilter) -> FilterView:
        namespace = self._state.namespaces.get(event.namespace)
        return self._filters.get(namespace, event.version)

    def _tick(self, _: Tick) -> None:
        state = self._state
        sweeper = (
            state.staging.expire,
            state.sweeper.expire,
            state.retention.expire_leases,
            state.unread.expire,
            state.tombstones.expire,
            state.pins.expire,
            state.sweeper.reclaim,
            state.disk_quotas.trim,
            self._clock_skew.step,
            self._filters.step,
        )
        for sweep in sweeper:
            sweep(self.settings.tick_items_max)
        self._eviction.step()
        state.slot_reads.decay(state.clock.now_ms)
        state.reuse.decay(state.clock.now_ms)


def _usage(namespace: Namespace) -> NamespaceUsage:
    return NamespaceUsage(
        namespace.record.id,
        len(namespace.rows),
        namespace.used_bytes,
        namespace.staged_bytes,
        namespace.lookup_hits,
        namespace.lookup_misses,
        namespace.disk_bytes,
    )
