"""State learned from heartbeats: member health, incarnations and protocol levels.

A member is down after `down_after_ms` without a response, so one lost heartbeat changes nothing.
Only the time in which this node ran counts.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvorum.core import error_fields
from kvorum.core.errors import (
    IncarnationError,
    InvalidArgumentError,
    KvorumError,
    PermissionDeniedError,
    ProtocolVersionError,
)
from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.node.member.cluster.hot_slots import HotSlots
from kvorum.node.runtime.clock import Clock
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import common_pb2


class MemberState(enum.IntEnum):
    """Health of a member; numbers equal `kvorum.v1.MemberState`."""

    UNKNOWN = 0
    UP = 1
    DOWN = 2
    DRAINING = 3


@dataclass(slots=True)
class _Member:
    last_response_ms: int
    incarnation: int = 0
    draining: bool = False
    protocol_level: int | None = None


class Membership:
    """This node's failure detector: the health and incarnation of every other member.

    `on_address`, if given, receives a member's name and the address that it announced.
    """

    def __init__(
        self,
        cluster_map: ClusterMap,
        own_name: str,
        clock: Clock,
        down_after_ms: int,
        hot: HotSlots | None = None,
        on_address: Callable[[str, str], None] | None = None,
    ) -> None:
        self.hot = hot or HotSlots(enabled=False)
        self._clock = clock
        self._down_after_ms = down_after_ms
        self._on_address = on_address
        self._own_name = own_name
        self._members: dict[str, _Member] = {}
        self._moved: dict[str, str] = {}
        self.update(cluster_map)

    def update(self, cluster_map: ClusterMap) -> None:
        """Track the members of `cluster_map`, and forget all others."""
        known, now_ms = self._members, self._clock.running_ms()
        self._members = {
            member.name: known.pop(member.name, _Member(now_ms))
            for member in cluster_map.members
            if member.name != self._own_name
        }
        self._registered = {member.name: member.address for member in cluster_map.members}
        self._moved = dict(self._moved.items() - self._registered.items())
        for name in known:
            self.hot.record_report(name, ())
            self._moved.pop(name, None)

    def restart_timeouts(self) -> None:
        """Count silence from now. Allocating a large arena takes longer than `down_after_ms`."""
        for member in self._members.values():
            member.last_response_ms = self._clock.running_ms()

    def record_address(self, name: str, address: str) -> None:
        """Record the address in a member's heartbeat."""
        self._moved.pop(name, None)
        if self._on_address is not None:
            self._on_address(name, address)
        if address != self._registered.get(name):
            self._moved[name] = address

    def moved_members(self) -> dict[str, str]:
        """Return the announced addresses that are not in the map yet, of members that are up."""
        return {
            name: address
            for name, address in self._moved.items()
            if self.state(name) is MemberState.UP
        }

    @property
    def has_peers(self) -> bool:
        """Whether the cluster has other members."""
        return bool(self._members)

    def record_level(self, name: str, level: int) -> None:
        """Record the highest protocol level that a member's release supports."""
        self._member(name).protocol_level = level

    def common_level(self, members: Iterable[Member], *, is_founding: bool = False) -> int:
        """Return the highest protocol level that all `members` are known to support.

        One that does not respond may return with another release, so it supports only level 0. A
        new cluster does not wait for it: that member has no data yet, and is refused if too old.
        """
        levels = [PROTOCOL_LEVEL]
        for member in members:
            if member.name == self._own_name:
                continue
            level = self._member(member.name).protocol_level
            is_running = self.state(member.name) in (MemberState.UP, MemberState.DRAINING)
            if level is not None and (is_running or is_founding):
                levels.append(level)
            elif not is_founding:
                return 0
        return min(levels)

    def _member(self, name: str) -> _Member:
        """Return a member's record. One that was just retired counts as down."""
        return self._members.get(name) or _Member(
            self._clock.running_ms() - self._down_after_ms - 1
        )

    def record_response(self, name: str, incarnation: int, *, draining: bool) -> None:
        """Record a heartbeat response.

        Raises:
            IncarnationError: the incarnation is stale.
        """
        self.record_request(name, incarnation, draining=draining)
        self._member(name).last_response_ms = self._clock.running_ms()

    def record_request(self, name: str, incarnation: int, *, draining: bool) -> None:
        """Record a request from a member.

        This does not mark it up: a member that can send but cannot be reached is of no use.

        Raises:
            IncarnationError: the incarnation is stale.
        """
        self.require_current(name, incarnation)
        member = self._member(name)
        member.incarnation = incarnation
        member.draining = draining

    def current_peer(self, caller: common_pb2.Answerer) -> str:
        """Return the name of a caller that is the latest run of another member, or raise."""
        if not self.is_peer(caller.node):
            raise PermissionDeniedError(
                f"unknown peer {caller.node!r:.140}",
                field="caller.node",
                hint="the caller must be another member of the cluster",
            )
        if not caller.incarnation:
            raise InvalidArgumentError(
                "the caller has no incarnation", field="caller.incarnation", limit="at least 1"
            )
        self.require_current(caller.node, caller.incarnation)
        return caller.node

    def require_current(self, name: str, incarnation: int) -> None:
        """Raise `IncarnationError` if a later incarnation of the member is known."""
        latest = self._member(name).incarnation
        if incarnation < latest:
            raise IncarnationError(
                f"stale incarnation of {name}: expected at least {latest}, got {incarnation}",
                field=error_fields.CALLER_INCARNATION,
                limit=f"at least {latest}",
            )

    def silent_ms(self, name: str) -> int:
        """Return the running time since the member's last response, or since this node started."""
        return self._clock.running_ms() - self._member(name).last_response_ms

    def is_peer(self, name: str) -> bool:
        """Return whether `name` is another member of the cluster."""
        return name in self._members

    def incarnation(self, name: str) -> int:
        """Return a member's latest known incarnation; 0 if unknown."""
        return self._member(name).incarnation

    def state(self, name: str) -> MemberState:
        """Return a member's health. It is UNKNOWN until first contact or the first timeout."""
        member = self._member(name)
        if self.silent_ms(name) > self._down_after_ms:
            return MemberState.DOWN
        if not member.incarnation:
            return MemberState.UNKNOWN
        return MemberState.DRAINING if member.draining else MemberState.UP


