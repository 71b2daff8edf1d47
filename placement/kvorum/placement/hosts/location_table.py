"""The hash table inside `Directory`, which works on whole batches of ids with NumPy.

An id selects a *row* of 128 *cells*. A cell holds the id's low 31 bits, its *tag*, and a listing's
number. New locations are appended to their row, so a row is ordered by age. A removal leaves a
hole, and a row is compacted when it has no room at its end. A full table uses 61 % of its cells,
so that a row hardly ever overflows.

The table grows by linear hashing, a few rows with each batch. If it began at its full size, every
early location would cost page faults, and a few million would make gigabytes resident.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

_Ints: TypeAlias = NDArray[Any]

HOLDERS_MAX: Final = 16
"""Of one block, so that a system prompt does not fill its row. Half are the earliest holders,
which keep its pins, and half the latest, which are likely to have it in memory."""
_ROW_ENTRIES: Final = 78
"""The mean in a full table. With its page tables, a row takes less than 780 bytes."""

_LISTING_NUMBERS: Final = 1 << 16
_ROW_BITS: Final = 7
_ROW_CELLS: Final = 1 << _ROW_BITS
_TAG_BYTES: Final = 4
_TAG_BITS: Final = 8 * _TAG_BYTES
_TAG_MASK: Final = (1 << _TAG_BITS) - 1
_USED_BIT: Final = 1 << _TAG_BITS - 1
_GROWING_ROW_ENTRIES: Final = 20
"""The mean while the table grows. Rows that are not yet split have up to twice as many."""
_DOUBLINGS_MAX: Final = 7
"""Each makes one bit of the tags equal within a row. The other 24 match 5 absent ids in 10^6."""
_FIRST_ROWS_MIN: Final = 128
_STEP_IDS: Final = 1_024
"""Their rows fit in the CPU's cache."""


