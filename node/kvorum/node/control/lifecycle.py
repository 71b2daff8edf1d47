"""A node's identity, draining state and replication lag."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvorum.core.errors import DrainingError
from kvorum.node.runtime.clock import Clock
from kvorum.placement.topology import Member
from kvorum.v1 import common_pb2


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """Identifies one run of a node.

    Attributes:
        incarnation: increases with every restart.
        map_digest: 32-byte digest of the cluster file.
    """

    member: Member
    incarnation: int
    map_digest: bytes


class Lifecycle:
    """Mutable state of a running node.

    `on_rejection`, if given, is called when `rejections` has a new entry.

    Attributes:
        started_ms: Unix time of startup.
        draining: whether new writes are rejected.
        restoring: whether the disk may hold blocks that are not in the index yet.
        http_url: URL of the HTTP server; empty if it is off.
        rejections: for each peer or group that rejects this run, the later incarnation it knows.
        is_replaced: whether one of them had accepted this run, so that the other run is a newer
            process and not an earlier one whose clock was ahead.
        on_lag: called when `behind_since_ms` may have changed.
        current_ms: returns the time on `clock` up to which a member has applied all deletes of its
            shard; 0 if that is unknown.
        cluster_incarnation: returns that of the node's map; None on an edge.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        clock: Clock,
        cluster_incarnation: Callable[[], int | None] = lambda: None,
        on_rejection: Callable[[], None] | None = None,
    ) -> None:
        self.identity = identity
        self.started_ms = clock.now_ms()
        self.draining = False
        self.restoring = False
        self.http_url = ""
        self.clock = clock
        self._announced_ms: dict[str, int] = {}
        self.on_lag: Callable[[], None] = lambda: None
        self.current_ms: Callable[[], int] = lambda: 0
        self.cluster_incarnation = cluster_incarnation
        self.rejections: dict[str, int] = {}
        self.is_replaced = False
        self._on_rejection = on_rejection

    def record_rejection(self, name: str, incarnation: int, *, was_accepted: bool) -> None:
        """Record that a peer or group knows a later incarnation of this node."""
        self.rejections[name] = incarnation
        self.is_replaced |= was_accepted
        if self._on_rejection is not None:
            self._on_rejection()

    def require_serving(self) -> None:
        """Check that the node accepts new work."""
        if self.draining:
            raise DrainingError(
                f"{self.identity.member.name} is draining",
                field="node",
                hint="store on another replica",
            )

    def record_lag(self, peer: str, happened_ms: int) -> None:
        """Record that `peer` started to replicate a write made at `happened_ms`."""
        self._announced_ms[peer] = happened_ms
        self.on_lag()

    def clear_lag(self, peer: str) -> None:
        """Record that everything `peer` started to replicate has been applied."""
        if self._announced_ms.pop(peer, None) is not None:
            self.on_lag()

    @property
    def behind_since_ms(self) -> int:
        """Time of the oldest write that a peer announced and is not applied yet; 0 if none."""
        announced = self._announced_ms.values()
        return max(min(announced), 1) if announced else 0

    def answerer(self, staleness_ms: int | None = None) -> common_pb2.Answerer:
        """Return the identity and staleness that this node puts in its responses.

        `staleness_ms` defaults to the eventual tier's replication lag.
        """
        now_ms = self.clock.now_ms()
        if staleness_ms is None:
            staleness_ms = max(now_ms - min(self._announced_ms.values(), default=now_ms), 0)
        return common_pb2.Answerer(
            node=self.identity.member.name,
            zone=self.identity.member.zone,
            incarnation=self.identity.incarnation,
            staleness_ms=min(staleness_ms, 2**32 - 1),
            resolves_writes=True,
            cluster_incarnation=self.cluster_incarnation(),
        )
