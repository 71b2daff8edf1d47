"""Every Prometheus metric of a node, and how it is read from a snapshot.

The help texts are also the reference documentation: `make docs` copies them.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from kvorum.core.config.tuning import EVICTIONS
from kvorum.core.errors import ErrorCode
from kvorum.core.status.conditions import CONDITIONS
from kvorum.core.status.disk_status import drive_conditions
from kvorum.core.status.histogram import Histogram
from kvorum.core.status.supply import Source
from kvorum.node.engine.events.base import Miss
from kvorum.node.runtime.request_counts import CallStats, DataTimings
from kvorum.system.exposition import Metric, Series
from kvorum.v1 import cluster_pb2
from kvorum.v1.zone_traffic import restored_bytes, traffic_of

_Kind: TypeAlias = Literal["counter", "gauge"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The state of a node at one scrape. The fields with defaults are those of members only.

    Attributes:
        status: as an operator gets it, with the activity.
        control_cpu_s: CPU time of the control process.
        delays: see `Monitor.delays`.
        members: the number of members by zone and state, as this node sees them.
        block_tokens: by namespace, named as in `status`.
        cold_bytes: use of the cold tier, by tenant and namespace.
        slots: slots that this node's shard owns.
        disk_bytes: size and free space of the file systems, by directory setting.
        expiry_s: Unix times at which the "certificate" and the "ca" expire; empty without TLS.
    """

    status: cluster_pb2.GetNodeStatusResponse
    timings: DataTimings
    calls: CallStats
    control_cpu_s: float
    delays: Histogram = dataclasses.field(default_factory=Histogram)
    members: Mapping[tuple[str, ...], int] = dataclasses.field(default_factory=dict)
    block_tokens: Mapping[str, int]
    cold_bytes: Mapping[tuple[str, ...], int]
    epoch: int = 0
    slots: int = 0
    disk_bytes: Mapping[str, tuple[int, int]]
    expiry_s: Mapping[str, float]

    def counter(self, name: str) -> int:
        """Return a status counter; 0 if its component is off."""
        return self.status.counters.get(name, 0)


def _kind(name: str) -> _Kind:
    return "counter" if name.endswith("_total") else "gauge"


def _metric(
    name: str, text: str, labels: str, read: Callable[[Snapshot], Series | float]
) -> Metric[Snapshot]:
    return Metric(f"kvorum_{name}", _kind(name), text, tuple(labels.split()), read)


def _field(name: str, text: str, field: str) -> Metric[Snapshot]:
    """Export a field of the status."""
    return _metric(name, text, "", lambda now: getattr(now.status, field))


def _counter(name: str, text: str, *sources: str) -> Metric[Snapshot]:
    """Export the sum of some status counters."""
    return _metric(name, text, "", lambda now: sum(map(now.counter, sources)))


def _counters(name: str, text: str, label: str, **sources: str) -> Metric[Snapshot]:
    """Export one status counter for each value of `label`."""
    return _metric(
        name,
        f"{text} By {label}: {', '.join(sources)}.",
        label,
        lambda now: {(value,): now.counter(source) for value, source in sources.items()},
    )


def _per_namespace(name: str, text: str, field: str, *, tokens: bool = False) -> Metric[Snapshot]:
    def read(now: Snapshot) -> Series:
        return {
            tuple(use.name.split("/", 1)): getattr(use, field)
            * (now.block_tokens.get(use.name, 0) if tokens else 1)
            for use in now.status.namespaces
        }

    # Not `namespace`, which Prometheus sets to the Kubernetes namespace.
    return _metric(f"namespace_{name}", text, "tenant cache_namespace", read)


def _per_peer(
    name: str, text: str, value: Callable[[cluster_pb2.PeerStatus], float]
) -> Metric[Snapshot]:
    return _metric(
        f"replication_{name}",
        text,
        "peer peer_zone",
        lambda now: {(peer.node, peer.zone): value(peer) for peer in now.status.peers},
    )


def _per_group(
    name: str, text: str, value: Callable[[cluster_pb2.GroupStatus], float]
) -> Metric[Snapshot]:
    return _metric(
        f"raft_{name}",
        text,
        "group",
        lambda now: {(group.name,): value(group) for group in now.status.groups},
    )


