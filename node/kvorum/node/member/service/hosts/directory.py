"""Registers hosts, and updates and searches their listings."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.status.compression import SAVING_COUNTS
from kvorum.core.validation import check_count, check_range
from kvorum.node.control.rpc.proto_conversion import check_blocks
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import DropOverwritten
from kvorum.node.member.cluster.host_search import locate
from kvorum.node.member.cluster.hosts import HostEntry
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.hosts.holder import MemberHolder
from kvorum.placement.hosts.directory import HOSTS_MAX, unpack_ids
from kvorum.placement.topology import Member
from kvorum.v1 import host_pb2

_REPORT_BYTES_MAX: Final = 16 << 10


def require_supported(report: host_pb2.HostReport) -> None:
    """Refuse a host whose release is too old. Every supported one reports `SAVING_COUNTS`."""
    if not all(name in report.counters for name in SAVING_COUNTS):
        # Such a host would log a `ProtocolVersionError` as a fault of the member's release.
        raise InvalidArgumentError(
            f"the host {report.host.name} runs {report.version}, which is too old for the members",
            field="report.version",
            hint="upgrade it",
        )


class HostDirectory:
    """Handles authorized requests. Without `tls`, only loopback addresses may register."""

    def __init__(self, node: ServiceContext, holder: MemberHolder, *, tls: bool) -> None:
        self.holder = holder
        self._node = node
        self._registry = node.control.hosts
        self._tls = tls
        self._departed: deque[tuple[str, int]] = deque(maxlen=HOSTS_MAX)  # names and incarnations

    def register(self, report: host_pb2.HostReport) -> HostEntry:
        """Record a host's report."""
        check_range(report.ByteSize(), 0, _REPORT_BYTES_MAX, "report", "bytes")
        host = report.host
        if self._registry.find(host) is None:
            require_supported(report)
            if (host.name, host.incarnation) in self._departed:  # a poll that was still in flight
                raise InvalidArgumentError(f"this run of {host.name} has left", field="name")
            Member(host.name, host.zone, 0, host.address).check_exposure(tls=self._tls)
            if self._node.map_store.map.has_member(host.name):
                raise InvalidArgumentError(f"{host.name} is the name of a member", field="name")
        return self._registry.register(report)

    def deregister(self, entry: HostEntry) -> None:
        """Remove a host that is stopping."""
        self._departed.append((entry.report.host.name, entry.report.host.incarnation))
        self._registry.remove(entry)

    async def publish(self, request: host_pb2.PublishRequest) -> host_pb2.PublishResponse:
        """Update a host's listing, and drop this member's copies of what it has overwritten."""
        check_range(request.listing, 1, 2**64 - 1, "listing")
        removed, added = unpack_ids(request.removed, "removed"), unpack_ids(request.added, "added")
        if request.overwrites:
            await self._drop_overwritten(request)
        response = host_pb2.PublishResponse(pause_ms=round(self._registry.pause_s * 1000))
        if (entry := self._registry.find(request.host)) is None:
            return response
        if request.is_first and request.listing > entry.listing:
            self._registry.start_listing(entry, request.listing)
        if entry.listing == request.listing:
            self._registry.directory.remove(entry.number, removed)
            self._registry.directory.add(entry.number, added)
            entry.is_listed = request.is_complete
        response.listing = entry.listing
        return response

    async def _drop_overwritten(self, request: host_pb2.PublishRequest) -> None:
        check_blocks([one.block for one in request.overwrites])
        await self._node.groups.view.wait_applied(1)
        events = [
            DropOverwritten(
                NamespaceId(one.tenant, one.namespace), one.block.key, one.block.slot, one.clock
            )
            for one in request.overwrites
        ]
        await self.holder.overwrites.apply(events)

    def locate(self, request: host_pb2.LocateRequest) -> host_pb2.LocateResponse:
        """Return holders of blocks."""
        self._registry.lookups += 1
        ids = unpack_ids(request.ids, "ids")
        check_count(ids, limits.LOOKUP_BLOCKS_MAX, "ids")
        any_zone = request.any_zone or self._node.prices.current.is_fetch_cheaper
        return locate(self._registry, request, ids, any_zone=any_zone)
