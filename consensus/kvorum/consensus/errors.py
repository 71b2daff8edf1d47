"""Errors shared by the consensus backends.

The classes prevent a replica from starting, or halt it; clients then see a `ReplicaStoppedError`
with the same text. None is retryable: the disk, a setting or a version must change first.
"""

from __future__ import annotations

from kvorum.core.errors import InternalError, OutcomeUnknownError
from kvorum.core.limits import PROTOCOL_LEVEL


class UnknownCommandError(InternalError):
    """The log, a snapshot or the stored cluster state contains data from a newer release."""


class EngineMismatchError(InternalError):
    """The installed pysyncobj is not identical to the audited release."""


class CorruptLogError(InternalError):
    """The log is corrupt, and truncating it could lose acknowledged entries."""


class CorruptSnapshotError(InternalError):
    """A snapshot is corrupt or invalid. Nothing from it was installed."""


class IdentityError(InternalError):
    """The disk belongs to another node, group or cluster, or has lost acknowledged state."""


class DiskFullError(InternalError):
    """The disk is full. Nothing is corrupt: free some space and restart."""


class DiskFailedError(InternalError):
    """A read, write or sync failed, so the state of the disk is unknown."""


def check_level(level: int, source: str) -> None:
    """Raise `UnknownCommandError` if `source` has a protocol level above this release's."""
    if level > PROTOCOL_LEVEL:
        raise UnknownCommandError(
            f"{source} has protocol level {level}, "
            f"but this release supports up to {PROTOCOL_LEVEL}",
            field="protocol_level",
            hint="run the release of the other members; the level never falls",
        )


def outcome_unknown(reason: str) -> OutcomeUnknownError:
    """Return the error for a command that may be in the log now or later."""
    return OutcomeUnknownError(f"{reason}: the command may have been applied, or may still be")