def _durations(now: Snapshot) -> Series:
    planes = {"bulk": now.timings.requests, "grpc": now.calls.durations}
    if now.calls.resp.commands:
        planes["resp"] = {"batch": now.calls.resp.durations}
    return {
        (plane, operation): histogram
        for plane, timed in planes.items()
        for operation, histogram in timed.items()
    }


def _errors(now: Snapshot) -> Series:
    """Return every code, because `rate` misses the first increase of a new series."""
    return {
        (code.name.lower(),): now.calls.errors[code.name]
        + now.counter(f"bulk_errors_{code.name.lower()}")
        for code in ErrorCode
    }


def _cross_zone_bytes(now: Snapshot) -> Series:
    return {
        ("replication",): sum(peer.wire_bytes for peer in now.status.peers),
        ("strong_read",): now.counter("strong_remote_bytes"),
    }


def _round_trips(now: Snapshot) -> Series:
    trips = now.status.round_trip_s
    return {(peer.node,): trips[peer.node] for peer in now.status.peers if peer.node in trips}


def _moving_slots(now: Snapshot) -> Series:
    slots: Counter[tuple[str, ...]] = Counter()
    for batch in now.status.activity.moves:
        slots[batch.step,] += batch.slots
    return slots


_NODE: Final = (
    _metric("node_info", "Always 1.", "version", lambda now: {(now.status.version,): 1}),
    _field("uptime_seconds", "Time since the node started.", "uptime_s"),
    _counter("live", "1 if /livez passes.", "live"),
    _counter("ready", "1 if /readyz passes.", "ready"),
    _counter("safe_to_stop", "1 if /safe-to-stop passes.", "safe_to_stop"),
    _counter(
        "replication_stopped_peers",
        "Members of the shard to which replication has stopped, including those that are down.",
        "replication_stopped_peers",
    ),
    _counters(
        "condition",
        "1 while the node refuses clients for this reason, or is about to.",
        "condition",
        **{name: name for name in CONDITIONS},
    ),
    _counter(
        "strong_state_bytes", "Memory of strong manifests and named values.", "strong_state_bytes"
    ),
    _counter(
        "strong_unerased",
        "Deleted strong values, blocks and namespaces that may still have bytes in state_dir.",
        "strong_unerased",
    ),
    _counter(
        "strong_unerased_age_seconds",
        "Strong data that was deleted longer ago than this has left state_dir.",
        "strong_unerased_age_s",
    ),
    _metric(
        "draining",
        "1 if the node is draining.",
        "",
        lambda now: now.status.state == cluster_pb2.MEMBER_STATE_DRAINING,
    ),
    _metric(
        "members",
        "Members as this node sees them: up, down, draining or unknown. Shards without slots are "
        "left out, except shard 0.",
        "member_zone state",
        lambda now: now.members,
    ),
    _metric("slot_map_epoch", "Version of the slot map.", "", lambda now: now.epoch),
    _metric("shard_slots", "Slots that the node's shard owns.", "", lambda now: now.slots),
    _metric(
        "tls_expiry_timestamp_seconds",
        "When the node's certificate or its CA expires; absent without TLS.",
        "kind",
        lambda now: {(kind,): at_s for kind, at_s in now.expiry_s.items()},
    ),
)

