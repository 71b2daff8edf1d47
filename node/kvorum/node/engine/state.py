"""Builds the engine's components and wires them together."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from kvorum.node.engine.clock import Clock
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events.base import Effect
from kvorum.node.engine.eviction.adaptive_ttl import AdaptiveTtl
from kvorum.node.engine.eviction.registry import POLICIES
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.hot_slots import HotMissTracker, SlotReadCounter
from kvorum.node.engine.index.cleanup import CorruptionHandler, Sweeper
from kvorum.node.engine.index.erasures import Erasures
from kvorum.node.engine.index.history import MissHistory
from kvorum.node.engine.index.insertion import BlockInserter
from kvorum.node.engine.index.namespaces import Namespaces
from kvorum.node.engine.index.parts import PartTable
from kvorum.node.engine.index.pins import PinTable
from kvorum.node.engine.index.store import BlockStore
from kvorum.node.engine.index.table import BlockTable
from kvorum.node.engine.index.tombstones import Tombstones
from kvorum.node.engine.memory.allocator import Allocator
from kvorum.node.engine.memory.reservations import Reservations
from kvorum.node.engine.memory.staging import StagingArea
from kvorum.node.engine.reuse_sampler import ReuseSampler
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.status import Counters
from kvorum.node.engine.tiers.disk_quotas import DiskQuotas
from kvorum.node.engine.tiers.read_buffers import ReadBuffers, UnreadBlocks


class AccessBuffer:
    """Defers one event's updates of the index and eviction policy until its response is sent.

    The update takes 10 of a small lookup's 18 µs and half of a small write, and no response
    depends on it. The driver flushes after responding; otherwise the next event does. Either way
    the update runs first and at the original event's time, so the outcome is the same.
    """

    __slots__ = ("_updates", "pending")

    def __init__(self) -> None:
        self._updates: list[Callable[[], None]] = []
        self.pending = False

    def defer(self, update: Callable[[], None]) -> None:
        """Defer an update, which must not fail."""
        self._updates.append(update)
        self.pending = True

    def flush(self) -> None:
        """Apply the deferred updates in order; call before advancing the clock."""
        updates, self._updates = self._updates, []
        self.pending = False
        for update in updates:
            update()


@dataclass(slots=True)
class State:
    """The components that event handlers share; `effects` collects the current event's."""

    settings: EngineSettings
    clock: Clock = field(init=False)
    counters: Counters = field(init=False)
    namespaces: Namespaces = field(init=False)
    rows: BlockTable = field(init=False)
    slot_reads: SlotReadCounter = field(init=False)
    hot_misses: HotMissTracker = field(init=False)
    reuse: ReuseSampler = field(init=False)
    parts: PartTable = field(init=False)
    context: EngineContext = field(init=False)
    history: MissHistory = field(init=False)
    tombstones: Tombstones = field(init=False)
    erasures: Erasures = field(init=False)
    retention: Retention = field(init=False)
    pins: PinTable = field(init=False)
    store: BlockStore = field(init=False)
    inserter: BlockInserter = field(init=False)
    corruption: CorruptionHandler = field(init=False)
    access_buffer: AccessBuffer = field(init=False)
    sweeper: Sweeper = field(init=False)
    reservations: Reservations = field(init=False)
    disk_quotas: DiskQuotas = field(init=False)
    staging: StagingArea = field(init=False)
    read_buffers: ReadBuffers = field(init=False)
    unread: UnreadBlocks = field(init=False)
    grant_ids: Iterator[int] = field(init=False)
    effects: list[Effect] = field(init=False)

    def __post_init__(self) -> None:
        settings = self.settings
        self.clock = clock = Clock(settings.clock_ahead_ms_max)
        self.counters = Counters()
        self.namespaces = Namespaces()
        self.rows = BlockTable()
        self.slot_reads = SlotReadCounter()
        self.parts = PartTable(Allocator(settings.capacity_bytes))
        self.reuse = ReuseSampler(settings.capacity_bytes, settings.reuse_bytes_max)
        self.context = context = EngineContext(
            self.rows,
            self.parts,
            self.namespaces,
            clock,
            self.counters,
            AdaptiveTtl(self.rows),
            self.reuse,
        )
        self.history = MissHistory(settings.history_blocks_max)
        self.effects = []
        self.hot_misses = HotMissTracker(self.effects, context.mirrored)
        self.tombstones = Tombstones(
            settings.tombstones_max, settings.tombstone_ttl_ms, clock, self.effects
        )
        self.erasures = Erasures()
        policy = POLICIES[settings.eviction]()
        self.retention = Retention(context, policy, settings)
        self.pins = PinTable(context, self.retention, self.tombstones, settings.unpins_max)
        self.store = BlockStore(context, self.retention, self.history, self.effects)
        self.corruption = CorruptionHandler(context, self.store, self.effects)
        self.access_buffer = AccessBuffer()
        self.sweeper = Sweeper(self.store, self.namespaces, self.history, clock)
        self.inserter = BlockInserter(context, self.retention, self.history, self.store, self.pins)
        self.reservations = Reservations(
            settings, context, self.retention, self.store, self.sweeper
        )
        self.disk_quotas = DiskQuotas(context, self.retention, self.store, self.reservations.quotas)
        self.staging = StagingArea(
            context, self.reservations, self.retention, settings.staged_ttl_ms
        )
        self.read_buffers = ReadBuffers(settings.capacity_bytes, settings.read_buffer_bytes)
        self.unread = UnreadBlocks(self.retention, self.read_buffers, clock)
        self.store.unread = self.unread.rows
        self.grant_ids = itertools.count(1)
