"""Saves when blocks with an idle TTL were last used, so that a restart does not extend it."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.events.tiers import ColdRows
from kvorum.system.files import read_checksummed, write_checksummed
from kvorum.system.paths import exists

_MAGIC: Final = b"KVL1"


class LastUseFile:
    """The file `last_use` in `state_dir`: the blocks' sorted group numbers, then their times."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "last_use"
        self._columns: NDArray[np.uint64] | None = None

    def load(self) -> None:
        """Read the file. Blocks; an unreadable file counts as empty."""
        try:
            if not exists(self._path):
                return
            body = read_checksummed(self._path, _MAGIC) or b""
        except OSError:
            body = b""
        self._columns = np.frombuffer(body, "<u8").reshape(2, len(body) // 16)

    def used_ms(self, rows: ColdRows, now_ms: int) -> list[int]:
        """Return each block's last known use; `now_ms` after a release that saved none."""
        if self._columns is None:
            return [now_ms] * len(rows.keys)
        groups, times_ms = self._columns
        if not len(groups):
            return list(rows.stored_ms)
        wanted = np.array(rows.groups, np.uint64)
        nearest = np.searchsorted(groups, wanted).clip(max=len(groups) - 1)
        saved_ms = np.where(groups[nearest] == wanted, times_ms[nearest], 0)
        return list(map(max, saved_ms.tolist(), rows.stored_ms))

    def save(self, groups: bytes, times_ms: bytes) -> None:
        """Replace the file with the reply to `ListLastUse`. Blocks; may raise `OSError`."""
        self._columns = None
        columns = np.stack([np.frombuffer(groups, "<u8"), np.frombuffer(times_ms, "<u8")])
        write_checksummed(self._path, _MAGIC, columns[:, np.argsort(columns[0])].tobytes())
