"""Replicator: what is stored and deleted here goes to the other members of its shard.

Whoever owns the slot by now: what this shard took, it keeps in as many zones as it was asked to.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvorum.node.absences import Absences
from kvorum.node.channels import Channels
from kvorum.node.config import NodeConfig
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import (
    DropCold,
    Effect,
    KeepTombstone,
    NamespaceId,
    Refetch,
    Replicate,
    ReplicateTombstone,
    SegmentEvicted,
    Stat,
)
from kvorum.node.engine.pipe import Pipe
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.link import Link
from kvorum.node.membership import Membership
from kvorum.node.refetching import Refetching
from kvorum.placement import ClusterMap, Member

FLUSH_POLL_S: Final = 0.02
_WINDOW_ENTRIES: Final = 256


@dataclass(frozen=True, slots=True)
class PeerReport:
    """The pipe to one peer at one moment; see `kvorum.v1.PeerStatus`."""

    node: str
    zone: str
    connected: bool
    lag_entries: int
    lag_bytes: int
    lag_ms: int
    overflowed_entries: int
    refused_entries: int
    capacity_entries: int
    capacity_bytes: int
    payload_bytes: int
    wire_bytes: int


class Replicator:
    """One link to each other member of this node's shard.

    Attributes:
        links: by the member's name.
        absences: in whose place others stand in.
        hot: the slots whose blocks other members may have as well.

    Args:
        config: bounds of the pipes.
        cluster_map: who the members of this node's shard are.
        driver: reads blocks.
        channels: opens connections.
        lifecycle: who this node is.
        membership: who is up.
    """

    def __init__(
        self,
        config: NodeConfig,
        cluster_map: ClusterMap,
        driver: AsyncDriver,
        channels: Channels,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        own = lifecycle.identity.member
        self._map = cluster_map
        self._shard = own.shard
        self._driver = driver
        self._clock = driver.clock
        self.links = {
            peer.name: Link(peer, pipe_of(config), channels, driver, lifecycle, membership)
            for peer in cluster_map.shard_members(own.shard)
            if peer != own
        }
        peers = [link.peer for link in self.links.values()]
        self.absences = Absences(peers, membership, config.heal_after_s)
        self.hot = membership.hot
        self._refetching = Refetching(peers, channels, driver, lifecycle, membership)
        self._spreading = Refetching(
            peers, channels, driver, lifecycle, membership, max(config.spread_max, 1)
        )

    async def run(self) -> None:
        """Carry the history to every peer until cancelled."""
        async with asyncio.TaskGroup() as group:
            for link in self.links.values():
                group.create_task(link.run(), name=f"link {link.peer.name}")
            group.create_task(self._refetching.run(), name="refetching")
            group.create_task(self._spreading.run(), name="spreading copies")

    def offer(self, effect: Effect) -> None:
        """Queue what the engine asks to be carried.

        A block goes to the members that hold its slot, and to those who stand in for them. A delete
        goes to every member of the shard: one that took a store in another's place holds the block,
        too.
        """
        if isinstance(effect, DropCold | KeepTombstone | SegmentEvicted):
            return  # no peer's business
        if isinstance(effect, Refetch):
            (self._spreading if effect.is_extra else self._refetching).offer(effect)
            return
        if isinstance(effect, ReplicateTombstone):
            targets = self._map.shard_members(self._shard)
        else:
            targets = self._holders(effect)
        for member in targets:
            link = self.links.get(member.name)
            if link is not None:
                link.offer(effect)

    def _holders(self, effect: Replicate) -> tuple[Member, ...]:
        """Return the members that should hold a block that was stored here.

        In place of an older one that is all members of the shard if the slot is hot, for all of
        them may have that.
        """
        record = self._driver.record(effect.namespace)
        if record is not None and record.policy.at_writer:
            return ()
        if effect.overwrite and effect.slot in self.hot.slots:
            return self._map.shard_members(self._shard)
        targets = self._map.homes(self._shard, effect.slot, effect.replicas)
        if away := self.absences.names:
            others = self._map.homes(self._shard, effect.slot, effect.replicas, away)
            targets = tuple(dict.fromkeys((*targets, *others)))
        return targets

    async def resend(
        self, peer: str, space: NamespaceId, slots: Mapping[bytes, int]
    ) -> list[bytes]:
        """Send blocks, named with their slots, to a peer that lost them; return which are here.

        Raises:
            KvorumError: the engine refuses, or there is no such namespace.
        """
        link = self.links.get(peer)
        if link is None or not slots:
            return []
        record = self._driver.namespace(space)
        told = await self._driver.tell(Stat(space, record.fingerprint.digest(), tuple(slots)))
        held = []
        for (key, slot), info in zip(slots.items(), told, strict=True):
            if info.miss is None:
                held.append(key)
                replicas, size = record.policy.replicas, info.size_bytes
                link.offer(Replicate(space, key, slot, replicas, 0, size, overwrite=False))
        return held

    def counters(self) -> dict[str, int]:
        """Return what became of blocks that others were asked for, by name; and the hot slots."""
        return {
            "spread_slots": len(self.hot.here),
            "spread_blocks": self._spreading.refetched,
            "spread_unavailable_blocks": self._spreading.unavailable,
            "refetched_blocks": self._refetching.refetched,
            "refetch_unavailable_blocks": self._refetching.unavailable,
        }

    def lost(self, count: int) -> None:
        """Count steps of the history that never came here: any peer may lack them."""
        for link in self.links.values():
            link.pipe.overflowed += count

    async def flush(self, timeout_s: float) -> int:
        """Wait until every peer that is up has everything; return the entries that any lacks."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        while any(len(link.pipe) and link.is_up for link in self.links.values()):
            left_s = deadline - asyncio.get_running_loop().time()
            if left_s <= 0:
                break
            await asyncio.sleep(min(left_s, FLUSH_POLL_S))
        return sum(len(link.pipe) for link in self.links.values())

    def carried(self) -> Counter[NamespaceId]:
        """Return the payload bytes that went to the peers, all in other zones, by namespace.

        As they travelled, which is what they cost.
        """
        return sum((link.traffic.wire_bytes for link in self.links.values()), Counter())

    def reports(self) -> list[PeerReport]:
        """Return the state of every pipe."""
        now_ms = self._clock.now_ms()
        reports = []
        for link in self.links.values():
            lag = link.pipe.lag(now_ms)
            reports.append(
                PeerReport(
                    node=link.peer.name,
                    zone=link.peer.zone,
                    connected=link.connected,
                    lag_entries=lag.entries,
                    lag_bytes=lag.bytes,
                    lag_ms=lag.ms,
                    overflowed_entries=link.pipe.overflowed,
                    refused_entries=link.pipe.refused,
                    capacity_entries=link.pipe.capacity_entries,
                    capacity_bytes=link.pipe.capacity_bytes,
                    payload_bytes=link.traffic.payload_bytes,
                    wire_bytes=link.traffic.wire_bytes.total(),
                )
            )
        return reports


def pipe_of(config: NodeConfig) -> Pipe:
    """Return an empty pipe to one peer."""
    return Pipe(
        config.pipe_entries_max,
        config.pipe_bytes_max,
        window_entries=min(_WINDOW_ENTRIES, config.pipe_entries_max - 1),
        window_bytes=config.window,
    )
