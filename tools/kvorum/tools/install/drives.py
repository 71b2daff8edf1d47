"""Checks the drives that a user names, and sizes the cold tier on them."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.node.control.memory_budget import chart_cold_max
from kvorum.node.tiers.cold.segments.space import file_system
from kvorum.tools.errors import FileError

_DIRECTORY: Final = "kvorum"
_MOUNT_IT: Final = "mount the drive, and pass its mount point"


def cold_directory(drive: str) -> Path:
    """Return the directory that a node uses on a drive, given that or the mount point."""
    path = Path(os.path.abspath(Path(drive).expanduser()))  # noqa: PTH100  # keeps symlinks
    return path if path.name == _DIRECTORY else path / _DIRECTORY


def defect(directory: Path) -> FileError | None:
    """Return why a node could not use a directory of `cold_directory`; None if it can."""
    drive = directory.parent
    try:
        if not drive.exists():
            reason = "does not exist"
        elif not drive.is_dir() or (directory.exists() and not directory.is_dir()):
            reason = "is not a directory"
        elif file_system(directory).lacks_mount:
            reason = "is listed in /etc/fstab, but is not mounted"
        elif os.statvfs(directory if directory.exists() else drive).f_flag & os.ST_RDONLY:
            reason = "is read-only"
        else:
            return None
    except OSError as error:
        reason = f"cannot be read: {error.strerror}"
    return FileError(f"the drive {drive} {reason}", field="--drive", hint=_MOUNT_IT)


def is_on_system_disk(directory: Path) -> bool:
    """Return whether a directory is on the root file system."""
    return file_system(directory).device == file_system(Path("/")).device


def capacity_bytes(directories: Sequence[Path], known: Sequence[Path]) -> int:
    """Return an upper limit of what the directories can hold. Known ones may have KV already."""
    used = {file_system(directory).device for directory in directories if directory in known}
    size_bytes = 0
    for device, path in _existing_paths(directories).items():
        usage = shutil.disk_usage(path)
        size_bytes += usage.total if device in used else usage.free
    return size_bytes


def default_size_bytes(directories: Sequence[Path], state_dir: Path) -> int:
    """Return most of each drive, but only half of the free space beside the system or the state."""
    shared = {file_system(path).device for path in (Path("/"), state_dir)}
    size_bytes = 0
    for device, path in _existing_paths(directories).items():
        usage = shutil.disk_usage(path)
        size_bytes += usage.free // 2 if device in shared else chart_cold_max(usage.total)
    return size_bytes


def _existing_paths(directories: Sequence[Path]) -> dict[int, Path]:
    """Return an existing path on each of the directories' file systems."""
    paths = {}
    for directory in directories:
        nearest = next(path for path in (directory, *directory.parents) if path.exists())
        paths[file_system(directory).device] = nearest
    return paths
