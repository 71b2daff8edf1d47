"""The engine's state, put together: one object for each thing that has to be kept.

Afterwards: what the policy is to hear of an event, once the answer to it has left.

Telling the eviction policy of one use takes longer than all else that a lookup does (10 of 18 us),
and of a new block a third of what storing one does; no answer depends on it. So handlers of small
requests leave it here. Whoever sends the answer
says when it has; if nobody does, the next event begins with it. Either way it happens at the time
of the event that it belongs to, and before anything else does, so that no outcome differs.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from kvorum.node.engine.clock import Clock
from kvorum.node.engine.context import Ground
from kvorum.node.engine.events import Effect
from kvorum.node.engine.eviction.adaptive_ttl import Lifespans
from kvorum.node.engine.eviction.registry import POLICIES
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.hot_slots import Demand, SlotReads
from kvorum.node.engine.index.cleanup import Damage, Sweeps
from kvorum.node.engine.index.namespaces import Namespaces
from kvorum.node.engine.index.parts import Parts
from kvorum.node.engine.index.store import History, Store
from kvorum.node.engine.index.table import Rows
from kvorum.node.engine.index.tombstones import Tombstones
from kvorum.node.engine.memory.allocator import Allocator
from kvorum.node.engine.memory.reservations import Room, Turnover
from kvorum.node.engine.memory.staging import Staging
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.status import Counters


class Afterwards:
    """What one event did and its eviction policy has not heard of.

    Args:
        retention: tells the policy of uses.
        store: tells it of new blocks.

    Attributes:
        waits: whether there are any. Every event begins by catching up, so there are never more
            than one event left behind.
    """

    __slots__ = ("_new", "_read", "_retention", "_store", "_used", "waits")

    def __init__(self, retention: Retention, store: Store) -> None:
        self._retention = retention
        self._store = store
        self._new: int | None = None
        self._used: Sequence[int] = ()
        self._read: Sequence[int] = ()
        self.waits = False

    def use(self, rows: Sequence[int]) -> None:
        """Count a use of rows, which may continue one another, by a request that ends there."""
        self._used = rows
        self.waits = True

    def read(self, rows: Sequence[int]) -> None:
        """Count a use of rows by a read."""
        self._read = rows
        self.waits = True

    def settle(self, row: int) -> None:
        """Let the policy know of a new block; `Store.add` has done all else, and it was alone."""
        self._new = row
        self.waits = True

    def catch_up(self) -> None:
        """Count what was left; the clock must still stand at the event that left it."""
        self.waits = False
        used, self._used = self._used, ()
        read, self._read = self._read, ()
        new, self._new = self._new, None
        retention = self._retention
        if new is not None:
            self._store.settle(new)
        # From the end: using a row uses those that it continues.
        for row in reversed(used):
            retention.use(row, is_end=True)
        for row in reversed(read):
            retention.read(row)


@dataclass(slots=True)
class State:
    """What the handlers of events share.

    Attributes:
        settings: the bounds.
        clock: when the present event happens.
        counters: what was counted.
        namespaces: which namespaces exist.
        rows: the visible blocks, one row each.
        slot_reads: how often each slot is read.
        demand: which absent blocks of hot slots readers ask for.
        parts: what is stored of them, and which bytes of the arena are taken.
        ground: these four, the counters and the lifespans, for whoever needs most of them.
        history: why absent blocks are absent.
        tombstones: which blocks were deleted, and when.
        retention: which blocks may be evicted.
        store: the visible blocks.
        damage: what becomes of blocks whose bytes are wrong.
        afterwards: what the eviction policy is told once the answer has left.
        sweeps: what goes with time.
        room: memory for parts on their way.
        staging: the groups that these parts make up.
        grant_ids: numbers for grants; none comes twice.
        effects: what the driver must carry out for the present event.
    """

    settings: EngineSettings
    clock: Clock = field(init=False)
    counters: Counters = field(init=False)
    namespaces: Namespaces = field(init=False)
    rows: Rows = field(init=False)
    slot_reads: SlotReads = field(init=False)
    demand: Demand = field(init=False)
    parts: Parts = field(init=False)
    ground: Ground = field(init=False)
    history: History = field(init=False)
    tombstones: Tombstones = field(init=False)
    retention: Retention = field(init=False)
    store: Store = field(init=False)
    damage: Damage = field(init=False)
    afterwards: Afterwards = field(init=False)
    sweeps: Sweeps = field(init=False)
    room: Room = field(init=False)
    staging: Staging = field(init=False)
    grant_ids: Iterator[int] = field(init=False)
    effects: list[Effect] = field(init=False)

    def __post_init__(self) -> None:
        settings = self.settings
        self.clock = clock = Clock(settings.clock_ahead_ms_max)
        self.counters = Counters()
        self.namespaces = Namespaces()
        self.rows = Rows()
        self.slot_reads = SlotReads()
        self.parts = Parts(Allocator(settings.capacity_bytes))
        self.ground = ground = Ground(
            self.rows, self.parts, self.namespaces, clock, self.counters, Lifespans(self.rows)
        )
        self.history = History(settings.history_blocks_max)
        self.effects = []
        self.demand = Demand(self.effects)
        self.tombstones = Tombstones(
            settings.tombstones_max, settings.tombstone_ttl_ms, clock, self.effects
        )
        policy = POLICIES[settings.eviction]()
        self.retention = Retention(ground, policy, settings.pinned_bytes_max)
        self.store = Store(ground, self.retention, self.history, self.effects)
        self.damage = Damage(ground, self.retention, self.store, self.effects)
        self.afterwards = Afterwards(self.retention, self.store)
        self.sweeps = Sweeps(self.store, self.namespaces, clock)
        turnover = Turnover(ground, self.retention, self.history, self.store)
        self.room = Room(settings, ground, self.retention, self.store, self.sweeps, turnover)
        self.staging = Staging(ground, self.room, self.retention, settings.staged_ttl_ms)
        self.grant_ids = itertools.count(1)
