"""Per-slot read counts for hot-slot detection, and on-demand replication of hot blocks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.keys import slot_of
from kvorum.node.engine.events import HOT_MAX, Effect, Refetch, SetHotSlots
from kvorum.node.engine.index.namespaces import Namespace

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
            self._counts >>= min(times, _HALVINGS_MAX - 1)

    def total(self) -> tuple[int, int]:
        """Return the sum of all counts and the number of slots with reads."""
        return int(self._counts.sum()), int(np.count_nonzero(self._counts))

    def hottest(self) -> tuple[tuple[int, int], ...]:
        """Return the slots that are read most, each with its count, the hottest first."""
        found = np.argpartition(-self._counts.astype(np.int64), HOT_MAX)[:HOT_MAX]
        pairs = zip(found.tolist(), self._counts[found].tolist(), strict=True)
        return tuple(sorted((p for p in pairs if p[1]), key=lambda p: (-p[1], p[0])))


class HotMissTracker:
    """Emits `Refetch` for a block of a hot slot on its second miss.

    The first miss is only recorded, because most prompts end in blocks that are never requested
    again. Callers can skip `record_lookup` while `slots` is empty.
    """

    def __init__(self, effects: list[Effect]) -> None:
        self.slots: frozenset[int] = frozenset()
        self._effects = effects
        self._missed: dict[bytes, None] = {}

    def set_hot(self, event: SetHotSlots) -> None:
        """Replace the set of hot slots."""
        self.slots = frozenset(event.slots)
        if not self.slots:
            self._missed.clear()

    def record_lookup(
        self,
        namespace: Namespace,
        keys: Sequence[bytes],
        owned: Sequence[bool],
        rows: Sequence[int | None],
    ) -> None:
        """Record the misses of a lookup; `keys` start at block 0, and absent `rows` are None."""
        if namespace.record.policy.at_writer:
            return  # the only copy must stay in the writer's zone
        size = namespace.blocks_per_segment
        for first in range(0, len(keys), size):
            slot = slot_of(keys[first])
            if slot not in self.slots or not owned[first]:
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
