"""The handler of `CacheService.Erase`; see docs/design/deletes.md."""

from __future__ import annotations

import asyncio
import time
from itertools import islice
from typing import Final

from kvorum.core import limits, owners
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.control.cluster.group import require_control
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.ipc.change_messages import EraseOwner
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.strong_blocks import StrongBlocks
from kvorum.v1 import cache_pb2

REMAINING_MAX: Final = 32_768
"""Blocks that the response to an erasure names."""


class ErasureService:
    """Erases an owner's blocks on this member, or has the host nodes do so."""

    def __init__(self, node: ServiceContext, strong: StrongBlocks) -> None:
        self._node = node
        self._strong = strong

    async def erase(
        self, request: cache_pb2.EraseRequest, context: Context
    ) -> cache_pb2.EraseResponse:
        """Handle `Erase`."""
        node = self._node
        tenant = node.authorizer.tenant(request.context, context)
        if not request.tag:
            raise InvalidArgumentError("the tag is 0", field="tag", limit="that of an owner")
        node.lifecycle.require_serving()
        if request.on_hosts:
            require_control(node.groups.control)
            await node.control.require_current(remaining_s())
        response = cache_pb2.EraseResponse(answerer=node.lifecycle.answerer())
        if node.map_store.protocol_level < owners.PROTOCOL_LEVEL:  # no block has an owner yet
            return response
        records = [
            record
            for record in node.driver.records()
            if record.id.tenant == tenant and request.namespace in ("", record.id.name)
            if not record.deleted
        ]
        if request.on_hosts:
            await self._erase_on_hosts(records, request.tag, response)
            return response
        strong = list(filter(self._strong.is_strong, records))
        eventual = [record for record in records if not self._strong.is_strong(record)]
        await self._erase_eventual(eventual, request.tag, response)  # it needs no quorum
        room = REMAINING_MAX - sum(len(found.remaining) for found in response.namespaces)
        for name, blocks in (await self._strong.owned(strong, request.tag, room, context)).items():
            response.namespaces.add(namespace=name, remaining=blocks)
        return response

    async def _erase_eventual(
        self, records: list[NamespaceRecord], tag: int, response: cache_pb2.EraseResponse
    ) -> None:
        room, zones = REMAINING_MAX, len(self._node.map_store.map.zones)
        for record in records:
            # It continues after the caller's deadline, so that a repeated call has less to do.
            erased = await asyncio.shield(self._node.driver.apply(EraseOwner(record.id, tag)))
            if not erased.blocks and not erased.pinned:
                continue
            found = response.namespaces.add(
                namespace=record.id.name,
                count=erased.blocks,
                copies=min(record.policy.replicas, zones),
            )
            for key, slot in islice(erased.pinned, room):
                found.remaining.add(key=key, slot=slot)
            room -= len(found.remaining)

    async def _erase_on_hosts(
        self, records: list[NamespaceRecord], tag: int, response: cache_pb2.EraseResponse
    ) -> None:
        names = [record.id for record in records if record.policy.on_hosts]
        ends_s = time.monotonic() + remaining_s()
        unconfirmed: list[str] = []
        # A host reports the counts of only so many changes.
        for first in range(0, len(names), limits.HOST_ERASURES_REPORTED):
            some = names[first : first + limits.HOST_ERASURES_REPORTED]
            counts, unconfirmed = await self._node.host_log.erase(
                some, tag, ends_s - time.monotonic()
            )
            for name, count in zip(some, counts, strict=True):
                if count:
                    response.namespaces.add(namespace=name.name, count=count, copies=1)
        response.unconfirmed_hosts.extend(unconfirmed)
