"""Records which drives hold current data.

A drive that has failed, or that was absent at a start, receives no tombstones. Its blocks may have
been deleted or overwritten since, so it must be emptied before it is used again. Every drive has a
random id, and a file in the node's state directory lists the ids of those that missed nothing.
Without that file, as after an upgrade, all drives count as current.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from kvorum.node.storage.files import read_checksummed, write_checksummed
from kvorum.system.paths import exists

_LIST_MAGIC: Final = b"KVD1"
_ID_MAGIC: Final = b"KVI1"
_ID_BYTES: Final = 16
_ID_FILE: Final = "drive.id"


class DriveList:
    """The file `cold_drives` in `state_dir`. All methods block and may raise `OSError`."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "cold_drives"

    def read(self) -> list[bytes] | None:
        """Return the ids; None if there is no list."""
        if not exists(self._path):
            return None
        body = read_checksummed(self._path, _LIST_MAGIC) or b""
        return [body[at : at + _ID_BYTES] for at in range(0, len(body), _ID_BYTES)]

    def is_current(self, directory: Path) -> bool:
        """Return whether the blocks in a drive's directory may be restored."""
        listed = self.read()
        return listed is None or read_checksummed(directory / _ID_FILE, _ID_MAGIC) in listed

    def save(self, ids: Iterable[bytes]) -> None:
        """Durably replace the list."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_checksummed(self._path, _LIST_MAGIC, b"".join(ids))

    def clear(self) -> None:
        """Record that the node runs without its drives, if it ever had any."""
        if exists(self._path):
            self.save(())


def drive_id(directory: Path) -> bytes:
    """Return a drive's id, which is created at its first use. Blocks; may raise `OSError`."""
    path = directory / _ID_FILE
    known = read_checksummed(path, _ID_MAGIC)
    if known is not None:
        return known
    made = secrets.token_bytes(_ID_BYTES)
    write_checksummed(path, _ID_MAGIC, made)
    return made
