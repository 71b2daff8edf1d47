"""A member's reads of the blocks on hosts, for pins and for clients that have no host node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import NoReturn

from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.node.control.blocks.eventual import COPY_SHARE
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.holders.locator import Locator
from kvorum.node.control.holders.peers import HostPeers
from kvorum.node.control.holders.pins import replicas_of
from kvorum.node.control.holders.remote_blocks import RemoteBlocks
from kvorum.node.control.rpc.interceptor import remaining_s
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.context import ServiceContext
from kvorum.placement.hosts.changes import Follower
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, common_pb2, host_pb2


class PeerDirectory:
    """A member's `DirectoryLinks`. `own` is how it names itself to the directory."""

    def __init__(
        self, node: ServiceContext, membership: Membership, channels: PeerChannels
    ) -> None:
        identity = node.lifecycle.identity
        self.own = host_pb2.Host(name=identity.member.name, zone=identity.member.zone)
        self._context = request_context(identity.map_digest)
        self._membership = membership
        self._channels = channels

    def is_reachable(self, member: Member) -> bool:
        """Return whether a member is this one, or responds to its heartbeats."""
        is_own = member.name == self.own.name
        return is_own or self._membership.state(member.name) is not MemberState.DOWN

    def ranked(self, members: Sequence[Member]) -> list[Member]:
        """Return the reachable ones among some members, nearest first."""
        return sorted(filter(self.is_reachable, members), key=lambda one: one.zone != self.own.zone)

    async def locate(
        self, member: Member, request: host_pb2.LocateRequest, timeout_s: float
    ) -> host_pb2.LocateResponse:
        """Return holders in any zone, because the client's is unknown."""
        request.context.CopyFrom(self._context)
        request.any_zone = True
        peer = self._channels.peer(member)
        return await peer.call(peer.directory.Locate, request, timeout_s)


class HostReads:
    """Finds and copies blocks as a host does. It calls each host with that host's own token."""

    def __init__(
        self,
        node: ServiceContext,
        directory: PeerDirectory,
        channels: PeerChannels,
        changes: Follower,
    ) -> None:
        self._node = node
        self._registry = node.control.hosts
        self._channels = channels
        self.peers = HostPeers(node, self._channels_to)
        locator = Locator(lambda: node.map_store.map, directory)
        self.remote = RemoteBlocks(node.driver, locator, self.peers, changes)

    def _channels_to(self, host: host_pb2.Host) -> PeerChannels:
        entry = self._registry.find(host)
        if entry is None or not entry.token:
            raise UnavailableError(f"the host {host.name} is not connected", field="host")
        return self._channels.with_token(entry.token)

    async def run(self) -> NoReturn:
        """Close idle connections until cancelled."""
        await self.peers.run()

    async def copy(self, record: NamespaceRecord, slots: Mapping[bytes, int]) -> None:
        """Copy the absent blocks, within `COPY_SHARE` of the call's time."""
        if self._registry.hosts:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(COPY_SHARE * remaining_s()):
                    await self.remote.copy(record, slots)

    async def find(
        self, record: NamespaceRecord, keys: Sequence[bytes], lease_ms: int
    ) -> dict[bytes, cache_pb2.BlockStat]:
        """Return the blocks that hosts report within `COPY_SHARE` of the call's time."""
        found: dict[bytes, cache_pb2.BlockStat] = {}
        if not self._registry.hosts:
            return found
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(COPY_SHARE * remaining_s()):
                for start in range(0, len(keys), limits.BATCH_ITEMS_MAX):
                    batch = keys[start : start + limits.BATCH_ITEMS_MAX]
                    async for run in self.remote.find_each(record, batch, lease_ms):
                        found[batch[run.first]] = run.stats[0]
        return found

    async def extend_lookup(
        self,
        record: NamespaceRecord,
        keys: Sequence[bytes],
        lease_ms: int,
        response: cache_pb2.LookupResponse,
    ) -> None:
        """Report the hosts' blocks as present in the segments of which this member is a replica."""
        size, states = blocks_per_segment(record.fingerprint.block_tokens), response.blocks
        gaps = [
            [at for at in range(start, min(start + size, len(keys))) if states[at].miss]
            for start in range(0, len(keys), size)
            if self._is_replica(record, slot_of(keys[start]))
        ]
        found = await self.find(record, [keys[at] for gap in gaps for at in gap], lease_ms)
        for gap in gaps:
            for at in gap:
                if (stat := found.get(keys[at])) is None:
                    break
                states[at].miss = common_pb2.MISS_REASON_UNSPECIFIED
                states[at].size_bytes = stat.size_bytes
                states[at].parts = stat.parts
                states[at].group = stat.group
        misses = (at for at, state in enumerate(states) if state.miss)
        response.present_blocks = next(misses, len(keys))

    def _is_replica(self, record: NamespaceRecord, slot: int) -> bool:
        names = [member.name for member in replicas_of(self._node.map_store.map, record, slot)]
        own = self._node.lifecycle.identity.member
        return self._node.served_slots.serves(slot) and own.name in names