_RESOURCES: Final = (
    _metric(
        "cpu_seconds_total",
        "CPU time of the control process and of the data process. Each is limited to about one "
        "core, and the data process busy-polls for up to poll_s after a request.",
        "process",
        lambda now: {("control",): now.control_cpu_s, ("data",): now.timings.cpu_s},
    ),
    _field("resident_memory_bytes", "Memory of both processes, with the arena.", "resident_bytes"),
    _field("arena_size_bytes", "Size of the arena.", "arena_bytes"),
    _field("arena_used_bytes", "Arena bytes of blocks and unfinished stores.", "used_bytes"),
    _field("arena_pinned_bytes", "Arena bytes of pinned blocks.", "pinned_bytes"),
    _counter("index_bytes", "Memory of block metadata.", "index_bytes"),
    _metric(
        "filesystem_size_bytes",
        "Size of the file system of state_dir, or of cold_dir, cold_dir_1 and so on, without "
        "the blocks that are reserved for root.",
        "directory",
        lambda now: {(name,): size for name, (size, _) in now.disk_bytes.items()},
    ),
    _metric(
        "filesystem_free_bytes",
        "Its free space.",
        "directory",
        lambda now: {(name,): free for name, (_, free) in now.disk_bytes.items()},
    ),
    _counters(
        "disk_used_bytes",
        "Disk space of a tier's payloads.",
        "tier",
        strong="strong_payload_bytes",
        cold="cold_file_bytes",
    ),
    _counter("strong_capacity_bytes", "The effective payload_max.", "strong_payload_bytes_max"),
    _counter("strong_disk_failed", "1 if the strong tier's disk failed.", "strong_disk_failed"),
    _counter(
        "cold_capacity_bytes",
        "The share of cold_max that fits on working drives.",
        "cold_capacity_bytes",
    ),
    _counter(
        "cold_failed_drives",
        "Drives of cold_dir that are out of use until a restart.",
        "cold_failed_drives",
    ),
    _metric(
        "cold_drive_condition",
        "1 while a drive is out of use (hung, slow, read_only, absent, errors), or in use with a "
        "limitation (low_space, tmpfs, page_cache).",
        "directory condition",
        lambda now: dict.fromkeys(drive_conditions(now.status.counters), 1),
    ),
    _counter(
        "cold_beside_state_bytes",
        "Space of the cold tier on the file system of state_dir, which it releases as needed.",
        "cold_beside_state_bytes",
    ),
    _counter(
        "cold_erase_lag_seconds",
        "Blocks that were deleted longer ago have left the working drives and the remote store.",
        "cold_erase_lag_s",
    ),
    _counter("cold_unwritten_blocks", "Blocks that the cold tier lacks.", "cold_unwritten_blocks"),
    _counter("cold_over_budget", "1 while cold_daily_max allows no write.", "cold_over_budget"),
    _counters(
        "cold_io_bytes_total",
        "Bytes that the cold tier read and wrote.",
        "direction",
        read="cold_read_bytes",
        written="cold_device_bytes",
    ),
    _counters(
        "cold_read_blocks_total",
        "Blocks read from the cold tier for clients and peers.",
        "target",
        arena="promoted_blocks",
        buffer="buffered_blocks",
    ),
    _counter(
        "cold_disk_errors_total",
        "Failed I/O of the cold tier, other than for lack of space.",
        "cold_disk_errors",
    ),
    _counters(
        "bulk_network_bytes_total",
        "Bytes on the bulk plane's sockets, without shared-memory transfers.",
        "direction",
        received="bulk_bytes_in",
        sent="bulk_bytes_out",
    ),
    _counters(
        "peer_payload_bytes_total",
        "Payload that this node's calls to other members sent and received.",
        "transport",
        bulk="peer_bulk_bytes",
        grpc="peer_grpc_bytes",
    ),
    _counter("bulk_connections", "Open connections of the bulk plane.", "bulk_connections"),
)


def _labelled(counts: Counter[str], *always: str) -> Series:
    return {(name,): counts[name] for name in (*always, *counts)}


_RESP: Final = (
    _metric(
        "resp_commands_total",
        "Commands that the RESP port executed.",
        "command",
        lambda now: _labelled(now.calls.resp.commands),
    ),
    _metric(
        "resp_errors_total",
        "Error replies of the RESP port, by Redis error code.",
        "code",
        lambda now: _labelled(now.calls.resp.errors, "ERR", "OOM", "TRYAGAIN", "WRONGPASS"),
    ),
    _metric(
        "resp_reads_total",
        "Keys of GET and MGET. By result: hit, miss.",
        "result",
        lambda now: _labelled(now.calls.resp.reads, "hit", "miss"),
    ),
    _metric(
        "resp_bytes_total",
        "Traffic with RESP clients. By direction: received, sent.",
        "direction",
        lambda now: {
            ("received",): now.calls.resp.received_bytes,
            ("sent",): now.calls.resp.sent_bytes,
        },
    ),
    _metric(
        "resp_connections", "Open RESP connections.", "", lambda now: now.calls.resp.connections
    ),
    _metric(
        "resp_refused_connections_total",
        "Connections that `resp_connections_max` refused.",
        "",
        lambda now: now.calls.resp.refused_connections,
    ),
    Metric[Snapshot](
        "kvorum_resp_batch_duration_seconds",
        "histogram",
        "Time to execute the commands on keys that arrived together, without sending the replies.",
        (),
        lambda now: now.calls.resp.durations,
    ),
)

