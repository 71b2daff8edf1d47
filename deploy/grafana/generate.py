"""Builds the Grafana dashboards. Run `make docs` after a change; the JSON is committed."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from grafana_foundation_sdk.builders import common, dashboard, heatmap, prometheus, stat, timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import common as common_model
from grafana_foundation_sdk.models import dashboard as model
from grafana_foundation_sdk.models import heatmap as heatmap_model
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

from kvorum.client.monitoring.metrics import PROMPT_TOKENS

FOLDER: Final = Path(__file__).parent
SOURCE: Final = model.DataSourceRef(type_val="prometheus", uid="${datasource}")

GPU_MEMORY_MAX: Final = 0.85
CACHED_SHARE_MIN: Final = 0.7
P99_S_MAX: Final = 2.0
SUCCESS_MIN: Final = 0.99
EXPIRY_S_MIN: Final = 14 * 86_400
AUTOSCALER_STALE_S: Final = 300

NODES: Final = 'cluster=~"$cluster"'
CLIENTS: Final = 'job=~"$job"'
MEMBERS: Final = 'member!=""'
ALL_HOSTS: Final = 'member=""'
"""With `MEMBERS`, it separates the series of the metrics that both kinds of node export."""
HOSTS: Final = f'{ALL_HOSTS}, host=~"$host"'
MODEL: Final = "cluster, tenant, cache_namespace, model"
SUPPLIED: Final = 'entry=~"memory|disk|remote"'
HOSTS_SHOWN: Final = 10
HOST_PREFIXED: Final = (
    *("ready", "resident_memory_bytes", "evicted_blocks_total"),
    *("arena_used_bytes", "arena_size_bytes"),
)
"""Metrics of members that host nodes export under `kvorum_host_`."""

NO_AUTOSCALER: Final = "No autoscaler is running"
NO_EDGES: Final = "No edge node serves requests"
NO_REPLICATION: Final = "Nothing is replicated between zones"

Panel = timeseries.Panel | stat.Panel | heatmap.Panel
Steps = Sequence[tuple[float | None, str]]


def series(name: str, extra: str = "") -> str:
    """Return the selector of a Kvorum metric, limited by the dashboard's variable."""
    scope = CLIENTS if name.startswith("client_") else NODES
    if name in HOST_PREFIXED and extra.startswith(ALL_HOSTS):
        name = f"host_{name}"
    return f"kvorum_{name}{{{scope}{', ' if extra else ''}{extra}}}"


def total(name: str, by: str = "", extra: str = "") -> str:
    """Return the sum of a gauge."""
    return f"sum by ({by}) ({series(name, extra)})"


def rate(name: str, by: str = "", extra: str = "") -> str:
    """Return the sum of a counter's rates."""
    return f"sum by ({by}) (rate({series(name, extra)}[$__rate_interval]))"


def quantile(share: float, name: str, by: str = "", extra: str = "") -> str:
    """Return a quantile of a histogram."""
    return f"histogram_quantile({share}, {rate(f'{name}_bucket', f'le, {by}'.strip(', '), extra)})"


def or_zero(expression: str) -> str:
    """Return 0 in place of an empty result, unless no member is scraped."""
    return f"({expression} or 0 * {total('node_info')})"


def per_node(expression: Callable[[str, str], str], label: str = "") -> dict[str, str]:
    """Return the queries of the members and of the highest hosts, by legend.

    `expression` takes the labels to group by, and the filter of one kind of node.
    """
    by, legend = (f", {label}", f" {{{{{label}}}}}") if label else ("", "")
    return {
        "{{host}}" + legend: f"topk({HOSTS_SHOWN}, {expression(f'host{by}', ALL_HOSTS)})",
        "{{member}}" + legend: expression(f"member{by}", MEMBERS),
    }


def arena_fill(by: str, extra: str) -> str:
    """Return the used share of some nodes' arenas."""
    return f"{total('arena_used_bytes', by, extra)} / {total('arena_size_bytes', by, extra)}"


def at_most(limit: float) -> Steps:
    """Return thresholds that are red from `limit` on."""
    return (None, "green"), (limit, "red")


