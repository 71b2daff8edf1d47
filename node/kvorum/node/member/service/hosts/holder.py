"""A member as a holder of blocks of host namespaces: pins, and stores that were sent to it."""

from __future__ import annotations

import asyncio

from kvorum.core.errors import NotOwnerError
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.validation import check_count
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.holders.peers import requested_record
from kvorum.node.control.holders.pins import hold_pins
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.control.rpc.proto_conversion import check_blocks, check_lease
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.engine.events.blocks import Lookup
from kvorum.node.engine.events.cluster import PINS_MAX
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.hosts.held_slots import FILE_NAME, HeldSlots
from kvorum.node.member.service.hosts.log_follower import LogFollower
from kvorum.node.member.service.hosts.overwrites import Overwrites
from kvorum.node.member.service.hosts.reads import HostReads, PeerDirectory
from kvorum.placement.hosts.changes import Follower
from kvorum.v1 import host_pb2


class MemberHolder:
    """Answers the hosts' requests for blocks and pins, and runs the tasks that this needs."""

    def __init__(
        self,
        config: NodeConfig,
        node: ServiceContext,
        membership: Membership,
        channels: PeerChannels,
    ) -> None:
        self._node = node
        self._has_remote_store = bool(config.cold_store)
        directory = PeerDirectory(node, membership, channels)
        position = Follower()
        self.reads = HostReads(node, directory, channels, position)
        self._remote = remote = self.reads.remote
        self.overwrites = Overwrites(node.driver, remote)
        self.changes = LogFollower(node, position, remote.cancel_outdated, self.overwrites.apply)
        self.slots = HeldSlots(node, config.state_folder / FILE_NAME if config.cold_store else None)

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as group:
            for part in (self.reads, self.overwrites, self.changes, self.slots):
                group.create_task(part.run())

    async def describe(self, request: host_pb2.DescribeRequest) -> host_pb2.DescribeResponse:
        """Describe and lease blocks for an authorized host."""
        record = requested_record(self._node.driver, request)
        check_blocks(request.blocks.blocks)
        check_lease(request.lease_ms)
        if not await self.changes.may_send(request.blocks):
            return host_pb2.DescribeResponse()
        keys = [block.key for block in request.blocks.blocks]
        stats = await self._remote.describe_own(record, keys, request.lease_ms)
        if self._has_remote_store and any(stat.miss for stat in stats):
            await self._recall(record, tuple(keys))
        return host_pb2.DescribeResponse(stats=stats)

    async def _recall(self, record: NamespaceRecord, keys: tuple[bytes, ...]) -> None:
        """Start downloads from the remote store, with a lookup that is counted nowhere."""
        event = Lookup(
            record.id,
            record.fingerprint.digest(),
            keys,
            (True,) * len(keys),
            0,
            describe=False,
            mode=LookupMode.PEEK,
            is_tallied=True,
            is_repeated=True,
        )
        await self._node.driver.apply(event)

    async def HoldPins(
        self, request: host_pb2.HoldPinsRequest, context: Context
    ) -> host_pb2.HoldPinsResponse:
        """Pin blocks, copy the absent ones from a host, and write them to disk."""
        self._node.authorizer.host(request.context, context)
        self._node.lifecycle.require_serving()
        record = requested_record(self._node.driver, request)
        check_count(request.marks, PINS_MAX, "marks")
        for mark in request.marks:
            if not (self._node.owns(mark.slot) and self._node.served_slots.serves(mark.slot)):
                raise NotOwnerError(f"slot {mark.slot} belongs to another shard", field="marks")
        return await hold_pins(request, record, self._node.driver, self._remote)
