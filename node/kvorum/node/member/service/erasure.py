"""The handler of `CacheService.Erase`; see docs/design/deletes.md."""

from __future__ import annotations

import asyncio
import time

from kvorum.core import limits, owners
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.limits import ERASURE_PAGE_BLOCKS
from kvorum.node.control.cluster.group import require_control
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.ipc.change_messages import EraseOwner
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.strong_blocks import StrongBlocks
from kvorum.v1 import cache_pb2


class _Page:
    """Collects the remaining blocks with the lowest keys, and their slots and namespaces."""

    def __init__(self, first_key: bytes) -> None:
        self._first_key = first_key
        self._blocks: list[tuple[bytes, int, str]] = []

    def add(self, key: bytes, slot: int, namespace: str) -> None:
        if key >= self._first_key:
            self._blocks.append((key, slot, namespace))
        if len(self._blocks) > 2 * ERASURE_PAGE_BLOCKS:
            self._blocks = sorted(self._blocks)[: ERASURE_PAGE_BLOCKS + 1]

    def write(self, response: cache_pb2.EraseResponse) -> None:
        self._blocks.sort()
        if len(self._blocks) > ERASURE_PAGE_BLOCKS:
            response.next_key = self._blocks[ERASURE_PAGE_BLOCKS][0]
        found = {one.namespace: one for one in response.namespaces}
        for key, slot, name in self._blocks[:ERASURE_PAGE_BLOCKS]:
            if name not in found:
                found[name] = response.namespaces.add(namespace=name)
            found[name].remaining.add(key=key, slot=slot)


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
        page, zones = _Page(request.first_key), len(node.map_store.map.zones)
        for record in eventual:  # first, because they need no quorum
            event = EraseOwner(record.id, request.tag, first_key=request.first_key)
            # It continues after the caller's deadline, so that a repeated call has less to do.
            erased = await asyncio.shield(node.driver.apply(event))
            if erased.blocks:
                copies = min(record.policy.replicas, zones)
                response.namespaces.add(
                    namespace=record.id.name, count=erased.blocks, copies=copies
                )
            for key, slot in erased.pinned:
                page.add(key, slot, record.id.name)
        async for block in self._strong.owned(strong, request.tag, context):
            page.add(*block)
        page.write(response)
        return response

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
