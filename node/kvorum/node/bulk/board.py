"""LeaseBoard: numbers, shared with clients, that change before the memory that they stand for goes.

A view is valid while its slot holds the generation that came with it. The node changes the slot
first and gives the memory back afterwards, so a reader that finds the generation unchanged after
it has copied has copied the right bytes.

Behind the slots of views lies the engine's ledger. Its entries change when any memory is given up:
by them a client knows whether a block still lies where a lookup found it.
"""

from __future__ import annotations

import os
from typing import Final

from kvorum.node.bulk.memoryfile import read_only, shared_file
from kvorum.node.engine.memory.allocator import entry_of

_WORD: Final = 4
_END: Final = 1 << 32


class LeaseBoard:
    """A shared file of generations, u32 little-endian, that the node alone writes.

    Args:
        slots: views at one time.
        entries: entries of the ledger.

    Attributes:
        slots: views at one time.
        size: all numbers: slots of views, and behind them the entries.
        ledger: the entries.
    """

    def __init__(self, slots: int, entries: int = 0) -> None:
        self.slots = slots
        self.size = slots + entries
        self._fd, octets = shared_file("kvorum-leases", self.size * _WORD, writable=False)
        octets[:] = (1).to_bytes(_WORD, "little") * self.size
        self._words = octets.cast("I")
        self.ledger = self._words[slots:]
        self._free = list(range(slots))

    @property
    def in_use(self) -> int:
        """Slots that stand for a view."""
        return self.slots - len(self._free)

    def take(self) -> tuple[int, int] | None:
        """Return a slot and its generation; None if all are in use."""
        if not self._free:
            return None
        slot = self._free.pop()
        return slot, self._words[slot]

    def end(self, slot: int) -> None:
        """Make the views of a slot invalid, for whoever looks from now on."""
        self._words[slot] = self._words[slot] % (_END - 1) + 1  # never 0: that means no view
        self._free.append(slot)

    def entry(self, offset: int) -> tuple[int, int, int]:
        """Return slot and generation of the ledger's entry for a block at an offset, and that."""
        slot = self.slots + entry_of(offset, len(self.ledger))
        return slot, self._words[slot], offset

    def descriptor(self) -> int:
        """Return a new descriptor of the file that cannot write; the caller's to close."""
        return read_only(self._fd)

    def close(self) -> None:
        """Give the file back, once clients have let go of theirs; no place is good any more."""
        if self.ledger:
            self.ledger[:] = memoryview(bytes(self.ledger.nbytes)).cast("I")
        os.close(self._fd)
