"""Assembles a host node, and runs it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final, NoReturn

import grpc

from kvorum.core.config.tuning import TUNING_POLICY
from kvorum.core.errors import KvorumError
from kvorum.core.status.host_status import LEAVING
from kvorum.node.control.cluster.channels import request_context
from kvorum.node.control.cluster.group import CONTROL_SHARD
from kvorum.node.control.cluster.host_changes import OutboxSender, change_messages
from kvorum.node.control.cluster.incarnation import save_incarnation
from kvorum.node.control.copies.fills import FillSource
from kvorum.node.control.data_launcher import finish_writes
from kvorum.node.control.holders.locator import Locator
from kvorum.node.control.holders.peers import HostPeers
from kvorum.node.control.rpc.server import unary
from kvorum.node.host.changes import ChangeFollower
from kvorum.node.host.drain import HostDrain
from kvorum.node.host.link import MemberLinks
from kvorum.node.host.member_blocks import MemberBlocks
from kvorum.node.host.pins import PinHandoff
from kvorum.node.host.publisher import Publisher
from kvorum.node.host.read_ahead import ReadAhead
from kvorum.node.host.remote_hits import RemoteHits
from kvorum.node.host.service import HostBlocks
from kvorum.node.host.state import claim_state
from kvorum.node.host.status import HostStatus
from kvorum.node.host.tuning import HostTuning
from kvorum.node.host.usage import UsageRelay
from kvorum.node.ipc.data_settings import DataSettings
from kvorum.node.ipc.messages import EndWrites, SetDraining
from kvorum.node.nonvoting.server import NonVotingNode, Services
from kvorum.node.nonvoting.status import StatusSources
from kvorum.placement.hosts.changes import HostChange
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import cache_pb2, edge_pb2, frames, host_pb2, usage_pb2

_LOG: Final = logging.getLogger(__name__)

_LOG_S: Final = 5.0


class HostNode(NonVotingNode):
    """One host node."""

    kind = "host"

    def _prepare(self, settings: DataSettings) -> DataSettings:
        claim_state(self._config, self._state)
        save_incarnation(self._config.state_folder, settings.incarnation)
        if len(settings.tenants) > 1 and not settings.share_arena_across_tenants:
            _LOG.warning(
                "engines fetch through the socket instead of shared memory: "
                "there are several tenants, and share_arena_across_tenants is not set"
            )
        return replace(settings, is_host=True)

    async def _assemble(self, sources: StatusSources) -> tuple[HostStatus, Services]:
        node, control, channels = self._node, self._control, self._channels
        own, incarnation = node.lifecycle.identity.member, node.lifecycle.identity.incarnation
        host = host_pb2.Host(
            name=own.name, zone=own.zone, address=own.address, incarnation=incarnation
        )
        channels.one_sided_transport = self._config.one_sided_transport
        context = request_context(node.lifecycle.identity.map_digest)
        self._links = links = MemberLinks(host, context, channels)
        self._changes = ChangeFollower(node, control, channels, links, self)
        self._publisher = Publisher(node, control, links)
        self._outbox = OutboxSender(self._driver, self._log_changes)
        locator = Locator(lambda: control.map, links)
        peers = HostPeers(node, lambda _: channels)
        self._members = members = MemberBlocks(own.zone, control, links)
        self._remote = RemoteHits(host, self._driver, locator, peers, self._changes.state, members)
        self._read_ahead = ReadAhead(self._driver, self._remote.copy, self._config.capacity_bytes)
        self._pins = PinHandoff(host, node, control, channels, members, self._changes.state)
        self._fills = FillSource(node, self._remote.may_send)
        self._drain = HostDrain(node, self._changes, self._config.drain_s)
        self._workers += [self._drain.run, self._drain_and_stop]
        self._status = HostStatus(sources, host, self._changes, self._counters)
        self._map_changed = asyncio.Event()
        tuning = HostTuning(self._driver, self._status.load)
        control.view.watch_policy(TUNING_POLICY, tuning.on_policy)
        self._workers.append(tuning.run)
        control.on_map = self._on_map
        self._workers += [self._publisher.collect, self._outbox.run, peers.run]
        if self._config.cold_dir:
            self._workers.append(self._pins.offer_restored)
        return self._status, self._services()

    def _services(self) -> Services:
        policies, part_bytes_max = self._control.view.policies, self._config.part_bytes_max
        blocks = HostBlocks(
            self._node, policies, part_bytes_max, self._remote, self._read_ahead, self._pins
        )
        usage = UsageRelay(self._node.authorizer, self._call_control)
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
                    self._drain.tracked(self._fills.Fill),
                    edge_pb2.FillRequest.FromString,
                    frames.encode,
                )
            },
            "HostService": {
                "LookupRemote": unary(blocks.LookupRemote, host_pb2.LookupRemoteRequest),
                "Describe": unary(self._drain.tracked(blocks.Describe), host_pb2.DescribeRequest),
            },
            "UsageService": {
                "ReportUsage": unary(usage.ReportUsage, usage_pb2.ReportUsageRequest),
                "GetHotKeys": unary(usage.GetHotKeys, usage_pb2.GetHotKeysRequest),
            },
        }

    def on_changes(self) -> None:
        """See `PollListener`."""
        self._remote.cancel_outdated()

    def on_diverged(self) -> None:
        """See `PollListener`."""
        self._restart("the members have lost changes")

    async def report(self) -> host_pb2.HostReport:
        """See `PollListener`."""
        report = await self._status.report()
        report.has_drives = bool(self._config.cold_dir)
        report.keeps_owners = True
        report.running_erasures = len(self._changes.state.erasing)
        report.erased_blocks.update(dict(self._changes.erased))
        if self._node.lifecycle.draining:
            report.drain.CopyFrom(self._drain.progress())
            report.drain.serves_pulls = report.problem == LEAVING
        return report

    async def _call_control(self, call: host_pb2.HostCall, timeout_s: float) -> host_pb2.HostResult:
        member, *_ = self._links.ranked(self._control.map.shard_members(CONTROL_SHARD))
        return await self._links.call(member, call, timeout_s)

    async def _log_changes(self, changes: Sequence[HostChange]) -> None:
        request = host_pb2.LogChangesRequest(changes=change_messages(changes))
        await self._call_control(host_pb2.HostCall(log=request), _LOG_S)

    def _counters(self) -> dict[str, int]:
        return {
            **self._remote.counters,
            "sent_bytes": sum(self._fills.counters().values()),
            "single_pins": self._pins.restored_blocks,
        }

    async def _on_map(self, cluster_map: ClusterMap) -> None:
        self._publisher.follow_slots(cluster_map.slots)
        self._control.check_incarnation(self._state.incarnation)  # the one in `state_dir`
        self._map_changed.set()

    def on_response(self, member: Member, response: host_pb2.SyncResponse) -> None:
        """See `PollListener`."""
        if response.must_drain:
            self._drain.begin()
        self._publisher.check_listing(member, response)
        self._members.update(member, response)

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
                    self._links.reset(member)
                    self._channels.reopen(member.name)  # closes its connections
                for member in members - tasks.keys():
                    work = self._publisher.publish(member), self._changes.follow(member)
                    tasks[member] = list(map(group.create_task, work))
                await self._map_changed.wait()

    @cached_property
    def _terminating(self) -> asyncio.Event:
        return asyncio.Event()

    def shut_down(self) -> None:
        """Drain, then stop. A second call ends the drain."""
        if self._terminating.is_set():
            self._stopping.set()
        self.restart_reason = ""
        self._terminating.set()

    def _restart(self, reason: str) -> None:
        super()._restart("" if self._terminating.is_set() else reason)

    async def _drain_and_stop(self) -> None:
        await self._terminating.wait()
        await self._drain.finish()
        self._stopping.set()

    async def _find_unsaved(self) -> str:
        if not self._terminating.is_set():
            return ""
        return await finish_writes(self._driver)

    async def _leave(self) -> None:
        self._read_ahead.close()
        try:
            await self._driver.apply(SetDraining(draining=True))
            await self._driver.apply(EndWrites())
            await self._changes.leave()
            await self._outbox.flush(_LOG_S)
        except KvorumError as error:
            _LOG.warning("failed to deregister: %s", error)
        finally:
            self._links.close()
