"""The engine of a cache node: one event in, one reply and a list of effects out.

Every decision about blocks is taken here and in the modules that this one puts together; nothing
here does I/O, reads a clock or draws a random number, so one list of events has one outcome.

    writes, replicas ─▶ staging ─▶ room ─▶ allocator      where parts lie, what must go for them
            │                        └───▶ eviction       which block goes first
            └────────▶ store ◀─────────── reads, keeping  what is visible
                         └───▶ retention                  what may go at present
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from kvorum.core.errors import InternalError
from kvorum.node.engine import events
from kvorum.node.engine.events import (
    Effect,
    Event,
    NamespaceId,
    NamespaceRecord,
    PartSpan,
    SetHot,
    Snapshot,
)
from kvorum.node.engine.handlers import reads
from kvorum.node.engine.handlers.admin import Keeping
from kvorum.node.engine.handlers.anti_entropy import Comparing, Departing
from kvorum.node.engine.handlers.batch_writes import Batching, Ending
from kvorum.node.engine.handlers.lookups import Filters, Lookups
from kvorum.node.engine.handlers.reads import Reads
from kvorum.node.engine.handlers.replicas import Replicas, Restamping
from kvorum.node.engine.handlers.tiers import Recoding, Restoring, Tiering
from kvorum.node.engine.handlers.writes import Writes
from kvorum.node.engine.index import tombstones
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.memory.allocator import Ledger
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.state import State
from kvorum.node.engine.status import EngineStatus, NamespaceUsage

ReplyT = TypeVar("ReplyT")


class Engine:
    """All blocks of one node, and every decision about them."""

    def __init__(self, settings: EngineSettings) -> None:
        self.settings = settings
        self._state = state = State(settings)
        self._clock = state.clock
        self._effects = state.effects
        self._afterwards = state.afterwards
        self._reads = Reads(state)
        self._writes = Writes(state)
        self._replicas = Replicas(state)
        self._tiering = Tiering(state, self._reads, self._replicas)
        self._recoding = Recoding(state, self._reads)
        self._scrubbing = reads.Scrubbing(state, self._reads)
        self._restoring = Restoring(state, self._replicas, self._tiering)
        self._restamping = Restamping(state)
        self._batching = Batching(state, self._writes)
        self._filters = Filters(state.rows, state.clock)
        self._lookups = Lookups(state)
        self._handlers = self._connect(
            self._lookups, Keeping(state), Comparing(state), Departing(state)
        )

    def handle(self, event: Event[ReplyT], now_ms: int) -> tuple[ReplyT, tuple[Effect, ...]]:
        """Take one event in; return its reply and what the driver must carry out.

        `now_ms` is milliseconds since the Unix epoch; time that runs backwards stands still.

        Raises:
            KvorumError: the whole event is refused, and nothing changed. Events whose reply can
                carry an error are answered with it instead.
        """
        if self._afterwards.waits:
            self._afterwards.catch_up()
        self._clock.advance(now_ms)
        handler = self._handlers.get(type(event))
        if handler is None:
            raise InternalError(f"the engine has no event {type(event).__name__}")
        effects = self._effects
        effects.clear()
        # Each handler takes one class of event, and returns its reply; `_connect` pairs them.
        reply: ReplyT = handler(event)
        return reply, tuple(effects)

    def publish(self, ledger: Ledger) -> None:
        """Keep the ledger of memory that is given up in there; see `Allocator.renounce`."""
        self._state.parts.allocator.ledger = ledger

    def catch_up(self) -> None:
        """Do what the last event left for the time after its answer; see `Afterwards`."""
        if self._afterwards.waits:
            self._afterwards.catch_up()

    def find(
        self, namespace: NamespaceId, digest: bytes, key: bytes, lease_ms: int, now_ms: int
    ) -> tuple[PartSpan, int] | None:
        """Take a `Lookup` of one block that is here, the event that comes most often, at once.

        Returns where it lies and until when it is promised. None if the event has to be told.

        Args:
            namespace: its namespace.
            digest: digest of the fingerprint under which it is looked up.
            key: its key; the slot must be this shard's.
            lease_ms: milliseconds for which to lease it, 0 for none.
            now_ms: as in `handle`.
        """
        if self._afterwards.waits:
            self._afterwards.catch_up()
        self._clock.advance(now_ms)
        return self._lookups.one(namespace, digest, key, lease_ms)

    def read(
        self, namespace: NamespaceId, digest: bytes, item: tuple[bytes, int, int], now_ms: int
    ) -> tuple[int, PartSpan] | None:
        """Take a `BeginReadBatch` of one block that is here, at once, as `find` does a `Lookup`.

        Returns the grant, and where the block lies. None if the event has to be told.
        """
        if self._afterwards.waits:
            self._afterwards.catch_up()
        self._clock.advance(now_ms)
        return self._reads.one(namespace, digest, item)

    def count_read(self, slot: int) -> None:
        """Count a read of one block that `find` told the place of: nobody else will hear of it."""
        self._state.slot_reads.add(slot)

    def end_writes(self) -> None:
        """Keep nothing more of what writers store, not even what is under way; see `Ending`."""
        ending = Ending(self._writes, self._batching)
        self._handlers[events.CommitWrite] = ending.commit
        self._handlers[events.CommitWriteBatch] = ending.commit_batch

    def snapshot(self, namespace: NamespaceId, key: bytes, now_ms: int) -> Snapshot | events.Miss:
        """Open a read of a whole block, for a peer; it counts as no use of the block.

        Its bytes stay until `EndRead` of the snapshot's grant. Otherwise the reply is why the block
        is not in the arena: OFFLOADED if the cold tier alone has it.

        Raises:
            OverloadedError: too many reads are open.
        """
        self.catch_up()
        self._clock.advance(now_ms)
        return self._reads.snapshot(namespace, key)

    def namespace(self, name: NamespaceId) -> NamespaceRecord | None:
        """Return the latest record of a namespace, its tombstone if it was deleted."""
        return self._state.namespaces.record(name)

    def namespaces(self) -> tuple[NamespaceRecord, ...]:
        """Return all records, tombstones included: what members exchange."""
        return self._state.namespaces.records()

    def status(self) -> EngineStatus:
        """Return the state and the counts of this moment."""
        self.catch_up()
        state, counters, store = self._state, self._state.counters, self._state.store
        recent_reads, recent_slots = state.slot_reads.total()
        namespaces = state.namespaces.live()
        return EngineStatus(
            arena_bytes=self.settings.capacity_bytes,
            used_bytes=state.parts.allocator.used_bytes,
            largest_free_bytes=state.parts.allocator.largest_free_bytes,
            pinned_bytes=state.retention.pinned_bytes,
            staged_bytes=state.room.staged_bytes,
            draining_bytes=store.draining_bytes,
            index_bytes=state.room.index_bytes_total,
            blocks=sum(len(one.rows) for one in namespaces),
            cold_blocks=store.copies.cold_blocks,
            candidates=state.retention.candidates,
            open_reads=len(self._reads),
            open_writes=len(self._writes)
            + len(self._replicas)
            + len(self._tiering)
            + len(self._recoding)
            + len(self._batching),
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
            namespaces=tuple(_usage(one) for one in namespaces),
        )

    def _connect(
        self, lookups: Lookups, keeping: Keeping, comparing: Comparing, departing: Departing
    ) -> dict[type[Event[Any]], Callable[[Any], Any]]:
        return {
            events.ApplyNamespace: self._apply_namespace,
            events.SetQuota: self._state.room.quotas.set,
            events.Lookup: lookups.lookup,
            events.BeginRead: self._reads.begin,
            events.EndRead: self._reads.end,
            events.Corrupt: self._reads.corrupt,
            events.Touch: lookups.touch,
            events.BeginWrite: self._writes.begin,
            events.CommitWrite: self._writes.commit,
            events.AbortWrite: self._writes.abort,
            events.BeginReplica: self._replicas.begin,
            events.CommitReplica: self._replicas.commit,
            events.AbortReplica: self._replicas.abort,
            events.Pin: keeping.pin,
            events.Delete: keeping.delete,
            events.Prune: keeping.prune,
            events.ApplyTombstone: keeping.apply_tombstone,
            tombstones.RecallTombstones: keeping.recall_tombstones,
            events.Stat: keeping.stat,
            events.BeginReadBatch: self._reads.begin_batch,
            events.CorruptPart: self._reads.corrupt_part,
            events.BeginWriteBatch: self._batching.begin,
            events.MakeRoom: self._batching.make_room,
            events.CommitWriteBatch: self._batching.commit,
            events.AbortWriteBatch: self._batching.abort,
            events.Demotable: self._tiering.demotable,
            events.SetCold: self._tiering.set_cold,
            events.BeginPromote: self._tiering.begin_promote,
            events.CommitPromote: self._tiering.commit_promote,
            events.AbortPromote: self._tiering.abort_promote,
            events.RestoreCold: self._tiering.restore,
            events.RestoreColdBatch: self._restoring.restore,
            events.ForgetCold: self._tiering.forget,
            events.BeginRecode: self._recoding.begin,
            events.StageRecode: self._recoding.stage,
            events.CommitRecode: self._recoding.commit,
            events.AbortRecode: self._recoding.abort,
            reads.BeginScrub: self._scrubbing.begin,
            reads.EndScrub: self._scrubbing.end,
            events.AskFilter: self._ask_filter,
            events.AskDigest: comparing.digest,
            events.AskOutline: comparing.outline,
            events.AskMissing: comparing.compare,
            events.AskPage: comparing.page,
            events.CheckClaims: comparing.check,
            events.AskDeletes: departing.deletes,
            events.AskHeld: departing.held,
            events.DropSlots: departing.drop,
            events.DropBlocks: departing.drop_blocks,
            events.SetSkew: self._restamping.set_skew,
            SetHot: self._state.demand.set_hot,
            events.Tick: self._tick,
        }

    def _apply_namespace(self, event: events.ApplyNamespace) -> bool:
        state = self._state
        news, ended = state.namespaces.apply(event.record)
        if ended is not None:
            state.staging.end_namespace(ended)
            state.sweeps.bury(ended)
        elif news and (namespace := state.namespaces.find(event.record.id)) is not None:
            state.sweeps.recheck(namespace)
        return news

    def _ask_filter(self, event: events.AskFilter) -> events.FilterView:
        namespace = self._state.namespaces.get(event.namespace)
        return self._filters.ask(namespace, event.version)

    def _tick(self, _: events.Tick) -> None:
        state = self._state
        sweeps = (
            state.staging.expire,
            state.sweeps.expire,
            state.retention.end_leases,
            state.tombstones.expire,
            state.sweeps.reclaim,
            self._restamping.step,
            self._filters.step,
        )
        for sweep in sweeps:
            sweep(self.settings.tick_items_max)
        state.slot_reads.fade(state.clock.now_ms)


def _usage(namespace: Namespace) -> NamespaceUsage:
    return NamespaceUsage(
        namespace.record.id,
        len(namespace.rows),
        namespace.used_bytes,
        namespace.staged_bytes,
        namespace.lookup_hits,
        namespace.lookup_misses,
    )
