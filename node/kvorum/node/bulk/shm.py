"""Memory files that clients on the same machine may map: sealed, so that nobody can resize them.

LeaseBoard: numbers, shared with clients, that change before the memory that they stand for goes.

A view is valid while its slot holds the generation that came with it. The node changes the slot
first and gives the memory back afterwards, so a reader that finds the generation unchanged after
it has copied has copied the right bytes.

Behind the slots of views lies the engine's ledger. Its entries change when any memory is given up:
by them a client knows whether a block still lies where a lookup found it.

Places: tells a client on this machine where the blocks lie that its lookup found.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Sequence
from typing import Final

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.events import PartSpan
from kvorum.node.engine.memory.allocator import generation_index
from kvorum.v1 import bulk, memfd
from kvorum.v1.bulk import fast_requests
from kvorum.v1.bulk.frame_sizes import equal_size

_WORD: Final = 4
_END: Final = 1 << 32


def shared_file(name: str, size: int, *, writable: bool) -> tuple[int, memoryview]:
    """Make a memory file of `size` bytes and map it.

    Args:
        name: shown in `/proc`.
        size: bytes.
        writable: whether whoever gets the descriptor may write, too.

    Returns:
        The descriptor, the caller's to close, and the mapping, which lives as long as its views.

    Raises:
        InvalidArgumentError: there is no memory for it.
    """
    try:
        fd = memfd.create(name)
    except OSError as error:
        raise _no_memory(name, size, error) from error
    try:
        os.ftruncate(fd, size)
        mapping = memoryview(mmap.mmap(fd, size))
        seals = memfd.SEAL_SHRINK | memfd.SEAL_GROW | memfd.SEAL_SEAL
        memfd.add_seals(fd, seals if writable else seals | memfd.SEAL_FUTURE_WRITE)
    except OSError as error:
        os.close(fd)
        raise _no_memory(name, size, error) from error
    return fd, mapping


def read_only(fd: int) -> int:
    """Return a new descriptor of the same file that cannot write."""
    return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)


def _no_memory(name: str, size: int, error: OSError) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{size} bytes of memory for {name} cannot be had: {error}", field=name
    )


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
        slot = self.slots + generation_index(offset, len(self.ledger))
        return slot, self._words[slot], offset

    def descriptor(self) -> int:
        """Return a new descriptor of the file that cannot write; the caller's to close."""
        return read_only(self._fd)

    def close(self) -> None:
        """Give the file back, once clients have let go of theirs; no place is good any more."""
        if self.ledger:
            self.ledger[:] = memoryview(bytes(self.ledger.nbytes)).cast("I")
        os.close(self._fd)


def place_of(board: LeaseBoard, span: PartSpan) -> bytes:
    """Return what `places_of` does for one block; its frames never take too much room."""
    offset, _, sizes, checksums, _, codec = span
    frame_bytes, frames = equal_size(sizes), len(sizes)
    if not frame_bytes:
        return b""
    return fast_requests.pack_place(codec, frames, frame_bytes, *board.entry(offset), checksums)


def places_of(board: LeaseBoard | None, spans: Sequence[PartSpan]) -> bytes:
    """Return what stands behind the states of LOOKUP's answer; nothing without a board.

    Nor for blocks that are not alike, or whose places would take much room: a read of them asks.
    """
    _, _, sizes, _, _, codec = spans[0]
    frame_bytes, frames = equal_size(sizes), len(sizes)
    is_short = bulk.places_bytes(len(spans), frames) <= bulk.PLACES_BYTES_MAX
    if board is None or not frame_bytes or not is_short:
        return b""
    places, checksums = [], []
    for offset, _, its_sizes, its_checksums, _, its_codec in spans:
        if its_codec != codec or (its_sizes is not sizes and its_sizes != sizes):
            return b""
        places.append(board.entry(offset))
        checksums.append(its_checksums)
    return bulk.pack_places((codec, frames, frame_bytes), places, checksums)
