"""In-memory tombstones, which stop late replicas from resurrecting deleted blocks.

Tombstones are bounded in number and age. Discarding one raises a watermark. A copy at or below it
is rejected, unless its sender has applied all deletes up to the watermark. So a delete holds
however late a copy arrives; see docs/design/deletes.md.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from kvorum.core.structures.fair_record import FairRecord
from kvorum.node.engine.clock import COUNTER_BITS, Clock
from kvorum.node.engine.events.base import Effect, Event, NamespaceId, PersistTombstone
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.watermarks import Watermarks


class Tombstone(NamedTuple):
    """A delete with HLC timestamp `clock`, recorded on this node at `noted_ms`."""

    key: bytes
    slot: int
    clock: int
    noted_ms: int


@dataclass(frozen=True, slots=True)
class RestoreTombstones(Event[None]):
    """Load a namespace's persisted tombstones and watermarks.

    Attributes:
        forgotten: (slot, HLC) watermarks, which all namespaces share.
        watermark: the namespace's own; None for the latest in `forgotten`.
    """

    namespace: NamespaceId
    tombstones: Sequence[Tombstone]
    forgotten: Sequence[tuple[int, int]] = ()
    watermark: int | None = None


class Tombstones:
    """Tombstones of all namespaces.

    Attributes:
        overflowed: counts those discarded before their TTL.
        watermarks: of the discarded ones.
        watermark_ttl_ms: how long after its delete a watermark applies; 0 for ever.
    """

    def __init__(
        self, tombstones_max: int, ttl_ms: int, clock: Clock, effects: list[Effect]
    ) -> None:
        self._ttl_ms = ttl_ms
        self._clock = clock
        self._effects = effects
        # By namespace number and key: the timestamp, when it was noted, and the slot.
        self._known = FairRecord[int, bytes, tuple[int, int, int]](tombstones_max)
        self._overwritten = FairRecord[int, bytes, tuple[int, int]](tombstones_max)
        self._oldest_ms = 0  # no tombstone was noted earlier
        self.overflowed = 0
        self.watermarks = Watermarks()
        self.watermark_ttl_ms = 0

    def __len__(self) -> int:
        return len(self._known)

    def record(self, namespace: Namespace, keys: Sequence[bytes], slot: int, hlc: int) -> None:
        """Record a delete at HLC timestamp `hlc`; the latest delete wins."""
        namespace.deletes += len(keys)
        self._insert(namespace, keys, slot, hlc, self._clock.now_ms)

    def record_remote(
        self, namespace: Namespace, keys: Sequence[bytes], slot: int, hlc: int
    ) -> None:
        """Record a peer's delete, and emit `PersistTombstone` for the keys to which it is new."""
        namespace.deletes += len(keys)
        if new := self._insert(namespace, keys, slot, hlc, self._clock.now_ms):
            self._effects.append(PersistTombstone(namespace.record.id, tuple(new), slot, hlc))

    def restore(self, namespace: Namespace, event: RestoreTombstones) -> None:
        """Load persisted tombstones and watermarks."""
        watermark = event.watermark
        if watermark is None:
            watermark = max((hlc for _, hlc in event.forgotten), default=0)
        self.watermarks.merge(namespace.number, watermark, event.forgotten)
        namespace.deletes += len(event.tombstones)
        for one in event.tombstones:
            self._clock.advance_past(one.clock)
            self._insert(namespace, (one.key,), one.slot, one.clock, one.noted_ms)

    def beyond(self, limit: int, count_max: int) -> list[tuple[int, bytes, int]]:
        """Clamp watermarks to `limit`; return (namespace number, key, slot) of later deletes."""
        self.watermarks.clamp(limit)
        entries = self._known.items()
        found = ((number, key, slot) for number, key, (hlc, _, slot) in entries if hlc > limit)
        return list(islice(found, count_max))

    def of_slots(self, slots: Collection[int]) -> list[tuple[int, bytes, int, int]]:
        """Return (namespace number, key, slot, HLC timestamp) of the deletes in `slots`."""
        entries = self._known.items()
        return [
            (number, key, slot, hlc) for number, key, (hlc, _, slot) in entries if slot in slots
        ]

    def restamp(self, number: int, key: bytes, hlc: int) -> None:
        """Change the timestamp of a tombstone."""
        entries = self._known.partitions[number]
        _, noted_ms, slot = entries[key]
        entries[key] = hlc, noted_ms, slot

    def latest(self, namespace: Namespace, key: bytes) -> int:
        """Return the HLC timestamp of the block's tombstone; 0 if it has none."""
        known = self._known.get(namespace.number, key)
        return 0 if known is None else known[0]

    def may_cover(self, namespace: Namespace, slot: int, hlc: int) -> bool:
        """Whether a discarded tombstone may cover a copy that is known to be current at `hlc`."""
        watermark = self.watermarks.get(namespace.number, slot)
        if hlc > watermark:
            return False
        age_ms = self._clock.now_ms + self._clock.skew_ms - (watermark >> COUNTER_BITS)
        return not 0 < self.watermark_ttl_ms < age_ms

    def record_overwrite(self, namespace: Namespace, key: bytes, slot: int, hlc: int) -> None:
        """Remember a recent overwrite on another node, which leaves no block here."""
        known, _ = self._overwritten.get(namespace.number, key) or (0, 0)
        if displaced := self._overwritten.put(namespace.number, key, (max(hlc, known), slot)):
            number, _, (old_hlc, old_slot) = displaced
            self.watermarks.add(number, old_slot, old_hlc - 1)  # the overwrite itself is valid

    def is_overwritten(self, namespace: Namespace, key: bytes, hlc: int) -> bool:
        """Whether `record_overwrite` has a later write than the one at `hlc`."""
        known = self._overwritten.get(namespace.number, key)
        return known is not None and known[0] > hlc

    def expire(self, count_max: int) -> int:
        """Discard at most `count_max` expired tombstones; return how many."""
        horizon_ms = self._clock.now_ms - self._ttl_ms
        if self._oldest_ms > horizon_ms:
            return 0
        count, oldest_ms = 0, self._clock.now_ms
        for number, entries in list(self._known.partitions.items()):
            while entries:
                hlc, noted_ms, slot = next(iter(entries.values()))
                if noted_ms > horizon_ms or count == count_max:
                    oldest_ms = min(oldest_ms, noted_ms)
                    break
                self._known.pop_oldest(number)
                self.watermarks.add(number, slot, hlc)
                count += 1
        self._oldest_ms = oldest_ms
        return count

    def _insert(
        self, namespace: Namespace, keys: Sequence[bytes], slot: int, hlc: int, noted_ms: int
    ) -> list[bytes]:
        """Add or renew tombstones; return the keys that had none as late as this."""
        self._oldest_ms = min(self._oldest_ms, noted_ms)
        entries, new = dict.fromkeys(keys, (hlc, noted_ms, slot)), []
        for key, known in zip(keys, self._known.get_all(namespace.number, keys), strict=True):
            if known is not None and known[0] >= hlc:
                entries[key] = known[0], noted_ms, slot
            else:
                new.append(key)
        displaced = self._known.put_all(namespace.number, entries)
        self.overflowed += len(displaced)
        # Those of one delete have the same watermark.
        for watermark in {(number, old[2], old[0]) for number, _, old in displaced}:
            self.watermarks.add(*watermark)
        return new
