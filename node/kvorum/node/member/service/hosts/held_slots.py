"""The slots in which a member has blocks of host namespaces, so that hosts ask only for those."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from pathlib import Path
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.engine.events.cluster import GetHeldSlots
from kvorum.node.ipc.host_messages import WaitHeldChange
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.hosts.log_follower import has_host_namespace
from kvorum.system.files import atomic_write

_LOG: Final = logging.getLogger(__name__)

FILE_NAME: Final = "held.slots"
_BYTES: Final = limits.SLOTS // 8
_PAUSE_S_MIN: Final = 0.25
_PAUSE_S_MAX: Final = 5.0
_PAUSE_FACTOR: Final = 20
"""Scans of a large index take at most a twentieth of the time."""


class HeldSlots:
    """Scans the index after changes of host namespaces.

    Args:
        node: the member.
        path: with a remote store, which may have any block that was ever here, the file that
            keeps all slots so far; otherwise None.

    Attributes:
        bitmap: see `kvorum.v1.SyncResponse.held_slots`.
    """

    def __init__(self, node: ServiceContext, path: Path | None) -> None:
        self.bitmap = b""
        self._node = node
        self._path = path
        if path is not None:
            with contextlib.suppress(OSError), path.open("rb") as file:
                self.bitmap = file.read(_BYTES)

    async def run(self) -> NoReturn:
        """Scan until cancelled."""
        while True:
            is_current = await self._update()
            if is_current:
                with contextlib.suppress(KvorumError):  # the next scan reports it
                    await self._node.driver.apply(WaitHeldChange())

    async def _update(self) -> bool:
        """Scan and then pause; return whether the scan has succeeded."""
        started_s, is_current = time.monotonic(), True
        try:
            if has_host_namespace(self._node):
                await self._scan()
        except (KvorumError, OSError) as error:
            _LOG.warning("cannot update the slots that hosts ask for: %s", error)
            is_current = False
        pause_s = min(_PAUSE_FACTOR * (time.monotonic() - started_s), _PAUSE_S_MAX)
        # A new slot costs a poll of every host.
        await asyncio.sleep(max(pause_s, _PAUSE_S_MIN, self._node.control.hosts.pause_s))
        return is_current

    async def _scan(self) -> None:
        before = int.from_bytes(self.bitmap, "little")
        held = int.from_bytes(await self._node.driver.apply(GetHeldSlots()), "little")
        if self._path is not None:
            held |= before
        if held == before:
            return
        self.bitmap = held.to_bytes(_BYTES, "little")
        if held & ~before:
            self._node.control.hosts.notify()
        if self._path is not None:
            await asyncio.to_thread(_save, self._path, self.bitmap)


def _save(path: Path, bitmap: bytes) -> None:
    with atomic_write(path) as file:
        file.write(bitmap)
