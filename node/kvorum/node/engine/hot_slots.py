"""SlotReads: how often blocks of each slot are read, so that load can be planned by slot.

Old reads fade: every minute all counts are halved. So a count is that of about the last two
minutes, whoever asks, and however often.

Demand: which absent blocks of hot slots readers ask for again, so that a copy would serve.

Most prompts end in words of their own, and nobody else will ever look for those blocks. So the
first miss of a block is only remembered; at the second one its bytes are asked for.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.keys import slot_of
from kvorum.node.engine.events import HOT_MAX, Effect, Refetch, SetHot
from kvorum.node.engine.index.namespaces import Namespace

FADE_MS: Final = 60_000
"""Milliseconds in which a count is halved."""
_FADES_MAX: Final = 32
_ONE: Final = np.uint32(1)  # of the counts' own type: seven times as fast as any other
MISSED_MAX: Final = 8_192
"""Blocks whose first miss is remembered, in 150 bytes each; beyond, the oldest is forgotten."""

_SIZE_BYTES: Final = 4 << 20
"""What a block is taken for while none of its namespace is here: many at once would be too much."""


class SlotReads:
    """A count for each slot, in 64 KiB."""

    def __init__(self) -> None:
        self._counts = np.zeros(limits.SLOTS, np.uint32)
        self._view = self._counts.data  # a quarter of what numpy takes for one number
        self._faded_ms = 0

    def add(self, slot: int) -> None:
        """Count one read."""
        self._view[slot] += 1

    def add_many(self, slots: NDArray[np.uint16]) -> None:
        """Count a read of each."""
        np.add.at(self._counts, slots.astype(np.intp), _ONE)

    def fade(self, now_ms: int) -> None:
        """Halve all counts for each minute that is over since they were halved last."""
        if not self._faded_ms:
            self._faded_ms = now_ms
        times = (now_ms - self._faded_ms) // FADE_MS
        if times > 0:
            self._faded_ms += times * FADE_MS
            self._counts >>= min(times, _FADES_MAX - 1)

    def total(self) -> tuple[int, int]:
        """Return the counts of all slots together, and how many slots were read."""
        return int(self._counts.sum()), int(np.count_nonzero(self._counts))

    def hottest(self) -> tuple[tuple[int, int], ...]:
        """Return the slots that are read most, each with its count, the hottest first."""
        found = np.argpartition(-self._counts.astype(np.int64), HOT_MAX)[:HOT_MAX]
        pairs = zip(found.tolist(), self._counts[found].tolist(), strict=True)
        return tuple(sorted((p for p in pairs if p[1]), key=lambda p: (-p[1], p[0])))


class Demand:
    """Hears of misses.

    Args:
        effects: where blocks are asked for.

    Attributes:
        slots: the hot ones. While there are none, nobody need tell of misses.
    """

    def __init__(self, effects: list[Effect]) -> None:
        self.slots: frozenset[int] = frozenset()
        self._effects = effects
        self._missed: dict[bytes, None] = {}

    def set_hot(self, event: SetHot) -> None:
        """Go by other slots."""
        self.slots = frozenset(event.slots)
        if not self.slots:
            self._missed.clear()

    def hear(
        self,
        namespace: Namespace,
        keys: Sequence[bytes],
        owned: Sequence[bool],
        rows: Sequence[int | None],
    ) -> None:
        """Hear of a lookup that did not find everything.

        Args:
            namespace: whose blocks.
            keys: those of a prompt, from its first block on.
            owned: whether each is this shard's.
            rows: each block's; None for those that are absent.
        """
        if namespace.record.policy.at_writer:
            return  # its only copy is to stay where it was stored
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