_REQUESTS: Final = (
    Metric[Snapshot](
        "kvorum_request_duration_seconds",
        "histogram",
        "Time from the arrival of a data request until its last response is queued, on the bulk, "
        "grpc or resp plane. The count is the number of requests.",
        ("plane", "operation"),
        _durations,
    ),
    _metric(
        "request_errors_total",
        "Error responses to any caller. A store with refused blocks counts once.",
        "code",
        _errors,
    ),
    _counters(
        "refused_requests_total",
        "Requests, connections or stored parts that a limit refused.",
        "limit",
        calls="refused_calls",
        gets="refused_gets",
        puts="refused_puts",
        connections="bulk_refused",
        bulk="bulk_overloaded",
        engine="refused_overloaded",
        arena="refused_arena_full",
        quota="refused_quota",
    ),
    _counters(
        "requests_in_progress",
        "Work that is admitted and not finished.",
        "kind",
        calls="open_calls",
        reads="open_reads",
        writes="open_writes",
    ),
    Metric[Snapshot](
        "kvorum_event_loop_delay_seconds",
        "histogram",
        "How late a probe through both processes completed; four are due each second, or one if "
        "idle.",
        (),
        lambda now: now.delays,
    ),
    _metric(
        "peer_round_trip_seconds",
        "90th percentile of the heartbeats to a member of the shard, over 30 seconds.",
        "peer",
        _round_trips,
    ),
)

_CACHE: Final = (
    _counters(
        "supplied_tokens_total",
        "Tokens that engines report to have loaded from the cache.",
        "source",
        **{source.value: source.counter for source in Source},
    ),
    _counter(
        "prefetched_tokens_total",
        "Those of them from SGLang and LMCache, which do not report their prompts.",
        "prefetched_tokens",
    ),
    _counter("prompt_tokens_total", "Prompt tokens of the other engines.", "prompt_tokens"),
    _metric(
        "blocks",
        "Blocks on the eventual or the strong tier.",
        "tier",
        lambda now: {("eventual",): now.status.blocks, ("strong",): now.counter("strong_blocks")},
    ),
    _metric(
        "missed_blocks_total",
        "Blocks that lookups and eventual-tier reads did not find.",
        "reason",
        lambda now: {(miss.name.lower(),): now.status.misses.get(miss.name, 0) for miss in Miss},
    ),
    _counters(
        "stored_blocks_total",
        "New blocks on the eventual tier.",
        "source",
        client="stored_blocks",
        peer="replica_blocks",
    ),
    _counter("read_parts_total", "Parts read from the eventual tier.", "read_hits"),
    _counter("evicted_blocks_total", "Blocks dropped to free memory.", "evicted_blocks"),
    _counter("evicted_bytes_total", "Their bytes in the arena, or else on disk.", "evicted_bytes"),
    _counters(
        "removed_blocks_total",
        "Blocks dropped for other reasons than eviction.",
        "reason",
        expired="expired_blocks",
        strong_expired="strong_blocks_expired",
        deleted="deleted_blocks",
        invalidated="unnamed_blocks",
        moved="departed_blocks",
    ),
    _counters(
        "corrupt_blocks_total",
        "Stored copies that failed their checksum.",
        "tier",
        eventual="corrupt_blocks",
        strong="strong_payloads_corrupt",
        cold="cold_corrupt_records",
    ),
    _counters(
        "cold_blocks_total",
        "Blocks that left the arena and remain in the cold tier, or that returned from it.",
        "direction",
        demoted="chilled_blocks",
        promoted="promoted_blocks",
    ),
    _counter("warm_raw_bytes_total", "Bytes that the warm tier compressed.", "warm_recoded_bytes"),
    _counter("warm_saved_bytes_total", "Bytes that this saved.", "warm_saved_bytes"),
    _counter(
        "warm_decoded_bytes_total", "Bytes that it decoded from the arena.", "warm_decoded_bytes"
    ),
    _counters(
        "warm_saving_bytes",
        "What the blocks that it has compressed save now.",
        "tier",
        arena="warm_arena_saved_bytes",
        cold="warm_disk_saved_bytes",
    ),
    _counters(
        "offload_items_total",
        "Frames and byte planes that the offload engine processed.",
        "operation",
        checksum="offload_checksum",
        compress="offload_compress",
        decompress="offload_decompress",
    ),
    _counter(
        "offload_software_items_total",
        "Items that software processed because the offload engine could not.",
        "offload_software",
    ),
    _counter(
        "offload_wrong_results_total",
        "Wrong results of the offload engine; the first disables it.",
        "offload_wrong",
    ),
    _counter("cold_warmed_blocks_total", "Blocks promoted by warming.", "cold_warmed_blocks"),
    _counters(
        "tuning",
        "1 while the autoscaler has switched a feature on.",
        "feature",
        compact="tuning_compact",
        warm="tuning_warm",
    ),
    _metric(
        "eviction_policy_info",
        "Always 1; names the eviction policy in use.",
        "policy",
        lambda now: {(name,): 1 for name in EVICTIONS if now.counter(f"eviction_policy_{name}")},
    ),
    _counter("hot_slots", "Hot slots of which the node holds extra copies.", "spread_slots"),
    _counter("mirrored_slots", "Hot slots of other shards that the node serves.", "mirrored_slots"),
    _counter("mirrored_bytes_total", "Bytes that it has copied for them.", "mirrored_bytes"),
    _per_namespace("blocks", "Blocks of the namespace.", "blocks"),
    _per_namespace(
        "used_bytes", "Their bytes, without those that are only in the cold tier.", "used_bytes"
    ),
    _metric(
        "namespace_cold_bytes",
        "Their bytes in the cold tier, of which a quota grants the same share as of the arena.",
        "tenant cache_namespace",
        lambda now: now.cold_bytes,
    ),
    _per_namespace(
        "hit_tokens_total", "Tokens of the blocks that lookups found.", "lookup_hits", tokens=True
    ),
    _per_namespace(
        "missed_tokens_total",
        "Tokens of the blocks that lookups did not find.",
        "lookup_misses",
        tokens=True,
    ),
    _per_namespace(
        "cross_zone_bytes_total",
        "Eventual-tier payload replicated to other zones, after compression.",
        "cross_zone_bytes",
    ),
)

