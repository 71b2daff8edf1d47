"""The calls on which `kvorum backup` and `kvorum restore` are built."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import grpc.aio

from kvorum.client.admin.failover import FailoverCaller
from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.client.transport.rpc import RpcClient
from kvorum.core.errors import UnavailableError
from kvorum.core.limits import CALL_S_MAX
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import backup_pb2, namespace_pb2
from kvorum.v1.context import request_context
from kvorum.v1.status import from_rpc_error


class Backups:
    """Calls of `kvorum.v1.BackupService`. They need the admin token and do not retry."""

    def __init__(self, rpc: RpcClient, discovery: MapDiscovery, failover: FailoverCaller) -> None:
        self._rpc = rpc
        self._discovery = discovery
        self._failover = failover
        self._context = request_context(b"")

    async def cluster_map(self) -> ClusterMap:
        """Return the current map. Later calls are accepted only by its cluster."""
        cluster_map, digest = await self._discovery.current(None)
        self._context = request_context(digest)
        return cluster_map

    async def catalog(self, member: Member | None = None) -> backup_pb2.Catalog:
        """Return the current catalog, or `member`'s own copy, which needs no quorum."""
        request = backup_pb2.ExportCatalogRequest(context=self._context, local=member is not None)
        if member is None:
            response = await self._failover.call(lambda link: link.backups.ExportCatalog, request)
        else:
            method = self._rpc.link(member).backups.ExportCatalog
            response = await self._rpc.unary_untracked(member.name, method, request, CALL_S_MAX)
        return response.catalog

    async def export_control(
        self, member: Member, *, local: bool
    ) -> list[backup_pb2.ControlRecord]:
        """Return the control state from a member of shard 0. With `local` it needs no quorum."""
        request = backup_pb2.ExportControlRequest(context=self._context, local=local)
        call = self._rpc.link(member).backups.ExportControl(
            request, timeout=CALL_S_MAX, metadata=self._rpc.metadata
        )
        try:
            return [response.record async for response in call]
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, member.name) from error

    async def import_control(self, request: backup_pb2.ImportControlRequest) -> None:
        """Add a part of a backup's control state. Safe to retry."""
        await self._failover.call(lambda link: link.backups.ImportControl, request)

    async def create_namespace(self, namespace: namespace_pb2.Namespace) -> None:
        """Create a namespace for its tenant. Safe to retry."""
        request = namespace_pb2.CreateNamespaceRequest(namespace=namespace)
        await self._failover.call(lambda link: link.namespaces.CreateNamespace, request)

    async def import_hosts(self, names: Sequence[str], lease_ms: int) -> Sequence[str]:
        """Record a lost cluster's host nodes; return those that have not joined. Safe to retry."""
        request = backup_pb2.ImportHostsRequest(hosts=names, lease_ms=lease_ms)
        response = await self._failover.call(lambda link: link.backups.ImportHosts, request)
        return response.absent

    async def export_page(
        self, member: Member, request: backup_pb2.ExportEntriesRequest
    ) -> list[backup_pb2.ExportEntriesResponse]:
        """Return a whole page. Its last message has `end`."""
        request.context.CopyFrom(self._context)
        call = self._rpc.link(member).backups.ExportEntries(
            request, timeout=CALL_S_MAX, metadata=self._rpc.metadata
        )
        try:
            page = [response async for response in call]
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, member.name) from error
        if not page or not page[-1].HasField("end"):
            raise UnavailableError(f"incomplete page from {member.name}")
        return page

    async def import_entries(
        self, member: Member, chunks: Iterable[backup_pb2.EntryChunk], revision_min: int
    ) -> backup_pb2.ImportEntriesResponse:
        """Store whole entries in `member`'s shard. Safe to retry."""
        requests = [
            backup_pb2.ImportEntriesRequest(context=self._context, revision_min=revision_min),
            *(backup_pb2.ImportEntriesRequest(chunk=chunk) for chunk in chunks),
        ]
        try:
            return await self._rpc.link(member).backups.ImportEntries(
                iter(requests), timeout=CALL_S_MAX, metadata=self._rpc.metadata
            )
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, member.name) from error
