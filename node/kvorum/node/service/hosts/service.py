"""The handlers of `DirectoryService`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_count, check_range
from kvorum.node.cluster.host_changes import changes_of
from kvorum.node.groups.group import require_control
from kvorum.node.rpc.context import ServiceContext
from kvorum.node.rpc.interceptor import SILENCE_S_MAX, Context, WatchStreams, remaining_s
from kvorum.node.service.hosts.directory import HostDirectory
from kvorum.node.service.hosts.legacy import LegacyCalls
from kvorum.node.service.hosts.stream import HostStream
from kvorum.node.service.usage import UsageService
from kvorum.placement.directory import HOSTS_MAX
from kvorum.v1 import host_pb2, host_pb2_grpc

_MATCHES_MAX: Final = 64
_OTHERS: Final = 3


class DirectoryService(LegacyCalls, host_pb2_grpc.DirectoryServiceServicer):
    """Handlers of `DirectoryService`. Without `tls`, only loopback addresses may register."""

    def __init__(self, node: ServiceContext, usage: UsageService, *, tls: bool) -> None:
        streams = WatchStreams("hosts", 2 * HOSTS_MAX)
        super().__init__(node, HostDirectory(node, tls=tls), streams)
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
