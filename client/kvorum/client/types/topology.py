"""Result types of `topology` and `status`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from kvorum.core.config.zone_prices import ZonePrices
from kvorum.core.errors import KvorumError
from kvorum.core.lookups.miss_reason import WireEnum


class NodeState(WireEnum):
    """Health of a node; numbers equal `kvorum.v1.MemberState`."""

    UNKNOWN = 0
    UP = 1
    DOWN = 2
    DRAINING = 3


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """One member of the cluster.

    Attributes:
        name: name, unique in the cluster.
        zone: availability zone.
        shard: shard that it serves.
        address: host:port of its gRPC server.
        state: its state as seen by the responding node.
        incarnation: increases with every restart; 0 if the responding node has never seen it.
    """

    name: str
    zone: str
    shard: int
    address: str
    state: NodeState
    incarnation: int


@dataclass(frozen=True, slots=True)
class Topology:
    """The cluster map.

    Attributes:
        cluster: name of the cluster.
        epoch: version of the slot map.
        map_digest: 32-byte digest on which all members agree.
        nodes: all members.
        slots_by_shard: number of slots that each shard owns.
        answered_by: name of the responding node.
        edges: names of the registered edge nodes.
        offloaded: share of the slots whose reads go to them first.
    """

    cluster: str
    epoch: int
    map_digest: bytes
    nodes: tuple[NodeInfo, ...]
    slots_by_shard: Mapping[int, int]
    answered_by: str
    edges: tuple[str, ...] = ()
    offloaded: float = 0.0

    @property
    def zones(self) -> tuple[str, ...]:
        """All zones, sorted."""
        return tuple(sorted({node.zone for node in self.nodes}))


@dataclass(frozen=True, slots=True)
class PeerLag:
    """The replication queue from a node to one peer.

    Attributes:
        node: name of the peer.
        zone: zone of the peer.
        connected: whether the replication stream is connected.
        lag_entries: unacknowledged entries.
        lag_bytes: unacknowledged bytes.
        lag_s: age of the oldest unacknowledged entry, in seconds.
        overflowed_entries: entries dropped because the queue was full.
        capacity_entries: entry limit of the queue; 0 if not reported.
        capacity_bytes: byte limit of the queue; 0 if not reported.
        payload_bytes: payload sent to the peer since the node started, before compression.
        wire_bytes: the same payload after compression.
    """

    node: str
    zone: str
    connected: bool
    lag_entries: int
    lag_bytes: int
    lag_s: float
    overflowed_entries: int
    capacity_entries: int = 0
    capacity_bytes: int = 0
    payload_bytes: int = 0
    wire_bytes: int = 0

    @property
    def fill(self) -> float:
        """Fraction of the queue in use, by entries or by bytes, whichever is higher."""
        shares = (
            (self.lag_entries, self.capacity_entries),
            (self.lag_bytes, self.capacity_bytes),
        )
        return max(lag / capacity if capacity else 0.0 for lag, capacity in shares)


@dataclass(frozen=True, slots=True)
class GroupReplica:
    """A node's replica of a consensus group.

    Attributes:
        group: "control", or "shard-" and a number.
        role: "leader", "follower" or "candidate".
        leader: name of the leader; empty if unknown.
        term: the highest term seen.
        is_voter: False while it catches up after losing its disk.
        commit_index: last log index known to be durable on a quorum.
        applied_index: last log index applied to its state machine.
        log_bytes: size of its log on disk.
        halted: why it halted; empty while it runs.
        refused: the reason for each replica that it rejected, by name.
    """

    group: str
    role: str
    leader: str
    term: int
    is_voter: bool
    commit_index: int
    applied_index: int
    log_bytes: int
    halted: str
    refused: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class NamespaceUse:
    """Usage of a namespace on one node.

    Attributes:
        name: name of the namespace.
        blocks: visible blocks.
        used_bytes: arena bytes that they occupy.
        lookup_hits: looked-up blocks that were present.
        lookup_misses: looked-up blocks that were missing.
        cross_zone_bytes: eventual-tier payload replicated to other zones since the node started.
        generation: one more than the number of its invalidations; 0 if unknown.
        predates_restart: whether an earlier run of the node knew it.
        hosts: `blocks`, `used_bytes`, `disk_bytes`, `lookup_hits` and `lookup_misses` on all host
            nodes together. Every member reports them, so do not add them up.
        disk_bytes: bytes that its blocks occupy on the node's drives.
    """

    name: str
    blocks: int
    used_bytes: int
    lookup_hits: int
    lookup_misses: int
    cross_zone_bytes: int = 0
    generation: int = 0
    predates_restart: bool = False
    hosts: Mapping[str, int] = field(default_factory=dict, hash=False)
    disk_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """Status of one node; all numbers are 0 if it did not respond.

    Attributes:
        info: identity and state of the node.
        error: why it did not respond; None if it did.
        breaker: state of this client's breaker: "closed", "doubted", "open" or "half-open".
        uptime_s: seconds since it started.
        version: its Kvorum version.
        arena_bytes: size of the arena.
        used_bytes: arena bytes in use.
        pinned_bytes: bytes of pinned blocks.
        staged_bytes: bytes of stores that are not visible yet.
        resident_bytes: resident memory of the process.
        blocks: visible blocks.
        lookup_hits: looked-up blocks that were present.
        lookup_misses: looked-up blocks that were missing.
        misses: misses by reason.
        counters: all other counters, by name.
        peers: replication queues to the peers in its shard.
        namespaces: usage of the calling tenant's namespaces.
        groups: its replicas of consensus groups.
        hot_slots: blocks read in about the last two minutes, for its most-read slots.
        http_url: URL of its probes, metrics and status page; empty if it serves no HTTP.
        loop_delay_s: recent 90th percentile of the time that work waited for its event loops.
        round_trip_s: recent 90th percentile of its heartbeats' round trips, by member.
        prices: the prices that it applies; None if it is no member.
        audits: the calling tenant's namespaces in which audits of KV have differed, as in
            `kvorum status --json`. Only the members of shard 0 have them.
        protocol_level: the cluster's protocol level, as a member knows it.
        protocol_level_max: the highest level that the member's release supports.
        tenant_quotas: with the admin token, every tenant's quota in bytes per node; 0 for none.
        models: the calling tenant's namespaces that engines use, with their served names, engines
            and accounts of prompt tokens. Only the members of shard 0 have them.
    """

    info: NodeInfo
    error: KvorumError | None = None
    breaker: str = "closed"
    uptime_s: float = 0.0
    version: str = ""
    arena_bytes: int = 0
    used_bytes: int = 0
    pinned_bytes: int = 0
    staged_bytes: int = 0
    resident_bytes: int = 0
    blocks: int = 0
    lookup_hits: int = 0
    lookup_misses: int = 0
    misses: Mapping[str, int] = field(default_factory=dict)
    counters: Mapping[str, int] = field(default_factory=dict)
    peers: tuple[PeerLag, ...] = ()
    namespaces: tuple[NamespaceUse, ...] = ()
    groups: tuple[GroupReplica, ...] = ()
    hot_slots: Mapping[int, int] = field(default_factory=dict)
    http_url: str = ""
    loop_delay_s: float = 0.0
    round_trip_s: Mapping[str, float] = field(default_factory=dict)
    prices: ZonePrices | None = None
    audits: tuple[Mapping[str, Any], ...] = ()
    protocol_level: int = 0
    protocol_level_max: int = 0
    tenant_quotas: Mapping[str, int] = field(default_factory=dict)
    models: tuple[Mapping[str, Any], ...] = ()

    @property
    def reachable(self) -> bool:
        """Whether the node responded."""
        return self.error is None
