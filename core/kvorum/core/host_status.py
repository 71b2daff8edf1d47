"""The host nodes as `kvorum status` and the status page show them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from kvorum.core.disk_status import disk_status, drive_faults, erasure_status

NO_RESPONSE: Final = "the host does not respond"
"""The problem of a host that has stopped reporting."""
SIZES: Final = ("arena_bytes", "used_bytes", "pinned_bytes", "blocks")
COUNTS: Final = (
    *("local_hit_blocks", "remote_hit_blocks", "missed_blocks"),
    *("received_bytes", "sent_bytes", "restored_bytes", "cross_zone_bytes"),
)
"""With `SIZES`, the figures in a host's report."""

_STATES: Final = ("not serving", "drive fault", "down", "up")
"""The most urgent first. A host that is down may just have been removed."""


def host_status(problem: str, counters: Mapping[str, int]) -> dict[str, Any]:
    """Return the state and the figures in a host's latest report."""
    state = "drive fault" if drive_faults(counters) else "up"
    if problem:
        state = "down" if problem == NO_RESPONSE else "not serving"
    return {
        "state": state,
        "problem": problem or None,
        **{name: counters.get(name, 0) for name in (*SIZES, *COUNTS, "single_pins")},
        "disk": disk_status(counters),
        "unerased": "unknown: it does not serve" if problem else erasure_status(counters),
    }


def by_urgency(hosts: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort `host_status` results so that a shortened list has those that need attention."""

    def rank(host: dict[str, Any]) -> tuple[int, bool, bool, bool]:
        disk = host["disk"] or {"state": "ok", "conditions": ()}
        is_plain = disk["state"] == "ok", not disk["conditions"], not host["unerased"]
        return _STATES.index(host["state"]), *is_plain

    return sorted(hosts, key=rank)


def host_totals(hosts: Sequence[dict[str, Any]]) -> dict[str, int]:
    """Add up `host_status` results. Sizes are those of the hosts that serve."""
    serving = [host for host in hosts if not host["problem"]]
    disks = [host["disk"] for host in serving if host["disk"]]
    return {
        "hosts": len(hosts),
        "serving": len(serving),
        "with_drive_faults": sum(host["state"] == "drive fault" for host in hosts),
        **{name: sum(host[name] for host in serving) for name in SIZES},
        **{name: sum(host[name] for host in hosts) for name in COUNTS},
        "disk_size_bytes": sum(disk["size_bytes"] for disk in disks),
        "disk_used_bytes": sum(disk["used_bytes"] for disk in disks),
    }
