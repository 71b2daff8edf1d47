"""Assembles a host node from the components of an edge node, and runs it."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from functools import partial
from typing import Final, NoReturn

import grpc

from kvorum.core.errors import KvorumError
from kvorum.node.edge.base import NonVotingNode, Services, unary
from kvorum.node.edge.status import StatusSources
from kvorum.node.host.changes import ChangeFollower
from kvorum.node.host.locator import Locator
from kvorum.node.host.peers import HostPeers
from kvorum.node.host.pins import PinCopies
from kvorum.node.host.publisher import Publisher
from kvorum.node.host.remote_blocks import RemoteBlocks
from kvorum.node.host.service import HostBlocks
from kvorum.node.host.state import claim_state
from kvorum.node.host.status import HostStatus
from kvorum.node.ipc.data_settings import DataSettings
from kvorum.node.ipc.messages import FlushCold, SetDraining
from kvorum.node.service.edge import FillSource
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import cache_pb2, edge_pb2, frames, host_pb2

_LOG: Final = logging.getLogger(__name__)


class HostNode(NonVotingNode):
    """One host node."""

    kind = "host"
    unused_settings = ("shard", "cold_store")

    def _prepare(self, settings: DataSettings) -> DataSettings:
        claim_state(self._config.state_folder, self._state)
        if len(settings.tenants) > 1 and not settings.share_arena_across_tenants:
            _LOG.warning(
                "engines fetch through the socket instead of shared memory: "
                "there are several tenants, and share_arena_across_tenants is not set"
            )
        return replace(settings, is_host=True)

    async def _assemble(self, sources: StatusSources) -> tuple[HostStatus, Services]:
        node, control, channels = self._node, self._control, self._channels
        own, incarnation = node.lifecycle.identity.member, node.lifecycle.identity.incarnation
        self._host = host = host_pb2.Host(
            name=own.name, zone=own.zone, address=own.address, incarnation=incarnation
        )
        self._changes = ChangeFollower(node, control, channels, self._report)
        self._changes.on_response = self._on_response
        self._changes.on_missed = partial(self._restart, "it has missed changes")
        self._publisher = Publisher(node, host, control, channels)
        locator = Locator(node, host, control, channels, self._changes.is_reachable)
        peers = HostPeers(node, channels)
        self._remote = RemoteBlocks(host, self._driver, locator, peers)
        self._pins = PinCopies(host, self._driver, locator, peers)
        self._fills = FillSource(node)
        self._status = HostStatus(sources, host, self._changes, self._counters)
        self._hosts_versions: dict[str, int] = {}
        self._map_changed = asyncio.Event()
        control.on_map = self._on_map
        self._workers += [self._publisher.collect, peers.run, self._pins.run]
        return self._status, self._services()

    def _services(self) -> Services:
        policies, part_bytes_max = self._control.view.policies, self._config.part_bytes_max
        blocks = HostBlocks(self._node, policies, part_bytes_max, self._remote, self._pins)
        return {
            "CacheService": {
                "Put": grpc.stream_unary_rpc_method_handler(
                    blocks.Put, frames.decode_put_request, cache_pb2.PutResponse.SerializeToString
                ),
                "Touch": unary(blocks.Touch, cache_pb2.TouchRequest),
                "Pin": unary(blocks.Pin, cache_pb2.PinRequest),
                "Stat": unary(blocks.Stat, cache_pb2.StatRequest),
            },
            "EdgeService": {
                "Fill": grpc.unary_stream_rpc_method_handler(
                    self._fills.Fill, edge_pb2.FillRequest.FromString, frames.encode
                )
            },
            "HostService": {
                "LookupRemote": unary(blocks.LookupRemote, host_pb2.LookupRemoteRequest),
                "Describe": unary(blocks.Describe, host_pb2.DescribeRequest),
                "HoldPins": unary(blocks.HoldPins, host_pb2.HoldPinsRequest),
            },
        }

    async def _report(self) -> host_pb2.HostReport:
        return await self._status.report()

    def _counters(self) -> dict[str, int]:
        return {
            **self._remote.counters,
            "sent_bytes": self._fills.counters()["edge_fill_bytes"],
            "single_pins": self._pins.single_pins,
        }

    async def _on_map(self, _: ClusterMap) -> None:
        self._control.check_incarnation(self._state.incarnation)  # the one in `state_dir`
        self._map_changed.set()

    def _on_response(self, member: Member, response: host_pb2.PollChangesResponse) -> None:
        self._publisher.check_listing(member, response.listing)
        if self._hosts_versions.get(member.name) != response.hosts_version:
            self._hosts_versions[member.name] = response.hosts_version
            self._pins.check_soon()

    async def _stay_registered(self) -> NoReturn:
        await self._changes.start()
        tasks: dict[Member, list[asyncio.Task[NoReturn]]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                self._map_changed.clear()
                members = set(self._control.map.members)
                for member in tasks.keys() - members:
                    for task in tasks.pop(member):
                        task.cancel()
                    self._channels.reopen(member.name)  # closes its connections
                for member in members - tasks.keys():
                    work = self._publisher.publish(member), self._changes.follow(member)
                    tasks[member] = list(map(group.create_task, work))
                await self._map_changed.wait()

    async def _leave(self) -> None:
        await self._changes.leave(self._host)
        try:
            await self._driver.apply(SetDraining(draining=True))
            await self._driver.apply(FlushCold(self._config.drain_s))
        except KvorumError as error:
            _LOG.warning("failed to write the remaining blocks to disk: %s", error)
