"""Consensus across zones: a replicated log and the state machines that it drives."""

from kvorum.consensus.errors import (
    CorruptLogError,
    CorruptSnapshotError,
    DiskFailedError,
    DiskFullError,
    EngineMismatchError,
    IdentityError,
    UnknownCommandError,
)
from kvorum.consensus.interface import (
    SNAPSHOT_CHUNK_BYTES_MAX,
    Applied,
    AppliedThrough,
    Consensus,
    Event,
    Halted,
    LeaderChanged,
    PeerStatus,
    Restoration,
    Role,
    StateMachine,
    Status,
    Subscriber,
)

__all__ = [
    "SNAPSHOT_CHUNK_BYTES_MAX",
    "Applied",
    "AppliedThrough",
    "Consensus",
    "CorruptLogError",
    "CorruptSnapshotError",
    "DiskFailedError",
    "DiskFullError",
    "EngineMismatchError",
    "Event",
    "Halted",
    "IdentityError",
    "LeaderChanged",
    "PeerStatus",
    "Restoration",
    "Role",
    "StateMachine",
    "Status",
    "Subscriber",
    "UnknownCommandError",
]
