"""The reports of the host nodes, and what larger hosts would gain."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from kvorum.autoscaler.signals.working_set import SAMPLES_TOLERATED, ReuseHistogram
from kvorum.core.status.reuse import HOST_GROWTH_MAX
from kvorum.v1.load_pb2 import GetLoadResponse

_FACTORS: Final = (2, HOST_GROWTH_MAX)
_FIRST_DISK_ARENAS: Final = 2
"""The cold tier that is multiplied for a host without drives."""


class HostGrowth(NamedTuple):
    """The effect of multiplying one resource of every host.

    Attributes:
        resource: "memory" or "disk".
        factor: the multiple.
        bytes_per_host: the mean size afterwards.
        hit_gain: share of the hosts' looked-up tokens that would newly hit on their own host.
        from_disk: share of them that would hit in memory instead of on a drive.
    """

    resource: str
    factor: int
    bytes_per_host: int
    hit_gain: float
    from_disk: float


def host_reports(members: Iterable[GetLoadResponse]) -> dict[str, GetLoadResponse]:
    """Return the latest report of each host by name. Several members pass on one."""
    reports = [host for member in members for host in member.hosts]
    reports.sort(key=lambda one: (one.answerer.incarnation, one.uptime_s))
    return {one.answerer.node: one for one in reports}


def host_growth(reports: Collection[GetLoadResponse]) -> tuple[HostGrowth, ...]:
    """Return the effects of more memory and of more disk; none after too few lookups."""
    hosts = [(report, ReuseHistogram([report.reuse])) for report in reports]
    tokens = sum(reuse.tokens for _, reuse in hosts)
    if tokens < 1 or sum(reuse.samples for _, reuse in hosts) <= SAMPLES_TOLERATED:
        return ()

    def grown(resource: str, factor: int) -> HostGrowth:
        total_bytes, gained, from_disk = 0, 0.0, 0.0
        for host, reuse in hosts:
            kept_bytes = max(host.arena_bytes, host.cold_bytes)  # the drives copy the arena
            if resource == "memory":
                size_bytes = factor * host.arena_bytes
                from_disk += reuse.tokens_between(host.arena_bytes, min(size_bytes, kept_bytes))
            else:
                size_bytes = factor * (host.cold_bytes or _FIRST_DISK_ARENAS * host.arena_bytes)
            total_bytes += size_bytes
            gained += reuse.tokens_between(kept_bytes, size_bytes)
        shares = min(gained / tokens, 1.0), min(from_disk / tokens, 1.0)
        return HostGrowth(resource, factor, total_bytes // len(hosts), *shares)

    return tuple(grown(resource, factor) for resource in ("memory", "disk") for factor in _FACTORS)


def growth_signals(growth: Iterable[HostGrowth]) -> dict[str, float | None]:
    """Return the signals for twice the memory and twice the disk."""
    return {f"host_{one.resource}_gain": one.hit_gain for one in growth if one.factor == 2}
