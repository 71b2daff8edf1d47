"""Moves the blocks to a new memory file, because a client's mapping cannot be revoked.

    1. Only the tenant whose clients have mapped the arena may still write to it.
    2. Once its pins fit the free memory, all writes stop, and open ones end. Reads continue.
    3. Blocks are evicted until the rest fits that memory too. A sealed file is freed only as a
       whole, so both copies exist at once.
    4. The rest is copied, and both processes map the new file at the address of the old one.
    5. Writes resume once the old file is freed, which honest clients allow within seconds.

After a failure in steps 2 to 4, the node returns to step 1 and tries again later.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from kvorum.node.engine.events.load import EvictTo, LimitWriters
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.driver import Driver
from kvorum.system.memory.free_memory import free_memory

_LOG: Final = logging.getLogger(__name__)

_POLL_S: Final = 0.02
_DRAIN_S: Final = 60.0
"""Timeout for open writes and leases to end, and for evicting."""
_RELEASE_S: Final = 30.0
"""Timeout for clients to unmap the old file."""
_RETRY_S: Final = 60.0
_EVICTIONS_PER_STEP: Final = 256
_SPARE_SHARE: Final = 0.5
"""Of the free memory. Engines need some, and so may another node on this machine."""


def _available_bytes() -> float:
    """Return the memory that this process can still allocate."""
    return min((one.available_bytes for one in free_memory()), default=float("inf"))


class ArenaReplacement:
    """The data process's part. It happens at most once, because the new file is never shared.

    Attributes:
        is_waiting: whether an attempt has failed, so that other tenants' blocks are refused.
    """

    def __init__(self, driver: Driver, arena: Arena) -> None:
        self.is_waiting = False
        self._driver = driver
        self._arena = arena
        self._task: asyncio.Task[bool] | None = None
        self._copied = asyncio.Event()
        self._switched = asyncio.Event()

    def start(self, owner: str) -> None:
        """Refuse the blocks of all tenants but `owner` from now on, until the arena is replaced."""
        self._driver.apply(LimitWriters(frozenset({owner})))
        self._task = asyncio.ensure_future(self._replace(owner))

    async def wait(self, timeout_s: float) -> None:
        """Wait for a replacement that is in progress."""
        if self._task is not None and not self.is_waiting:
            await asyncio.wait({self._task}, timeout=timeout_s)

    async def wait_copied(self) -> None:
        """Wait until the control process must switch to the new file."""
        await self._copied.wait()

    async def finish(self) -> bool:
        """Continue after it has; return whether there is memory to prefault the new file."""
        self._switched.set()
        return self._task is not None and await asyncio.shield(self._task)

    async def close(self) -> None:
        """Stop. The arena waits for a copy in progress when it closes."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _replace(self, owner: str) -> bool:
        copied_bytes = await self._copy_until_done(owner)
        self._copied.set()
        await asyncio.to_thread(self._arena.switch_to_spare)
        await self._switched.wait()
        has_memory = await self._wait_released(self._arena.capacity - copied_bytes)
        if has_memory:
            self._arena.prefault()
        self._driver.apply(LimitWriters(None))
        self.is_waiting = False
        _LOG.info("arena replaced: copied_bytes=%d", copied_bytes)
        return has_memory

    async def _copy_until_done(self, owner: str) -> int:
        while True:
            try:
                return await self._copy()
            except (MemoryError, OSError) as error:  # TimeoutError too
                self._driver.apply(LimitWriters(frozenset({owner})))
                if not self.is_waiting:
                    _LOG.warning("cannot replace the arena, so only %s may store: %s", owner, error)
                self.is_waiting = True
                await asyncio.sleep(_RETRY_S)

    async def _copy(self) -> int:
        """Stop all writes, copy what is in use, and return its size."""
        engine = self._driver.engine
        while self._arena.is_prefaulting:  # noqa: ASYNC110  # threads set no event
            await asyncio.sleep(_POLL_S)
        available = _available_bytes()
        room_bytes = int(min(available * _SPARE_SHARE, self._arena.capacity))
        # What exceeds the pins' share is on a disk, or soon will be.
        pinned_bytes = min(engine.totals().pinned_bytes, engine.settings.pinned_bytes_max)
        if pinned_bytes > room_bytes:
            raise MemoryError(f"{pinned_bytes} bytes are pinned, but only {room_bytes} are spare")
        self._driver.apply(LimitWriters(frozenset()))
        await self._drain(room_bytes)
        ranges = engine.used_ranges()
        floor_bytes = min(available, 2 * room_bytes) * (1 - _SPARE_SHARE) / 2
        await asyncio.to_thread(
            self._arena.copy_to_spare, ranges, lambda: _available_bytes() >= floor_bytes
        )
        return sum(size for _, size in ranges)

    async def _drain(self, room_bytes: int) -> None:
        """Wait until nothing writes to the arena, and at most `room_bytes` of it are in use."""
        end_s = time.monotonic() + _DRAIN_S
        while writes := self._driver.engine.totals().open_writes:
            if time.monotonic() >= end_s:
                raise TimeoutError(f"{writes} writes have not ended")
            await asyncio.sleep(_POLL_S)
        evict, before = EvictTo(room_bytes, _EVICTIONS_PER_STEP), 0
        while (used_bytes := self._driver.apply(evict)) > room_bytes:
            if time.monotonic() >= end_s:
                raise TimeoutError(
                    f"{used_bytes} bytes are in use, but only {room_bytes} are spare"
                )
            await asyncio.sleep(_POLL_S if used_bytes == before else 0)
            before = used_bytes

    async def _wait_released(self, needed_bytes: int) -> bool:
        """Wait until the rest of the new file fits, so that filling it gets no process killed."""
        end_s = time.monotonic() + _RELEASE_S
        while _available_bytes() < needed_bytes:
            if time.monotonic() >= end_s:
                _LOG.warning("memory is short: a client may still map the previous arena")
                return False
            await asyncio.sleep(_POLL_S)
        return True
