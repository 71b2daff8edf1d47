"""`NodeHealthService`: the checks with their reasons, and refill and readmission of peers."""

from __future__ import annotations

import logging
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_range
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.ipc.change_messages import ChangeKind, ReadChanges
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.health.monitor import HealthMonitor
from kvorum.v1 import node_health_pb2, node_health_pb2_grpc

_LOG: Final = logging.getLogger(__name__)


class NodeHealthService(node_health_pb2_grpc.NodeHealthServiceServicer):
    """Handlers of `NodeHealthService`."""

    def __init__(
        self, node: ServiceContext, membership: Membership, monitor: HealthMonitor
    ) -> None:
        self._node = node
        self._membership = membership
        self._monitor = monitor

    async def GetHealth(
        self, request: node_health_pb2.GetHealthRequest, context: Context
    ) -> node_health_pb2.GetHealthResponse:
        """Return the checks."""
        caller = self._node.authorizer.caller(request.context, context)
        if caller.is_peer:  # a peer's poll must not cause polls in turn
            return self._monitor.report(self._monitor.checks())
        response = self._monitor.report(await self._monitor.fresh_checks())
        response.stop_costs.extend(await self._monitor.stop_costs())
        return response

    async def Refill(
        self, request: node_health_pb2.RefillRequest, context: Context
    ) -> node_health_pb2.RefillResponse:
        """Send a restarted peer its copies."""
        self._node.authorizer.peer(request.context, context)
        name = self._membership.current_peer(request.caller)
        transfer = await self._monitor.backfill.refill(
            name, request.caller.incarnation, request.disk_room_bytes
        )
        return node_health_pb2.RefillResponse(
            done=transfer.done.is_set(), sent_blocks=transfer.sent
        )

    async def ListChanges(
        self, request: node_health_pb2.ListChangesRequest, context: Context
    ) -> node_health_pb2.ListChangesResponse:
        """Return a page of the deletes or overwrites that a peer may have missed."""
        self._node.authorizer.peer(request.context, context)
        response = self._monitor.backfill.delivery_status(
            self._membership.current_peer(request.caller)
        )
        check_range(request.kind, 0, max(ChangeKind), "kind")
        if request.kind:
            event = ReadChanges(ChangeKind(request.kind), request.since_ms, request.position)
            response.records, response.following, _ = await self._node.driver.apply(event)
        return response

    async def Hold(
        self, request: node_health_pb2.HoldRequest, context: Context
    ) -> node_health_pb2.HoldResponse:
        """Hold blocks for a peer that is about to restart."""
        self._node.authorizer.peer(request.context, context)
        name = self._membership.current_peer(request.caller)
        check_range(len(request.keys), 0, limits.BATCH_ITEMS_MAX, "keys")
        check_range(len(request.sizes), len(request.keys), len(request.keys), "sizes")
        namespace = NamespaceId(request.tenant, request.namespace)
        sizes = dict(zip(request.keys, request.sizes, strict=True))
        return await self._monitor.backfill.held.hold(name, namespace, sizes)

    async def Rejoin(
        self, request: node_health_pb2.RejoinRequest, context: Context
    ) -> node_health_pb2.RejoinResponse:
        """Readmit a peer that lost its disk, if that is safe."""
        self._node.authorizer.peer(request.context, context)
        name = self._membership.current_peer(request.caller)
        consensus = self._node.groups.named(request.group).embedded
        if consensus is None or not 0 < request.disk_incarnation < 2**63:
            raise InvalidArgumentError(
                f"cannot readmit incarnation {request.disk_incarnation} to {request.group}",
                field="disk_incarnation",
            )
        await consensus.readmit_if_safe(name, request.disk_incarnation, remaining_s())
        _LOG.warning(
            "voter readmitted with a new disk: group=%s node=%s incarnation=%d",
            request.group,
            name,
            request.disk_incarnation,
        )
        return node_health_pb2.RejoinResponse()
