"""The members' states and the groups' leaders, as `kvorum status` and the status page show them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from kvorum.core.status.conditions import active_conditions
from kvorum.core.status.disk_status import drive_faults


class MemberReport(NamedTuple):
    """A member's status counters. `state` is "up", "draining", or "down" without a response."""

    name: str
    shard: int
    state: str
    counters: Mapping[str, int]


class Fault(NamedTuple):
    """A member's most specific problem: its state on the status page, and the descriptions."""

    state: str
    problems: list[str]


def member_faults(members: Collection[MemberReport]) -> dict[str, Fault]:
    """Return the fault of each member that has one, by name."""
    # A member that is away explains why replication to it has stopped.
    incomplete = {member.shard for member in members if member.state != "up"}
    return {
        member.name: fault
        for member in members
        if (fault := _fault(member, has_all_peers=member.shard not in incomplete))
    }


def _fault(member: MemberReport, *, has_all_peers: bool) -> Fault | None:
    name, counters = member.name, member.counters
    if member.state != "up":
        return Fault(member.state, [f"node {name} is {member.state}"])
    drives = drive_faults(counters)
    problems = [f"node {name}: {text}" for text in drives + active_conditions(counters)]
    if counters.get("strong_disk_failed"):
        problems = [f"the payload disk of {name} failed"]
    if counters.get("strong_disk_failed") or counters.get("cold_failed_drives"):
        return Fault("drive failed", problems or [f"a drive of {name} failed"])
    if problems:
        return Fault("drive suspended" if drives else "at a limit", problems)
    if not counters.get("ready"):
        return Fault("not ready", [f"node {name} is not ready; `kvorum health` shows why"])
    if counters.get("replication_stopped_peers") and has_all_peers:
        problem = f"replication from {name} has stopped; check its log and clock"
        return Fault("not replicating", [problem])
    return None


def group_leader(replicas: Iterable[tuple[int, str]]) -> str | None:
    """Return the leader of the highest term, given each replica's term and leader (or "")."""
    return max(replicas)[1] or None
