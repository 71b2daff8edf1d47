"""Applies overwrites on hosts to a member's copies, and keeps the pins of those."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Sequence
from itertools import count, groupby
from operator import attrgetter
from typing import Final, NamedTuple, NoReturn

from kvorum.core.errors import KvorumError
from kvorum.core.structures.fair_record import FairRecord
from kvorum.node.control.holders.remote_blocks import RemoteBlocks
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import DropOverwritten
from kvorum.node.engine.events.cluster import ListPins, ListPrefixes, MergePins, PinMark
from kvorum.node.runtime.driver import EngineClient

_LOG: Final = logging.getLogger(__name__)

_RETRY_S: Final = 0.5
_RETRIES_S_MAX: Final = 60.0
_WAITING_MAX: Final = 256


class _Pins(NamedTuple):
    """A page of pins, and the slots of their blocks and ancestors, parents first."""

    record: NamespaceRecord
    marks: tuple[PinMark, ...]
    slots: dict[bytes, int]
    listed_s: float


class Overwrites:
    """Drops an old version at once. If it was pinned, the new one is then copied from a host."""

    def __init__(self, driver: EngineClient, remote: RemoteBlocks) -> None:
        self._driver = driver
        self._remote = remote
        self._waiting = FairRecord[NamespaceId, int, _Pins](_WAITING_MAX)
        self._serials = count()
        self._is_due = asyncio.Event()

    async def apply(self, overwrites: Sequence[DropOverwritten]) -> None:
        """Apply up to `BATCH_ITEMS_MAX` overwrites."""
        pages: list[_Pins] = []
        for name, run in groupby(overwrites, attrgetter("namespace")):
            record = self._driver.record(name)
            if record is not None and not record.deleted:
                pages += await self._affected_pins(record, list(run))
        await self._driver.apply_all(overwrites)
        for page in pages:
            self._waiting.put(page.record.id, next(self._serials), page)
            self._is_due.set()

    async def _affected_pins(
        self, record: NamespaceRecord, overwrites: Sequence[DropOverwritten]
    ) -> list[_Pins]:
        """List whole slots, because descendants lose their pins too."""
        stats = await self._remote.describe_own(record, [one.key for one in overwrites], 0)
        slots = {one.slot for one, stat in zip(overwrites, stats, strict=True) if stat.pinned}
        pages, after, more = [], 0, bool(slots)
        while more:
            marks, after, more = await self._driver.apply(ListPins(record.id, (*slots,), after))
            if marks := tuple(mark for mark in marks if mark.pinned):
                event = ListPrefixes(record.id, tuple(mark.key for mark in marks))
                blocks = {block.key: block.slot for block in await self._driver.apply(event)}
                pages.append(_Pins(record, marks, blocks, time.monotonic()))
        return pages

    async def run(self) -> NoReturn:
        """Restore pins until cancelled. The directory may name the writer only after seconds."""
        while True:
            await self._is_due.wait()
            for name, serial, pins in list(self._waiting.items()):
                if await self._restore(pins):
                    self._waiting.pop(name, serial)
                elif time.monotonic() - pins.listed_s >= _RETRIES_S_MAX:
                    self._waiting.pop(name, serial)
                    message = "pins ended, because no host has sent their new version: %s/%s"
                    _LOG.warning(message, *name)
            if not self._waiting:
                self._is_due.clear()
            await asyncio.sleep(_RETRY_S)

    async def _restore(self, pins: _Pins) -> bool:
        """Copy what the pins lack; return True if that was nothing."""
        record = pins.record
        marks = tuple(one._replace(size_bytes=max(one.size_bytes, 1)) for one in pins.marks)
        with contextlib.suppress(KvorumError):
            lag_ms = round(1000 * (time.monotonic() - pins.listed_s))
            found = await self._driver.apply(MergePins(record.id, record.created, marks, lag_ms))
            if not found.lacking:
                return True
            await self._remote.copy(record, pins.slots)
        return False
