"""A bounded, ordered queue of blocks and deletes that one peer has not acknowledged.

It holds keys, not payload. A block is read when it is sent and skipped if it is gone, so a block
queued twice is sent once, in its latest version.

An overwrite that the peer does not get leaves an *invalidation*, so that it drops its older copy.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, TypeAlias

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.structures.fair_record import FairRecord
from kvorum.node.engine.events.base import NamespaceId, Replicate, ReplicateTombstone
from kvorum.node.engine.events.blocks import DropOverwritten

REFUSALS_MAX: Final = 4_096
_BlockName: TypeAlias = "tuple[NamespaceId, bytes]"
Queued: TypeAlias = "Replicate | ReplicateTombstone | DropOverwritten"


@dataclass(frozen=True, slots=True)
class QueueEntry:
    """A queued block, delete or invalidation with its sequence number.

    Each key of a delete has a number of its own, and `sequence` is the last of them.
    """

    sequence: int
    effect: Queued
    pushed_ms: int

    @property
    def size_bytes(self) -> int:
        """Payload size; 0 unless it is a block."""
        return self.effect.size_bytes if isinstance(self.effect, Replicate) else 0

    @property
    def deletes(self) -> int:
        """The number of deleted keys; 0 unless it is a delete."""
        return len(self.effect.keys) if isinstance(self.effect, ReplicateTombstone) else 0


@dataclass(frozen=True, slots=True)
class QueueLag:
    """Count, size and age of the unacknowledged entries."""

    entries: int
    bytes: int
    ms: int


class ReplicationQueue:
    """Entries waiting to be sent or acknowledged.

    Beyond `capacity_entries` or `capacity_bytes`, the oldest unsent block is dropped and left to
    repair. Deletes are dropped last, because repair may not find a block that should be gone.
    Each key of a delete counts as an entry, except in `window_entries`.
    `window_entries` and `window_bytes` bound what is in flight; a larger entry is sent alone.

    Up to `capacity_entries` invalidations wait outside the queue until it has room, so that they
    survive the overflow that caused them.

    Attributes:
        acknowledged: the last sequence number that the peer acknowledged.
        deletes: the deleted keys that it has not acknowledged.
        overflowed: entries dropped from the queue, and blocks evicted before they were sent.
        lost_changes: deletes and invalidations among those.
        refused: number of entries that the peer rejected.
        refusals: the most recent of them.
    """

    def __init__(
        self,
        capacity_entries: int,
        capacity_bytes: int,
        *,
        window_entries: int = 64,
        window_bytes: int = 32 << 20,
        batch_bytes: int = 0,
    ) -> None:
        bounds = (capacity_entries, capacity_bytes, window_entries, window_bytes)
        if min(bounds) <= 0:
            raise InvalidArgumentError(
                f"invalid replication queue limits {bounds}", field="pipe", limit="at least 1 each"
            )
        self.capacity_entries = capacity_entries
        self.capacity_bytes = capacity_bytes
        self._window_entries = window_entries
        self._window_bytes = window_bytes
        self._batch_bytes = batch_bytes
        self._waiting: OrderedDict[int, QueueEntry] = OrderedDict()
        self._sent: OrderedDict[int, QueueEntry] = OrderedDict()
        self._stores: OrderedDict[_BlockName, int] = OrderedDict()  # unsent blocks, in order
        self._invalidations = FairRecord[NamespaceId, bytes, tuple[DropOverwritten, int]](
            capacity_entries
        )
        self._waiting_bytes = 0
        self._sent_bytes = 0
        self._sequence = 0
        self._sent_last = 0
        self.acknowledged = 0
        self.deletes = 0
        self._delete_entries = 0
        self.overflowed = 0
        self.lost_changes = 0
        self.refused = 0
        self.refusals: deque[Queued] = deque(maxlen=REFUSALS_MAX)

    def __len__(self) -> int:
        return self._count + len(self._invalidations)

    @property
    def _count(self) -> int:
        return len(self._waiting) + len(self._sent) - self._delete_entries + self.deletes

    @property
    def last(self) -> int:
        """Sequence number of the latest entry; 0 if there was none."""
        return self._sequence

    @property
    def fill(self) -> float:
        """Fraction of the capacity in use, by entries or bytes, whichever is larger."""
        size_bytes = self._sent_bytes + self._waiting_bytes
        return max(self._count / self.capacity_entries, size_bytes / self.capacity_bytes)

    @property
    def has_batch(self) -> bool:
        """Whether `batch_bytes` or half a window of entries are unsent."""
        is_long = 2 * len(self._waiting) >= self._window_entries
        return is_long or self._waiting_bytes >= self._batch_bytes

    def push(self, effect: Queued, now_ms: int) -> int:
        """Append an entry, replacing an unsent one for the same block; return the last number."""
        if isinstance(effect, DropOverwritten):
            self._invalidate(effect, now_ms)
        else:
            self._append(effect, now_ms)
        return self._sequence

    def _append(self, effect: Queued, now_ms: int) -> None:
        if isinstance(effect, ReplicateTombstone):
            self._sequence += len(effect.keys)
            self.deletes += len(effect.keys)
            self._delete_entries += 1
        else:
            self._sequence += 1
        entry = QueueEntry(self._sequence, effect, now_ms)
        if isinstance(effect, Replicate):
            name = (effect.namespace, effect.key)
            earlier = self._stores.get(name)
            if earlier is not None:
                self._replace(self._waiting[earlier], effect)
                self._remove(earlier)
            self._stores[name] = entry.sequence
        self._waiting[entry.sequence] = entry
        self._waiting_bytes += entry.size_bytes
        while self._waiting and self._is_over():
            self._drop(self._waiting[next(iter(self._stores.values() or self._waiting))])

    def _drop(self, entry: QueueEntry) -> None:
        self._remove(entry.sequence)
        if isinstance(entry.effect, DropOverwritten):
            self._invalidate(entry.effect, entry.pushed_ms)
            return
        self._give_up(entry)
        self._end_delete(entry)
        self.overflowed += entry.deletes or 1
        self.lost_changes += entry.deletes

    def _end_delete(self, entry: QueueEntry) -> None:
        if entry.deletes:
            self.deletes -= entry.deletes
            self._delete_entries -= 1

    def _replace(self, entry: QueueEntry, later: Queued) -> None:
        """Let a later entry stand for `entry`, which only an overwrite does for an overwrite."""
        if not (isinstance(later, Replicate) and later.overwrite):
            self._give_up(entry)

    def _give_up(self, entry: QueueEntry) -> None:
        """Keep an invalidation if the entry, which the peer does not get, is an overwrite."""
        if isinstance(entry.effect, Replicate) and entry.effect.overwrite:
            self._invalidate(DropOverwritten.of(entry.effect), entry.pushed_ms)

    def _invalidate(self, effect: DropOverwritten, now_ms: int) -> None:
        known = self._invalidations.get(effect.namespace, effect.key)
        if known is not None and known[0].clock >= effect.clock:
            return
        if self._invalidations.put(effect.namespace, effect.key, (effect, now_ms)):
            self.overflowed += 1
            self.lost_changes += 1

    def take(self, windows: int = 1) -> tuple[QueueEntry, ...]:
        """Return the entries that fit `windows` windows of bytes, and mark them as sent."""
        room = min(self.capacity_entries - self._count, self._window_entries)
        for _ in range(min(room, len(self._invalidations))):
            namespace = next(iter(self._invalidations.partitions))
            self._append(*self._invalidations.pop_oldest(namespace)[1])
        taken = []
        while self._waiting and len(self._sent) < self._window_entries:
            entry = next(iter(self._waiting.values()))
            if self._sent and self._sent_bytes + entry.size_bytes > windows * self._window_bytes:
                break
            self._remove(entry.sequence)
            self._sent[entry.sequence] = entry
            self._sent_last = max(self._sent_last, entry.sequence)
            self._sent_bytes += entry.size_bytes
            taken.append(entry)
        return tuple(taken)

    def acknowledge(self, sequence: int, refused: Collection[int] = ()) -> int:
        """Remove all entries up to `sequence`; return how many.

        `refused` lists those that the peer rejected. After a reconnect, the peer may acknowledge
        entries sent earlier, which are then not resent.

        Raises:
            InvalidArgumentError: `sequence` was never sent.
        """
        if sequence > self._sent_last:
            raise InvalidArgumentError(
                f"peer acknowledged sequence {sequence}, which was not sent",
                field="acknowledged_sequence",
                limit=f"at most {self._sent_last}",
            )
        gone: list[QueueEntry] = []
        while self._sent and next(iter(self._sent)) <= sequence:
            _, entry = self._sent.popitem(last=False)
            self._sent_bytes -= entry.size_bytes
            gone.append(entry)
        while self._waiting and next(iter(self._waiting)) <= sequence:
            gone.append(next(iter(self._waiting.values())))
            self._remove(gone[-1].sequence)
        for entry in gone:
            self._end_delete(entry)
            if entry.sequence in refused:
                self.refused += 1
                self.refusals.append(entry.effect)
                self._give_up(entry)
        self.acknowledged = max(self.acknowledged, sequence)
        return len(gone)

    def reconnect(self) -> None:
        """Requeue unacknowledged entries in their order, except blocks queued again since."""
        while self._sent:
            position, entry = self._sent.popitem()
            if isinstance(entry.effect, Replicate):
                name = (entry.effect.namespace, entry.effect.key)
                if name in self._stores:
                    self._replace(entry, self._waiting[self._stores[name]].effect)
                    continue
                self._stores[name] = position
                self._stores.move_to_end(name, last=False)
            self._waiting[position] = entry
            self._waiting.move_to_end(position, last=False)
            self._waiting_bytes += entry.size_bytes
        self._sent_bytes = 0

    def overwrites(self) -> list[DropOverwritten]:
        """Return an invalidation for each overwrite that the peer has not acknowledged."""
        found = [invalidation for _, _, (invalidation, _) in self._invalidations.items()]
        for entry in (*self._sent.values(), *self._waiting.values()):
            if isinstance(entry.effect, DropOverwritten):
                found.append(entry.effect)
            elif isinstance(entry.effect, Replicate) and entry.effect.overwrite:
                found.append(DropOverwritten.of(entry.effect))
        return found

    def lag(self, now_ms: int) -> QueueLag:
        """Return what the peer has not acknowledged."""
        oldest = next(iter(self._sent.values()), None) or next(iter(self._waiting.values()), None)
        age_ms = 0 if oldest is None else max(0, now_ms - oldest.pushed_ms)
        return QueueLag(self._count, self._sent_bytes + self._waiting_bytes, age_ms)

    def _is_over(self) -> bool:
        return (
            self._count > self.capacity_entries
            or self._sent_bytes + self._waiting_bytes > self.capacity_bytes
        )

    def _remove(self, sequence: int) -> None:
        entry = self._waiting.pop(sequence)
        self._waiting_bytes -= entry.size_bytes
        if isinstance(entry.effect, Replicate):
            name = (entry.effect.namespace, entry.effect.key)
            if self._stores.get(name) == sequence:
                del self._stores[name]
