"""`kvorum status`: the models, health, fill and replication lag, as JSON or tables."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import click

from kvorum.cli.commands.admin.edges import edge_reports, edge_table
from kvorum.cli.commands.status.audits import audit_headline, audit_reports, audit_tables
from kvorum.cli.commands.status.hosts import host_reports, host_tables, shown_hosts
from kvorum.cli.commands.status.models import (
    model_tables,
    models_of,
    saved_gpu_s_per_token,
    use_cells,
)
from kvorum.cli.commands.status.tenants import namespace_totals, tenant_reports, tenant_table
from kvorum.cli.options import status_options
from kvorum.cli.output import is_terminal, print_json
from kvorum.cli.parameters import GIB_PRICE, duration
from kvorum.client import NodeStatus, PeerLag, Topology
from kvorum.client.admin.edges import EdgeInfo
from kvorum.client.admin.hosts import HostInfo
from kvorum.core.config.zone_prices import GB, ZonePrices
from kvorum.core.errors import UnauthenticatedError
from kvorum.core.status.compression import compression_status
from kvorum.core.status.disk_status import disk_status, erasure_status
from kvorum.core.status.host_status import absent_hosts, host_totals
from kvorum.core.status.node_latency import NodeLatency, node_latencies
from kvorum.core.status.supply import Source, supply_status
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import ExitCode
from kvorum.tools.health import (
    Health,
    arena_problems,
    consensus_groups,
    idle_shards,
    problems,
    state_of,
    worst,
)
from kvorum.tools.text import Table, format_count, format_size, format_span, format_uptime
from kvorum.v1.model_status import BUFFER_HINT, buffer_warnings, limiting_resource, serving_problems
from kvorum.v1.zone_traffic import cross_zone_bytes, restored_bytes

if TYPE_CHECKING:
    from rich.console import RenderableType

_GIB: Final = 1 << 30
_NAMES_MAX: Final = 8

_STYLES: Final = {
    "up": "green",
    "ok": "green",
    "draining": "yellow",
    "degraded": "yellow",
    "not serving": "yellow",
    "leaving": "yellow",
    "drive fault": "yellow",
    "copies failing": "yellow",
    "paused": "yellow",
    "faulty reader": "bold red",
    "faulty writer": "bold red",
    "down": "bold red",
}
_LEFT: Final = frozenset(
    {"node", "zone", "address", "state", "namespace", "served as", "behind"}
    | {"group", "leader", "trouble"}
)
_DISPENSABLE: Final = (
    *("address", "arena", "memory", "shard", "up for", "blocks", "log", "term"),
    *("to other zones", "lookup hits"),
)
"""Columns to drop, in this order, on a narrow terminal."""
_OF_ZONES: Final = ("zone", "behind", "to other zones", "between zones", "transfer cost")

ReportSource: TypeAlias = "Callable[[], dict[str, Any]]"


def report(
    topology: Topology,
    nodes: Sequence[NodeStatus],
    gib_price: float | None = None,
    edges: Sequence[EdgeInfo] = (),
    hosts: Sequence[HostInfo] = (),
) -> dict[str, Any]:
    """Return the JSON report, with sizes in bytes and times in seconds.

    `gib_price` is the cost of one GiB of cross-zone traffic, in any currency.
    """
    ordered = sorted(nodes, key=lambda node: (node.info.zone, node.info.shard))
    shards = sorted({node.info.shard for node in nodes})
    idle = idle_shards(topology, nodes)
    latencies = node_latencies({node.info.name: node for node in nodes})
    of_hosts = host_reports(hosts)
    quotas = next((node.tenant_quotas for node in ordered if node.tenant_quotas), {})
    tenants = tenant_reports(nodes, quotas)
    total, host_total = _sums(nodes), host_totals(of_hosts)
    total["lookup_hits"] += host_total["local_hit_blocks"] + host_total["remote_hit_blocks"]
    total["lookup_misses"] += host_total["missed_blocks"]
    total["hit_ratio"] = ratio(total["lookup_hits"], total["lookup_misses"])
    counters = {node.info.name: node.counters for node in ordered}
    counters |= {host.name: host.counters for host in hosts if not host.problem}
    counters |= {edge.name: edge.status.counters for edge in edges}
    models = models_of(nodes)
    found = [*problems(ordered, idle), *arena_problems(counters)]
    found += [(Health.DEGRADED, text) for text in serving_problems(models, of_hosts)]
    supplied = supply_status([*(node.counters for node in nodes), host_total])
    saved_s = saved_gpu_s_per_token(models)
    measured_s = None if saved_s is None or supplied is None else saved_s * supplied["tokens"]
    return {
        "cluster": topology.cluster,
        "health": worst(found).value,
        "problems": [text for _, text in found],
        "warnings": [{"text": text, "hint": BUFFER_HINT} for text in buffer_warnings(models)],
        "models": models,
        "limiting_resource": limiting_resource(host_total),
        "supplied": supplied,
        "compression": compression_status(
            [
                *({**node.counters, "used_bytes": node.used_bytes} for node in nodes),
                *(host.counters for host in hosts if not host.problem),
            ]
        ),
        "epoch": topology.epoch,
        "protocol_level": max((node.protocol_level for node in nodes), default=0),
        "zones": [
            {"zone": zone, **_sums(node for node in nodes if node.info.zone == zone)}
            for zone in topology.zones
        ],
        "shards": [
            {
                "shard": shard,
                "slots": topology.slots_by_shard.get(shard, 0),
                "hot_slots": max(
                    node.counters.get("spread_slots", 0)
                    for node in nodes
                    if node.info.shard == shard
                ),
                **_sums(node for node in nodes if node.info.shard == shard),
            }
            for shard in shards
        ],
        "nodes": [_node(node, latencies.get(node.info.name)) for node in ordered],
        "offloaded": topology.offloaded,
        "edges": edge_reports(edges),
        "groups": consensus_groups(ordered),
        "tenants": tenants,
        "namespaces": _namespaces(nodes, tenants, gib_price),
        "audits": audit_reports(nodes),
        "hosts": of_hosts,
        "absent_hosts": absent_hosts(name for node in nodes for name in node.counters),
        "host_total": host_total,
        "total": total,
        "cost": _cost(
            [*nodes, *(edge.status for edge in edges)], host_total, gib_price, measured_s
        ),
    }


def cluster_prices(nodes: Iterable[NodeStatus]) -> ZonePrices | None:
    """Return the prices of the first node that reports any."""
    return next((node.prices for node in nodes if node.prices is not None), None)


def _cost(
    nodes: Sequence[NodeStatus],
    host_total: dict[str, int],
    gib_price: float | None,
    saved_gpu_s: float | None,
) -> dict[str, Any] | None:
    """Compare the GPU time saved with the traffic between zones, since the nodes started.

    If no engine has measured that time, only a rate that an operator has set can give it.
    """
    if (prices := cluster_prices(nodes)) is None:
        return None
    crossed = host_total["cross_zone_bytes"] + sum(
        cross_zone_bytes(node.counters) for node in nodes
    )
    restored = host_total["restored_bytes"] + sum(restored_bytes(node.counters) for node in nodes)
    byte_price = prices.cross_zone_price / GB if gib_price is None else gib_price / _GIB
    has_own_rate = prices.prefill_bytes_per_s != ZonePrices().prefill_bytes_per_s
    if saved_gpu_s is None and (has_own_rate or not restored):
        saved_gpu_s = restored / prices.prefill_bytes_per_s
    return {
        "restored_bytes": restored,
        "saved_gpu_s": saved_gpu_s,
        "saved": None if saved_gpu_s is None else saved_gpu_s / 3_600 * prices.gpu_price,
        "cross_zone_bytes": crossed,
        "cross_zone_cost": crossed * byte_price if byte_price else None,
    }


def ratio(part: int, rest: int) -> float | None:
    """Return `part / (part + rest)`, or None if both are 0."""
    return part / (part + rest) if part + rest else None


def _sums(nodes: Iterable[NodeStatus]) -> dict[str, Any]:
    members = list(nodes)
    hits = sum(node.lookup_hits for node in members)
    misses = sum(node.lookup_misses for node in members)
    used = sum(node.used_bytes for node in members)
    arena = sum(node.arena_bytes for node in members)
    return {
        "nodes": len(members),
        "nodes_up": sum(state_of(node) == "up" for node in members),
        "blocks": sum(node.blocks for node in members),
        "used_bytes": used,
        "arena_bytes": arena,
        "fill": used / arena if arena else None,
        "lookup_hits": hits,
        "lookup_misses": misses,
        "hit_ratio": ratio(hits, misses),
    }


def _node(node: NodeStatus, latency: NodeLatency | None) -> dict[str, Any]:
    return {
        "name": node.info.name,
        "zone": node.info.zone,
        "shard": node.info.shard,
        "address": node.info.address,
        "state": state_of(node),
        "error": None if node.error is None else str(node.error),
        "incarnation": node.info.incarnation,
        "version": node.version,
        "protocol_level_max": node.protocol_level_max if node.reachable else None,
        "uptime_s": node.uptime_s,
        "http_url": node.http_url or None,
        "latency_s": latency and latency.latency_s,
        "round_trip_s": latency and latency.round_trip_s,
        "loop_delay_s": node.loop_delay_s or None,
        "slow": latency is not None and latency.is_slow,
        "resident_bytes": node.resident_bytes,
        "pinned_bytes": node.pinned_bytes,
        "staged_bytes": node.staged_bytes,
        **{name: value for name, value in _sums([node]).items() if "nodes" not in name},
        "disk": disk_status(node.counters),
        "unerased": "unknown: no response" if node.error else erasure_status(node.counters),
        "misses": dict(node.misses),
        "counters": dict(node.counters),
        "hot_slots": {str(slot): reads for slot, reads in sorted(node.hot_slots.items())},
        "replication": [_peer(peer) for peer in node.peers],
    }


def _peer(peer: PeerLag) -> dict[str, Any]:
    return {
        "node": peer.node,
        "zone": peer.zone,
        "connected": peer.connected,
        "lag_entries": peer.lag_entries,
        "lag_bytes": peer.lag_bytes,
        "lag_s": peer.lag_s,
        "overflowed_entries": peer.overflowed_entries,
        "payload_bytes": peer.payload_bytes,
        "wire_bytes": peer.wire_bytes,
    }


def _namespaces(
    nodes: Iterable[NodeStatus], tenants: Sequence[Mapping[str, Any]], gib_price: float | None
) -> list[dict[str, Any]]:
    # An operator gets TENANT/NAME, which says nothing while there is only one tenant.
    prefix = f"{tenants[0]['name']}/" if len(tenants) == 1 else ""
    totals = {name.removeprefix(prefix): use for name, use in namespace_totals(nodes).items()}
    return [
        {
            "name": name,
            **use,
            "hit_ratio": ratio(use["lookup_hits"], use["lookup_misses"]),
            "cross_zone_cost": None
            if gib_price is None
            else use["cross_zone_bytes"] / _GIB * gib_price,
        }
        for name, use in sorted(totals.items())
    ]


def headline(report: dict[str, Any]) -> str:
    """Return the summary line, without the health."""
    total, hosts = report["total"], report["host_total"]
    serving = f"{hosts['serving']} of {hosts['hosts']} hosts serving, " if hosts["hosts"] else ""
    slow = ", ".join(node["name"] for node in report["nodes"] if node["slow"])
    members = (
        f", epoch {report['epoch']}: {total['nodes_up']} of {total['nodes']} nodes up in "
        f"{format_count(len(report['zones']), 'zone')} and "
        f"{format_count(len(report['shards']), 'shard')},"
    )
    if total["nodes"] == 1:
        members = f": member {report['nodes'][0]['state']},"
    return (
        f"cluster {report['cluster']}{members} {serving}"
        + _supply_headline(report)
        + (f", slow: {slow}" if slow else "")
        + audit_headline(report["audits"])
        + _level_headline(report)
    )


def _level_headline(report: dict[str, Any]) -> str:
    level = report["protocol_level"]
    highest = max((node["protocol_level_max"] or 0 for node in report["nodes"]), default=0)
    return f", protocol level {level} of {highest}" if level < highest else ""


def _supply_headline(report: dict[str, Any]) -> str:
    if recent := [model["last_hour"] for model in report["models"] if model["last_hour"]]:
        tokens = sum(account["supplied_tokens"] for account in recent)
        share = tokens / sum(account["prompt_tokens"] for account in recent)
        return f"supplied {_percent(share)} of the last hour's prompt tokens"
    supplied = report["supplied"]
    if supplied is None:
        return f"lookup hit ratio {_percent(report['total']['hit_ratio'])}"
    if supplied["share"] is None:
        return f"supplied {supplied['tokens']:,} tokens"
    return f"supplied {_percent(supplied['share'])} of prompt tokens"


def _supply_table(report: dict[str, Any]) -> Table:
    heads = ("tokens supplied", "from memory", "from disk", "from another host")
    rows: list[tuple[str, ...]] = []
    if supplied := report["supplied"]:
        names = ("tokens", *(f"{source}_tokens" for source in Source), "prompt_tokens")
        counts = (f"{supplied[name]:,}" for name in names)
        rows.append((*counts, _percent(report["total"]["hit_ratio"])))
    title = "Supplied to all engines, since each node started"
    table = Table(title, (*heads, "prompt tokens", "lookup hit ratio"), rows)
    if _is_single_host(report) and not (supplied and supplied["remote_tokens"]):
        return table.without("from another host")
    return table


def _warning_table(report: dict[str, Any]) -> Table:
    """List the warnings, and then each of their hints once."""
    lines = [warning["text"] for warning in report["warnings"]]
    lines += dict.fromkeys(f"hint: {warning['hint']}" for warning in report["warnings"])
    return Table("Warnings", ("warning",), [(line,) for line in lines], ("warning",))


def _version_table(report: dict[str, Any]) -> Table:
    """List the versions while they differ, as during an upgrade."""
    names: dict[str, list[str]] = {}
    for node in (*report["nodes"], *report["hosts"]):
        if node["version"]:
            names.setdefault(node["version"], []).append(node["name"])
    rows: list[tuple[str, ...]] = []
    for version, some in sorted(names.items()):
        more = f" and {len(some) - _NAMES_MAX} more" if len(some) > _NAMES_MAX else ""
        rows.append((version, ", ".join(some[:_NAMES_MAX]) + more))
    heads = ("version", "nodes")
    return Table("Versions", heads, rows if len(rows) > 1 else [], heads)


def _compression_table(report: dict[str, Any]) -> Table:
    found = report["compression"] or {}
    rows: list[tuple[str, ...]] = [
        (name, format_size(tier["used_bytes"]), format_size(tier["saved_bytes"]), f"{ratio:.2f}")
        for name in ("memory", "disk")
        if (tier := found.get(name)) and (ratio := tier["ratio"])
    ]
    title = f"Compression on {format_count(found.get('nodes', 0), 'node')}"
    return Table(title, ("compressed in", "used", "saved", "ratio"), rows, ("compressed in",))


def tables(report: dict[str, Any]) -> list[Table]:
    """Return the non-empty tables of a report."""
    nodes = Table(
        "Members",
        (
            *("node", "zone", "shard", "address", "state", "up for", "fill", "arena", "blocks"),
            *("lookup hits", "memory", "latency", "behind"),
        ),
        [_node_row(node) for node in report["nodes"]],
        _LEFT,
    )
    disks = Table(
        "Members' disks",
        ("node", "disk", "drives", "size", "fill", "blocks", "unwritten", "read", "written"),
        [_disk_row(node["name"], node["disk"]) for node in report["nodes"] if node.get("disk")],
        ("node", "disk"),
    )
    zones = Table(
        "Members by zone",
        ("zone", "members up", "blocks", "used", "lookup hits"),
        [(zone["zone"], *_sum_cells(zone)) for zone in report["zones"]],
        _LEFT,
    )
    shards = Table(
        "Members by shard",
        ("shard", "slots", "hot", "members up", "blocks", "used", "lookup hits"),
        [
            (str(item["shard"]), str(item["slots"]), str(item["hot_slots"]), *_sum_cells(item))
            for item in report["shards"]
        ],
    )
    groups = Table(
        "Consensus groups",
        ("group", "leader", "term", "replicas", "committed", "applied behind", "log", "trouble"),
        [_group_row(group) for group in report["groups"]],
        _LEFT,
    )
    namespaces = Table(
        "Namespaces",
        (
            *("namespace", "served as", "engines", "last use", "blocks", "in memory", "on drives"),
            *("lookup hits", "to other zones"),
        ),
        [_namespace_row(use, report["models"]) for use in report["namespaces"]],
        _LEFT,
    )
    problems = Table("Problems", ("trouble",), [(text,) for text in report["problems"]], _LEFT)
    edges = edge_table(report["edges"], report["offloaded"])
    cost = Table(
        "Cost",
        (
            "restored since each node started",
            "GPU time saved",
            "worth",
            "between zones",
            "transfer cost",
        ),
        [_cost_row(report["cost"])] if report["cost"] else [],
    )
    # The models' figures outlast a restart, so the nodes' own would seem to contradict them.
    has_accounts = any(model["total"] for model in report["models"])
    has_prefetched = report["supplied"] and report["supplied"]["prefetched_tokens"]
    found = (
        problems,
        _warning_table(report),
        _version_table(report),
        *model_tables(report["models"], report["limiting_resource"]),
        *([_supply_table(report)] if has_prefetched or not has_accounts else []),
        _compression_table(report),
        *audit_tables(report["audits"]),
        *host_tables(report["hosts"], report["absent_hosts"]),
        nodes,
        disks,
        *_disk_notes([*report["nodes"], *shown_hosts(report["hosts"])]),
        edges,
        *([zones] if len(zones.rows) > 1 else []),
        *([shards] if len(nodes.rows) > 1 else []),
        *([groups] if len(nodes.rows) > 1 or report["problems"] else []),
        tenant_table(report["tenants"] if len(report["tenants"]) > 1 else ()),
        namespaces,
        *([] if has_accounts and _is_single_host(report) else [cost]),
    )
    return [_applicable(table, report) for table in found if table.rows]


def _is_single_host(report: dict[str, Any]) -> bool:
    return report["total"]["nodes"] == 1 and len(report["hosts"]) <= 1 and not report["edges"]


def _applicable(table: Table, report: dict[str, Any]) -> Table:
    """Leave out the columns of zones and of shards where nothing has crossed a zone."""
    has_crossed = report["cost"] and report["cost"]["cross_zone_bytes"]
    if report["total"]["nodes"] > 1 or report["edges"] or has_crossed:
        return table
    for column in (*_OF_ZONES, "shard"):
        if column in table.columns:
            table = table.without(column)
    return table


def _disk_notes(nodes: list[dict[str, Any]]) -> tuple[Table, Table]:
    conditions: list[tuple[str, ...]] = [
        (node["name"], one["directory"], one["text"])
        for node in nodes
        if node.get("disk")
        for one in node["disk"]["conditions"]
    ]
    unerased: list[tuple[str, ...]] = [
        (node["unerased"], node["name"]) for node in nodes if node.get("unerased")
    ]
    heads = ("node", "directory", "condition")
    return (
        Table("Drives", heads, conditions, heads),
        Table("Erasure", ("not erased yet", "node"), unerased, ("not erased yet", "node")),
    )


def _disk_row(name: str, disk: dict[str, Any]) -> tuple[str, ...]:
    return (
        name,
        disk["state"],
        str(disk["drives"]),
        format_size(disk["size_bytes"]),
        _percent(disk["used_bytes"] / disk["size_bytes"] if disk["size_bytes"] else None),
        str(disk["blocks"]),
        str(disk["unwritten_blocks"]),
        format_size(disk["read_bytes"]),
        format_size(disk["written_bytes"]),
    )


def _cost_row(cost: dict[str, Any]) -> tuple[str, ...]:
    transfer = cost["cross_zone_cost"]
    return (
        format_size(cost["restored_bytes"]),
        "unknown" if cost["saved_gpu_s"] is None else format_span(cost["saved_gpu_s"]),
        "unknown" if cost["saved"] is None else f"{cost['saved']:,.2f}",
        format_size(cost["cross_zone_bytes"]),
        "no price" if transfer is None else f"{transfer:,.2f}",
    )


def _sum_cells(sums: dict[str, Any]) -> tuple[str, ...]:
    return (
        f"{sums['nodes_up']}/{sums['nodes']}",
        str(sums["blocks"]),
        format_size(sums["used_bytes"]),
        _percent(sums["hit_ratio"]),
    )


def _group_row(group: dict[str, Any]) -> tuple[str, ...]:
    replicas = group["replicas"]
    voters = sum(replica["is_voter"] for replica in replicas)
    trouble = [f"{each['node']}: {each['halted']}" for each in replicas if each["halted"]]
    trouble += [
        f"{each['node']} refuses {other}: {why}"
        for each in replicas
        for other, why in each["refused"].items()
    ]
    return (
        group["group"],
        group["leader"] or "none",
        str(group["term"]),
        str(voters) if voters == len(replicas) else f"{voters} of {len(replicas)} vote",
        str(group["commit_index"]),
        str(group["commit_index"] - min(each["applied_index"] for each in replicas)),
        format_size(max(each["log_bytes"] for each in replicas)),
        "; ".join(trouble) or "none",
    )


def _namespace_row(use: dict[str, Any], models: Sequence[dict[str, Any]]) -> tuple[str, ...]:
    cost = use["cross_zone_cost"]
    own = (x for x in models if use["name"] in (x["namespace"], f"{x['tenant']}/{x['namespace']}"))
    return (
        use["name"],
        *use_cells(next(own, None)),
        str(use["blocks"]) + (f" ({use['host_blocks']} on hosts)" if use["host_blocks"] else ""),
        format_size(use["used_bytes"]),
        format_size(use["disk_bytes"]),
        _percent(use["hit_ratio"]),
        format_size(use["cross_zone_bytes"]) + ("" if cost is None else f", cost {cost:,.2f}"),
    )


def _node_row(node: dict[str, Any]) -> tuple[str, ...]:
    head = (node["name"], node["zone"], str(node["shard"]), node["address"], node["state"])
    if node["state"] == "down":
        return (*head, *["-"] * 6, _latency(node) if node["slow"] else "-", "-")
    return (
        *head,
        format_uptime(node["uptime_s"]),
        _percent(node["fill"]),
        format_size(node["arena_bytes"]),
        str(node["blocks"]),
        _percent(node["hit_ratio"]),
        format_size(node["resident_bytes"]),
        _latency(node),
        _behind(node["replication"]),
    )


def _behind(peers: Sequence[dict[str, Any]]) -> str:
    """Format the replication lag of this node's peers."""
    if not peers:
        return "no peers"
    cut = sorted(peer["zone"] for peer in peers if not peer["connected"])
    parts = [f"zone {', '.join(cut)} cut off"] if cut else []
    if any(peer["lag_entries"] for peer in peers):
        size = sum(peer["lag_bytes"] for peer in peers)
        longest = max(peer["lag_s"] for peer in peers)
        parts.append(f"{longest:.1f} s, {format_size(size)}")
    return "; ".join(parts) or "0 s"


