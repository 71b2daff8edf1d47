"""The handlers of `DirectoryService`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.validation import check_count, check_range
from kvorum.node.control.cluster.group import require_control
from kvorum.node.control.cluster.host_changes import changes_of, page_message, position_of
from kvorum.node.control.rpc.interceptor import SILENCE_S_MAX, Context, WatchStreams, remaining_s
from kvorum.node.ipc.host_messages import ReadOwnChanges
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.hosts.directory import HostDirectory, require_supported
from kvorum.node.member.service.hosts.holder import MemberHolder
from kvorum.node.member.service.hosts.stream import HostStream
from kvorum.node.member.service.usage import UsageService
from kvorum.placement.hosts.directory import HOSTS_MAX
from kvorum.v1 import host_pb2, host_pb2_grpc

_MATCHES_MAX: Final = 64
_OTHERS: Final = 3
_DRAIN_POLL_S: Final = 0.1
_RESPONSE_S: Final = 0.5
"""How long before its deadline `DrainHost` stops waiting."""


class DirectoryService(host_pb2_grpc.DirectoryServiceServicer):
    """Handlers of `DirectoryService`. Without `tls`, only loopback addresses may register."""

    def __init__(
        self, node: ServiceContext, usage: UsageService, holder: MemberHolder, *, tls: bool
    ) -> None:
        self._node = node
        self._registry = node.control.hosts
        self._directory = HostDirectory(node, holder, tls=tls)
        self._streams = WatchStreams("hosts", 2 * HOSTS_MAX)
        self._usage = usage

    def end(self) -> None:
        """End the hosts' streams."""
        self._streams.close()

    async def Attach(  # type: ignore[override]  # uses context.write
        self, _: AsyncIterator[host_pb2.AttachRequest], context: Context
    ) -> None:
        """Serve one host's calls."""
        self._node.authorizer.authenticator.require_host(context.invocation_metadata())
        async with self._streams.register():
            async with asyncio.timeout(SILENCE_S_MAX):
                first = await context.read()
            if not isinstance(first, host_pb2.AttachRequest):
                raise InvalidArgumentError("the stream has no message", field="host")
            self._node.authorizer.host(first.context, context)
            stream = HostStream(self._node, self._directory, self._usage, first.host, context)
            await stream.serve(first)

    async def LogChanges(
        self, request: host_pb2.LogChangesRequest, context: Context
    ) -> host_pb2.LogChangesResponse:
        """Log another member's changes."""
        self._node.authorizer.peer(request.context, context)
        require_control(self._node.groups.control)
        check_count(request.changes, limits.BATCH_ITEMS_MAX, "changes", low=0)
        changes = changes_of(request.changes)
        unconfirmed = await self._node.host_log.append(changes, remaining_s(), wait=request.wait)
        return host_pb2.LogChangesResponse(unconfirmed=unconfirmed)

    async def Locate(
        self, request: host_pb2.LocateRequest, context: Context
    ) -> host_pb2.LocateResponse:
        """Return holders of blocks to another member."""
        self._node.authorizer.host(request.context, context)
        return self._directory.locate(request)

    async def PollChanges(
        self, request: host_pb2.PollChangesRequest, context: Context
    ) -> host_pb2.PollChangesResponse:
        """Return this member's own changes to a host; see `host/drive_migration.py`."""
        self._node.authorizer.host(request.context, context)
        require_supported(request.report)
        incarnation, cursor = self._node.lifecycle.identity.incarnation, request.cursor
        positions = tuple(cursor.positions) if cursor.incarnation == incarnation else ()
        async with self._streams.register():
            await self._node.groups.view.wait_applied(1)  # `missed` depends on the namespaces
            event = ReadOwnChanges(positions, cursor.time_ms, request.complete_ms)
            changes = await self._node.driver.apply(event)
        return host_pb2.PollChangesResponse(
            cursor=host_pb2.ChangeCursor(
                incarnation=incarnation, time_ms=cursor.time_ms, positions=changes.positions
            ),
            records=changes.records,
            more=changes.more,
            missed=changes.missed,
        )

    async def DrainHost(
        self, request: host_pb2.DrainHostRequest, context: Context
    ) -> host_pb2.DrainHostResponse:
        """Pass a drain to a host in its next poll, so that it never sees the admin token."""
        self._node.authorizer.admin(request.context, context)
        name = request.name
        check_range(len(name), 1, limits.NAME_CHARS_MAX, "name", "characters")
        entry = self._registry.hosts.get(name)
        if entry is None or not entry.is_up:
            raise UnavailableError(f"the host {name} is not connected", field="name")
        entry.must_drain = True
        self._registry.notify()
        started_s, limit_s = time.monotonic(), remaining_s() - _RESPONSE_S
        while entry.is_up and (waited_s := time.monotonic() - started_s) < limit_s:
            drain = entry.report.drain
            is_late = waited_s * 1000 >= (request.timeout_ms or drain.drain_ms)
            if entry.report.HasField("drain") and (drain.is_done or is_late):
                break
            await asyncio.sleep(_DRAIN_POLL_S)
        if not entry.report.HasField("drain"):
            raise UnavailableError(f"the host {name} has not confirmed the drain", field="name")
        return host_pb2.DrainHostResponse(drain=entry.report.drain)

    async def ReadChanges(
        self, request: host_pb2.ReadChangesRequest, context: Context
    ) -> host_pb2.ReadChangesResponse:
        """Return the next changes to another member."""
        self._node.authorizer.peer(request.context, context)
        require_control(self._node.groups.control)
        page = await self._node.host_log.changes_after(position_of(request))
        return host_pb2.ReadChangesResponse(page=page_message(page))

    async def ListHosts(
        self, request: host_pb2.ListHostsRequest, context: Context
    ) -> host_pb2.ListHostsResponse:
        """Return all hosts, or the candidates for a client's home."""
        self._node.authorizer.caller(request.context, context)
        registry, near = self._registry, request.near
        check_range(len(near), 0, limits.NAME_CHARS_MAX, "near", "characters")
        if not near:
            return host_pb2.ListHostsResponse(hosts=registry.states())
        if request.expects_host and not registry.serving:
            registry.failed_searches += 1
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
