"""Waiting: who waits until a replica has applied an index, and read barriers that are shared."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Awaitable, Callable

from kvorum.node.loops import looked_at


class Applied:
    """How far a replica has applied its log, and who waits for more.

    Args:
        index: what it has applied by now.
    """

    def __init__(self, index: int) -> None:
        self.index = index
        self._order = itertools.count()
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

    def advance(self, index: int) -> None:
        """Note that everything up to `index` is applied."""
        self.index = max(self.index, index)
        while self._waiting and self._waiting[0][0] <= self.index:
            _, _, future = heapq.heappop(self._waiting)
            if not future.done():
                future.set_result(None)

    async def reached(self, index: int) -> None:
        """Return once everything up to `index` is applied; the caller bounds the wait."""
        if index <= self.index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (index, next(self._order), future))
        await future


class Rounds:
    """Shares one question among all who ask it while an earlier one is under way.

    A question that was asked before somebody came does not answer them: it may have been answered
    by what was true before. So all who come during one wait for the next.

    Args:
        ask: asks the question; bounded in time by itself.
    """

    def __init__(self, ask: Callable[[], Awaitable[int]]) -> None:
        self._ask = ask
        self._current: asyncio.Task[int] | None = None
        self._next: asyncio.Task[int] | None = None

    async def join(self) -> int:
        """Return the answer of a question that is asked after this call.

        Raises:
            KvorumError: what the question raised.
        """
        if self._next is None:
            self._next = asyncio.ensure_future(self._run(self._current))
            self._next.add_done_callback(looked_at)
        return await asyncio.shield(self._next)

    async def _run(self, before: asyncio.Task[int] | None) -> int:
        if before is not None and not before.done():
            await asyncio.wait((before,))
        self._current, self._next = self._next, None
        return await self._ask()
