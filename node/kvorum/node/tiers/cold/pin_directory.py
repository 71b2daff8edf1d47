"""The directory in `state_dir` that a member without drives uses as a drive for its pins."""

from __future__ import annotations

import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Final

from kvorum.node.tiers.cold.drive_list import read_id
from kvorum.node.tiers.cold.segments.recovery import has_segments
from kvorum.node.tiers.cold.segments.space import file_system
from kvorum.node.tiers.cold.segments.threads import report_progress
from kvorum.node.tiers.settings import DRIVE_BYTES_MIN
from kvorum.system.files import sync_path

NAME: Final = "pinned_blocks"
_FILE_SYSTEM_SHARE: Final = 0.45
"""The strong tier takes up to half, and the logs need the rest."""
_UNSIZED_BYTES: Final = 1 << 40
"""The limit on a file system that reports no size."""
_SEGMENT_SUFFIXES: Final = (".dead", ".seg")


def size_bytes(state_dir: Path) -> int:
    """Return the directory's limit. It shrinks while other files leave less space."""
    if total_bytes := file_system(state_dir).size_bytes:
        return max(int(total_bytes * _FILE_SYSTEM_SHARE), DRIVE_BYTES_MIN)
    return _UNSIZED_BYTES


def has_blocks(directory: Path, listed: Collection[bytes] | None) -> bool:
    """Return whether it has blocks, and has missed no delete according to the `DriveList`."""
    return has_segments(directory) and read_id(directory) in (listed or ())


def copy_segments(source: Path, target: Path) -> None:
    """Durably copy its blocks and tombstones to an empty drive. Blocks; may raise `OSError`."""
    for path in source.iterdir():
        if path.suffix in _SEGMENT_SUFFIXES:
            shutil.copy2(path, target)
            sync_path(target / path.name)
            report_progress()
    sync_path(target)
