"""Set reconciliation with traffic proportional to the size of the difference.

A sketch is an invertible Bloom lookup table (Goodrich and Mitzenmacher, 2011; difference digests:
Eppstein et al., SIGCOMM 2011) of uniformly distributed 64-bit numbers. It has three tables of
`width` cells, and `x` goes to cell `(x >> 21 * t) % width` of table `t`. A cell holds the sum of
its numbers and the sum of their check hashes. Decoding subtracts two sketches and repeatedly peels
off cells that hold a single number. No counts are needed: the other set's numbers appear negated.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.core.errors import InvalidArgumentError, shown

WIDTH_MIN: Final = 4
WIDTH_MAX: Final = 1 << 17
"""Decodes a difference of about 300,000 numbers and takes 4.7 MB."""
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
    """A fixed-size summary of a set of numbers.

    Raises:
        InvalidArgumentError: `width` is not a power of two in range.
    """

    __slots__ = ("_checks", "_sums", "width")

    def __init__(self, width: int) -> None:
        if not WIDTH_MIN <= width <= WIDTH_MAX or width & (width - 1):
            raise InvalidArgumentError(
                f"invalid sketch width {shown(width)}",
                field="width",
                limit=f"a power of two from {WIDTH_MIN} to {WIDTH_MAX}",
            )
        self.width = width
        self._sums = np.zeros(_TABLES * width, np.uint64)
        self._checks = np.zeros(_TABLES * width, np.uint32)

    def add(self, numbers: NDArray[np.uint64]) -> None:
        """Add numbers, at about 0.1 µs each."""
        checks = _checks(numbers)
        for table in range(_TABLES):
            cells = (numbers >> np.uint64(_SHIFT * table)) & np.uint64(self.width - 1)
            places = cells.astype(np.int64) + table * self.width
            np.add.at(self._sums, places, numbers)
            np.add.at(self._checks, places, checks)

    def encode(self) -> bytes:
        """Serialize all sums, then all checks, little-endian."""
        return self._sums.astype("<u8").tobytes() + self._checks.astype("<u4").tobytes()

    @classmethod
    def decode(cls, data: bytes) -> Sketch:
        """Parse the output of `encode`.

        Raises:
            InvalidArgumentError: the size is invalid.
        """
        width, rest = divmod(len(data), _TABLES * CELL_BYTES)
        if rest:
            raise InvalidArgumentError(
                f"invalid sketch size: {len(data)} bytes", field="data", limit="whole cells"
            )
        made = cls(width)
        sums_bytes = 8 * _TABLES * width
        made._sums = np.frombuffer(data[:sums_bytes], "<u8").astype(np.uint64)
        made._checks = np.frombuffer(data[sums_bytes:], "<u4").astype(np.uint32)
        return made

    def difference(self, other: Sketch) -> Difference | None:
        """Return the symmetric difference, or None if it is too large to decode.

        Raises:
            InvalidArgumentError: the widths differ.
        """
        if self.width != other.width:
            raise InvalidArgumentError(
                f"sketch width mismatch: got {other.width}", field="width", limit=f"{self.width}"
            )
        sums: list[int] = (self._sums - other._sums).tolist()
        checks: list[int] = (self._checks - other._checks).tolist()
        here: list[int] = []
        there: list[int] = []
        candidates = [place for place, total in enumerate(sums) if total]
        while candidates:
            place = candidates.pop()
            number, sign = self._single_entry(sums[place], checks[place], place)
            if not sign:
                continue
            (here if sign > 0 else there).append(number)
            if len(here) + len(there) > len(sums):
                return None  # crafted input can make peeling loop
            check = _check(number)
            for cell in self._cells(number):
                sums[cell] = (sums[cell] - sign * number) & _MASK
                checks[cell] = (checks[cell] - sign * check) & _CHECK_MASK
                candidates.append(cell)
        if any(sums) or any(checks):
            return None
        return Difference(tuple(here), tuple(there))

    def _cells(self, number: int) -> tuple[int, ...]:
        low = self.width - 1
        return tuple(
            ((number >> _SHIFT * table) & low) + table * self.width for table in range(_TABLES)
        )

    def _single_entry(self, total: int, check: int, place: int) -> tuple[int, int]:
        """Return a cell's only number and its sign (1 local, -1 remote), or (0, 0)."""
        if not total:
            return 0, 0
        if _check(total) == check and place in self._cells(total):
            return total, 1
        total, check = -total & _MASK, -check & _CHECK_MASK
        if _check(total) == check and place in self._cells(total):
            return total, -1
        return 0, 0


def _check(number: int) -> int:
    """Return a 32-bit hash that is not linear in `number`."""
    mixed = (number ^ number >> 30) * _FIRST & _MASK
    mixed = (mixed ^ mixed >> 27) * _SECOND & _MASK
    return mixed >> 32


def _checks(numbers: NDArray[np.uint64]) -> NDArray[np.uint32]:
    mixed = (numbers ^ (numbers >> np.uint64(30))) * np.uint64(_FIRST)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(_SECOND)
    return (mixed >> np.uint64(32)).astype(np.uint32)
