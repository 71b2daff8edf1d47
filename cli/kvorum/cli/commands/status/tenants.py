"""The tenants' quotas and use, in `kvorum status` and `kvorum quota list`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from kvorum.client import NodeStatus
from kvorum.core.status.host_status import with_host_usage
from kvorum.tools.text import Table, format_size


def namespace_totals(nodes: Iterable[NodeStatus]) -> dict[str, dict[str, int]]:
    """Return each namespace's use on all members and hosts together, by name."""
    sums = defaultdict[str, Counter[str]](Counter)
    of_hosts = defaultdict[str, list[Mapping[str, int]]](list)
    for node in nodes:
        for use in node.namespaces:
            of_hosts[use.name].append(use.hosts)
            sums[use.name].update(
                blocks=use.blocks,
                used_bytes=use.used_bytes,
                disk_bytes=use.disk_bytes,
                lookup_hits=use.lookup_hits,
                lookup_misses=use.lookup_misses,
                cross_zone_bytes=use.cross_zone_bytes,
            )
    return {name: with_host_usage(use, of_hosts[name]) for name, use in sums.items()}


def tenant_reports(nodes: Sequence[NodeStatus], quotas: Mapping[str, int]) -> list[dict[str, Any]]:
    """Return the quota and the use of every tenant. The statuses must be an operator's."""
    names = {name for node in nodes for name in node.tenant_quotas} | quotas.keys()
    sums = {name: Counter[str]() for name in names}
    for name, use in namespace_totals(nodes).items():
        tenant, is_qualified, _ = name.partition("/")
        if is_qualified:
            sums.setdefault(tenant, Counter()).update(use, namespaces=1)
    figures = ("namespaces", "blocks", "used_bytes", "disk_bytes")
    return [
        {"name": name, "quota_bytes": quotas.get(name, 0), **{one: use[one] for one in figures}}
        for name, use in sorted(sums.items())
    ]


def tenant_table(tenants: Iterable[Mapping[str, Any]]) -> Table:
    """Return the table of `tenant_reports`."""
    columns = ("tenant", "quota per node", "namespaces", "blocks", "in memory", "on drives")
    rows: list[tuple[str, ...]] = [
        (
            tenant["name"],
            format_size(tenant["quota_bytes"]) if tenant["quota_bytes"] else "none",
            str(tenant["namespaces"]),
            str(tenant["blocks"]),
            format_size(tenant["used_bytes"]),
            format_size(tenant["disk_bytes"]),
        )
        for tenant in tenants
    ]
    return Table("Tenants, on all nodes together", columns, rows, ("tenant",))
