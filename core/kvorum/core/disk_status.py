"""A node's cold tier as `kvorum status` and the status page show it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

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


def disk_status(counters: Mapping[str, int]) -> dict[str, int | str] | None:
    """Return the figures and the state in a node's status counters; None without a cold tier."""
    if not counters.get("cold_drives"):
        return None
    state = "ok"
    if failed := counters.get("cold_failed_drives"):
        state = f"{failed} of {counters['cold_drives']} drives failed"
    elif counters.get("cold_restoring"):
        state = "restoring"
    elif counters.get("cold_over_budget"):
        state = "at its write budget"
    return {"state": state, **{name: counters.get(one, 0) for name, one in _COUNTERS.items()}}