def at_least(target: float) -> Steps:
    """Return thresholds that are red below `target`."""
    return (None, "red"), (target, "green")


def thresholds(steps: Steps) -> dashboard.ThresholdsConfig:
    """Return the builder of some thresholds."""
    built = [model.Threshold(value=value, color=color) for value, color in steps]
    return dashboard.ThresholdsConfig().mode(model.ThresholdsMode.ABSOLUTE).steps(built)


def query(index: int, legend: str, expression: str) -> prometheus.Dataquery:
    """Return a panel's query."""
    return (
        prometheus.Dataquery().ref_id(chr(ord("A") + index)).expr(expression).legend_format(legend)
    )


def graph(
    title: str, unit: str, queries: Mapping[str, str], line: Steps = (), note: str = ""
) -> timeseries.Panel:
    """Return a graph of `queries`, which are keyed by legend, with a dashed threshold `line`."""
    panel = timeseries.Panel().title(title).datasource(SOURCE).unit(unit).min(0).span(8).height(8)
    panel.fill_opacity(8).targets([query(at, *item) for at, item in enumerate(queries.items())])
    panel.legend(common.VizLegendOptions().show_legend(True))
    if note:
        panel.description(note)
    if line:
        dashed = common_model.GraphThresholdsStyleMode.DASHED
        panel.thresholds(thresholds(line))
        panel.thresholds_style(common.GraphThresholdsStyleConfig().mode(dashed))
        # Grafana draws no threshold outside the axis.
        panel.axis_soft_max(1 if unit == "percentunit" else 1.1 * (line[-1][0] or 0))
    return panel


def number(title: str, unit: str, expression: str, steps: Steps = ((None, "blue"),)) -> stat.Panel:
    """Return a panel with the current value. A range query would show the last one, however old."""
    panel = stat.Panel().title(title).datasource(SOURCE).unit(unit).span(6).height(4)
    panel.reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
    return panel.thresholds(thresholds(steps)).with_target(query(0, title, expression).instant())


def numbers(
    title: str, unit: str, of_hosts: str, of_members: str, steps: Steps = ((None, "blue"),)
) -> stat.Panel:
    """Return a panel with a value for each kind of node. A sum would hide that hosts are full."""
    targets = [query(0, "hosts", of_hosts).instant(), query(1, "members", of_members).instant()]
    panel = number(title, unit, of_hosts, steps).targets([*targets])
    return panel.text_mode(common_model.BigValueTextMode.VALUE_AND_NAME)


def heat(title: str, rows: Sequence[prometheus.Dataquery], axis: str, cell: str) -> heatmap.Panel:
    """Return a heat map whose rows are the series of some queries; `axis` and `cell` are units."""
    colors = heatmap.HeatmapColorOptions().mode(heatmap_model.HeatmapColorMode.SCHEME)
    return (
        heatmap.Panel()
        .title(title)
        .datasource(SOURCE)
        .span(12)
        .height(10)
        .calculate(False)
        .color(colors.scheme("YlOrRd").fill("dark-orange").steps(64).exponent(0.5).reverse(True))
        .y_axis(heatmap.YAxisConfig().unit(axis))
        .cell_values(heatmap.CellValues().unit(cell))
        .show_legend()
        .targets(list(rows))
    )