def _percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.1%}"


def _latency(node: dict[str, Any]) -> str:
    if node["latency_s"] is None:
        return "-"
    return f"{1000 * node['latency_s']:.1f} ms" + (" slow" if node["slow"] else "")


def plain(report: dict[str, Any]) -> str:
    """Return the report as plain text."""
    head = f"{headline(report)}, health {report['health']}"
    return "\n\n".join([head, *(table.plain() for table in tables(report))])


def rich_view(report: dict[str, Any], width: int) -> RenderableType:
    """Return the report as rich renders it on a terminal of `width` characters."""
    from rich.console import Group  # noqa: PLC0415  # only a terminal needs rich
    from rich.text import Text  # noqa: PLC0415  # likewise

    health = report["health"]
    title = Text(f"{headline(report)}, health ")
    title.append(health, style=_STYLES[health])
    fitted = (table.fitted(width, _DISPENSABLE) for table in tables(report))
    return Group(title, *(table.rich(_STYLES) for table in fitted))


@click.command("status")
@click.option("--watch", is_flag=True, help="Refresh until Ctrl-C.")
@click.option(
    "--interval",
    "interval_s",
    type=duration(0.1, 3_600),
    default=2.0,
    show_default=True,
    help="With --watch: seconds between refreshes.",
)
@click.option(
    "--check", is_flag=True, help="Exit with 1 unless the health is ok, and so engines are served."
)
@click.option(
    "--gib-price",
    type=GIB_PRICE,
    envvar="KVORUM_GIB_PRICE",
    show_envvar=True,
    metavar="PRICE",
    help="Price of one GiB of cross-zone traffic, to use instead of the cluster's.",
)
@status_options
def command(
    *,
    watch: bool,
    interval_s: float,
    check: bool,
    gib_price: float | None,
    connection: ConnectionOptions,
    as_json: bool,
) -> int:
    """Show what the cache does for each model, and its health, hosts, members and namespaces.

    With the admin token, it shows all tenants.
    """
    with connection.observer() as client:

        def fetch_report() -> dict[str, Any]:
            topology, nodes = client.topology(), client.status()
            check_admitted(nodes)
            edges = run_admin(connection, lambda a: a.edges.list()) if topology.edges else []
            return report(topology, nodes, gib_price, edges, _hosts(connection, nodes))

        if watch:
            _watch(fetch_report, interval_s, as_json)
            return ExitCode.OK
        value = fetch_report()
        if as_json:
            print_json(value)
        elif is_terminal():
            from rich.console import Console  # noqa: PLC0415  # only a terminal needs rich

            console = Console()
            console.print(rich_view(value, console.width))
        else:
            print(plain(value))
        healthy = value["health"] == Health.OK
        return ExitCode.FAILURE if check and not healthy else ExitCode.OK


