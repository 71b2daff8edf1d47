"""`EdgeService`: what a member does for edges and for mirrors."""

from __future__ import annotations

from kvorum.core import limits
from kvorum.core.validation import check_count
from kvorum.node.control.copies.fills import FillSource, MaySend, block_messages
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.engine.events.blocks import Stat, Touch
from kvorum.node.ipc.mirror_messages import ReadInvalidations, ServedAtEdge
from kvorum.node.member.groups.edge_registry import EdgeRegistry
from kvorum.placement.edges import Edge
from kvorum.v1 import edge_pb2, edge_pb2_grpc


class EdgeService(FillSource, edge_pb2_grpc.EdgeServiceServicer):  # type: ignore[misc]  # frames
    """Handlers of `EdgeService`. Without `tls`, only loopback addresses may register."""

    def __init__(
        self,
        node: ReadContext,
        registry: EdgeRegistry,
        may_send: MaySend | None = None,
        *,
        tls: bool,
    ) -> None:
        super().__init__(node, may_send)
        self._registry = registry
        self._tls = tls

    async def RenewEdge(
        self, request: edge_pb2.RenewEdgeRequest, context: Context
    ) -> edge_pb2.RenewEdgeResponse:
        """Register an edge, renew its lease or remove it."""
        self._node.authorizer.host(request.context, context)
        sent = request.edge
        caller = self._node.authorizer.authenticator.caller(context.invocation_metadata())
        edge = Edge(sent.name, sent.zone, sent.address, sent.incarnation, caller.is_host)
        edge.as_member().check_exposure(tls=self._tls)
        revision = await self._registry.renew(edge, remaining_s(), leave=request.leave)
        return edge_pb2.RenewEdgeResponse(
            revision=revision, cluster_incarnation=self._registry.cluster_incarnation()
        )

    async def ReadInvalidations(
        self, request: edge_pb2.ReadInvalidationsRequest, context: Context
    ) -> edge_pb2.ReadInvalidationsResponse:
        """Return the next deletes and overwrites."""
        self._node.authorizer.host(request.context, context)
        incarnation = self._node.lifecycle.identity.incarnation
        position = request.position if request.incarnation == incarnation else None
        check_count(request.slots, limits.SLOTS, "slots", low=0)
        found = await self._driver.apply(ReadInvalidations(position, tuple(request.slots)))
        return edge_pb2.ReadInvalidationsResponse(
            incarnation=incarnation,
            position=found.position,
            reset=found.reset or bool(found.lost),
            lost=[edge_pb2.EdgeBlocks(tenant=x.tenant, namespace=x.name) for x in found.lost],
            blocks=block_messages(found.blocks),
        )

    async def ReportUse(
        self, request: edge_pb2.ReportUseRequest, context: Context
    ) -> edge_pb2.ReportUseResponse:
        """Keep the blocks that an edge serves from being lost as unused, and demote them."""
        record, keys = self._blocks(request, context)
        digest = record.fingerprint.digest()
        await self._driver.apply(Touch(record.id, digest, keys, 0))
        infos = await self._driver.apply(Stat(record.id, digest, keys))
        self._driver.post(ServedAtEdge(record.id, keys))
        pinned = [key for key, info in zip(keys, infos, strict=True) if info.pinned]
        return edge_pb2.ReportUseResponse(pinned_keys=pinned)
