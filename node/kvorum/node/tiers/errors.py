"""Errors of the cold and remote tiers. They never reach a client, which sees a miss instead."""

from __future__ import annotations

import asyncio
import errno
from typing import Final

from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.system.files import NO_SPACE_ERRNOS, errno_name

EXHAUSTED_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""The process lacks a resource, which says nothing about a drive or its records."""


class ColdStoreError(UnavailableError):
    """The store is currently unusable."""


class ColdSpaceError(ColdStoreError):
    """The disk or the quota is full."""


class ColdDiskError(ColdStoreError):
    """The disk failed or lost data."""


class DriveUnavailableError(ColdStoreError):
    """The drive is out of use, which says nothing about the record.

    Attributes:
        returned: see `AbandonedError`.
    """

    returned: asyncio.Future[None] | None = None


class AbandonedError(OSError):
    """The caller was released because the drive is out of use.

    Attributes:
        returned: if the call had started, completes once it no longer uses its arguments.
    """

    def __init__(self, returned: asyncio.Future[None] | None = None) -> None:
        super().__init__(errno.ETIMEDOUT, "the drive is out of use")
        self.returned = returned


class DirectoryInUseError(InvalidArgumentError):
    """Another process has locked a directory of `cold_dir`."""


def disk_error(error: OSError, action: str) -> ColdStoreError:
    """Translate an `OSError` raised during `action`."""
    if isinstance(error, AbandonedError):
        unavailable = DriveUnavailableError(f"cannot {action}: {error.strerror}", field="cold_dir")
        unavailable.returned = error.returned
        return unavailable
    if error.errno in EXHAUSTED_ERRNOS:
        return DriveUnavailableError(f"cannot {action}: {errno_name(error)}", field="cold_dir")
    kind = ColdSpaceError if error.errno in NO_SPACE_ERRNOS else ColdDiskError
    return kind(f"cannot {action}: {errno_name(error)}", field="cold_dir")
