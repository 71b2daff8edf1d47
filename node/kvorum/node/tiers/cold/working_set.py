"""Remembers which blocks are in use, and loads them into the arena after a restart.

The list is a hint. Without it, blocks return to the arena when they are first read.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from array import array
from collections.abc import Sequence
from itertools import groupby, zip_longest
from pathlib import Path
from typing import Final, TypeAlias

from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.tiers import ListInUse, MarkInUse, Purpose
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.cold.drive import Drive
from kvorum.node.tiers.cold.drives import Drives
from kvorum.node.tiers.cold.promotion import Promoter
from kvorum.system.files import read_checksummed, write_checksummed

_LOG: Final = logging.getLogger(__name__)

FILE: Final = "in_use"
_MAGIC: Final = b"KVU1"
_SAVE_S: Final = 300.0
_STEP_BLOCKS: Final = 256
_STEP_BYTES: Final = 32 << 20

_Block: TypeAlias = "tuple[NamespaceId, bytes, int]"


class WorkingSet:
    """Keeps the file `in_use` of each drive: sequence numbers, the most recently used first.

    Attributes:
        loaded_blocks: blocks that were read into the arena after the restart.
    """

    def __init__(self, driver: Driver, drives: Drives, promoter: Promoter) -> None:
        self.loaded_blocks = 0
        self._driver = driver
        self._drives = drives
        self._promoter = promoter
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Mark the listed blocks as in use, and start to load them. Call after the restore."""
        if self._task is not None:
            return
        lists = await asyncio.gather(*map(_read, self._drives.working))
        handles = [one for rank in zip_longest(*lists) for one in rank if one is not None]
        blocks: list[_Block] = []
        for start in range(0, len(handles), _STEP_BLOCKS):
            blocks += self._driver.apply(MarkInUse(handles[start : start + _STEP_BLOCKS]))
            await asyncio.sleep(0)
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._run(blocks), name="cold-in-use")

    async def close(self) -> None:
        """Stop, and save the list unless the previous one is still being loaded."""
        self._closing.set()
        if self._task is not None:
            await self._task

    async def _run(self, blocks: list[_Block]) -> None:
        await self._load(blocks)
        blocks.clear()
        while not self._closing.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_SAVE_S):
                    await self._closing.wait()
            await self._save()

    async def _save(self) -> None:
        handles = self._driver.apply(ListInUse(0))
        lists = self._drives.by_drive(handles)
        await asyncio.gather(*(_write(drive, sequences) for drive, sequences in lists.items()))

    async def _load(self, blocks: Sequence[_Block]) -> None:
        for start in range(0, len(blocks), _STEP_BLOCKS):
            if self._closing.is_set():
                return
            step = blocks[start : start + _STEP_BLOCKS]
            for namespace, own in groupby(step, lambda block: block[0]):
                await self._load_blocks(namespace, [block[1:] for block in own])
            await asyncio.sleep(0)

    async def _load_blocks(
        self, namespace: NamespaceId, blocks: Sequence[tuple[bytes, int]]
    ) -> None:
        """Read blocks into free memory only: what clients have stored or read since is newer."""
        keys, size = list[bytes](), 0
        for at, (key, block_bytes) in enumerate(blocks, 1):
            if size + block_bytes <= self._driver.engine.free_bytes:
                keys.append(key)
                size += block_bytes
            is_due = size >= _STEP_BYTES or at == len(blocks)
            if keys and is_due and not self._closing.is_set():
                await self._promoter.promote(namespace, keys, Purpose.WARM)
                self.loaded_blocks += len(keys)
                keys, size = [], 0


def _path(drive: Drive) -> Path:
    return drive.directory / FILE


async def _write(drive: Drive, sequences: Sequence[int]) -> None:
    body = array("Q", sequences).tobytes()
    try:
        await drive.threads.run(drive.store.disk.check_present)
        await drive.threads.run(write_checksummed, _path(drive), _MAGIC, body)
    except OSError as error:
        _LOG.warning("cannot save the blocks in use: directory=%s: %s", drive.directory, error)


async def _read(drive: Drive) -> list[int]:
    """Return the handles that a drive lists; none if its file is missing or corrupt."""
    try:
        body = await drive.threads.run(read_checksummed, _path(drive), _MAGIC, is_read=True)
        return drive.handles(array("Q", body or b""))
    except (OSError, ValueError):
        return []
