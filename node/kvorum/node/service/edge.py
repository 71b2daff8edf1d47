"""`EdgeService`: what a core node does for edge nodes and for the mirrors of hot slots."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvorum.core import limits
from kvorum.core.validation import check_count
from kvorum.node.engine.events import NamespaceId, NamespaceRecord, Replicate, Stat, Touch
from kvorum.node.engine.events.cluster import Block
from kvorum.node.engine.replication_queue import QueueEntry
from kvorum.node.groups.edge_registry import EdgeRegistry
from kvorum.node.ipc.mirror_messages import ReadInvalidations, ServedAtEdge
from kvorum.node.replication.stream import ReplicationEncoder, TrafficStats, read_batches
from kvorum.node.rpc.context import ReadContext
from kvorum.node.rpc.interceptor import Context, remaining_s
from kvorum.placement.edges import Edge
from kvorum.v1 import edge_pb2, edge_pb2_grpc

_PULL_BYTES: Final = 128 << 20
"""Pulled payload per message, which the edge must read within one timeout."""


class FillSource:
    """The handler of `EdgeService.Fill`, on core nodes and on host nodes.

    Fills count neither as lookups nor as reads, so they are not mistaken for client demand.
    """

    def __init__(self, node: ReadContext) -> None:
        self._node = node
        self._driver = node.driver
        self._filled_bytes = 0

    def counters(self) -> dict[str, int]:
        """Return counters for the node's status."""
        return {"edge_fill_bytes": self._filled_bytes}

    async def Fill(self, request: edge_pb2.FillRequest, context: Context) -> None:
        """Stream the requested blocks that are present."""
        record, keys = self._blocks(request, context)
        infos = await self._driver.apply(Stat(record.id, record.fingerprint.digest(), keys))
        entries = [
            QueueEntry(at, Replicate(record.id, key, 0, 0, 0, info.size_bytes, overwrite=False), 0)
            for at, (key, info) in enumerate(zip(keys, infos, strict=True), 1)
            if info.miss is None
        ]
        traffic = TrafficStats()
        encoder = ReplicationEncoder(self._driver, context.write, lambda: None, traffic)
        encoder.may_pull = request.pulls
        try:
            for batch in read_batches(entries):
                await encoder.open(batch)
                for entry in batch:
                    await encoder.send(entry)
                if encoder.pulled_bytes >= _PULL_BYTES:
                    encoder.pulled_bytes = 0
                    await encoder.flush()
            await encoder.flush()
        finally:
            encoder.close()
            self._filled_bytes += traffic.payload_bytes

    def _blocks(
        self, request: edge_pb2.FillRequest | edge_pb2.ReportUseRequest, context: Context
    ) -> tuple[NamespaceRecord, tuple[bytes, ...]]:
        self._node.authorizer.host(request.context, context)
        wanted = request.blocks
        check_count(wanted.blocks, limits.BATCH_ITEMS_MAX, "blocks.blocks")
        record = self._driver.namespace(NamespaceId(wanted.tenant, wanted.namespace))
        return record, tuple(block.key for block in wanted.blocks)


class EdgeService(FillSource, edge_pb2_grpc.EdgeServiceServicer):  # type: ignore[misc]  # frames
    """Handlers of `EdgeService`. Without `tls`, only loopback addresses may register."""

    def __init__(self, node: ReadContext, registry: EdgeRegistry, *, tls: bool) -> None:
        super().__init__(node)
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
            reset=found.reset,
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


def block_messages(blocks: Iterable[Block]) -> list[edge_pb2.EdgeBlocks]:
    """Group blocks by namespace, keeping their order."""
    messages: dict[NamespaceId, edge_pb2.EdgeBlocks] = {}
    for name, key, slot in blocks:
        if name not in messages:
            messages[name] = edge_pb2.EdgeBlocks(tenant=name.tenant, namespace=name.name)
        messages[name].blocks.add(key=key, slot=slot)
    return list(messages.values())