_REPLICATION: Final = (
    _per_peer("connected", "1 if the stream to the peer is connected.", lambda one: one.connected),
    _per_peer(
        "lag_seconds", "Age of the oldest unacknowledged write.", lambda one: one.lag_ms / 1000
    ),
    _per_peer("queued_entries", "Unacknowledged entries.", lambda one: one.lag_entries),
    _per_peer("queued_bytes", "Their payload.", lambda one: one.lag_bytes),
    _per_peer("queue_capacity_bytes", "Limit of that payload.", lambda one: one.capacity_bytes),
    _per_peer(
        "dropped_entries_total",
        "Entries dropped from the full queue, which repair sends later.",
        lambda one: one.overflowed_entries,
    ),
    _per_peer(
        "raw_bytes_total", "Payload sent, before compression.", lambda one: one.payload_bytes
    ),
    _per_peer("sent_bytes_total", "Payload sent, after compression.", lambda one: one.wire_bytes),
    _metric(
        "cross_zone_bytes_total",
        "Two kinds of the traffic between zones: payload sent by eventual-tier replication, and "
        "received for a strong_read. `kvorum_zone_traffic_bytes_total` has all of it.",
        "kind",
        _cross_zone_bytes,
    ),
    _metric(
        "under_replicated_blocks",
        "Eventual-tier copies that are queued for a peer or owed to one that restarted, and "
        "strong-tier blocks in too few zones.",
        "tier",
        lambda now: {
            ("eventual",): now.counter("replication_queued_entries")
            + now.counter("refill_unsent_blocks"),
            ("strong",): now.counter("strong_under_replicated"),
        },
    ),
    _metric(
        "migration_slots",
        "Slots of unfinished migration batches; only members of shard 0 report them.",
        "step",
        _moving_slots,
    ),
    _counter("migration_sent_bytes_total", "Eventual-tier payload migrated away.", "moved_bytes"),
    _counter(
        "migration_rate_bytes_per_second",
        "The rate that the adaptive throttle allows this node's latest copy; 0 without one.",
        "move_bytes_per_s",
    ),
    _counter(
        "throttle_rate_bytes_per_second",
        "The rate that the node allows refill, repair and migration together; 0 without them.",
        "throttle_bytes_per_s",
    ),
)

