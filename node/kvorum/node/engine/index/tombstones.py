"""In-memory tombstones, which stop late replicas from resurrecting deleted blocks.

Tombstones are bounded in number and age. Discarding one raises its slot's watermark, and replicated
blocks at or below the watermark are rejected. So a delete holds however late a copy arrives, at the
cost of some extra misses.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.node.engine.clock import COUNTER_BITS, Clock
from kvorum.node.engine.events import Effect, Event, NamespaceId, PersistTombstone
from kvorum.node.engine.index.namespaces import Namespace

_TAG_BYTES: Final = 8


class Tombstone(NamedTuple):
    """A delete with HLC timestamp `clock`, recorded on this node at `noted_ms`."""

    key: bytes
    slot: int
    clock: int
    noted_ms: int


@dataclass(frozen=True, slots=True)
class RestoreTombstones(Event[None]):
    """Load a namespace's persisted tombstones; `forgotten` holds (slot, HLC) watermarks."""

    namespace: NamespaceId
    tombstones: Sequence[Tombstone]
    forgotten: Sequence[tuple[int, int]] = ()


class Tombstones:
    """Tombstones of all namespaces.

    Attributes:
        overflowed: counts those discarded before their TTL.
        watermark_ttl_ms: how long after its delete a watermark applies; 0 for ever.
    """

    def __init__(
        self, tombstones_max: int, ttl_ms: int, clock: Clock, effects: list[Effect]
    ) -> None:
        self._tombstones_max = tombstones_max
        self._ttl_ms = ttl_ms
        self._clock = clock
        self._effects = effects
        self._known: OrderedDict[bytes, tuple[int, int, int]] = OrderedDict()
        self._forgotten = array("Q", bytes(8 * limits.SLOTS))
        self._overwritten: OrderedDict[bytes, int] = OrderedDict()
        self.overflowed = 0
        self.watermark_ttl_ms = 0

    def __len__(self) -> int:
        return len(self._known)

    def record(self, namespace: Namespace, key: bytes, slot: int, hlc: int) -> None:
        """Record a delete at HLC timestamp `hlc`; the latest delete wins."""
        namespace.deletes += 1
        self._insert(namespace.tag + key, slot, hlc, self._clock.now_ms)

    def record_remote(self, namespace: Namespace, key: bytes, slot: int, hlc: int) -> None:
        """Record a peer's delete and emit `PersistTombstone` if it is new."""
        if hlc > self.latest(namespace, key):
            self._effects.append(PersistTombstone(namespace.record.id, key, slot, hlc))
        self.record(namespace, key, slot, hlc)

    def restore(self, namespace: Namespace, event: RestoreTombstones) -> None:
        """Load persisted tombstones and watermarks."""
        for slot, hlc in event.forgotten:
            self._forget(slot, hlc)
        namespace.deletes += len(event.tombstones)
        for one in event.tombstones:
            self._clock.advance_past(one.clock)
            self._insert(namespace.tag + one.key, one.slot, one.clock, one.noted_ms)

    def beyond(self, limit: int, count_max: int) -> list[tuple[int, bytes, int]]:
        """Clamp watermarks to `limit`; return (namespace number, key, slot) of later deletes."""
        for slot, hlc in enumerate(self._forgotten):
            if hlc > limit:
                self._forgotten[slot] = limit
        found = (
            (int.from_bytes(name[:_TAG_BYTES], "little"), name[_TAG_BYTES:], slot)
            for name, (hlc, _, slot) in self._known.items()
            if hlc > limit
        )
        return list(islice(found, count_max))

    def of_slots(self, slots: Collection[int]) -> list[tuple[int, bytes, int, int]]:
        """Return (namespace number, key, slot, HLC timestamp) of the deletes in `slots`."""
        return [
            (int.from_bytes(name[:_TAG_BYTES], "little"), name[_TAG_BYTES:], slot, hlc)
            for name, (hlc, _, slot) in self._known.items()
            if slot in slots
        ]

    def restamp(self, number: int, key: bytes, hlc: int) -> None:
        """Change the timestamp of a tombstone."""
        name = number.to_bytes(_TAG_BYTES, "little") + key
        _, noted_ms, slot = self._known[name]
        self._known[name] = hlc, noted_ms, slot

    def latest(self, namespace: Namespace, key: bytes) -> int:
        """Return the HLC timestamp of the block's tombstone; 0 if it has none."""
        known = self._known.get(namespace.tag + key)
        return 0 if known is None else known[0]

    def may_cover(self, slot: int, hlc: int) -> bool:
        """Whether a discarded tombstone may cover a write to `slot` at `hlc`."""
        watermark = self._forgotten[slot]
        if hlc > watermark:
            return False
        age_ms = self._clock.now_ms + self._clock.skew_ms - (watermark >> COUNTER_BITS)
        return not 0 < self.watermark_ttl_ms < age_ms

    def record_overwrite(self, namespace: Namespace, key: bytes, hlc: int) -> None:
        """Remember a recent overwrite on another node, which leaves no block here."""
        name = namespace.tag + key
        self._overwritten[name] = max(hlc, self._overwritten.pop(name, 0))
        if len(self._overwritten) > self._tombstones_max:
            self._overwritten.popitem(last=False)

    def is_overwritten(self, namespace: Namespace, key: bytes, hlc: int) -> bool:
        """Whether `record_overwrite` has a later write than the one at `hlc`."""
        return bool(self._overwritten) and self._overwritten.get(namespace.tag + key, 0) > hlc

    def expire(self, count_max: int) -> int:
        """Discard at most `count_max` expired tombstones; return how many."""
        horizon = self._clock.now_ms - self._ttl_ms
        count = 0
        while count < count_max and self._known:
            if next(iter(self._known.values()))[1] > horizon:
                break
            self._forget_oldest()
            count += 1
        return count

    def _insert(self, name: bytes, slot: int, hlc: int, noted_ms: int) -> None:
        known = self._known.get(name)
        latest = hlc if known is None else max(hlc, known[0])
        self._known[name] = (latest, noted_ms, slot)
        self._known.move_to_end(name)
        if len(self._known) > self._tombstones_max:
            self._forget_oldest()
            self.overflowed += 1

    def _forget_oldest(self) -> None:
        _, (hlc, _, slot) = self._known.popitem(last=False)
        self._forget(slot, hlc)

    def _forget(self, slot: int, hlc: int) -> None:
        self._forgotten[slot] = max(self._forgotten[slot], hlc)
