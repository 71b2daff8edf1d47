"""Records which cluster has written a drive, so that no other one empties it by mistake.

A drive of the node's own cluster needs no confirmation: a pod or a machine that has lost its state
must start by itself. Functions block, and may raise `OSError`.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

import msgspec

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.tiers.cold.drive_list import DriveList
from kvorum.system.files import NO_SPACE_ERRNOS, read_checksummed, write_checksummed

FILE: Final = "drive.owner"
_MAGIC: Final = b"KVO1"


class Owner(msgspec.Struct, frozen=True):
    """The label of a drive. Releases up to 0.7.0 wrote none.

    Attributes:
        cluster: the digest of the file that bootstrapped the cluster.
        state_dir: where the node had its state, for messages.
        drive_id: a second copy of the drive's id.
    """

    cluster: bytes
    state_dir: str
    drive_id: bytes


@dataclass(frozen=True, slots=True)
class Claim:
    """A starting node's claim to its drives.

    Attributes:
        cluster: see `Owner`.
        has_history: whether `state_dir` has the deletes that the drives' blocks may have missed.
        discards: whether drives that are refused are emptied instead.
    """

    cluster: bytes = b""
    has_history: bool = True
    discards: bool = False


@dataclass(frozen=True, slots=True)
class KnownDrives:
    """What a state directory has recorded about its drives; see `DriveList`."""

    claim: Claim
    ids: list[bytes] | None
    mounts: dict[str, str]
    clusters: list[bytes]

    @classmethod
    def read(cls, state_dir: Path, claim: Claim) -> Self:
        """Read the records, without creating anything."""
        record = DriveList(state_dir)
        clusters = list(dict.fromkeys([*record.read_clusters(), claim.cluster]))
        return cls(claim, record.read(), record.read_mounts(), clusters)

    def owns(self, directory: Path, drive_id: bytes | None, owner: Owner | None) -> bool:
        """Return whether this cluster has written a drive, or one that a host has left for it."""
        if owner is not None:
            return owner.cluster in self.clusters
        if str(directory) in self.mounts:
            return True
        if not drive_id:  # as before there was a list
            return self.claim.has_history
        # Before mounts were recorded, a drive that had failed left no trace.
        return self.ids is not None and (drive_id in self.ids or not self.mounts)


def read_owner(directory: Path) -> Owner | None:
    """Return a drive's label; None if that is missing or corrupt."""
    try:
        body = read_checksummed(directory / FILE, _MAGIC)
    except NotADirectoryError:
        return None
    return None if body is None else msgspec.json.decode(body, type=Owner)


def save_owner(directory: Path, owner: Owner) -> None:
    """Label a drive. One that is full stays in use, without a label until a later start."""
    try:
        write_checksummed(directory / FILE, _MAGIC, msgspec.json.encode(owner))
    except OSError as error:
        if error.errno not in NO_SPACE_ERRNOS:
            raise
        (directory / FILE).unlink(missing_ok=True)


def foreign_drive(directory: Path, owner: Owner | None, discard: str) -> InvalidArgumentError:
    """Return the refusal of a drive. `discard` is the flag that overrides it."""
    if owner is None:
        message = f"{directory} has blocks that were written with another state directory"
    else:
        message = f"{directory} has the blocks of another cluster, with state in {owner.state_dir}"
    hint = f"start with that state directory, choose another drive, or pass {discard} to empty it"
    return InvalidArgumentError(message, field="cold_dir", hint=hint)