_COST: Final = (
    _metric(
        "zone_traffic_bytes_total",
        "Bytes sent to and received from the clients, members and edges that called this node from "
        "another zone. A sum over the nodes has each byte once. Callers that state no zone are "
        "`(unknown)`, and those outside the cluster's zones `(other)`.",
        "caller_zone direction",
        lambda now: traffic_of(now.status.counters),
    ),
    _metric(
        "restored_bytes_total",
        "Payload that clients received, after decoding.",
        "",
        lambda now: restored_bytes(now.status.counters),
    ),
    _counter(
        "zone_copy_bytes_total",
        "Pinned and much-used blocks that local placement copied between zones.",
        "zone_copy_bytes",
    ),
    _counter(
        "zone_copy_refused_pins_total",
        "Times that a pinned block did not fit in the budget for such copies.",
        "zone_copy_refused_pins",
    ),
    _metric(
        "cross_zone_price_per_gigabyte",
        "The price of traffic between zones; 0 if none is set.",
        "",
        lambda now: now.status.prices.cross_zone_price,
    ),
    _metric(
        "gpu_price_per_hour", "The price of a GPU.", "", lambda now: now.status.prices.gpu_price
    ),
    _metric(
        "gpu_kv_bytes_per_second",
        "The KV that one GPU is taken to compute.",
        "",
        lambda now: now.status.prices.prefill_bytes_per_s,
    ),
)

_DIRECTORY: Final = (
    _counters(
        "hosts",
        "Host nodes as this member sees them; a lost one counts for ten minutes.",
        "state",
        serving="hosts_serving",
        leaving="hosts_leaving",
        down="hosts_down",
    ),
    _counter(
        "hosts_failed_searches_total",
        "Requests of clients whose machine should have a host node, while no host served.",
        "hosts_failed_searches",
    ),
    _counter("directory_locations", "Locations of the hosts' blocks.", "directory_locations"),
    _counter(
        "directory_capacity_locations",
        "The most that fit in directory_max; 0 until a host registers.",
        "directory_capacity",
    ),
    _counter(
        "directory_dropped_locations_total",
        "Locations that were dropped for lack of room.",
        "directory_dropped",
    ),
)

_RAFT: Final = (
    _per_group("is_leader", "1 if this replica leads.", lambda one: one.role == "leader"),
    _per_group("has_leader", "1 if it knows a leader.", lambda one: bool(one.leader)),
    _per_group("is_voter", "1 if it votes.", lambda one: one.is_voter),
    _per_group("halted", "1 if an error stopped it.", lambda one: bool(one.halted)),
    _per_group("term", "Its current term.", lambda one: one.term),
    _per_group("commit_index", "Highest committed log index.", lambda one: one.commit_index),
    _per_group("applied_index", "Highest applied log index.", lambda one: one.applied_index),
    _per_group("log_bytes", "Size of its log on disk.", lambda one: one.log_bytes),
)

SECTIONS: Final[Mapping[str, Sequence[Metric[Snapshot]]]] = {
    "Node": _NODE,
    "Resources": _RESOURCES,
    "Requests": _REQUESTS,
    "RESP port": _RESP,
    "Cache": _CACHE,
    "Replication and migration": _REPLICATION,
    "Cost": _COST,
    "Directory of host nodes": _DIRECTORY,
    "Consensus": _RAFT,
}
METRICS: Final = tuple(metric for section in SECTIONS.values() for metric in section)

_ALSO_OF_HOSTS: Final = (
    *("uptime_", "condition", "tls_", "cpu_", "index_", "filesystem_", "disk_", "cold_"),
    *("request_", "refused_", "missed_", "removed_", "corrupt_", "namespace_"),
    *("zone_traffic_", "restored_", "warm_", "tuning", "eviction_policy_"),
    *("supplied_", "prefetched_", "prompt_", "bulk_network_", "requests_in_progress"),
)
SHARED_METRICS: Final = tuple(
    metric for metric in METRICS if metric.name.removeprefix("kvorum_").startswith(_ALSO_OF_HOSTS)
)
"""Those that host nodes export too, so that the same alerts and sums cover them."""
