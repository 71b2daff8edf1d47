"""A series of backups: the subdirectories of one location, named after their time."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

from kvorum.tools.backup.format import MANIFEST
from kvorum.tools.backup.storage import open_storage

_NAME: Final = re.compile(r"[0-9]{8}T[0-9]{6}Z")


def next_location(root: str) -> str:
    """Return the location for a backup that starts now."""
    return _child(root, f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}")


def newest(location: str) -> str:
    """Return the newest complete backup of a series, or `location` if it is no series."""
    if _is_complete(location):
        return location
    return next(filter(_is_complete, _newest_first(location)), location)


def prune(root: str, keep: int) -> None:
    """Delete what is older than the newest `keep` complete backups."""
    for location in _newest_first(root):
        if keep:
            keep -= _is_complete(location)
        else:
            open_storage(location).delete(MANIFEST)


def _newest_first(root: str) -> list[str]:
    names = filter(_NAME.fullmatch, open_storage(root).folders())
    return [_child(root, name) for name in sorted(names, reverse=True)]


def _child(root: str, name: str) -> str:
    return f"{root.rstrip('/')}/{name}"


def _is_complete(location: str) -> bool:
    return open_storage(location).read(MANIFEST, 1) is not None
