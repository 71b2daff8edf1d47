"""The directory of which host has which block; see docs/design/hosts.md.

A location is a block's id with the number of a *listing*, the blocks of one host. A large fleet has
hundreds of millions, so they are cells of a `LocationTable`, not objects. Two blocks that it
cannot distinguish cost a needless request, never a wrong byte.
"""

from __future__ import annotations

import hashlib
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Final

from kvorum.core.errors import InvalidArgumentError, OverloadedError
from kvorum.core.lookups.loss import Loss
from kvorum.core.status.account import Cause

if TYPE_CHECKING:
    from kvorum.placement.hosts.block_history import BlockHistory
    from kvorum.placement.hosts.location_table import LocationTable

HOSTS_MAX: Final = 4_096
IDS_MAX: Final = 32_768
"""Added ids in one request, and removed ones."""
ENTRY_BYTES: Final = 11
"""Memory for each location, with the table's empty cells and its share of the history."""

_ID_BYTES: Final = 8
_SLOT_SHIFT: Final = 50
_HISTORY_ENTRIES: Final = 4
"""Locations for each cell of the history, or one byte for each. In a full directory, that keeps
some blocks of a long prompt for several turnovers."""
_SWEPT_SHARE: Final = 1 / 8
_REFILL_BELOW: Final = 0.95
"""A directory that is too small stays fuller than this, so it is not refilled again and again."""


def location_ids(tenant: str, namespace: str, created: int, keys: Iterable[bytes]) -> list[int]:
    """Return the ids of blocks. `created` gives an invalidated namespace new ones."""
    name = f"{tenant}\0{namespace}\0{created}".encode()
    salt = int.from_bytes(hashlib.blake2b(name, digest_size=_ID_BYTES).digest(), "little")
    return [int.from_bytes(key[_ID_BYTES : 2 * _ID_BYTES], "little") ^ salt for key in keys]


def location_slot(block_id: int) -> int:
    """Return the slot whose shard keeps a block's locations."""
    return block_id >> _SLOT_SHIFT


def pack_ids(ids: Iterable[int]) -> bytes:
    """Return the wire form of ids."""
    return array("Q", ids).tobytes()


def unpack_ids(data: bytes, field: str) -> Sequence[int]:
    """Parse the wire form of ids, or raise `InvalidArgumentError`."""
    if len(data) % _ID_BYTES or len(data) > IDS_MAX * _ID_BYTES:
        limit = f"up to {IDS_MAX} ids of {_ID_BYTES} bytes"
        raise InvalidArgumentError(f"{field} has {len(data)} bytes", field=field, limit=limit)
    return array("Q", data)


class Directory:
    """The locations of one shard. Of a block with many holders, it keeps the earliest and latest.

    Invariant: a listing's number is never 0, and is reused only after all its entries are gone.

    Attributes:
        entries_max: the number from which a new location replaces the oldest of its row.
    """

    def __init__(self, bytes_max: int) -> None:
        self.entries_max = max(bytes_max // ENTRY_BYTES, 1)
        self._last_number = 0  # while it is 0, `_table` must not be used
        self._closed = array("H")  # listings that may still have entries
        self._free: deque[int] = deque()
        self._next_row = 0

    @cached_property
    def _table(self) -> LocationTable:
        # NumPy takes over 10 MB, which only a member with host nodes should pay.
        from kvorum.placement.hosts.location_table import LocationTable  # noqa: PLC0415

        try:
            return LocationTable(self.entries_max)
        except MemoryError as error:
            message = f"cannot allocate {self.entries_max * ENTRY_BYTES} bytes for the directory"
            raise OverloadedError(message, field="directory_max") from error

    @cached_property
    def _history(self) -> BlockHistory:
        from kvorum.placement.hosts.block_history import BlockHistory  # noqa: PLC0415  # likewise

        return BlockHistory(self.entries_max // _HISTORY_ENTRIES)

    @property
    def entries(self) -> int:
        """The locations, including those of closed listings."""
        return self._table.entries if self._last_number else 0

    @property
    def dropped(self) -> int:
        """The locations that were replaced for lack of room."""
        return self._table.dropped if self._last_number else 0

    def open(self) -> int:
        """Start an empty listing and return its number.

        Raises:
            OverloadedError: all numbers are in use, or there is no memory for the table.
        """
        if self._free:
            return self._free.popleft()
        if self._last_number + 1 == len(self._table.counts):
            limit = str(self._last_number)
            raise OverloadedError("too many listings", field="listing", limit=limit)
        self._last_number += 1
        return self._last_number

    def close(self, listing: int) -> None:
        """End an open listing. Queries must ignore it from now on."""
        self._table.is_closed[listing] = True
        self._closed.append(listing)
        self._free_empty()

    def add(self, listing: int, ids: Sequence[int]) -> None:
        """Add blocks to an open listing, unless it has them."""
        self._table.add(listing, ids)
        if len(ids):
            self._history.add(ids)

    def remove(self, listing: int, ids: Sequence[int]) -> None:
        """Remove blocks from an open listing, if it has them."""
        if len(ids):
            self._history.remove(ids, self.entries - self._closed_entries())
        self._table.remove(listing, ids)

    def recall(self, ids: Sequence[int]) -> Loss:
        """Return what became of a prompt's blocks, from the first that no usable listing has."""
        return self._history.recall(ids) if self._last_number else Loss(Cause.NEW, 0)

    def holders(self, block_id: int) -> list[int]:
        """Return the listings that have a block. The latest is first: it is likely in memory."""
        return self._table.holders(block_id) if self._last_number else []

    def furthest(self, ids: Sequence[int], is_usable: Callable[[int], bool]) -> int | None:
        """Return the usable listing that has the first of a prompt's blocks, and the deepest."""
        candidates = list(filter(is_usable, self.holders(ids[0]))) if ids else []
        if len(candidates) > 1:
            return self._table.furthest(ids, candidates)
        return candidates[0] if candidates else None

    def each(self, ids: Sequence[int], is_usable: Callable[[int], bool]) -> list[int]:
        """Return a usable listing for each block, or 0.

        It prefers the holders of the preceding blocks, so that few hosts are called, and then the
        latest.
        """
        if not self._last_number:
            return [0] * len(ids)
        return self._table.each(ids, is_usable)

    def take_refill(self) -> bool:
        """Return True once after each overflow, as soon as there is room for dropped locations."""
        if not self._last_number or not self._table.has_overflowed:
            return False
        if self.entries - self._closed_entries() >= _REFILL_BELOW * self.entries_max:
            return False
        self._table.has_overflowed = False
        return True

    def _closed_entries(self) -> int:
        return int(self._table.counts.take(self._closed).sum())

    @property
    def needs_sweep(self) -> bool:
        """Whether closed listings take enough memory or numbers, or a pass has begun."""
        if not self._closed:
            return False
        if self._next_row or len(self._closed) > HOSTS_MAX or self.entries >= self.entries_max:
            return True
        return self._closed_entries() > _SWEPT_SHARE * self.entries

    def sweep(self, entries_max: int) -> None:
        """Remove the entries of closed listings among up to about `entries_max` further ones."""
        if self._closed:
            self._next_row = self._table.sweep(self._next_row, entries_max)
            self._free_empty()

    def _free_empty(self) -> None:
        (empty,) = (self._table.counts.take(self._closed) == 0).nonzero()
        for at in reversed(empty.tolist()):
            listing = self._closed.pop(at)
            self._table.is_closed[listing] = False
            self._free.append(listing)
        if not self._closed:
            self._next_row = 0