def variable(name: str, label: str, metric: str) -> dashboard.QueryVariable:
    """Return a variable with the values that the label `name` has in `metric`."""
    return (
        dashboard.QueryVariable(name)
        .label(label)
        .datasource(SOURCE)
        .query(f"label_values({metric}, {name})")
        .refresh(model.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .current(model.VariableOption(text="All", value="$__all"))
        .multi(True)
        .include_all(True)
        .all_value(".*")
    )


def board(
    name: str, rows: Mapping[str, Sequence[Panel]], *variables: dashboard.QueryVariable
) -> dashboard.Dashboard:
    """Return a dashboard with one row of panels for each title."""
    built = dashboard.Dashboard(f"Kvorum {name}").uid(f"kvorum-{name}").tags(["kvorum"])
    built.refresh("30s").time("now-1h", "now").tooltip(model.DashboardCursorSync.CROSSHAIR)
    others = dashboard.DashboardLink("Kvorum").type(model.DashboardLinkType.DASHBOARDS)
    built.link(others.tags(["kvorum"]).keep_time(True).include_vars(True))
    source = dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus")
    for one in (source, *variables):
        built.with_variable(one)
    for title, panels in rows.items():
        built.with_row(dashboard.Row(title))
        for panel in panels:
            built.with_panel(panel)
    return built


def cluster_variable() -> dashboard.QueryVariable:
    """Return the variable that selects nodes."""
    return variable("cluster", "Cluster", "kvorum_node_info")


def job_variable() -> dashboard.QueryVariable:
    """Return the variable that selects clients."""
    return variable("job", "Client job", "kvorum_client_lookup_tokens_total")


def infrastructure() -> dashboard.Dashboard:
    """Return the dashboard of machines, replication and consensus."""
    gpu = "DCGM_FI_DEV_FB_USED / (DCGM_FI_DEV_FB_USED + DCGM_FI_DEV_FB_FREE)"
    down = series("members", 'state="down"')
    leaderless = f"max by (cluster, group) ({series('raft_has_leader')}) == bool 0"

    def disk_fill(by: str, extra: str) -> str:
        free = total("filesystem_free_bytes", by, extra)
        return f"1 - {free} / {total('filesystem_size_bytes', by, extra)}"

    ready = total("ready", extra=ALL_HOSTS), f"{total('ready')} or vector(0)"
    members_down = f"sum(min by (cluster, member_zone) ({down}))"
    crossed = rate("zone_traffic_bytes_total", "zone, caller_zone")
    rows: dict[str, Sequence[Panel]] = {
        "Health": [
            numbers("Nodes ready", "none", *ready, at_least(1)),
            number("Members down", "none", members_down, at_most(1)),
            number("Groups without a leader", "none", f"sum({leaderless})", at_most(1)),
            number("Members safe to stop", "none", total("safe_to_stop")),
        ],
        "Resources": [
            graph(
                "GPU memory",
                "percentunit",
                {"{{Hostname}} GPU {{gpu}}": gpu},
                at_most(GPU_MEMORY_MAX),
                "Of the inference workers, from NVIDIA's DCGM exporter. The line is at 85 %.",
            ).no_value("NVIDIA's DCGM exporter is not scraped"),
            graph(
                "CPU",
                "percentunit",
                per_node(partial(rate, "cpu_seconds_total"), "process"),
                note="Of one core, which is about all that a process can use.",
            ),
            graph("Memory", "bytes", per_node(partial(total, "resident_memory_bytes"))),
            graph("Disk used", "percentunit", per_node(disk_fill, "directory"), at_most(0.9)),
            graph(
                "Bulk network traffic",
                "Bps",
                per_node(partial(rate, "bulk_network_bytes_total"), "direction"),
            ),
            graph(
                "Event-loop delay of members, p90",
                "s",
                {"{{member}}": quantile(0.9, "event_loop_delay_seconds", "member")},
                note="A node that is paused, throttled or overloaded stands out here.",
            ),
        ],
        "Requests": [
            graph("Requests", "reqps", per_node(partial(rate, "request_duration_seconds_count"))),
            graph(
                "Refused requests and blocks",
                "ops",
                {"{{limit}}": rate("refused_requests_total", "limit")},
            ),
            graph(
                "Calls and block transfers in progress",
                "none",
                per_node(partial(total, "requests_in_progress")),
            ),
        ],
        "Replication and zones": [
            graph(
                "Replication lag",
                "s",
                {"{{member}} to {{peer_zone}}": series("replication_lag_seconds")},
            ).no_value(NO_REPLICATION),
            graph(
                "Under-replicated blocks",
                "none",
                {"{{tier}}": total("under_replicated_blocks", "tier")},
            ),
            graph("Cross-zone traffic", "Bps", {"{{zone}} and {{caller_zone}}": crossed}).no_value(
                "No node was called from another zone"
            ),
        ],
        "Consensus": [
            graph("Groups led", "none", {"{{member}}": total("raft_is_leader", "member")}),
            graph("Term", "none", {"{{group}}": f"max by (group) ({series('raft_term')})"}),
            graph(
                "Slots", "none", {"shard {{shard}}": f"max by (shard) ({series('shard_slots')})"}
            ),
        ],
        "Limits": [
            graph(
                "Nodes at a limit",
                "none",
                {"{{condition}}": total("condition", "condition")},
                note="Each condition refuses clients, or is about to.",
            ),
            graph("Strong-tier state", "bytes", {"{{member}}": series("strong_state_bytes")}),
            graph(
                "Time until a certificate expires",
                "s",
                {"{{kind}}": f"min by (kind) ({series('tls_expiry_timestamp_seconds')}) - time()"},
                at_least(EXPIRY_S_MIN),
            ).no_value("No node uses TLS"),
        ],
        **scaling(),
    }
    return board("infrastructure", rows, cluster_variable())


def scaling() -> dict[str, Sequence[Panel]]:
    """Return the rows of the autoscaler and the edge nodes."""
    # The nodes keep exporting the last step of an autoscaler that has stopped.
    runs = f"time() - {series('autoscaler_last_step_timestamp_seconds')} < {AUTOSCALER_STALE_S}"

    def decided(name: str) -> str:
        return f"max({series(f'autoscaler_{name}')} and on (cluster, member) ({runs}))"

    shards = f"count(max by (cluster, shard) ({series('shard_slots')}) > 0)"
    hits = rate("edge_hit_blocks_total", "edge")
    return {
        "Autoscaler": [
            graph(
                "Load level",
                "none",
                {"level": decided("level")},
                note="1 tunes the nodes, 2 adds shards, and 3 offloads reads to edge nodes.",
            )
            .no_value(NO_AUTOSCALER)
            .max(3)
            .decimals(0),
            graph("Shards", "none", {"desired": decided("desired_shards"), "with slots": shards}),
            graph("Offloaded slots", "percentunit", {"share": decided("offload_ratio")}).no_value(
                NO_AUTOSCALER
            ),
        ],
        "Edge nodes": [
            graph(
                "Edges",
                "none",
                {"desired": decided("desired_edges"), "ready": or_zero(total("edge_ready"))},
            ),
            graph(
                "Hit ratio of edges",
                "percentunit",
                {"{{edge}}": f"{hits} / ({hits} + {rate('edge_missed_blocks_total', 'edge')})"},
            ).no_value(NO_EDGES),
            graph(
                "Traffic of edges",
                "Bps",
                {
                    "to clients": or_zero(rate("edge_restored_bytes_total")),
                    "from the core": or_zero(rate("edge_filled_bytes_total")),
                },
            ),
        ],
    }


def model_tokens(by: str, extra: str = "", window: str = "$__rate_interval") -> str:
    """Return the prompt tokens per second. Each member of shard 0 exports the same series."""
    rates = f"rate({series('model_prompt_tokens_total', extra)}[{window}])"
    return f"sum by ({by}) (max by ({MODEL}, entry) ({rates}))"


def gpus_saved() -> str:
    """Return the GPUs that each model would need to compute its supplied tokens."""
    cost_s = f"max by ({MODEL}) ({series('model_prefill_gpu_seconds_per_token')})"
    return f"{model_tokens(MODEL, SUPPLIED)} * {cost_s}"


def models() -> list[Panel]:
    """Return the panels of the models' accounts of prompt tokens."""
    name, hour = "{{model}}", partial(model_tokens, window="1h")
    share = f"{hour(MODEL, SUPPLIED)} / {hour(MODEL)}"
    entries = f"{hour(f'{MODEL}, entry')} / ignoring (entry) group_left {hour(MODEL)} > 0"
    gain = f"max by ({MODEL}) ({series('model_doubling_gain_ratio')})"
    engines = f"max by ({MODEL}, state) ({series('model_engines')}) > 0"
    graphs = [
        graph("Supplied, of the last hour's prompt tokens", "percentunit", {name: share}),
        graph("GPUs saved per model", "short", {name: gpus_saved()}),
        graph("Gain of hosts of twice the size", "percentunit", {name: gain}),
        graph(
            "Where the last hour's prompt tokens came from, or why they were computed",
            "percentunit",
            {"{{model}}: {{entry}}": entries},
        ).span(16),
        graph("Running engines", "short", {"{{model}}: {{state}}": engines}),
    ]
    return [one.no_value("No vLLM engine has reported this") for one in graphs]


def cost() -> list[Panel]:
    """Return the panels that compare the GPU time saved with the traffic between zones."""

    def with_edges(name: str, extra: str = "") -> str:
        of_edges = rate(f"edge_{name}", extra=extra)
        return f"({or_zero(rate(name, extra=extra))} + ({of_edges} or vector(0)))"

    def highest(name: str) -> str:
        return f"max({series(name)})"

    restored = with_edges("restored_bytes_total")
    crossed = with_edges("zone_traffic_bytes_total", 'caller_zone!="(unknown)"')
    gpus = f"(sum({gpus_saved()}) or {restored} / {highest('gpu_kv_bytes_per_second')})"
    money = {
        "GPU time saved": f"{gpus} * {highest('gpu_price_per_hour')}",
        "between zones": f"{crossed} * 3600 / 1e9 * {highest('cross_zone_price_per_gigabyte')}",
    }
    note = (
        "At the prices of `kvorum prices`, and at its rate unless vLLM has measured one. "
        "The nodes' own cost is not included."
    )
    return [
        graph("Saving and transfer cost per hour", "short", money, note=note),
        graph("GPUs saved", "short", {"GPUs": gpus}, note=note),
        graph(
            "Restored and between zones", "Bps", {"restored": restored, "between zones": crossed}
        ),
    ]


def disk() -> list[Panel]:
    """Return the panels of the cold tier."""

    def fill(by: str, extra: str) -> str:
        used = total("disk_used_bytes", by, f'{extra}, tier="cold"')
        return f"{used} / ({total('cold_capacity_bytes', by, extra)} > 0)"

    return [
        graph("Cold tier fill", "percentunit", per_node(fill), note="Full is normal.").no_value(
            "No node has a working drive"
        ),
        graph("Disk traffic", "Bps", per_node(partial(rate, "cold_io_bytes_total"), "direction")),
        graph(
            "Blocks not on disk",
            "short",
            per_node(partial(total, "cold_unwritten_blocks")),
            note="It grows while stores outpace the drives or cold_daily_max. A crash loses these.",
        ),
        graph(
            "Blocks read from disk",
            "ops",
            {"into {{target}}": rate("cold_read_blocks_total", "target")},
            note="Buffers take peers' reads, and those for which the arena has no room.",
        ),
        graph("Failed drives", "none", per_node(partial(total, "cold_failed_drives")), at_most(1)),
        graph("Nodes at their write budget", "none", {"nodes": total("cold_over_budget")}),
    ]


def supplied_share(by: str = "", extra: str = "") -> str:
    """Return the share of prompt tokens that engines loaded; no value if none reports prompts."""
    supplied, prefetched, prompts = (
        rate(f"{name}_tokens_total", by, extra) for name in ("supplied", "prefetched", "prompt")
    )
    return f"({supplied} - {prefetched}) / ({prompts} > 0)"


def supplied(extra: str = "") -> list[Panel]:
    """Return the panels of the tokens that engines loaded."""
    by_source = {"{{source}}": rate("supplied_tokens_total", "source", extra)}
    return [
        graph(
            "Supplied, of prompt tokens",
            "percentunit",
            {"supplied": supplied_share(extra=extra)},
            note="Without the hits of an engine's own cache, and without SGLang and LMCache.",
        ).span(12),
        graph(
            "Supplied by source, in tokens per second",
            "short",
            by_source,
            note="Remote is another host.",
        ).span(12),
    ]


def cache() -> dashboard.Dashboard:
    """Return the dashboard of the cache's effectiveness."""

    def cached(by: str = "") -> str:
        return f"{rate('client_hit_tokens_total', by)} / {rate('client_lookup_tokens_total', by)}"

    def found(by: str = "") -> str:
        hits = rate("namespace_hit_tokens_total", by)
        return f"{hits} / ({hits} + {rate('namespace_missed_tokens_total', by)})"

    fill = arena_fill("", ALL_HOSTS), arena_fill("", MEMBERS)
    # A host without namespaces has no series of their blocks.
    blocks = f"{total('namespace_blocks', extra=ALL_HOSTS)} or 0 * {total('host_ready')}"
    evicted = partial(rate, "evicted_blocks_total")
    target, spaces = at_least(CACHED_SHARE_MIN), "tenant, cache_namespace"
    space = "{{tenant}}/{{cache_namespace}}"
    sent = rate("replication_sent_bytes_total")
    gain = f"{rate('replication_raw_bytes_total')} / ({sent} > 0)"
    rows: dict[str, Sequence[Panel]] = {
        "Summary": [
            number("Supplied, of prompt tokens", "percentunit", supplied_share()),
            numbers("Arena fill", "percentunit", *fill),
            numbers("Blocks, all copies", "short", blocks, total("blocks")),
            numbers("Evicted blocks", "ops", evicted("", ALL_HOSTS), evicted("", MEMBERS)),
        ],
        "Models": models(),
        "Supplied to engines": supplied(),
        "Lookups, including hits that no engine loaded": [
            graph(
                "Cached-token share",
                "percentunit",
                {"clients": cached(), "nodes": found()},
                target,
                "The target is 70 %. The clients' figure needs ClientMetrics. That of the nodes "
                "leaves out the tokens after a prompt's last full block.",
            ),
            graph(
                "Token hit ratio per namespace, at the nodes",
                "percentunit",
                {space: found(spaces)},
                target,
            ),
            graph(
                "Token hit ratio per namespace, at the clients",
                "percentunit",
                {"{{cache_namespace}}": cached("cache_namespace")},
                target,
            ),
        ],
        "Misses": [
            graph(
                "Missed blocks by reason",
                "ops",
                {"{{reason}}": rate("missed_blocks_total", "reason")},
            ),
            graph("Evicted blocks per node", "ops", per_node(evicted)),
            graph(
                "Other removed blocks",
                "ops",
                {"{{reason}}": rate("removed_blocks_total", "reason")},
            ),
        ],
        "Capacity": [
            graph("Arena fill per node", "percentunit", per_node(arena_fill)),
            graph(
                "Size per namespace, without the cold tier",
                "bytes",
                {space: total("namespace_used_bytes", spaces)},
            ),
            graph("Disk tiers", "bytes", {"{{tier}}": total("disk_used_bytes", "tier")}),
        ],
        "Disk": disk(),
        "Cost": cost(),
        "Traffic": [
            graph(
                "Node latency, p99",
                "s",
                {"{{operation}}": quantile(0.99, "request_duration_seconds", "operation")},
            ),
            graph(
                "Replication to other zones, per namespace",
                "Bps",
                {space: rate("namespace_cross_zone_bytes_total", spaces)},
            ),
            graph("Compression ratio of replication", "none", {"raw / sent": gain}).no_value(
                NO_REPLICATION
            ),
        ],
    }
    return board("cache", rows, cluster_variable(), job_variable())


def service() -> dashboard.Dashboard:
    """Return the dashboard of the inference service, from the clients' metrics."""
    duration, chosen = "client_call_duration_seconds", 'operation=~"$operation"'

    def success(by: str = "", extra: str = "") -> str:
        good = rate("client_calls_total", by, f'result="success", {extra}'.strip(", "))
        return f"{good} / {rate('client_calls_total', by, extra)}"

    def heat_maps(name: str, selected: str) -> list[Panel]:
        # One query per row, because Prometheus would order the lengths as text.
        by_length = [
            query(at, size, quantile(0.99, duration, extra=f'{selected}, prompt_tokens="{size}"'))
            for at, size in enumerate((*map(str, PROMPT_TOKENS), "+Inf"))
        ]
        spread = query(0, "{{le}}", rate(f"{duration}_bucket", "le", selected))
        return [
            heat(f"{name}: p99 by prompt length, in tokens", by_length, "none", "s").rows_frame(
                heatmap.RowsHeatmapOptions().layout(common_model.HeatmapCellLayout.UNKNOWN)
            ),
            heat(f"{name} by latency", [spread.format(PromQueryFormat.HEATMAP)], "s", "reqps"),
        ]

    sla, slowest = at_most(P99_S_MAX), quantile(0.99, duration, "operation", chosen)
    served, ttft = "client_served_tokens_total", "client_time_to_first_token_seconds"
    prompts = rate(served, extra='kind="prompt"')
    unloaded = "client_unloaded_tokens_total"
    found = f"{rate(unloaded)} + {rate('client_cached_tokens_total')}"
    rows: dict[str, Sequence[Panel]] = {
        "Summary": [
            number("p99 of the slowest operation", "s", f"max({slowest})", sla),
            number("Success rate", "percentunit", success(extra=chosen), at_least(SUCCESS_MIN)),
            number("Prompt tokens per second", "short", rate("client_lookup_tokens_total")),
            number("Calls", "reqps", rate("client_calls_total", extra=chosen)),
        ],
        "Service level": [
            graph(
                "Latency, p99",
                "s",
                {"{{operation}}": slowest},
                sla,
                "The SLA is 2 s. generate is an inference request; the others are cache calls.",
            ),
            graph(
                "Lookups, in tokens per second",
                "short",
                {
                    "looked up": rate("client_lookup_tokens_total"),
                    "found": rate("client_hit_tokens_total"),
                },
            ),
            graph(
                "Success rate",
                "percentunit",
                {"{{operation}}": success("operation", chosen)},
                at_least(SUCCESS_MIN),
            ),
        ],
        "Inference": [
            graph(
                "Cached-token share",
                "percentunit",
                {"restored": f"{rate('client_cached_tokens_total')} / {prompts}"},
                at_least(CACHED_SHARE_MIN),
                "Prompt tokens that were restored instead of computed. The target is 70 %.",
            ).span(8),
            graph(
                "Time to first token",
                "s",
                {
                    "p50 {{cache}}": quantile(0.5, ttft, "cache"),
                    "p99 {{cache}}": quantile(0.99, ttft, "cache"),
                },
                note="A hit is a request with at least one restored token.",
            ).span(8),
            graph("Tokens per second", "short", {"{{kind}}": rate(served, "kind")}).span(8),
            graph(
                "Found tokens that were not loaded",
                "percentunit",
                {"{{reason}}": f"{rate(unloaded, 'reason')} / scalar({found})"},
                note="Tokens that the cluster had and an engine computed again, by reason.",
            ).span(12),
            graph(
                "Skipped saves, in tokens per second",
                "short",
                {"{{instance}}": rate("client_unsaved_tokens_total", "instance")},
                note="Tokens that a worker did not store because stores failed or were too slow.",
            ).span(12),
        ],
        "Latency by prompt length": [
            *heat_maps("Cache calls", f'{chosen}, operation!="generate"'),
            *heat_maps("Generation requests", 'operation="generate"'),
        ],
    }
    operation = variable("operation", "Operation", "kvorum_client_calls_total")
    return board("service", rows, job_variable(), operation)


def highest_hosts(title: str, unit: str, expression: str) -> timeseries.Panel:
    """Return a graph that stays readable with hundreds of hosts."""
    note = f"The {HOSTS_SHOWN} highest hosts at each time. The variable Host selects others."
    panel = graph(title, unit, {"{{host}}": f"topk({HOSTS_SHOWN}, {expression})"}, note=note)
    return panel.legend(common.VizLegendOptions().show_legend(False))


def hosts() -> dashboard.Dashboard:
    """Return the dashboard of the host nodes and their directory."""

    def summed(name: str, by: str = "") -> str:
        return rate(name, by, HOSTS) if name.endswith("_total") else total(name, by, HOSTS)

    def share(result: str, by: str = "") -> str:
        results = ("local_hit", "remote_hit", "missed")
        looked_up = " + ".join(summed(f"host_{one}_blocks_total", by) for one in results)
        return f"{summed(f'host_{result}_blocks_total', by)} / ({looked_up} > 0)"

    states = f"sum by (state) (max by (cluster, state) ({series('hosts')}))"
    fill = f"{series('directory_locations')} / ({series('directory_capacity_locations')} > 0)"
    no_lease = f"sum({series('host_lease_seconds', HOSTS)} == bool 0)"
    from_others = rate("supplied_tokens_total", extra=f'{HOSTS}, source="remote"')
    remote = f"{from_others} / ({summed('supplied_tokens_total')} > 0)"
    memory = {
        "used": summed("host_arena_used_bytes"),
        "pinned": summed("host_arena_pinned_bytes"),
        "size": summed("host_arena_size_bytes"),
    }
    payload = {
        "to engines": summed("restored_bytes_total"),
        "between hosts": summed("host_received_bytes_total"),
    }
    failures = {
        "stale locations": summed("host_stale_locations_total"),
        "failed copies": summed("host_failed_copies_total"),
    }
    rows: dict[str, Sequence[Panel]] = {
        "Summary": [
            number("Supplied, of prompt tokens", "percentunit", supplied_share(extra=HOSTS)),
            number("Of those, from another host", "percentunit", remote),
            number("Hosts ready", "none", summed("host_ready")),
            number("Hosts without a lease", "none", no_lease, at_most(1)),
        ],
        "Supplied to engines": supplied(HOSTS),
        "Lookups and copies": [
            graph(
                "Hits, of looked-up blocks",
                "percentunit",
                {"local": share("local_hit"), "remote": share("remote_hit")},
            ),
            graph("Payload", "Bps", payload),
            graph("Lost remote hits", "ops", failures),
        ],
        "Memory and disks": [
            graph("Arenas", "bytes", memory),
            graph(
                "Disks",
                "bytes",
                {"used": summed("disk_used_bytes"), "size": summed("cold_capacity_bytes")},
            ),
            graph(
                "Disk traffic", "Bps", {"{{direction}}": summed("cold_io_bytes_total", "direction")}
            ),
            graph(
                "Drives by condition",
                "none",
                {
                    "{{condition}}": summed("cold_drive_condition", "condition"),
                    "failed": summed("cold_failed_drives"),
                },
            ),
            highest_hosts("Blocks not on disk", "short", summed("cold_unwritten_blocks", "host")),
            highest_hosts("Erasure lag", "s", summed("cold_erase_lag_seconds", "host")),
        ],
        "Highest hosts": [
            highest_hosts("Misses", "percentunit", share("missed", "host")),
            highest_hosts("Sent to other hosts", "Bps", summed("host_sent_bytes_total", "host")),
            highest_hosts("CPU cores", "none", summed("cpu_seconds_total", "host")),
            highest_hosts("Evicted blocks", "ops", summed("host_evicted_blocks_total", "host")),
            highest_hosts("Failed copies", "ops", summed("host_failed_copies_total", "host")),
        ],
        "Members": [
            graph("Hosts", "none", {"{{state}}": states}, note="Lost ones count for ten minutes."),
            graph("Directory fill", "percentunit", {"{{member}}": fill}, at_most(0.9)),
            graph(
                "Dropped locations",
                "ops",
                {"{{member}}": rate("directory_dropped_locations_total", "member")},
            ),
        ],
    }
    return board("hosts", rows, cluster_variable(), variable("host", "Host", "kvorum_host_ready"))


def render() -> dict[Path, str]:
    """Return the text of each dashboard file."""
    rendered = {}
    for build in (infrastructure, cache, service, hosts):
        value = json.loads(JSONEncoder().encode(build().build()))
        for identity, panel in enumerate(value["panels"], 1):
            panel["id"] = identity
        text = json.dumps(value, indent=1, sort_keys=True) + "\n"
        rendered[FOLDER / f"{build.__name__}.json"] = text
    return rendered


if __name__ == "__main__":
    for path, content in render().items():
        path.write_text(content, encoding="utf-8")
