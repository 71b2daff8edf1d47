"""What the engine remembers of the tombstones, or the unpins, that it has discarded."""

from __future__ import annotations

from array import array
from collections.abc import Iterable

from kvorum.core import limits
from kvorum.core.structures.fair_record import HighWaterMarks


class Watermarks:
    """The latest timestamps of discarded changes, by slot and by namespace number.

    A block can be among those changes only if it is not newer than either of its two.
    """

    def __init__(self) -> None:
        self._slots = array("Q", bytes(8 * limits.SLOTS))
        self._namespaces = HighWaterMarks[int]()

    def get(self, number: int, slot: int) -> int:
        """Return the latest timestamp that a discarded change of a namespace and slot can have."""
        hlc = self._slots[slot]
        return hlc and min(hlc, self._namespaces.get(number))

    def add(self, number: int, slot: int, hlc: int) -> None:
        """Cover one change."""
        self.merge(number, hlc, ((slot, hlc),))

    def merge(self, number: int, hlc: int, slots: Iterable[tuple[int, int]]) -> None:
        """Raise a namespace's watermark, and those of some (slot, timestamp) pairs."""
        self._namespaces.raise_to(number, hlc)
        for slot, slot_hlc in slots:
            self._slots[slot] = max(self._slots[slot], slot_hlc)

    def clamp(self, limit: int) -> None:
        """Lower all watermarks to `limit`."""
        for slot, hlc in enumerate(self._slots):
            if hlc > limit:
                self._slots[slot] = limit

    def clear(self, slots: Iterable[int]) -> None:
        """Reset the watermarks of some slots."""
        for slot in slots:
            self._slots[slot] = 0
