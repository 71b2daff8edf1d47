"""The part that policies share whose order among the candidates is one value a row."""

from __future__ import annotations

import heapq
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.node.engine.policies.lineage import Lineage

_SLACK: Final = 64

Order = tuple[int, int]
"""What rows are sorted by: a value, and the request that used the row last."""


class OrderedPolicy(ABC):
    """Least order first; it is taken when a row becomes a candidate, and stands until it is none.

    Whoever uses a row takes it out before and puts it in again after, so no order grows stale.
    """

    def __init__(self) -> None:
        self.lineage = Lineage()
        self._orders: dict[int, Order] = {}
        self._heap: list[tuple[Order, int]] = []

    @abstractmethod
    def order(self, row: int) -> Order:
        """Return the order of a row that becomes a candidate."""

    def __len__(self) -> int:
        return len(self._orders)

    def __contains__(self, row: int) -> bool:
        return row in self._orders

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002  # keeps all
        """Keep everything."""
        return True

    def store(
        self,
        now_ms: int,
        space: int,
        above: int,
        rows: Sequence[int],
        keys: Sequence[int],  # noqa: ARG002  # subclasses remember what went
    ) -> None:
        """Note new rows."""
        self.lineage.store(now_ms, space, above, rows)

    def link(self, row: int, above: int) -> None:
        """Attach or detach a segment."""
        self.lineage.link(row, above)

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:  # noqa: ARG002  # alike
        """Note a use."""
        self.lineage.use(now_ms, row)

    def insert(self, row: int, depth: int) -> None:  # noqa: ARG002  # alike
        """Queue a candidate."""
        order = self._orders[row] = self.order(row)
        heapq.heappush(self._heap, (order, row))
        if len(self._heap) > 2 * len(self._orders) + _SLACK:
            self._heap = [(order, row) for row, order in self._orders.items()]
            heapq.heapify(self._heap)

    def remove(self, row: int) -> None:
        """Take a candidate out; what the heap has of it goes later."""
        del self._orders[row]

    def drop(self, row: int) -> None:
        """Pass on what is known of `row`."""
        self.lineage.drop(row)

    def victims(self, now_ms: int, space: int | None = None) -> Iterator[int]:  # noqa: ARG002
        """Yield the candidate of the least order, again and again."""
        while self._orders:
            row = self._first() if space is None else self._first_of(space)
            if row is None:
                return
            yield row

    def _first(self) -> int:
        while True:
            order, row = self._heap[0]
            if self._orders.get(row) == order:
                return row
            heapq.heappop(self._heap)

    def _first_of(self, space: int) -> int | None:
        mine = (row for row in self._orders if self.lineage.space[row] == space)
        return min(mine, key=lambda row: (self._orders[row], row), default=None)