def require_level(name: str, supported: int, cluster_level: int) -> None:
    """Raise `ProtocolVersionError` unless a member supports the cluster's protocol level.

    Every member must support level 1, whose formats are also written while the cluster is at 0.
    """
    if not supported:
        raise ProtocolVersionError(
            f"{name} runs a release that is too old for a rolling upgrade",
            field="members",
            hint="stop all nodes, upgrade them, and start them again",
        )
    if supported < cluster_level:
        raise ProtocolVersionError(
            f"{name} supports protocol level {supported}, "
            f"but the cluster is at level {cluster_level}",
            field="protocol_level",
            hint=f"upgrade {name}",
        )


def later_incarnation(error: KvorumError) -> int:
    """Return the incarnation in a peer's error from `require_current`; 0 for any other error.

    Peers parse that error's `limit`, so its wording is part of the protocol.
    """
    if not isinstance(error, IncarnationError) or error.field != error_fields.CALLER_INCARNATION:
        return 0
    found = re.fullmatch(r"at least (\d{1,18})", error.limit)
    return int(found[1]) if found else 0


class AbsenceTracker:
    """Tracks shard members that are down long enough for others to hold their copies.

    After a short outage, a member keeps its data and its replication queue delivers the rest. A
    long outage leaves blocks under-replicated, so the next zone takes a copy.

    Attributes:
        names: the absent members as of the last `refresh`.

    Args:
        peers: the other members of this node's shard.
        membership: provides the time of their last response.
        after_s: silence after which a member is absent; 0 for never.
    """

    def __init__(self, peers: Iterable[Member], membership: Membership, after_s: float) -> None:
        self.names: frozenset[str] = frozenset()
        self._peers = tuple(peers)
        self._membership = membership
        self._after_ms = round(after_s * 1000)

    def refresh(self) -> frozenset[str]:
        """Recompute and return `names`."""
        self.names = frozenset(
            peer.name
            for peer in self._peers
            if self._after_ms and self._membership.silent_ms(peer.name) > self._after_ms
        )
        return self.names
