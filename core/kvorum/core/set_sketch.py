"""Sketches of sets: two nodes find out what only one of them has by sending about that much.

A sketch is an invertible Bloom lookup table (Goodrich and Mitzenmacher, 2011; difference digests:
Eppstein et al., SIGCOMM 2011) of 64-bit numbers that are evenly spread already. It has three tables
of `width` cells, a power of two; a number `x` goes to cell `(x >> 21 * t) % width` of table `t`. A
cell has the sum of its numbers and the sum of their checks. Of the difference of two sketches, a
cell in which one number is left gives that number away, which is then taken out of its other two
cells, and so on, until none is left. It needs no counts: what only the other has is negative.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.core.errors import InvalidArgumentError, shown

WIDTH_MIN: Final = 4
WIDTH_MAX: Final = 1 << 17
"""Finds about 300,000 numbers, with 4.7 MB."""
CELL_BYTES: Final = 12

_TABLES: Final = 3
_SHIFT: Final = 21
_MASK: Final = (1 << 64) - 1
_CHECK_MASK: Final = (1 << 32) - 1
_FIRST: Final = 0xBF58476D1CE4E5B9
_SECOND: Final = 0x94D049BB133111EB


class Difference(NamedTuple):
    """Numbers that only one of two sets has."""

    here: tuple[int, ...]
    there: tuple[int, ...]


class Sketch:
    """What a set looks like from afar.

    Args:
        width: cells of each of the three tables, a power of two.

    Raises:
        InvalidArgumentError: no such width.
    """

    __slots__ = ("_checks", "_sums", "width")

    def __init__(self, width: int) -> None:
        if not WIDTH_MIN <= width <= WIDTH_MAX or width & (width - 1):
            raise InvalidArgumentError(
                f"a sketch of the width {shown(width)}",
                field="width",
                limit=f"a power of two from {WIDTH_MIN} to {WIDTH_MAX}",
            )
        self.width = width
        self._sums = np.zeros(_TABLES * width, np.uint64)
        self._checks = np.zeros(_TABLES * width, np.uint32)

    def add(self, numbers: NDArray[np.uint64]) -> None:
        """Take in numbers; costs about 0.1 µs for each of many."""
        checks = _checks(numbers)
        for table in range(_TABLES):
            cells = (numbers >> np.uint64(_SHIFT * table)) & np.uint64(self.width - 1)
            places = cells.astype(np.int64) + table * self.width
            np.add.at(self._sums, places, numbers)
            np.add.at(self._checks, places, checks)

    def encode(self) -> bytes:
        """Return its bytes: all sums, then all checks, little-endian."""
        return self._sums.astype("<u8").tobytes() + self._checks.astype("<u4").tobytes()

    @classmethod
    def decode(cls, data: bytes) -> Sketch:
        """Return a sketch from its bytes.

        Raises:
            InvalidArgumentError: they are none.
        """
        width, rest = divmod(len(data), _TABLES * CELL_BYTES)
        if rest:
            raise InvalidArgumentError(
                f"a sketch of {len(data)} bytes", field="data", limit="whole cells"
            )
        made = cls(width)
        sums_bytes = 8 * _TABLES * width
        made._sums = np.frombuffer(data[:sums_bytes], "<u8").astype(np.uint64)
        made._checks = np.frombuffer(data[sums_bytes:], "<u4").astype(np.uint32)
        return made

    def difference(self, other: Sketch) -> Difference | None:
        """Return what this set and another one do not share; None if that is too much.

        Raises:
            InvalidArgumentError: the sketches differ in their width.
        """
        if self.width != other.width:
            raise InvalidArgumentError(
                f"a sketch of the width {other.width}", field="width", limit=f"{self.width}"
            )
        sums: list[int] = (self._sums - other._sums).tolist()
        checks: list[int] = (self._checks - other._checks).tolist()
        here: list[int] = []
        there: list[int] = []
        doubtful = [place for place, total in enumerate(sums) if total]
        while doubtful:
            place = doubtful.pop()
            number, sign = self._lone(sums[place], checks[place], place)
            if not sign:
                continue
            (here if sign > 0 else there).append(number)
            if len(here) + len(there) > len(sums):
                return None  # two sets that were made to go round in circles
            check = _check(number)
            for cell in self._cells(number):
                sums[cell] = (sums[cell] - sign * number) & _MASK
                checks[cell] = (checks[cell] - sign * check) & _CHECK_MASK
                doubtful.append(cell)
        if any(sums) or any(checks):
            return None
        return Difference(tuple(here), tuple(there))

    def _cells(self, number: int) -> tuple[int, ...]:
        low = self.width - 1
        return tuple(
            ((number >> _SHIFT * table) & low) + table * self.width for table in range(_TABLES)
        )

    def _lone(self, total: int, check: int, place: int) -> tuple[int, int]:
        """Return the only number of a cell, and 1 if it is here or -1 if there; else 0, 0."""
        if not total:
            return 0, 0
        if _check(total) == check and place in self._cells(total):
            return total, 1
        total, check = -total & _MASK, -check & _CHECK_MASK
        if _check(total) == check and place in self._cells(total):
            return total, -1
        return 0, 0


def _check(number: int) -> int:
    """Return 32 bits that are no sum of other numbers' checks."""
    mixed = (number ^ number >> 30) * _FIRST & _MASK
    mixed = (mixed ^ mixed >> 27) * _SECOND & _MASK
    return mixed >> 32


def _checks(numbers: NDArray[np.uint64]) -> NDArray[np.uint32]:
    mixed = (numbers ^ (numbers >> np.uint64(30))) * np.uint64(_FIRST)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(_SECOND)
    return (mixed >> np.uint64(32)).astype(np.uint32)
