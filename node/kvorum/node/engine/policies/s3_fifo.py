"""Three queues, and no order but the order of coming: S3-FIFO on the prefix tree."""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.node.engine.policies.base import NOTHING
from kvorum.node.engine.policies.lineage import Lineage

_SMALL_SHARE: Final = 10
_FREQUENCY_MAX: Final = 3
_GHOSTS_MIN: Final = 64


class S3Fifo:
    """Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023.

    New rows wait in the small queue, a tenth of all candidates. Used more than once there, they
    move to the main queue; otherwise they go, and are remembered as ghosts. A ghost that comes
    back enters the main queue at once. In the main queue a row that was used goes round again.
    Only leaves queue here, and a row whose last continuation went joins the queue that it was in.
    """

    def __init__(self) -> None:
        self._lineage = Lineage()
        self._key = array("Q")
        self._frequency = bytearray()
        self._is_main = bytearray()
        self._small: OrderedDict[int, None] = OrderedDict()
        self._main: OrderedDict[int, None] = OrderedDict()
        self._ghosts: OrderedDict[int, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._small) + len(self._main)

    def __contains__(self, row: int) -> bool:
        return row in self._small or row in self._main

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002  # keeps all
        """Keep everything."""
        return True

    def store(
        self, now_ms: int, space: int, above: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Note new rows: what was a ghost, or continues the main queue's, is for the main queue."""
        self._lineage.store(now_ms, space, above, rows)
        more = len(self._lineage.above) - len(self._key)
        self._key.frombytes(bytes(more * self._key.itemsize))
        self._frequency.extend(bytes(more))
        self._is_main.extend(bytes(more))
        is_main = above != NOTHING and bool(self._is_main[above])
        for row, key in zip(rows, keys, strict=True):
            self._key[row] = key
            self._frequency[row] = 0
            self._is_main[row] = key in self._ghosts or is_main
            self._ghosts.pop(key, None)

    def link(self, row: int, above: int) -> None:
        """Attach or detach a segment."""
        self._lineage.link(row, above)

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:  # noqa: ARG002  # alike
        """Note a use."""
        self._lineage.use(now_ms, row)
        self._frequency[row] = min(_FREQUENCY_MAX, self._frequency[row] + 1)

    def insert(self, row: int, depth: int) -> None:  # noqa: ARG002  # alike
        """Queue a candidate at the end of its queue."""
        (self._main if self._is_main[row] else self._small)[row] = None

    def remove(self, row: int) -> None:
        """Take a candidate out."""
        if row in self._small:
            del self._small[row]
        else:
            del self._main[row]

    def drop(self, row: int) -> None:
        """Remember a row of the small queue as a ghost, and let the row before it inherit."""
        if not self._is_main[row]:
            self._ghosts[self._key[row]] = None
            while len(self._ghosts) > max(_GHOSTS_MIN, len(self)):
                self._ghosts.popitem(last=False)
        above = self._lineage.above[row]
        if above != NOTHING:
            self._frequency[above] = max(self._frequency[above], self._frequency[row])
        self._lineage.drop(row)

    def victims(self, now_ms: int, space: int | None = None) -> Iterator[int]:  # noqa: ARG002
        """Yield who is at the front of its queue and was not used, again and again."""
        while len(self):
            row = self._next() if space is None else self._next_of(space)
            if row is None:
                return
            yield row

    def _next(self) -> int:
        while True:
            if self._small and len(self._small) * _SMALL_SHARE >= len(self):
                row = next(iter(self._small))
                if self._frequency[row] < 2:
                    return row
                del self._small[row]
                self._is_main[row] = 1
                self._frequency[row] = 0
            elif self._main:
                row = next(iter(self._main))
                if not self._frequency[row]:
                    return row
                self._frequency[row] -= 1
                del self._main[row]
            else:
                return next(iter(self._small))
            self._main[row] = None

    def _next_of(self, space: int) -> int | None:
        for queue in (self._small, self._main):
            for row in queue:
                if self._lineage.space[row] == space:
                    return row
        return None
