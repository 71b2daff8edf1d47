"""Per-slot read counts for hot-slot detection, and on-demand replication of hot blocks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.keys import slot_of
from kvorum.node.engine.events.base import Effect, Refetch
from kvorum.node.engine.events.cluster import HOT_MAX, USES_MIN, SetHotSlots, SetMirroredSlots
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import LIVE, BlockTable

HALF_LIFE_MS: Final = 60_000
"""Half-life of the read counts, which therefore cover about the last two minutes."""
_HALVINGS_MAX: Final = 32
_ONE: Final = np.uint32(1)  # seven times as fast as an operand of another dtype
MISSED_MAX: Final = 8_192
"""Blocks whose first miss is remembered, at 150 bytes each; the oldest is dropped first."""

_SIZE_BYTES: Final = 4 << 20
"""Assumed block size in an empty namespace; large, to limit concurrent refetches."""


class SlotReadCounter:
    """Exponentially decaying read count per slot."""

    def __init__(self) -> None:
        self._counts = np.zeros(limits.SLOTS, np.uint32)
        self._view = self._counts.data  # four times as fast as NumPy for one element
        self._decayed_ms = 0
        self._counted = self._counts.copy()  # the part of the counts that is in `_load`
        self._load = np.zeros(limits.SLOTS)
        self._load_ms = 0

    def add(self, slot: int) -> None:
        """Count one read."""
        self._view[slot] += 1

    def add_many(self, slots: NDArray[np.uint16]) -> None:
        """Count one read per entry of `slots`."""
        np.add.at(self._counts, slots.astype(np.intp), _ONE)

    def decay(self, now_ms: int) -> None:
        """Halve all counts once per elapsed half-life."""
        if not self._decayed_ms:
            self._decayed_ms = now_ms
        times = (now_ms - self._decayed_ms) // HALF_LIFE_MS
        if times > 0:
            self._decayed_ms += times * HALF_LIFE_MS
            new = self._counts - self._counted
            self._counts >>= min(times, _HALVINGS_MAX - 1)
            self._counted = self._counts - new  # may wrap around, which `load` undoes

    def total(self) -> tuple[int, int]:
        """Return the sum of all counts and the number of slots with reads."""
        return int(self._counts.sum()), int(np.count_nonzero(self._counts))

    def hottest(self) -> tuple[tuple[int, int], ...]:
        """Return the slots that are read most, each with its count, the hottest first."""
        return _greatest(self._counts.astype(np.int64))

    def load(
        self, table: BlockTable, now_ms: int, half_life_ms: int
    ) -> tuple[int, tuple[tuple[int, int, int], ...]]:
        """Handle `GetReadLoad`. These counts decay smoothly, so that nodes can be compared."""
        self._load *= 0.5 ** ((now_ms - self._load_ms) / half_life_ms)
        self._load += self._counts - self._counted
        self._counted, self._load_ms = self._counts.copy(), now_ms
        rows = np.flatnonzero(table.all_hits >= USES_MIN)
        is_recent = table.all_used_ms[rows] >= now_ms - half_life_ms
        slots = table.all_slot[rows[is_recent & (table.all_flags[rows] & LIVE > 0)]]
        blocks, reads = np.bincount(slots, minlength=limits.SLOTS), self._load.astype(np.int64)
        return int(reads.sum()), tuple((at, n, int(blocks[at])) for at, n in _greatest(reads))


def _greatest(counts: NDArray[np.int64]) -> tuple[tuple[int, int], ...]:
    found = np.argpartition(-counts, HOT_MAX)[:HOT_MAX]
    pairs = zip(found.tolist(), counts[found].tolist(), strict=True)
    return tuple(sorted((p for p in pairs if p[1]), key=lambda p: (-p[1], p[0])))


class HotMissTracker:
    """Emits `Refetch` for a block of a hot or mirrored slot on its second miss.

    The first miss is only recorded, because most prompts end in blocks that are never requested
    again. Callers can skip `record_lookup` while `slots` and `mirrored` are empty.
    """

    def __init__(self, effects: list[Effect], mirrored: set[int]) -> None:
        self.slots: frozenset[int] = frozenset()
        self.mirrored = mirrored
        self._mirrored_until_ms = 0
        self._effects = effects
        self._missed: dict[bytes, None] = {}

    def set_hot(self, event: SetHotSlots) -> None:
        """Replace the set of hot slots."""
        self.slots = frozenset(event.slots)
        if not self.slots:
            self._missed.clear()

    def set_mirrored(self, event: SetMirroredSlots) -> None:
        """Replace the mirrored slots and their lease."""
        self.mirrored.clear()
        self.mirrored.update(event.slots)
        self._mirrored_until_ms = event.until_ms

    def serves_mirror(self, slot: int, now_ms: int) -> bool:
        """Return whether a slot is mirrored here, and its lease has not ended."""
        return slot in self.mirrored and now_ms < self._mirrored_until_ms

    def record_lookup(
        self,
        namespace: Namespace,
        keys: Sequence[bytes],
        owned: Sequence[bool],
        rows: Sequence[int | None],
    ) -> None:
        """Record the misses of a lookup; `keys` start at block 0, and absent `rows` are None."""
        # A mirror copies within its zone. Other copies would leave the writer's zone.
        hot = () if namespace.record.policy.at_writer else self.slots
        size = namespace.blocks_per_segment
        for first in range(0, len(keys), size):
            slot = slot_of(keys[first])
            if not owned[first] or (slot not in hot and slot not in self.mirrored):
                continue
            for at in range(first, min(first + size, len(keys))):
                if rows[at] is None:
                    self._miss(namespace, keys[at], slot)

    def _miss(self, namespace: Namespace, key: bytes, slot: int) -> None:
        missed = self._missed
        if key not in missed:
            missed[key] = None
            if len(missed) > MISSED_MAX:
                del missed[next(iter(missed))]
            return
        del missed[key]
        record, blocks = namespace.record, len(namespace.rows)
        size = namespace.used_bytes // blocks if blocks else _SIZE_BYTES
        replicas = record.policy.replicas
        self._effects.append(Refetch(record.id, key, slot, replicas, size, is_extra=True))
