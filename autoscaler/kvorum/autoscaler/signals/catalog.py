"""The names of the signals and their documentation, which `make docs` copies."""

from __future__ import annotations

from typing import Final, NamedTuple


class Signal(NamedTuple):
    """A signal: its unit, what it is computed from, and what the autoscaler uses it for."""

    name: str
    unit: str
    source: str
    use: str = "reported only"


SIGNALS: Final = (
    Signal(
        "load",
        "ratio",
        "Demand over the rated capacity of the shards that own slots: the largest of the next "
        "three and, with host nodes, of `directory_fill` and `pin_fill`.",
        "level and scaling",
    ),
    Signal(
        "cpu_load",
        "ratio",
        "CPU that members and edges spend on requests and directory lookups, over "
        "`rated_cpu_cores`.",
        "load",
    ),
    Signal(
        "bandwidth_load",
        "ratio",
        "Bytes that they exchange with clients and host nodes, over `rated_bytes_per_s`.",
        "load",
    ),
    Signal(
        "working_set_pressure",
        "ratio",
        "Memory that reaches `hit_goal` on the miss-ratio curve, over the members' arenas.",
        "load",
    ),
    Signal(
        "refused_share",
        "ratio",
        "Share of the requests refused for overload; not for a quota or a full arena.",
        "load: at members and edges, it raises `cpu_load` and `bandwidth_load`",
    ),
    Signal("qps_surge", "ratio", "Requests per second over their moving average; 1 is steady."),
    Signal(
        "token_hit_ratio",
        "ratio",
        "Found tokens over looked-up tokens.",
    ),
    Signal(
        "shard_balance",
        "ratio",
        "Mean over largest client traffic of the shards that own slots; 1 is even.",
    ),
    Signal(
        "edge_share", "ratio", "Share of the bytes read from members and edges that edges sent."
    ),
    Signal("latency_p99", "seconds", "99th percentile of the duration of data requests."),
    Signal(
        "queue_depth",
        "operations",
        "Calls, and reads and writes of blocks, in progress on the busiest node.",
    ),
    Signal("error_rate", "1/s", "Error responses, refusals included."),
    Signal("eviction_rate", "bytes/s", "Blocks that left the cache, from the arena or the disk."),
    Signal("evicted_miss_share", "ratio", "Share of the missed blocks that had been evicted."),
    Signal(
        "replication_lag",
        "seconds",
        "Age of the oldest write that a replica has not acknowledged.",
        "scale-in guard",
    ),
    Signal(
        "under_replicated",
        "blocks",
        "Copies that wait for a refill or a repair, and strong-tier blocks in too few zones.",
        "scale-in guard",
    ),
    Signal(
        "disk_fill",
        "ratio",
        "Used share of the strong tier's disk quota on the fullest node.",
        "scale-in guard",
    ),
    Signal("cross_zone_rate", "bytes/s", "All traffic between zones."),
    Signal("codec_gain", "ratio", "Share of the bytes that the warm tier's compression saved."),
    Signal("forecast", "shards", "Demand that the forecast predicts.", "scaling, and warming"),
    Signal(
        "forecast_error",
        "ratio",
        "Backtest error of the forecast model in use.",
        "choice of the model",
    ),
    Signal(
        "marginal_performance_per_cost",
        "ratio",
        "Performance that one more shard would add, per added cost.",
        "cost alert",
    ),
    Signal(
        "directory_fill",
        "ratio",
        "Blocks on host nodes over the locations that the shards have room for; may exceed 1.",
        "load, and scale-in guard",
    ),
    Signal(
        "pin_fill",
        "ratio",
        "Pinned bytes over the members' room for pins, in the fullest zone.",
        "load with host nodes, and scale-in guard",
    ),
    Signal("hosts", "nodes", "Host nodes whose load reports are included."),
    Signal(
        "host_memory_gain",
        "ratio",
        "Share of the hosts' looked-up tokens that twice the memory would turn into local hits.",
    ),
    Signal(
        "host_disk_gain",
        "ratio",
        "The same for twice the disk; for a host without drives, four times its memory.",
    ),
)
