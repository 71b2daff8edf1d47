"""The Helm values that install a planned cluster."""

from __future__ import annotations

from typing import Any, Final

from kvorum.tools.plan.estimate import GPU_HOSTS, OFFLOAD, Option, Site
from kvorum.tools.plan.on_hosts import members_for
from kvorum.tools.plan.workload import ZONES, Workload

_CHART_SHARDS_MAX: Final = 32


def helm_values(workload: Workload, site: Site, option: Option) -> dict[str, Any] | None:
    """Return the values; None for offload. Those of host nodes add to `values-host-nodes.yaml`."""
    if option.placement == OFFLOAD:
        return None
    values: dict[str, Any] = {"shards": option.shards}
    if option.shards > _CHART_SHARDS_MAX:
        values["maxShards"] = option.shards
    if option.placement != GPU_HOSTS:
        return values | {"node": _own_node(site, option)}
    members = members_for(workload, site, max(option.arena_bytes, option.disk_bytes))
    member = _pod(members.cpus, members.memory_bytes)
    member["persistence"] = {"size": quantity(members.volume_bytes)}
    member["settings"] = {
        "memory": quantity(members.arena_bytes),
        "pinned_max": quantity(members.pinned_bytes),
        "directory_max": quantity(members.directory_bytes),
        "auto_host_lease_s": "1h",
    }
    host = _pod(site.host_pods.cpus, option.pod_memory_bytes)
    if disk_bytes := option.disk_bytes // site.hosts:
        host["drives"] = {"size": quantity(disk_bytes)}
        host["settings"] = _write_budget(site, disk_bytes)
    return values | {"node": member, "host": host}


def _own_node(site: Site, option: Option) -> dict[str, Any]:
    node = _pod(site.own_pods.cpus, option.pod_memory_bytes)
    if disk_bytes := option.disk_bytes // (option.shards * ZONES):
        node["coldTier"] = {"enabled": True, "size": quantity(disk_bytes)}
        node["settings"] = _write_budget(site, disk_bytes)
    if site.prices.cross_zone_price:
        node.setdefault("settings", {})["cross_zone_price"] = site.prices.cross_zone_price
    return node


def _pod(cpus: float, memory_bytes: int) -> dict[str, Any]:
    cpu = f"{round(cpus * 1000)}m" if cpus % 1 else int(cpus)
    return {"resources": {"requests": {"cpu": cpu}, "limits": {"memory": quantity(memory_bytes)}}}


def _write_budget(site: Site, disk_bytes: int) -> dict[str, str]:
    return {"cold_daily_max": quantity(max(round(disk_bytes * site.disks.writes_per_day), 1 << 20))}


def quantity(size_bytes: int) -> str:
    """Return a size as Kubernetes writes it, rounded down to whole MiB."""
    count, unit = size_bytes >> 20, "Mi"
    for larger in ("Gi", "Ti"):
        if count % 1_024 == 0:
            count, unit = count >> 10, larger
    return f"{count}{unit}"
