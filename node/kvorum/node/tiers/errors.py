"""Errors of the cold and remote tiers. They never reach a client, which sees a miss instead."""

from __future__ import annotations

from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.storage.files import NO_SPACE_ERRNOS, errno_name


class ColdStoreError(UnavailableError):
    """The store is currently unusable."""


class ColdSpaceError(ColdStoreError):
    """The disk or the quota is full."""


class ColdDiskError(ColdStoreError):
    """The disk failed or lost data."""


class DirectoryInUseError(InvalidArgumentError):
    """Another process has locked a directory of `cold_dir`."""


def disk_error(error: OSError, action: str) -> ColdStoreError:
    """Translate an `OSError` raised during `action`."""
    kind = ColdSpaceError if error.errno in NO_SPACE_ERRNOS else ColdDiskError
    return kind(f"cannot {action}: {errno_name(error)}", field="cold_dir")
