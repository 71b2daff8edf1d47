"""The host nodes as `kvorum status` and the status page show them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from kvorum.core.status.disk_status import disk_status, drive_faults, erasure_status
from kvorum.core.status.supply import SUPPLY_COUNTS

NO_RESPONSE: Final = "the host does not respond"
"""The problem of a host that has stopped reporting."""
TOKEN_REFUSED: Final = "the members refuse the host's token"  # noqa: S105  # a message
"""The problem of a host whose token has expired, so that it can no longer report."""
LEAVING: Final = "the host is leaving"
"""The problem of a host that takes no stores, but still sends its blocks to other nodes."""
SIZES: Final = ("arena_bytes", "used_bytes", "pinned_bytes", "blocks")
COUNTS: Final = (
    *("local_hit_blocks", "remote_hit_blocks", "missed_blocks"),
    *("received_bytes", "sent_bytes", "restored_bytes", "cross_zone_bytes"),
    *("copies", "failed_copies", "recent_copies", "recent_failed_copies"),
    *SUPPLY_COUNTS,
)
"""With `SIZES`, the figures in a host's report."""
USAGE: Final = ("blocks", "used_bytes", "lookup_hits", "lookup_misses", "disk_bytes")
"""The figures that a host reports for each namespace."""
RECENT_MINUTES: Final = 5
_SLOW_HOLDER: Final = "slow_holder:"
_SLOW_HOLDERS_MAX: Final = 8
_ABSENT_HOST: Final = "absent_host:"
_ABSENT_HOSTS_MAX: Final = 12
_FAILED_COPIES_MIN: Final = 3
_FAILED_SHARE_MAX: Final = 0.1
"""As in the alert `KvorumHostCopiesFailing`."""

_STATES: Final = ("not serving", "drive fault", "copies failing", "down", "leaving", "up")
"""The most urgent first. A host that is down may just have been removed."""
_UNKNOWN_ERASURE: Final = "unknown: deletes may not reach it while it does not serve"


def slow_holder_counters(names: Sequence[str]) -> dict[str, int]:
    """Return the counters in which a host reports the holders that it avoids."""
    return {_SLOW_HOLDER + name: 1 for name in names[:_SLOW_HOLDERS_MAX]}


def slow_holders(counters: Iterable[str]) -> list[str]:
    """Return the names in `slow_holder_counters`."""
    names = (name for name in counters if name.startswith(_SLOW_HOLDER))
    return sorted(name.removeprefix(_SLOW_HOLDER) for name in names)


def absent_host_counters(names: Iterable[str]) -> dict[str, int]:
    """Return the counters in which a member names some hosts of a lost cluster."""
    return {_ABSENT_HOST + name: 1 for name in sorted(names)[:_ABSENT_HOSTS_MAX]}


def absent_hosts(counters: Iterable[str]) -> list[str]:
    """Return the names in the `absent_host_counters` of any number of members."""
    names = (name for name in counters if name.startswith(_ABSENT_HOST))
    return sorted({name.removeprefix(_ABSENT_HOST) for name in names})


def current_problem(reported: str, *, is_up: bool) -> str:
    """Return why a host does not serve, from the problem in a member's entry for it."""
    return reported if is_up or reported == TOKEN_REFUSED else NO_RESPONSE


def _copy_problem(counters: Mapping[str, int]) -> str | None:
    failed, copies = counters.get("recent_failed_copies", 0), counters.get("recent_copies", 0)
    if failed < _FAILED_COPIES_MIN or failed <= _FAILED_SHARE_MAX * copies:
        return None
    return f"{failed} of {copies} copies from other hosts failed in {RECENT_MINUTES} minutes"


def host_status(problem: str, counters: Mapping[str, int]) -> dict[str, Any]:
    """Return the state and the figures in a host's latest report."""
    copy_problem = None if problem else _copy_problem(counters)
    state = "copies failing" if copy_problem else "up"
    if drive_faults(counters):
        state = "drive fault"
    if problem:
        state = {NO_RESPONSE: "down", LEAVING: "leaving"}.get(problem, "not serving")
    is_current = problem in ("", LEAVING)
    return {
        "state": state,
        "problem": problem or None,
        "copy_problem": copy_problem,
        "slow_holders": [] if problem else slow_holders(counters),
        **{name: counters.get(name, 0) for name in (*SIZES, *COUNTS, "single_pins")},
        "disk": disk_status(counters),
        "unerased": erasure_status(counters) if is_current else _UNKNOWN_ERASURE,
    }


def with_host_usage(
    of_members: Mapping[str, int], reported: Sequence[Mapping[str, int]]
) -> dict[str, int]:
    """Add a namespace's usage on the hosts to that on the members.

    Every member reports all hosts, but one that has just started knows fewer of them.
    """
    of_hosts = {name: max((one.get(name, 0) for one in reported), default=0) for name in USAGE}
    total = {name: count + of_hosts.get(name, 0) for name, count in of_members.items()}
    return total | {"host_blocks": of_hosts["blocks"]}


def by_urgency(hosts: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort `host_status` results so that a shortened list has those that need attention."""

    def rank(host: dict[str, Any]) -> tuple[int, ...]:
        disk = host["disk"] or {"state": "ok", "conditions": ()}
        is_plain = disk["state"] == "ok", not disk["conditions"], not host["unerased"]
        has_no_warning = not host["single_pins"], not host["slow_holders"]
        return _STATES.index(host["state"]), *is_plain, *has_no_warning

    return sorted(hosts, key=rank)


def host_totals(hosts: Sequence[dict[str, Any]]) -> dict[str, int]:
    """Add up `host_status` results. Sizes are those of the hosts that serve or are leaving."""
    holders = [host for host in hosts if host["problem"] in (None, LEAVING)]
    disks = [host["disk"] for host in holders if host["disk"]]
    return {
        "hosts": len(hosts),
        "serving": sum(not host["problem"] for host in hosts),
        "with_drive_faults": sum(host["state"] == "drive fault" for host in hosts),
        **{name: sum(host[name] for host in holders) for name in SIZES},
        **{name: sum(host[name] for host in hosts) for name in COUNTS},
        "disk_size_bytes": sum(disk["size_bytes"] for disk in disks),
        "disk_used_bytes": sum(disk["used_bytes"] for disk in disks),
    }
