"""Sends an edge's copies to host nodes, in place of the members."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

from kvorum.core.validation import check_count
from kvorum.node.control.copies.fills import FillSource
from kvorum.node.control.copies.mirror import Mirror
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.control.rpc.proto_conversion import check_blocks
from kvorum.node.engine.events.base import BlockInfo, NamespaceRecord, Refetch
from kvorum.node.engine.events.blocks import Touch
from kvorum.v1 import edge_pb2


class EdgeFills(FillSource):
    """Needs no lease, because a host names the versions that a member has just confirmed."""

    def __init__(self, node: ReadContext, mirror: Mirror) -> None:
        super().__init__(node)
        self._mirror = mirror

    async def _select(
        self, record: NamespaceRecord, request: edge_pb2.FillRequest, infos: Sequence[BlockInfo]
    ) -> list[bool]:
        """Like a lookup, it counts as a use, and starts the copy of what is absent."""
        blocks = request.blocks.blocks
        check_blocks(blocks)
        check_count(request.groups, len(blocks), "groups", low=len(blocks))
        is_sent = []
        for block, group, info in zip(blocks, request.groups, infos, strict=True):
            is_sent.append(info.miss is None and info.group == group)
            if info.miss is not None:
                replicas = record.policy.replicas
                self._mirror.offer(Refetch(record.id, block.key, block.slot, replicas, 0))
        if keys := tuple(block.key for block in compress(blocks, is_sent)):
            await self._driver.apply(Touch(record.id, record.fingerprint.digest(), keys, 0))
        return is_sent
