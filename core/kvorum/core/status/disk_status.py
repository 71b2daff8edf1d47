"""A node's cold tier as `kvorum status` and the status page show it."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple

FLUSH_PROGRESS: Final = "writing to disk: unwritten_blocks="
"""Starts the line that a draining node logs regularly, and that `kvorum up` repeats."""


class Unwritten(NamedTuple):
    """The blocks that a flush has left without a copy on disk, and why."""

    blocks: int = 0
    reason: str = ""


class DriveCondition(StrEnum):
    """Something about a drive that an operator should know."""

    HUNG = "hung"
    SLOW = "slow"
    READ_ONLY = "read_only"
    ABSENT = "absent"
    ERRORS = "errors"
    LOW_SPACE = "low_space"
    TMPFS = "tmpfs"
    PAGE_CACHE = "page_cache"


DRIVE_FAULTS: Final[Mapping[str, str]] = {
    DriveCondition.HUNG: "does not respond",
    DriveCondition.SLOW: "is too slow",
    DriveCondition.READ_ONLY: "is read-only",
    DriveCondition.ABSENT: "is not mounted",
    DriveCondition.ERRORS: "returns errors",
}
"""The conditions under which a drive is out of use."""
DRIVE_CONDITIONS: Final[Mapping[str, str]] = {
    **DRIVE_FAULTS,
    DriveCondition.LOW_SPACE: "has less room than its share of cold_max",
    DriveCondition.TMPFS: "is on tmpfs or ramfs, so its blocks take memory",
    DriveCondition.PAGE_CACHE: "has no direct I/O, so it uses the page cache",
}

_COUNTERS: Final = {
    "drives": "cold_drives",
    "failed_drives": "cold_failed_drives",
    "size_bytes": "cold_capacity_bytes",
    "used_bytes": "cold_file_bytes",
    "blocks": "cold_records",
    "unwritten_blocks": "cold_unwritten_blocks",
    "read_bytes": "cold_read_bytes",
    "written_bytes": "cold_device_bytes",
}


@lru_cache(maxsize=1_024)  # a host node filters all its counters for each report
def is_disk_counter(name: str) -> bool:
    """Return whether the functions of this module read a counter of the cold tier."""
    others = ("cold_drive:", "cold_erase_lag_s", "cold_over_budget", "cold_restoring")
    return name in _COUNTERS.values() or name.startswith(others)


def drive_counter(condition: DriveCondition, directory: str) -> str:
    """Return the name of the tier's counter that exists while a drive is in a condition."""
    return f"drive:{condition}:{directory}"


def drive_conditions(counters: Mapping[str, int]) -> list[tuple[str, str]]:
    """Return the (directory, condition) pairs in a node's status counters."""
    names = [name.split(":", 2) for name in counters if name.startswith("cold_drive:")]
    return sorted((directory, condition) for _, condition, directory in names)


def drive_faults(counters: Mapping[str, int]) -> list[str]:
    """Describe each drive that is out of use."""
    return [
        f"drive {directory} {DRIVE_FAULTS[condition]} and is out of use"
        for directory, condition in drive_conditions(counters)
        if condition in DRIVE_FAULTS
    ]


def erasure_status(counters: Mapping[str, int]) -> str:
    """Say whether deleted data may still be in a node's files; empty if none is."""
    pending = []
    if counters.get("cold_failed_drives"):
        pending.append("anything on a failed drive")
    if lag_s := counters.get("cold_erase_lag_s"):
        pending.append(f"blocks deleted in the last {lag_s} s")
    if counters.get("strong_unerased"):
        age_s = counters.get("strong_unerased_age_s")
        pending.append(f"strong data deleted in the last {age_s} s" if age_s else "strong data")
    return ", ".join(pending)


def disk_status(counters: Mapping[str, int]) -> dict[str, Any] | None:
    """Return the figures and the state in a node's status counters; None without a cold tier."""
    if not counters.get("cold_drives"):
        return None
    state = "ok"
    if failed := counters.get("cold_failed_drives"):
        state = f"{failed} of {counters['cold_drives']} drives failed"
    elif faults := drive_faults(counters):
        state = f"{len(faults)} of {counters['cold_drives']} drives suspended"
    elif counters.get("cold_restoring"):
        state = "restoring"
    elif counters.get("cold_capacity_bytes") == 0:
        state = "no free space"
    elif counters.get("cold_over_budget"):
        state = "at its write budget"
    conditions = [
        {"directory": directory, "condition": name, "text": DRIVE_CONDITIONS.get(name, name)}
        for directory, name in drive_conditions(counters)
    ]
    figures = {name: counters.get(one, 0) for name, one in _COUNTERS.items()}
    return {"state": state, **figures, "conditions": conditions}