class LocationTable:
    """Locations by id. Listings are numbered from 1.

    Invariant: an empty cell has the tag 0 and the listing 0, and a used one has neither.

    Attributes:
        rows: those in use.
        entries: the used cells.
        dropped: the locations that were lost for lack of room.
        has_overflowed: set when a location is dropped because the whole table is full.
        counts: the used cells of each listing.
        is_closed: the listings whose cells may be cleared.
    """

    def __init__(self, entries_max: int) -> None:
        rows_max = entries_max // _ROW_ENTRIES
        doublings = min((rows_max // (2 * _FIRST_ROWS_MIN)).bit_length(), _DOUBLINGS_MAX)
        self.rows = rows_max >> doublings | 1  # odd, so the row is independent of the tag
        self._rows_max = self.rows << doublings
        self._modulus = self.rows  # the rows at the end of the current doubling
        self.entries = 0
        self.dropped = 0
        self.has_overflowed = False
        self.counts = np.zeros(_LISTING_NUMBERS, np.int64)
        self.is_closed = np.zeros(_LISTING_NUMBERS, np.bool_)
        self._entries_max = entries_max
        self._tags = np.zeros(self._rows_max * _ROW_CELLS, np.uint32)  # resident once written
        self._listings = np.zeros(self._rows_max * _ROW_CELLS, np.uint16)
        self._ends = np.zeros(self._rows_max, np.uint8)  # each row's next column
        self._tag_rows = self._tags.reshape(-1, _ROW_CELLS)
        self._listing_rows = self._listings.reshape(-1, _ROW_CELLS)

    # Changes

    def add(self, listing: int, ids: Sequence[int]) -> None:
        """Add the locations that are absent."""
        self._grow(min((self.entries + len(ids)) // _GROWING_ROW_ENTRIES, self._rows_max))
        for start in range(0, len(ids), _STEP_IDS):
            rows, tags = self._distinct(ids[start : start + _STEP_IDS])
            positions, cells = self._find(rows, tags)
            if len(cells):
                is_new = np.ones(len(rows), np.bool_)
                is_new[positions[self._listings[cells] == listing]] = False
                if len(cells) >= HOLDERS_MAX:
                    gains_holder = is_new[positions]
                    self._limit_holders(positions[gains_holder], cells[gains_holder])
                rows, tags = rows[is_new], tags[is_new]
            rows, tags = self._append(listing, rows, tags)
            if (excess := self.entries - self._entries_max) > 0:
                self.has_overflowed = True
                # Chosen by tag, or the low rows would shrink in favour of the high ones.
                self._drop_oldest(rows[tags.argsort()[:excess]])

    def remove(self, listing: int, ids: Sequence[int]) -> None:
        """Remove the locations that are present."""
        for start in range(0, len(ids), _STEP_IDS):
            _, cells = self._find(*self._distinct(ids[start : start + _STEP_IDS]))
            self._clear(cells[self._listings[cells] == listing])

    def sweep(self, first_row: int, entries_max: int) -> int:
        """Remove the locations of closed listings from some rows; return the next row, or 0."""
        end_row = min(first_row + entries_max // _ROW_ENTRIES + 1, self.rows)
        start, end = first_row * _ROW_CELLS, end_row * _ROW_CELLS
        self._clear(start + self.is_closed.take(self._listings[start:end]).nonzero()[0])
        return end_row % self.rows

    def _grow(self, rows_min: int) -> None:
        """Split rows until there are enough. A location keeps its column, and so its age."""
        while self.rows < rows_min:
            if self.rows == self._modulus:
                self._modulus *= 2
            half, end = self._modulus // 2, min(self.rows + _FIRST_ROWS_MIN, self._modulus)
            old, new = slice(self.rows - half, end - half), slice(self.rows, end)
            # An id agrees with its row in this bit, in which the two rows differ.
            bit = half & -half
            numbers = np.arange(old.start, old.stop, dtype=np.uint32)[:, None]
            moves = (self._tag_rows[old] ^ numbers) & bit != 0
            for values in (self._tag_rows, self._listing_rows):
                values[new] = values[old] * moves
                values[old] *= ~moves
            self._ends[new] = self._ends[old]
            self.rows = end

    def _limit_holders(self, positions: _Ints, cells: _Ints) -> None:
        """Make room for one more holder of each block in a result of `_find`."""
        is_closed = self.is_closed[self._listings[cells]]
        self._clear(cells[is_closed])
        positions, cells = positions[~is_closed], cells[~is_closed]
        crowded = (np.bincount(positions) == HOLDERS_MAX).nonzero()[0]
        self._clear(cells[positions.searchsorted(crowded) + HOLDERS_MAX // 2])

    def _append(self, listing: int, rows: _Ints, tags: _Ints) -> tuple[_Ints, _Ints]:
        """Write locations that are sorted by row, and return those that fit."""
        ranks = np.arange(len(rows)) - rows.searchsorted(rows)  # among the new ones of each row
        columns = self._ends[rows] + ranks
        if len(full := rows[columns == _ROW_CELLS]):
            self._compact(full, rows.searchsorted(full, "right") - rows.searchsorted(full))
            fits = ranks < _ROW_CELLS
            rows, tags = rows[fits], tags[fits]
            self.dropped += len(fits) - len(rows)
            columns = self._ends[rows] + ranks[fits]
        cells = rows * _ROW_CELLS + columns
        self._tags[cells] = tags
        self._listings[cells] = listing
        np.add.at(self._ends, rows, np.uint8(1))
        self.counts[listing] += len(rows)
        self.entries += len(rows)
        return rows, tags

    def _compact(self, rows: _Ints, room: _Ints) -> None:
        """Close the holes of distinct rows, and free `room` cells at the end of each."""
        is_used = self._listing_rows[rows] != 0
        excess = is_used.sum(1) + np.minimum(room, _ROW_CELLS) - _ROW_CELLS
        if excess.max() > 0:
            self._drop_oldest(rows.repeat(np.maximum(excess, 0)))
            is_used = self._listing_rows[rows] != 0
        sources = rows[:, None] * _ROW_CELLS + (~is_used).argsort(1, kind="stable")
        self._tag_rows[rows] = self._tags[sources]
        self._listing_rows[rows] = self._listings[sources]
        self._ends[rows] = is_used.sum(1)

    def _drop_oldest(self, rows: _Ints) -> None:
        """Drop one location for each occurrence of a row."""
        self.dropped += len(rows)
        rows = np.sort(rows)
        while len(rows):
            is_first = _run_starts(rows)
            distinct, rows = rows[is_first], rows[~is_first]
            self._clear(distinct * _ROW_CELLS + (self._tag_rows.take(distinct, 0) != 0).argmax(1))

    def _clear(self, cells: _Ints) -> None:
        """Empty distinct, used cells."""
        np.subtract.at(self.counts, self._listings[cells], 1)
        self._tags[cells] = 0
        self._listings[cells] = 0
        self.entries -= len(cells)

    # Queries

    def holders(self, block_id: int) -> list[int]:
        """Return the listings that have one block, the latest first."""
        row, tag = block_id % self._modulus, block_id & _TAG_MASK | _USED_BIT
        if row >= self.rows:
            row -= self._modulus // 2
        # Most lookups end here, and this search is cheaper than NumPy's.
        if self._tag_rows[row].tobytes().find(tag.to_bytes(_TAG_BYTES, sys.byteorder)) < 0:
            return []
        listings: list[int] = self._listing_rows[row][self._tag_rows[row] == tag].tolist()
        return listings[::-1]

    def furthest(self, ids: Sequence[int], candidates: Sequence[int]) -> int:
        """Of some holders of `ids[0]`, return the first with the last block before a common gap."""
        positions, cells = self._find(*self._address(ids))
        matches, holders = (self._listings[cells][:, None] == np.array(candidates)).nonzero()
        is_held = np.zeros((len(candidates), len(ids) + 1), np.bool_)
        is_held[holders, positions[matches]] = True
        gap = is_held.any(0).argmin()
        return candidates[int(is_held[:, gap - 1].argmax())]

    def each(self, ids: Sequence[int], is_usable: Callable[[int], bool]) -> list[int]:
        """See `Directory.each`."""
        positions, cells = self._find(*self._address(ids))
        if not len(cells):
            return [0] * len(ids)
        cells = cells[np.lexsort((-cells, positions))]
        listings = self._listings[cells]
        distinct, firsts, inverse = np.unique(listings, return_index=True, return_inverse=True)
        usable = np.array(list(map(is_usable, distinct.tolist())), np.bool_)[inverse]
        # A rank is an index into `listings`. Ranking a listing by its first match reuses it.
        ranks = firsts[inverse]
        best = np.full(len(ids), len(cells))
        np.minimum.at(best, positions[usable], ranks[usable])
        holders: list[int] = np.concatenate((listings, [0]))[best].tolist()
        return holders

    def _address(self, ids: Sequence[int]) -> tuple[_Ints, _Ints]:
        """Return the row and the tag of each id."""
        values = np.asarray(ids, np.uint64)
        rows = (values % self._modulus).view(np.int64)
        if self.rows < self._modulus:
            rows -= (rows >= self.rows) * (self._modulus // 2)
        return rows, values.astype(np.uint32) | _USED_BIT

    def _distinct(self, ids: Sequence[int]) -> tuple[_Ints, _Ints]:
        """Return `_address` without duplicates, sorted by row."""
        rows, tags = self._address(ids)
        pairs = rows << _TAG_BITS | tags
        pairs.sort()
        pairs = pairs[_run_starts(pairs)]
        return pairs >> _TAG_BITS, pairs.astype(np.uint32)

    def _find(self, rows: _Ints, tags: _Ints) -> tuple[_Ints, _Ints]:
        """Return each match's position in the arguments and its cell, by position and then age."""
        found = (self._tag_rows.take(rows, 0) == tags[:, None]).ravel().nonzero()[0]
        positions = found >> _ROW_BITS
        return positions, rows[positions] * _ROW_CELLS + (found & (_ROW_CELLS - 1))


def _run_starts(values: _Ints) -> NDArray[np.bool_]:
    """Mark the values that differ from their predecessor."""
    starts = np.empty(len(values), np.bool_)
    starts[0] = True
    starts[1:] = values[1:] != values[:-1]
    return starts
