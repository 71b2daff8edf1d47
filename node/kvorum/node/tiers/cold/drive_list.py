"""Records which drives hold current data, and where they were mounted.

A drive that has failed, or that was absent at a start, receives no tombstones. Its blocks may have
been deleted or overwritten since, so it must be emptied before it is used again. Every drive has a
random id, and a file in the node's state directory lists the ids of those that missed nothing.
Without that file, as after an upgrade, all drives count as current.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from kvorum.node.runtime.storage.state_ballast import state_ballast
from kvorum.system.files import read_checksummed, sync_path, write_checksummed
from kvorum.system.paths import exists

_LIST_MAGIC: Final = b"KVD1"
_ID_MAGIC: Final = b"KVI1"
_MOUNTS_MAGIC: Final = b"KVM1"
_CLUSTERS_MAGIC: Final = b"KVL1"
_ID_BYTES: Final = 16
_CLUSTERS_MAX: Final = 16
ID_FILE: Final = "drive.id"


class DriveList:
    """The files `cold_*` in `state_dir`. Methods block and may raise `OSError`."""

    def __init__(self, state_dir: Path) -> None:
        self.path = state_dir / "cold_drives"
        self._clusters_path = state_dir / "cold_clusters"
        self._mounts_path = state_dir / "cold_mounts"

    def read(self) -> list[bytes] | None:
        """Return the ids; None if there is no list."""
        if not exists(self.path):
            return None
        body = read_checksummed(self.path, _LIST_MAGIC) or b""
        return [body[at : at + _ID_BYTES] for at in range(0, len(body), _ID_BYTES)]

    def is_corrupt(self) -> bool:
        """Return whether the list exists but is unreadable, so that `read` returns no id."""
        return exists(self.path) and read_checksummed(self.path, _LIST_MAGIC) is None

    def save(self, ids: Iterable[bytes]) -> None:
        """Durably replace the list."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        _save(self.path, _LIST_MAGIC, b"".join(ids))

    def clear(self) -> None:
        """Record that the node runs without its drives, if it ever had any."""
        if exists(self.path):
            self.save(())

    def read_mounts(self) -> dict[str, str]:
        """Return the `FileSystem.inner_path` that each directory had when it was last used."""
        mounts: dict[str, str] = json.loads(
            read_checksummed(self._mounts_path, _MOUNTS_MAGIC) or "{}"
        )
        return mounts

    def save_mounts(self, mounts: Mapping[str, str]) -> None:
        """Durably replace what `read_mounts` returns."""
        _save(self._mounts_path, _MOUNTS_MAGIC, json.dumps(mounts).encode())

    def read_clusters(self) -> list[bytes]:
        """Return the digests of the clusters for which the node has used drives."""
        body = read_checksummed(self._clusters_path, _CLUSTERS_MAGIC) or b""
        return [bytes.fromhex(line) for line in body.decode().splitlines()]

    def save_clusters(self, digests: Sequence[bytes]) -> None:
        """Durably replace what `read_clusters` returns with the last of `digests`."""
        lines = "".join(f"{digest.hex()}\n" for digest in digests[-_CLUSTERS_MAX:])
        _save(self._clusters_path, _CLUSTERS_MAGIC, lines.encode())


def _save(path: Path, magic: bytes, body: bytes) -> None:
    """Write a file only if it differs, so that a node can restart on a full volume."""
    if exists(path) and read_checksummed(path, magic) == body:
        sync_path(path.parent)  # an earlier save may have failed just before this step
    else:
        state_ballast(path.parent).with_room(partial(write_checksummed, path, magic, body))


def is_below_mount_point(inner_path: str, earlier_path: str) -> bool:
    """Return whether a directory is now on the file system that holds its drive's mount point.

    For a drive at /mnt/a, the inner path /kvorum becomes /mnt/a/kvorum. That also holds in a
    container, to which the empty mount point is passed as a mount.
    """
    return inner_path != earlier_path and inner_path.endswith(earlier_path.rstrip("/"))


def read_id(directory: Path) -> bytes | None:
    """Return a drive's id: None without its file, and empty if that is empty or corrupt."""
    path = directory / ID_FILE
    if not exists(path):
        return None
    return read_checksummed(path, _ID_MAGIC) or b""


def create_id(directory: Path) -> bytes:
    """Give a drive a new id."""
    made = secrets.token_bytes(_ID_BYTES)
    write_checksummed(directory / ID_FILE, _ID_MAGIC, made)
    return made
