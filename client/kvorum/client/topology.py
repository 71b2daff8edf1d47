"""What the client knows of the cluster's nodes, as values for people and tools."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvorum.core.errors import KvorumError
from kvorum.core.miss_reason import WireEnum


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
        state: what the node that answered thinks of it.
        incarnation: its birth number, as far as the node that answered knows; 0 if never seen.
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
        map_digest: digest on which all members agree, 32 bytes.
        nodes: all members.
        slots_by_shard: slots that each shard owns.
        answered_by: name of the node that said so.
    """

    cluster: str
    epoch: int
    map_digest: bytes
    nodes: tuple[NodeInfo, ...]
    slots_by_shard: Mapping[int, int]
    answered_by: str

    @property
    def zones(self) -> tuple[str, ...]:
        """All zones, sorted."""
        return tuple(sorted({node.zone for node in self.nodes}))


@dataclass(frozen=True, slots=True)
class PeerLag:
    """The pipe from a node to one of its peers.

    Attributes:
        node: name of the peer.
        zone: zone of the peer.
        connected: whether the pipe is connected.
        lag_entries: entries that the peer has not acknowledged.
        lag_bytes: bytes that the peer has not acknowledged.
        lag_s: age of the oldest entry that the peer has not acknowledged, in seconds.
        overflowed_entries: entries that the bounded queue had to let go.
        capacity_entries: entries that the queue takes; 0 if the node does not say.
        capacity_bytes: bytes that the queue takes; likewise.
        payload_bytes: payload that was sent to the peer since the node's birth, before compression.
        wire_bytes: the same as it travelled.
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
        """Share of the queue that is taken, by entries or by bytes, whichever is more."""
        shares = (
            (self.lag_entries, self.capacity_entries),
            (self.lag_bytes, self.capacity_bytes),
        )
        return max(lag / capacity if capacity else 0.0 for lag, capacity in shares)


@dataclass(frozen=True, slots=True)
class GroupReplica:
    """A node's replica of a consensus group.

    Attributes:
        group: name of the group: "control", or "shard-" and a number.
        role: "leader", "follower" or "candidate".
        leader: name of the node that leads, as far as this one knows; empty if it knows of nobody.
        term: the highest term that it has seen.
        is_voter: whether it has a vote: not while it is caught up after its disk was lost.
        commit_index: last index of the log that is known to be on the disks of a quorum.
        applied_index: last index that its state has.
        log_bytes: bytes of the log on its disk.
        halted: why it stopped itself; empty while it runs.
        refused: why it refused other replicas, by their names.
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
    """A namespace on one node; hits and misses in blocks that lookups asked for.

    Attributes:
        name: name of the namespace.
        blocks: blocks that are visible.
        used_bytes: bytes of the arena that they occupy.
        lookup_hits: blocks that were present.
        lookup_misses: blocks that were not.
        cross_zone_bytes: payload bytes of the eventual tier that replication carried from the node
            into other zones since its birth.
    """

    name: str
    blocks: int
    used_bytes: int
    lookup_hits: int
    lookup_misses: int
    cross_zone_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """State of one node; all numbers are 0 if it did not answer.

    Attributes:
        info: which node.
        error: why it did not answer; None if it did.
        breaker: state of this client's breaker: "closed", "doubted", "open" or "half-open".
        uptime_s: seconds since its birth.
        version: version of Kvorum that it runs.
        arena_bytes: bytes of the arena.
        used_bytes: bytes of the arena that are occupied.
        pinned_bytes: bytes under pins.
        staged_bytes: bytes of stores that are not visible yet.
        resident_bytes: resident memory of the process.
        blocks: blocks that are visible.
        lookup_hits: blocks that lookups asked for and that were present.
        lookup_misses: blocks that lookups asked for and that were not present.
        misses: misses by reason.
        counters: everything else that is counted, by name.
        peers: the pipes to the peers of its shard.
        namespaces: the namespaces of the caller's tenant.
        groups: its replicas of consensus groups.
        hot_slots: blocks read of the slots that are read most there, by slot, in about the last two
            minutes.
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

    @property
    def reachable(self) -> bool:
        """Whether the node answered."""
        return self.error is None
