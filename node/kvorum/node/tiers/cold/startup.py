"""Opens the drives of `cold_dir`, and leaves out those that are unusable or not mounted."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.status.disk_status import DriveCondition
from kvorum.node.tiers.cold import pin_directory
from kvorum.node.tiers.cold.drive import Drive
from kvorum.node.tiers.cold.drive_list import ID_FILE, DriveList, is_below_mount_point
from kvorum.node.tiers.cold.ownership import Claim, KnownDrives, foreign_drive
from kvorum.node.tiers.cold.segments.space import divide_quota, file_system
from kvorum.node.tiers.settings import DRIVE_BYTES_MIN
from kvorum.system.paths import exists

_MISCONFIGURED: Final = (PermissionError, FileExistsError, NotADirectoryError)
_DISCARD: Final = "--discard-drives=true"


async def open_drives(
    drives: Sequence[Drive], bytes_max: int, state_dir: Path, claim: Claim
) -> None:
    """Open or fail each drive, and record the result in `state_dir`.

    Raises:
        InvalidArgumentError: another process or cluster uses a directory, or the settings or the
            list of drives are wrong.
        OSError: `state_dir` is unusable.
    """
    record = DriveList(state_dir)
    known = KnownDrives.read(state_dir, claim)
    mounts = known.mounts
    # With a new `state_dir`, the drives' blocks may be deleted ones.
    listed = known.ids if claim.has_history else []
    state_device = file_system(state_dir).device
    shared_devices = {state_device, file_system(Path("/")).device}
    await asyncio.gather(*(drive.inspect() for drive in drives))
    for drive in _unmounted(drives, listed or (), mounts):
        drive.system = None
        hint = f"to use the directory as it is, create the empty file {drive.directory / ID_FILE}"
        drive.health.fail(DriveCondition.ABSENT, f"it is not mounted; {hint}")
    used = [drive for drive in drives if drive.had_segments and not drive.health.has_failed]
    foreign = [one for one in used if not known.owns(one.directory, one.id, one.owner)]
    if foreign and not claim.discards:
        raise foreign_drive(foreign[0].directory, foreign[0].owner, _DISCARD)
    if used and claim.has_history and not claim.discards:
        _check_list(record)
    _divide(drives, bytes_max, shared_devices)
    for drive in drives:
        drive.holds_state = drive.system is not None and drive.system.device == state_device
    current = [one for one in drives if one not in foreign and (listed is None or one.id in listed)]
    pinned = state_dir / pin_directory.NAME
    ends_pin_directory = exists(pinned) and not any(_is_in(drive, pinned) for drive in drives)
    if ends_pin_directory and pin_directory.has_blocks(pinned, listed):
        # No drive is current, because the list has only that directory.
        min(drives, key=lambda drive: drive.health.has_failed).inherits = pinned
    opening = (
        drive.open(claim.cluster, state_dir, is_current=drive in current) for drive in drives
    )
    for error in await asyncio.gather(*opening, return_exceptions=True):
        if error is not None:
            raise error
    if ends_pin_directory or (not listed and not mounts):
        _check_first_use(drives)
    _check_inherited(drives)
    _record(drives, record, known)
    if ends_pin_directory:
        await asyncio.to_thread(shutil.rmtree, pinned)


def _is_in(drive: Drive, directory: Path) -> bool:
    """Return whether removing `directory` would remove the drive, whatever path names it."""
    if drive.system is None:
        return drive.directory.absolute().is_relative_to(directory)
    system = file_system(directory)
    is_below = Path(drive.system.inner_path).is_relative_to(system.inner_path)
    return is_below and drive.system.device == system.device


def _record(drives: Sequence[Drive], record: DriveList, known: KnownDrives) -> None:
    mounts = dict(known.mounts)
    for drive in drives:
        if drive.system is not None and not drive.health.has_failed:
            mounts[str(drive.directory)] = drive.system.inner_path
    record.save(drive.id for drive in drives if drive.id and drive.is_current)
    with contextlib.suppress(OSError):  # no delete depends on them, so a full disk may refuse them
        record.save_mounts(mounts)
        record.save_clusters(known.clusters)


def _check_inherited(drives: Sequence[Drive]) -> None:
    """Refuse to give up the pinned blocks in `state_dir` unless a drive has taken them."""
    for drive in drives:
        if drive.inherits is not None and drive.health.has_failed:
            raise InvalidArgumentError(
                f"cannot move the pinned blocks from {drive.inherits} to {drive.directory}",
                field="cold_dir",
                hint="the log says why that drive has failed; repair it, or start without it",
            )


def check_share(share_bytes: int, bytes_max: int) -> None:
    """Raise `InvalidArgumentError` if a drive's share of `cold_max` is too small."""
    if share_bytes < DRIVE_BYTES_MIN:
        raise InvalidArgumentError(
            f"cold_max of {bytes_max} bytes leaves {share_bytes} for a drive",
            field="cold_max",
            limit=f"at least {DRIVE_BYTES_MIN >> 20} MiB for each directory of cold_dir",
        )


def _check_list(record: DriveList) -> None:
    """Refuse to empty the drives only because their list is corrupt."""
    if record.is_corrupt():
        raise InvalidArgumentError(
            f"{record.path} is corrupt, so it is unknown whether a drive has missed deletes",
            field="state_dir",
            hint=f"delete that file if all drives were in use at the last stop, or pass {_DISCARD} "
            "to empty them",
        )


def _unmounted(
    drives: Sequence[Drive],
    listed: Collection[bytes],
    mounts: Mapping[str, str],
) -> list[Drive]:
    """Return the drives in whose place there is only a mount point."""
    found = []
    for drive in drives:
        system, earlier_path = drive.system, mounts.get(str(drive.directory))
        if system is None or drive.id in listed or drive.id == b"":
            continue
        if earlier_path is not None:
            is_unmounted = is_below_mount_point(system.inner_path, earlier_path)
        else:
            is_unmounted = drive.id is None and system.lacks_mount
        if is_unmounted:
            found.append(drive)
    return found


def _divide(drives: Sequence[Drive], bytes_max: int, shared_devices: Collection[int]) -> None:
    systems = [drive.system for drive in drives]
    sharers = Counter(system.device for system in systems if system is not None)
    for drive, share_bytes in zip(drives, divide_quota(systems, bytes_max), strict=True):
        check_share(share_bytes, bytes_max)
        drive.resize(share_bytes)
        if drive.system is not None:
            drive.store.space.sharers = sharers[drive.system.device]
            drive.store.space.is_shared = drive.system.device in shared_devices


def _check_first_use(drives: Sequence[Drive]) -> None:
    """Reject a `cold_dir` that has never worked because of its paths or their permissions."""
    errors = [drive.error for drive in drives if isinstance(drive.error, _MISCONFIGURED)]
    if len(errors) == len(drives):
        error = errors[0]
        why = error.strerror if isinstance(error, PermissionError) else "it is not a directory"
        raise InvalidArgumentError(
            f"cannot use the cold tier directory {drives[0].directory}: {why}",
            field="cold_dir",
            hint="it must be writable",
        ) from error
