"""The durable record that deletes may not have reached the remote store."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from functools import partial
from pathlib import Path
from typing import Final

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.runtime.storage.state_ballast import state_ballast
from kvorum.node.tiers.cold.drive import Drive
from kvorum.node.tiers.errors import disk_error
from kvorum.system.files import atomic_write, sync_path
from kvorum.system.paths import exists

_LOG: Final = logging.getLogger(__name__)
_MARKER: Final = "deletes.waiting"
_FLOOR: Final = "recall.floor"


class DeleteWatermark:
    """The time up to which remote blocks may have missed a delete and must not be read back.

    A marker file exists while deletes are pending. Finding it at startup raises `floor_ms` (Unix
    time, 0 for none) to the present.

    A delete is acknowledged only once the marker is durable, and the marker is removed only once
    the floor is. Its removal needs no sync: a marker that returns only causes misses.
    """

    def __init__(self, directory: Path) -> None:
        self._marker = directory / _MARKER
        self._file = directory / _FLOOR
        self._ballast = state_ballast(directory)
        self._mark = 0  # nonzero while marked, and different for each marker
        self._last_mark = 0
        self._synced_mark = 0
        self._synced_floor_ms = 0
        self._is_failing = False
        self._syncing = asyncio.Lock()
        self.floor_ms = 0

    def start(self, now_ms: int) -> None:
        """Load the watermark, and raise it if the previous process left deletes pending.

        Raises:
            InvalidArgumentError: the watermark file cannot be read or written.
        """
        try:
            if exists(self._file):
                self.floor_ms = int(self._file.read_text())
            if exists(self._marker):
                self.raise_to(now_ms)
                self._ballast.with_room(partial(self._write, self.floor_ms, is_marked=False))
                self._marker.unlink()
        except (OSError, ValueError) as error:
            raise InvalidArgumentError(
                f"cannot read or write the delete watermark {self._file}", field="state_dir"
            ) from error
        self._synced_floor_ms = self.floor_ms

    async def adopt(self, drive: Drive, now_ms: int) -> None:
        """After `start`, include the watermark that releases up to 0.4.0 kept on a drive."""
        try:
            floor_ms = await drive.threads.run(_read_floor, drive.directory, now_ms, is_read=True)
        except (OSError, ValueError):
            floor_ms = now_ms
        if floor_ms <= self.floor_ms:
            return
        self.raise_to(floor_ms)
        await self.sync()
        with contextlib.suppress(OSError):  # a marker that stays only causes misses
            await drive.threads.run((drive.directory / _MARKER).unlink)

    def mark(self) -> None:
        """Record that deletes are pending."""
        if not self._mark:
            self._mark = self._last_mark = self._last_mark + 1
            with contextlib.suppress(OSError):  # `sync` tries again and reports it
                self._marker.touch()

    def unmark(self) -> None:
        """Record that no deletes are pending, unless the floor is not durable yet."""
        is_settled = self.floor_ms == self._synced_floor_ms and not self._syncing.locked()
        if self._mark and is_settled:
            self._mark = 0
            with contextlib.suppress(OSError):
                self._marker.unlink()

    def raise_to(self, now_ms: int) -> None:
        """Raise the watermark to `now_ms`. Until `sync`, the marker stands in for it on disk."""
        self.floor_ms = max(self.floor_ms, now_ms)

    @property
    def needs_sync(self) -> bool:
        """Whether a power loss could lose the marker or the floor."""
        return self._mark not in (0, self._synced_mark) or self.floor_ms != self._synced_floor_ms

    async def sync(self) -> None:
        """Make the marker and the floor durable; raises `ColdStoreError` if the disk fails."""
        async with self._syncing:
            if not self.needs_sync:
                return
            mark, floor_ms = self._mark, self.floor_ms
            try:
                write = partial(self._write, floor_ms, is_marked=bool(mark))
                await asyncio.to_thread(self._ballast.with_room, write)
            except OSError as error:
                if not self._is_failing:
                    _LOG.warning("cannot sync the delete watermark: %s", error)
                self._is_failing = True
                raise disk_error(error, "sync the delete watermark") from error
            self._synced_mark, self._synced_floor_ms, self._is_failing = mark, floor_ms, False

    def _write(self, floor_ms: int, *, is_marked: bool) -> None:
        if is_marked:
            self._marker.touch()
            sync_path(self._marker)
            sync_path(self._marker.parent)
        if floor_ms != self._synced_floor_ms:
            with atomic_write(self._file) as file:
                file.write(str(floor_ms).encode())


def _read_floor(directory: Path, now_ms: int) -> int:
    floor_ms = int((directory / _FLOOR).read_text()) if exists(directory / _FLOOR) else 0
    return max(floor_ms, now_ms) if exists(directory / _MARKER) else floor_ms