def _hosts(connection: ConnectionOptions, nodes: Sequence[NodeStatus]) -> list[HostInfo]:
    """Return the host nodes, if a member of the first shard, which lists them, has had any."""
    if any(node.info.shard == 0 and "hosts_serving" in node.counters for node in nodes):
        return run_admin(connection, lambda admin: admin.hosts())
    return []


def check_admitted(nodes: Sequence[NodeStatus]) -> None:
    """Raise `UnauthenticatedError` if the nodes look down only because they reject the caller."""
    if any(node.reachable for node in nodes):
        return
    for node in nodes:
        if isinstance(node.error, UnauthenticatedError):
            raise node.error


def _watch(fetch_report: ReportSource, interval_s: float, as_json: bool) -> None:
    """Refresh the report until Ctrl-C."""
    try:
        if as_json or not is_terminal():
            _repeat(
                fetch_report,
                interval_s,
                print_json if as_json else lambda value: print(plain(value)),
            )
            return
        from rich.live import Live  # noqa: PLC0415  # only a terminal needs rich

        with Live(auto_refresh=False, screen=True) as live:

            def show(value: dict[str, Any]) -> None:
                live.update(rich_view(value, live.console.width), refresh=True)

            _repeat(fetch_report, interval_s, show)
    except KeyboardInterrupt:
        return


def _repeat(
    fetch_report: ReportSource, interval_s: float, show: Callable[[dict[str, Any]], None]
) -> None:
    while True:
        show(fetch_report())
        time.sleep(interval_s)
