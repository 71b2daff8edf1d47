"""Gives a host's pins a second copy on another host, if the members cannot take them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterator
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.core.status.host_status import PIN_ROOM
from kvorum.node.control.blocks.eventual import COPY_SHARE
from kvorum.node.control.copies.fills import FILL_S_MAX
from kvorum.node.control.holders.peers import HostPeers
from kvorum.node.control.holders.remote_blocks import RemoteBlocks
from kvorum.node.control.rpc.interceptor import remaining_s
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.v1 import host_pb2

_FIRST_HOSTS: Final = 3
"""So many hosts are tried even if they report no room, because they may already have the pins."""


class PinForwarder:
    """Passes the pins that this member has refused to other hosts. It keeps no state."""

    def __init__(self, registry: HostRegistry, peers: HostPeers, remote: RemoteBlocks) -> None:
        self._registry = registry
        self._peers = peers
        self._remote = remote

    async def forward(
        self,
        record: NamespaceRecord,
        request: host_pb2.HoldPinsRequest,
        response: host_pb2.HoldPinsResponse,
    ) -> None:
        """Remove those pins from `response.refused` that another host has or takes."""
        caller = self._registry.find(request.host)
        if not response.refused or caller is None or not caller.serves_pulls:
            return
        if self._registry.serving <= caller.is_serving:
            return
        keys = [request.marks[at].key for at in response.refused]
        with contextlib.suppress(TimeoutError):  # the caller offers the rest again
            async with asyncio.timeout(COPY_SHARE * remaining_s()):
                # Otherwise the second host's own offers would make a third copy.
                for host, pinned in await self._remote.pin_holders(record, keys, request.host.name):
                    await self._offer(host, set(pinned), request, response)
                for host in self._candidates(request, response):
                    await self._offer(host, set(keys), request, response)

    def _candidates(
        self, request: host_pb2.HoldPinsRequest, response: host_pb2.HoldPinsResponse
    ) -> Iterator[host_pb2.Host]:
        """Yield hosts while pins are left. All members choose alike, so that one copy results."""
        # Not by slot: a lookup reads from few hosts, so it would find only the start of a prefix.
        seed = f"{request.blocks.tenant}/{request.blocks.namespace}"
        excluded = {request.host.name, *self._peers.unreachable()}
        for rank, entry in enumerate(self._registry.choose(seed, "", self._registry.serving)):
            if not response.refused:
                return
            needed_bytes = min(request.marks[at].size_bytes for at in response.refused)
            has_room = entry.report.counters.get(PIN_ROOM, needed_bytes) >= needed_bytes
            if entry.report.host.name not in excluded and (has_room or rank < _FIRST_HOSTS):
                yield entry.report.host

    async def _offer(
        self,
        host: host_pb2.Host,
        keys: Collection[bytes],
        request: host_pb2.HoldPinsRequest,
        response: host_pb2.HoldPinsResponse,
    ) -> None:
        """Offer a host the refused pins among `keys`, and update `response`."""
        positions = [at for at in response.refused if request.marks[at].key in keys]
        if not positions:
            return
        part = host_pb2.HoldPinsRequest()
        part.CopyFrom(request)
        part.ClearField("marks")
        part.marks.extend(request.marks[at] for at in positions)
        try:
            with self._peers.use(host) as peer:
                part.context.CopyFrom(peer.context)
                result = await peer.rpc.call(peer.rpc.host.HoldPins, part, FILL_S_MAX)
        except KvorumError:
            return
        left = set(result.refused)
        taken = {at for number, at in enumerate(positions) if number not in left}
        response.refused[:] = [at for at in response.refused if at not in taken]
