"""`BackupService`: exports and imports the control state and the strong tier."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.validation import check_count, check_name
from kvorum.node.control.cluster.control_view import record_of
from kvorum.node.control.cluster.group import require_control
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.control.rpc.proto_conversion import namespace_message
from kvorum.node.member.backup.control import ControlImport, export_records, restored_incarnations
from kvorum.node.member.backup.export import PageExport
from kvorum.node.member.backup.restore import EntryImport
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.strong.tier import StrongHost
from kvorum.placement.credentials import effective
from kvorum.v1 import backup_pb2, backup_pb2_grpc

BARRIER_S: Final = 3.0
"""Timeout of a backup's read barriers, after which the caller tries another replica."""


class BackupService(backup_pb2_grpc.BackupServiceServicer):
    """Handlers of `BackupService`."""

    def __init__(self, node: ServiceContext, strong: StrongHost) -> None:
        self._node = node
        self._strong = strong

    async def ExportCatalog(
        self, request: backup_pb2.ExportCatalogRequest, context: Context
    ) -> backup_pb2.ExportCatalogResponse:
        """Return the namespaces, quotas, tenants and hosts."""
        self._node.authorizer.admin(request.context, context)
        control, view = self._node.groups.control, self._node.groups.view
        if not request.local:
            if control is None:
                raise UnavailableError("this node is not in the control group", field="group")
            await control.barrier(min(remaining_s(), BARRIER_S))
            await view.wait_applied(control.machine.revision)
        if not view.revision:
            raise UnavailableError("this node has no copy of the control state", field="group")
        state, registry = self._node.map_store.state, self._node.control.hosts
        catalog = backup_pb2.Catalog(
            cluster=state.map.cluster,
            key_check=hashlib.sha3_256(b"kvorum.backup.v1\0" + state.bootstrap.key_secret).digest(),
            revision=view.revision,
            hosts=sorted({*registry.roster(), *registry.hosts}),
            cluster_incarnation=state.incarnation,
            protocol_level=view.protocol_level,
            restored_incarnations=restored_incarnations(control.machine) if control else (),
        )
        for entry in view.namespaces.values():
            message = namespace_message(record_of(entry, view.host_leases_ms.get(entry.key, 0)))
            catalog.namespaces.add(
                number=entry.number, generation=entry.generation, namespace=message
            )
        for tenant, quota_bytes in view.quotas.items():
            catalog.quotas.add(tenant=tenant, quota_bytes=quota_bytes)
        for credential in effective(state.bootstrap, state.credentials).values():
            if credential.is_tenant:
                tokens = catalog.tenants.add(principal=credential.principal).tokens
                for token in credential.tokens:
                    tokens.add(sha256=token.sha256, expires_unix_ms=token.expires_ms)
        return backup_pb2.ExportCatalogResponse(catalog=catalog)

    async def ExportControl(  # type: ignore[override]  # uses context.write
        self, request: backup_pb2.ExportControlRequest, context: Context
    ) -> None:
        """Stream the policies, the audit ledgers and the billing state."""
        self._node.authorizer.admin(request.context, context)
        control = require_control(self._node.groups.control)
        if not request.local:
            await control.barrier(min(remaining_s(), BARRIER_S))
        if not control.machine.revision:
            raise UnavailableError("this node has no copy of the control state", field="group")
        for record in export_records(control.machine):
            await context.write(backup_pb2.ExportControlResponse(record=record))
            await asyncio.sleep(0)  # encoding a record takes milliseconds

    async def ImportControl(
        self, request: backup_pb2.ImportControlRequest, context: Context
    ) -> backup_pb2.ImportControlResponse:
        """Add what the cluster lacks of a record, or note the end of a restore."""
        self._node.authorizer.admin(request.context, context)
        control = require_control(self._node.groups.control)
        await self._node.control.require_current(remaining_s())
        own = self._node.map_store.state.incarnation
        run = ControlImport(control, request.source_incarnation, own, remaining_s())
        if request.is_complete:
            await run.complete()
        else:
            await run.add(request.record)
        return backup_pb2.ImportControlResponse()

    async def ExportEntries(  # type: ignore[override]  # uses context.write
        self, request: backup_pb2.ExportEntriesRequest, context: Context
    ) -> None:
        """Stream one page of this shard's entries."""
        self._node.authorizer.admin(request.context, context)
        page = PageExport(self._strong.tier, self._node.driver.clock, request, remaining_s())
        if not request.local:
            await self._node.groups.shard.barrier(min(remaining_s(), BARRIER_S))
        async for response in page.run():
            await context.write(response)

    async def ImportEntries(
        self, requests: AsyncIterator[backup_pb2.ImportEntriesRequest], context: Context
    ) -> backup_pb2.ImportEntriesResponse:
        """Store the entries that are absent."""
        first = await anext(aiter(requests), None)
        if first is None:
            raise InvalidArgumentError("an import needs a first message", field="context")
        self._node.authorizer.admin(first.context, context)
        self._node.lifecycle.require_serving()
        entries = EntryImport(self._strong.tier, self._node.driver.clock, remaining_s())
        await entries.raise_revision(first.revision_min)
        await entries.run(request.chunk async for request in requests)
        return entries.counts

    async def ImportHosts(
        self, request: backup_pb2.ImportHostsRequest, context: Context
    ) -> backup_pb2.ImportHostsResponse:
        """Add the hosts of a lost cluster to the roster."""
        self._node.authorizer.admin(request.context, context)
        check_count(request.hosts, limits.BATCH_ITEMS_MAX, "hosts")
        for at, name in enumerate(request.hosts):
            check_name(name, f"hosts[{at}]")
        absent = await self._node.host_log.enroll_former(request.hosts, request.lease_ms / 1000)
        return backup_pb2.ImportHostsResponse(absent=absent)
