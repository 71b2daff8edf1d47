"""`DirectoryService`: what a member does for host nodes; see docs/design/hosts.md."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, OverloadedError
from kvorum.core.validation import check_count, check_range
from kvorum.node.cluster.host_search import locate
from kvorum.node.cluster.hosts import HostEntry, HostRegistry
from kvorum.node.engine.events import NamespaceId
from kvorum.node.engine.events.blocks import DropOverwritten
from kvorum.node.ipc.host_messages import HOST_POLL_S, ReadHostChanges
from kvorum.node.rpc.context import ServiceContext
from kvorum.node.rpc.interceptor import Context, WatchStreams, remaining_s
from kvorum.node.rpc.proto_conversion import check_blocks
from kvorum.placement import Member
from kvorum.placement.directory import HOSTS_MAX, IDS_MAX, unpack_ids
from kvorum.v1 import host_pb2, host_pb2_grpc

_REPORT_BYTES_MAX: Final = 16 << 10
_STEP_IDS: Final = 512
"""Ids that are applied without yielding to Raft and to lookups."""
_QUEUED_IDS_MAX: Final = 8 * IDS_MAX
_MATCHES_MAX: Final = 64
_OTHERS: Final = 3


class DirectoryService(host_pb2_grpc.DirectoryServiceServicer):
    """Handlers of `DirectoryService`. Without `tls`, only loopback addresses may register."""

    def __init__(self, node: ServiceContext, registry: HostRegistry, *, tls: bool) -> None:
        self._node = node
        self._registry = registry
        self._directory = registry.directory
        self._tls = tls
        self._departed: deque[tuple[str, int]] = deque(maxlen=HOSTS_MAX)  # names and incarnations
        self._polls = WatchStreams("polls", 2 * HOSTS_MAX)
        self._publishing = asyncio.Lock()
        self._queued_ids = 0

    def end(self) -> None:
        """End the waiting polls."""
        self._polls.close()

    async def PollChanges(
        self, request: host_pb2.PollChangesRequest, context: Context
    ) -> host_pb2.PollChangesResponse:
        """Register a host and return its next changes."""
        self._node.authorizer.host(request.context, context)
        entry = self._register(request.report)
        if request.leave:
            self._departed.append((request.report.host.name, request.report.host.incarnation))
            self._registry.remove(entry)
            return host_pb2.PollChangesResponse()
        cursor = request.cursor
        is_resumed = cursor.incarnation == self._node.lifecycle.identity.incarnation
        if is_resumed:
            self._registry.confirm(entry, cursor.serial)
        else:
            cursor = host_pb2.ChangeCursor(time_ms=cursor.time_ms)
        async with self._polls.register():
            try:
                if is_resumed and request.may_wait:
                    await self._registry.wait_changed(cursor.serial)
                return await self._changes(request, entry, cursor)
            except asyncio.CancelledError:  # its connection has ended
                self._registry.mark_down(entry)
                raise

    def _register(self, report: host_pb2.HostReport) -> HostEntry:
        check_range(report.ByteSize(), 0, _REPORT_BYTES_MAX, "report", "bytes")
        host = report.host
        if self._registry.find(host) is None:
            if (host.name, host.incarnation) in self._departed:  # a poll that was still in flight
                raise InvalidArgumentError(f"this run of {host.name} has left", field="name")
            Member(host.name, host.zone, 0, host.address).check_exposure(tls=self._tls)
            if self._node.map_store.map.has_member(host.name):
                raise InvalidArgumentError(f"{host.name} is the name of a member", field="name")
        return self._registry.register(report)

    async def _changes(
        self, request: host_pb2.PollChangesRequest, entry: HostEntry, cursor: host_pb2.ChangeCursor
    ) -> host_pb2.PollChangesResponse:
        node, serial = self._node, self._registry.serial
        control, view = node.groups.control, node.groups.view
        await view.wait_applied(1)  # `missed` depends on the namespaces
        if request.is_starting and control is not None:
            await control.barrier(remaining_s())
            await view.wait_applied(control.machine.revision)
        event = ReadHostChanges(tuple(cursor.positions), cursor.time_ms, request.complete_ms)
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
            hosts_version=self._registry.version,
        )

    async def Publish(
        self, request: host_pb2.PublishRequest, context: Context
    ) -> host_pb2.PublishResponse:
        """Update a host's listing, and log its overwrites."""
        self._node.authorizer.host(request.context, context)
        check_range(request.listing, 1, 2**64 - 1, "listing")
        removed, added = unpack_ids(request.removed, "removed"), unpack_ids(request.added, "added")
        if request.overwrites:
            await self._log_overwrites(request.overwrites)
        response = host_pb2.PublishResponse(pause_ms=round(self._registry.pause_s * 1000))
        if (entry := self._registry.find(request.host)) is None:
            return response
        if self._queued_ids > _QUEUED_IDS_MAX:
            message = f"too many locations are queued: {self._queued_ids}"
            raise OverloadedError(message, field="added", retry_after_s=HOST_POLL_S)
        if request.is_first and request.listing > entry.listing:
            self._registry.start_listing(entry, request.listing)
        self._queued_ids += len(removed) + len(added)
        try:
            async with self._publishing:
                await self._update(entry, request.listing, self._directory.remove, removed)
                await self._update(entry, request.listing, self._directory.add, added)
        finally:
            self._queued_ids -= len(removed) + len(added)
        if entry.listing == request.listing:
            entry.is_listed = request.is_complete
        response.listing = entry.listing
        return response

    async def _update(
        self,
        entry: HostEntry,
        listing: int,
        apply: Callable[[int, Sequence[int]], None],
        ids: Sequence[int],
    ) -> None:
        for start in range(0, len(ids), _STEP_IDS):
            if start:
                await asyncio.sleep(0)
            if entry.listing != listing:
                return
            apply(entry.number, ids[start : start + _STEP_IDS])

    async def _log_overwrites(self, overwrites: Sequence[host_pb2.Overwrite]) -> None:
        check_blocks([one.block for one in overwrites])
        await self._node.groups.view.wait_applied(1)
        events = [
            DropOverwritten(
                NamespaceId(one.tenant, one.namespace), one.block.key, one.block.slot, one.clock
            )
            for one in overwrites
        ]
        await self._node.driver.apply_all(events)
        self._registry.notify()

    async def Locate(
        self, request: host_pb2.LocateRequest, context: Context
    ) -> host_pb2.LocateResponse:
        """Return holders of blocks."""
        self._node.authorizer.host(request.context, context)
        ids = unpack_ids(request.ids, "ids")
        check_count(ids, limits.LOOKUP_BLOCKS_MAX, "ids")
        any_zone = request.any_zone or self._node.prices.current.is_fetch_cheaper
        return locate(self._registry, request, ids, any_zone=any_zone)

    async def ListHosts(
        self, request: host_pb2.ListHostsRequest, context: Context
    ) -> host_pb2.ListHostsResponse:
        """Return all hosts, or the candidates for a client's home."""
        self._node.authorizer.caller(request.context, context)
        registry, near = self._registry, request.near
        check_range(len(near), 0, limits.NAME_CHARS_MAX, "near", "characters")
        if not near:
            return host_pb2.ListHostsResponse(hosts=registry.states())
        matches = [
            entry
            for name, entry in sorted(registry.hosts.items())
            if near in (name, entry.report.boot_id) and entry.is_serving
        ]
        others = registry.choose(near, request.zone, _OTHERS)
        states = registry.states(dict.fromkeys(matches[:_MATCHES_MAX] + others))
        for state in states:
            state.report.ClearField("counters")
        return host_pb2.ListHostsResponse(hosts=states)
