"""Erases the payload of dropped records, which also returns its space to the file system.

It punches a hole for each record, because rewriting the files that hold one tenant's blocks could
mean rewriting the whole drive. The header stays, so that a file without an index can be scanned.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from kvorum.node.tiers.cold.segments.io import erase_records
from kvorum.node.tiers.cold.segments.retention import SegmentRetention
from kvorum.node.tiers.cold.segments.threads import IoThreads
from kvorum.system.periodic import wait_for_event

PERIOD_S: Final = 1.0
"""Pause between passes. Records share a sync, and a file that empties meanwhile needs no holes."""
_STEP_RECORDS: Final = 256


class Eraser:
    """Works through `SegmentRetention.unerased` of one drive."""

    def __init__(self, retention: SegmentRetention, threads: IoThreads) -> None:
        self._retention = retention
        self._threads = threads
        self._erasing = asyncio.Lock()
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def lag_s(self) -> float:
        """How long ago the oldest record was dropped whose payload is still in a file."""
        now_s = time.monotonic()
        queues = self._retention.unerased.values()
        oldest_s = min((queue[0].since_s for queue in queues), default=now_s)
        return max(now_s - oldest_s, self._retention.removals.lag_s)

    def start(self) -> None:
        """Start to erase in the background."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="cold-erasure")

    async def close(self) -> None:
        """Stop; the next start finds the remaining records by their tombstones."""
        self._closing.set()
        self._retention.wake_eraser.set()
        if self._task is not None:
            await asyncio.shield(self._task)

    async def erase(self, timeout_s: float = float("inf")) -> None:
        """Erase the records that were dropped so far, starting no step after `timeout_s`."""
        began_s, unerased = time.monotonic(), self._retention.unerased
        # Without its tombstone, an erased record would be restored and then count as corrupt.
        # If the tombstone has failed, it goes on all the same, which may give that one room.
        await self._retention.removals.sync()
        for number in list(unerased):
            while number in unerased and unerased[number][0].since_s <= began_s:
                is_stopped = self._closing.is_set() or self._threads.is_closed
                if is_stopped or time.monotonic() > began_s + timeout_s:
                    return
                async with self._erasing:
                    if not await self._step(number, began_s):
                        break

    async def _run(self) -> None:
        wake = self._retention.wake_eraser
        while not self._closing.is_set():
            wake.clear()
            if not self._retention.unerased:
                await wake.wait()
            if await wait_for_event(self._closing, PERIOD_S) or self._threads.is_closed:
                return
            await self.erase()

    async def _step(self, number: int, until_s: float) -> bool:
        """Erase a file's next records; return False if they have to wait for the next pass."""
        retention = self._retention
        first = retention.unerased.get(number, [])[:_STEP_RECORDS]
        places = [dropped.place for dropped in first if dropped.since_s <= until_s]
        if not places:
            return True
        try:
            hole_bytes = await self._threads.run(erase_records, retention.disk, number, places)
        except OSError as error:
            if number in retention.unerased:  # otherwise the file was removed meanwhile
                retention.give_up_segment(number, error)
            return False
        retention.mark_erased(number, len(places), hole_bytes)
        return True


class ErasureLag:
    """Tracks the time since which deleted bytes may still be stored.

    A deleted namespace's records are dropped in steps, the *purge*. They count from its start.
    """

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._ended_s: float | None = None

    def update(self, drives_lag_s: float, now_s: float, *, is_purging: bool) -> float:
        """Return the lag, given that of the drives' erasers."""
        if is_purging:
            self._ended_s = None
            if self._began_s is None:
                self._began_s = now_s
        elif self._began_s is not None:
            if self._ended_s is None:
                self._ended_s = now_s
            if now_s - drives_lag_s >= self._ended_s:
                self._began_s = None
        if self._began_s is None:
            return drives_lag_s
        return max(drives_lag_s, now_s - self._began_s, PERIOD_S)
