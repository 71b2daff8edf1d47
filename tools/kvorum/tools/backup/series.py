"""A series of backups: the subdirectories of one location, named after their time.

A cluster that has lost all its volumes comes back empty, with the same file but another
incarnation, and its schedule goes on. Its backups must not displace those of the lost cluster.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple, TypeVar

from kvorum.tools.backup.format import (
    MANIFEST,
    DamagedBackupError,
    LaterFormatError,
    Manifest,
    read_catalog,
    read_manifest,
)
from kvorum.tools.backup.storage import OccupiedError, open_storage
from kvorum.tools.errors import ConflictError

_NAME: Final = re.compile(r"[0-9]{8}T[0-9]{6}Z")
_NAMES_MAX: Final = 32

T = TypeVar("T")


class _Cluster(NamedTuple):
    key_check: bytes
    incarnation: int


class _Backup(NamedTuple):
    """A complete backup. `continued` has its cluster, and those that were restored into it."""

    location: str
    manifest: Manifest
    cluster: _Cluster
    continued: frozenset[_Cluster]

    @property
    def has_losses(self) -> bool:
        """Whether an older backup may have data that this one lacks."""
        return self.manifest.summary.from_survivors or self.manifest.summary.missing > 0


def write_next(root: str, write: Callable[[str], T]) -> tuple[str, T]:
    """Call `write` with a new location of a series, and return that with its result.

    The name is that of this second, or of a later one if another backup has taken it.
    """
    now = datetime.now(UTC)
    for seconds in range(_NAMES_MAX):
        location = _child(root, f"{now + timedelta(seconds=seconds):%Y%m%dT%H%M%SZ}")
        with suppress(OccupiedError):
            return location, write(location)
    raise ConflictError(
        "too many backups of this series have started at once", limit=f"{_NAMES_MAX} backups"
    )


def newest(location: str) -> str:
    """Return the newest complete backup of a series, or `location` if it is no series."""
    if _is_complete(location):
        return location
    return next(filter(_is_complete, _newest_first(location)), location)


def to_restore(location: str) -> str:
    """Like `newest`, but only if that backup continues all others of the series.

    Raises:
        ConflictError: it does not, so the operator must choose.
        DamagedBackupError: its manifest or catalog is corrupt.
    """
    chosen = newest(location)
    if chosen == location:
        return location
    latest = _read(chosen)
    candidates = {latest.cluster: latest}
    for backup in _readable(location):
        if backup.cluster not in latest.continued:
            candidates.setdefault(backup.cluster, backup)
    if len(candidates) == 1:
        return chosen
    listed = (f"{x.location} ({x.manifest.summary.contents()})" for x in candidates.values())
    raise ConflictError(
        f"the series has backups of {len(candidates)} clusters, or of one that was rebuilt; "
        f"the newest of each: {'; '.join(listed)}",
        field="LOCATION",
        hint="name the backup to restore; with the Helm chart, set backup.restoreFrom",
    )


def prune(root: str, taken: str, keep: int) -> list[str]:
    """Delete a cluster's complete backups, except `taken` and the newest others, `keep` in all.

    A backup with losses does not count, and displaces none. The newest by name always stays, or
    two runs that end together could delete each other's.

    Returns:
        The names of the subdirectories that are incomplete, damaged or of another cluster.
    """
    latest = _read(taken)
    own = [backup for backup in _readable(root) if backup.cluster == latest.cluster]
    others = set(_newest_first(root)) - {backup.location for backup in own}
    kept = 1  # `taken` is not the newest by name if the clock was set back
    for backup in own:
        if backup.location == taken or latest.has_losses:
            continue
        if kept >= keep and backup is not own[0]:
            _delete(backup)
        elif not backup.has_losses:
            kept += 1
    return sorted(location.rpartition("/")[2] for location in others)


def _delete(backup: _Backup) -> None:
    """Delete what identifies a backup last, so that the next run completes an interrupted one."""
    catalog, *contents = (file.name for file in backup.manifest.files())
    open_storage(backup.location).delete([*contents, MANIFEST, catalog])


def _read(location: str) -> _Backup:
    storage = open_storage(location)
    manifest = read_manifest(storage)
    catalog = read_catalog(storage, manifest)
    cluster = _Cluster(catalog.key_check, catalog.cluster_incarnation)
    restored = (_Cluster(catalog.key_check, one) for one in catalog.restored_incarnations)
    return _Backup(location, manifest, cluster, frozenset({cluster, *restored}))


def _readable(root: str) -> Iterator[_Backup]:
    """Yield the backups whose cluster is known, newest first.

    Raises:
        FileError: the storage has failed, so one of them may be missing.
    """
    for location in filter(_is_complete, _newest_first(root)):
        try:
            yield _read(location)
        except (DamagedBackupError, LaterFormatError):
            continue


def _newest_first(root: str) -> list[str]:
    names = filter(_NAME.fullmatch, open_storage(root).folders())
    return [_child(root, name) for name in sorted(names, reverse=True)]


def _child(root: str, name: str) -> str:
    return f"{root.rstrip('/')}/{name}"


def _is_complete(location: str) -> bool:
    return open_storage(location).read(MANIFEST, 1) is not None
