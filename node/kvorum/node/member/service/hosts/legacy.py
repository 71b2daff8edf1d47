"""Serves the hosts that still run 0.5.0, in whose protocol they polled each member's own logs.

An upgraded host uses it once, in `host/upgrade.py`. `data/host_feed.py` reads those logs.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum.node.control.auth import presented_token
from kvorum.node.control.cluster.host_changes import changes_of
from kvorum.node.control.rpc.interceptor import Context, WatchStreams, remaining_s
from kvorum.node.ipc.host_messages import ReadOwnChanges
from kvorum.node.member.cluster.hosts import HostEntry
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.hosts.directory import HostDirectory
from kvorum.placement.hosts.directory import unpack_ids
from kvorum.v1 import host_pb2

_PIN_HOLDER: Final = "members.pins"
"""A member's name as a holder. Under its own, a host would close its polls with the connection."""


class LegacyCalls:
    """The handlers of `DirectoryService` that hosts of 0.5.0 call."""

    def __init__(
        self, node: ServiceContext, directory: HostDirectory, streams: WatchStreams
    ) -> None:
        self._node = node
        self._registry = node.control.hosts
        self._directory = directory
        self._streams = streams

    async def PollChanges(
        self, request: host_pb2.PollChangesRequest, context: Context
    ) -> host_pb2.PollChangesResponse:
        """Register a host and return its next changes."""
        self._node.authorizer.host(request.context, context)
        entry = self._directory.register(request.report)
        if request.leave:
            self._directory.deregister(entry)
            return host_pb2.PollChangesResponse()
        entry.token = presented_token(context.invocation_metadata())
        cursor = request.cursor
        is_resumed = cursor.incarnation == self._node.lifecycle.identity.incarnation
        if is_resumed:
            self._registry.confirm(entry, cursor.serial)
        else:
            cursor = host_pb2.ChangeCursor(time_ms=cursor.time_ms)
        async with self._streams.register():
            try:
                if is_resumed and request.may_wait:
                    await self._registry.wait_changed(entry, cursor.serial)
                return await self._changes(request, entry, cursor)
            except asyncio.CancelledError:  # its connection has ended
                self._registry.mark_down(entry)
                raise

    async def _changes(
        self, request: host_pb2.PollChangesRequest, entry: HostEntry, cursor: host_pb2.ChangeCursor
    ) -> host_pb2.PollChangesResponse:
        node, serial = self._node, self._registry.serial
        control, view = node.groups.control, node.groups.view
        await view.wait_applied(1)  # `missed` depends on the namespaces
        if request.is_starting and control is not None:
            await control.barrier(remaining_s())
            await view.wait_applied(control.machine.revision)
        event = ReadOwnChanges(tuple(cursor.positions), cursor.time_ms, request.complete_ms)
        changes = await node.driver.apply(event)
        return host_pb2.PollChangesResponse(
            answerer=node.lifecycle.answerer(),
            cursor=host_pb2.ChangeCursor(
                incarnation=node.lifecycle.identity.incarnation,
                time_ms=cursor.time_ms if changes.more else changes.log_ms,
                positions=changes.positions,
                serial=cursor.serial if changes.more else serial,
            ),
            revision=view.revision,
            records=changes.records,
            more=changes.more,
            missed=changes.missed,
            cluster_ms=changes.cluster_ms,
            listing=entry.listing,
            # The host then offers its pins again, also after this member's upgrade.
            hosts_version=self._registry.version + node.lifecycle.identity.incarnation,
        )

    async def Publish(
        self, request: host_pb2.PublishRequest, context: Context
    ) -> host_pb2.PublishResponse:
        """Update a host's listing, and log its overwrites for the upgraded hosts."""
        self._node.authorizer.host(request.context, context)
        response = await self._directory.publish(request)
        if request.overwrites:
            self._registry.notify()
            changes = changes_of(map(_overwrite_change, request.overwrites))
            await self._node.host_log.append(changes, remaining_s())
        return response

    async def Locate(
        self, request: host_pb2.LocateRequest, context: Context
    ) -> host_pb2.LocateResponse:
        """Return holders of blocks, also to members. The first holder of a pin is this member."""
        self._node.authorizer.host(request.context, context)
        if request.purpose == host_pb2.LOCATE_PURPOSE_PIN and _PIN_HOLDER not in request.excluded:
            identity = self._node.lifecycle.identity
            holder = host_pb2.Host(
                name=_PIN_HOLDER,
                zone=identity.member.zone,
                address=identity.member.address,
                incarnation=identity.incarnation,
            )
            count = len(unpack_ids(request.ids, "ids"))
            return host_pb2.LocateResponse(hosts=[holder], holders=[1] * count)
        return self._directory.locate(request)


def _overwrite_change(overwrite: host_pb2.Overwrite) -> host_pb2.HostChange:
    return host_pb2.HostChange(
        tenant=overwrite.tenant,
        namespace=overwrite.namespace,
        action=host_pb2.HOST_ACTION_OVERWRITE,
        slot=overwrite.block.slot,
        clock=overwrite.clock,
        keys=overwrite.block.key,
    )
