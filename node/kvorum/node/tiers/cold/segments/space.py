"""The file system of a drive, and how much of it the cache may use beside other files."""

from __future__ import annotations

import os
import re
from collections import Counter, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.node.tiers.settings import DRIVE_BYTES_MIN, GRANULE_BYTES, SegmentSettings
from kvorum.system.paths import exists

MOUNTS: Final = Path("/proc/self/mountinfo")
FSTAB: Final = Path("/etc/fstab")
_MEMORY_KINDS: Final = frozenset({"tmpfs", "ramfs"})
_RESERVE_BYTES_MAX: Final = 16 << 30
_SHARED_RESERVE_BYTES_MIN: Final = 128 << 20
"""Twice the free space below which a node is not ready."""
_RELEASE_S: Final = 5.0
"""How long a file system may take to report a removed file's space as free."""
_CEILING_S: Final = 60.0
_SEGMENTS: Final = 16


class FileSystem(NamedTuple):
    """The file system that holds a directory, or would once it is created.

    Attributes:
        size_bytes: 0 if it has no fixed size.
        inner_path: the directory's path from the root of that file system, wherever it is mounted.
        lacks_mount: whether /etc/fstab puts the directory on a file system that is not mounted.
    """

    device: int
    size_bytes: int
    inner_path: str
    is_memory: bool
    lacks_mount: bool


def file_system(directory: Path) -> FileSystem:
    """Describe a directory's file system. Blocks; may raise `OSError`."""
    real = Path(os.path.realpath(directory))
    existing = next(path for path in (real, *real.parents) if exists(path))
    usage = os.statvfs(existing)
    root, mount_point, kind = _find_mount(real)
    expected = [_unescape(fields[1]) for fields in _read_table(FSTAB) if len(fields) > 1]
    return FileSystem(
        device=existing.stat().st_dev,
        size_bytes=usage.f_blocks * usage.f_frsize,
        inner_path=str(root / real.relative_to(mount_point)),
        is_memory=kind in _MEMORY_KINDS,
        lacks_mount=any(
            real.is_relative_to(one) and mount_point in one.parents for one in expected
        ),
    )


def _find_mount(path: Path) -> tuple[Path, Path, str]:
    """Return the root within its file system, the mount point and the type of a path's mount."""
    root, mount_point, kind = Path("/"), Path("/"), ""
    for fields in _read_table(MOUNTS):
        point = _unescape(fields[4])
        # Of two mounts at one point, the later one is visible.
        if path.is_relative_to(point) and point.is_relative_to(mount_point):
            root = _unescape(fields[3])
            mount_point = point
            kind = fields[fields.index("-") + 1]
    return root, mount_point, kind


def _read_table(path: Path) -> list[list[str]]:
    """Return the fields of each line that is not a comment; none if the file is not available."""
    try:
        rows = [line.split() for line in path.read_bytes().splitlines()]
    except (FileNotFoundError, PermissionError):
        return []
    return [list(map(os.fsdecode, row)) for row in rows if row and not row[0].startswith(b"#")]


def _unescape(text: str) -> Path:
    return Path(re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), text))


def divide_quota(systems: Sequence[FileSystem | None], bytes_max: int) -> list[int]:
    """Divide `cold_max` by the sizes of the file systems; an unknown one counts as average."""
    known = [system for system in systems if system is not None and system.size_bytes]
    sharers = Counter(system.device for system in known)
    sizes = {system: system.size_bytes // sharers[system.device] for system in known}
    average = sum(sizes.values()) // len(sizes) if sizes else 1
    weights = [average if system is None else sizes.get(system, average) for system in systems]
    return [bytes_max * weight // sum(weights) for weight in weights]


class SpaceLimit:
    """The size to which a drive's files may grow: its share of `cold_max`, or what is left of it.

    Attributes:
        is_shared: whether `state_dir` or the operating system is on the same file system.
        sharers: the node's cold directories on that file system.
        size_bytes: its size when last measured, without the blocks that are reserved for root.
        free_bytes: its free space then.
    """

    def __init__(self, settings: SegmentSettings) -> None:
        self.limit_bytes = settings.bytes_max
        self.is_shared = False
        self.sharers = 1
        self.size_bytes = 0
        self.free_bytes = 0
        self._settings = settings
        self._recent_use: deque[tuple[float, int]] = deque()
        self._ceiling_bytes = 0
        self._ceiling_until_s = 0.0

    @property
    def is_reduced(self) -> bool:
        """Whether the file system has no room for the drive's share of `cold_max`."""
        return self.limit_bytes < self._settings.bytes_max

    @property
    def reserve_bytes(self) -> int:
        """What stays free, so that other files can grow until the cache has shrunk."""
        if not self.is_shared:
            return min(self.size_bytes // 100, _RESERVE_BYTES_MAX)
        return min(max(self.size_bytes // 20, _SHARED_RESERVE_BYTES_MIN), _RESERVE_BYTES_MAX)

    @property
    def segment_bytes(self) -> int:
        """The size of new files. A file is the unit of eviction, so it shrinks with the limit."""
        if not self.is_reduced:
            return self._settings.segment_bytes
        granules = max(self.limit_bytes, DRIVE_BYTES_MIN) // _SEGMENTS // GRANULE_BYTES
        return min(granules * GRANULE_BYTES, self._settings.segment_bytes)

    def update(self, size_bytes: int, free_bytes: int, used_bytes: int, now_s: float) -> None:
        """Apply a measurement, during which the drive's files had `used_bytes`."""
        self.size_bytes = size_bytes
        self.free_bytes = free_bytes
        self._recent_use.append((now_s, used_bytes))
        while self._recent_use[0][0] < now_s - _RELEASE_S:
            self._recent_use.popleft()
        limit_bytes = self._settings.bytes_max
        if size_bytes:
            room_bytes = (free_bytes - self.reserve_bytes) // self.sharers
            # Space that was just released may not count as free yet. Lowering the limit for that
            # would evict the same amount again at each measurement.
            peak_bytes = max(used for _, used in self._recent_use)
            fitting = max(used_bytes + room_bytes, min(self.limit_bytes, peak_bytes + room_bytes))
            limit_bytes = min(limit_bytes, fitting)
            if room_bytes <= 0:  # this explains a failed write, and will show when there is room
                self._ceiling_until_s = 0.0
        if now_s < self._ceiling_until_s:
            limit_bytes = min(limit_bytes, self._ceiling_bytes)
        self.limit_bytes = limit_bytes if limit_bytes >= DRIVE_BYTES_MIN else 0

    def refuse_growth(self, used_bytes: int, now_s: float) -> None:
        """Hold the size for a while after a write found no space that the measurements showed.

        They do not show a user's quota or a lack of inodes.
        """
        self._ceiling_bytes = max(used_bytes, DRIVE_BYTES_MIN)
        self._ceiling_until_s = now_s + _CEILING_S
        self.limit_bytes = min(self.limit_bytes, self._ceiling_bytes)
