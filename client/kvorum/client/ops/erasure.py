"""Has the nodes erase the blocks of an owner; see `CacheService.Erase`."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.context import request_context

_CALL_S: Final = 60.0
"""A member may remove millions of blocks, and some from a remote store."""


@dataclass(slots=True)
class Erased:
    """What one round of calls has found, by namespace.

    Attributes:
        blocks: how many were removed.
        remaining: the slot of each block that the members have left; see `ErasedBlocks`.
        unconfirmed: the nodes that may still have blocks.
    """

    blocks: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    remaining: defaultdict[str, dict[bytes, int]] = field(default_factory=lambda: defaultdict(dict))
    unconfirmed: set[str] = field(default_factory=set)

    def count(self, namespace: str) -> int:
        """Return the blocks that were removed from a namespace."""
        return math.ceil(round(self.blocks[namespace], 3))

    def add(self, response: cache_pb2.EraseResponse) -> None:
        """Add one member's response."""
        self.unconfirmed.update(response.unconfirmed_hosts)
        for found in response.namespaces:
            self.blocks[found.namespace] += found.count / max(found.copies, 1)
            for block in found.remaining:
                self.remaining[found.namespace][block.key] = block.slot


async def erase_on_members(tag: int, namespace: str, driver: AsyncDriver) -> Erased:
    """Erase on every member, in one namespace or in all. One that fails is unconfirmed."""
    meta, _ = await driver.begin()
    erased = Erased()

    async def erase(member: Member) -> None:
        request = cache_pb2.EraseRequest(tag=tag, namespace=namespace)
        try:
            while True:
                response = await _call(driver, meta, member, request)
                erased.add(response)
                if not response.next_key:
                    return
                request.first_key = response.next_key
        except InvalidArgumentError:
            raise
        except KvorumError:
            erased.unconfirmed.add(member.name)

    await asyncio.gather(*map(erase, meta.map.members))
    return erased


async def erase_on_hosts(tag: int, namespace: str, driver: AsyncDriver) -> Erased:
    """Log an erasure for the host nodes, and wait for them; raises `KvorumError`."""
    meta, _ = await driver.begin()
    erased = Erased()
    members = driver.hangs.hung_last(meta.map.nearest(meta.map.shard_members(0), meta.zone))
    request = cache_pb2.EraseRequest(tag=tag, namespace=namespace, on_hosts=True)
    failure: KvorumError | None = None
    for member in members:
        try:
            erased.add(await _call(driver, meta, member, request))
        except KvorumError as error:
            failure = error
        else:
            return erased
    raise UnavailableError(f"cannot log the erasure for the host nodes: {failure}")


async def _call(
    driver: AsyncDriver, meta: ClusterMetadata, member: Member, request: cache_pb2.EraseRequest
) -> cache_pb2.EraseResponse:
    request.context.CopyFrom(request_context(meta.map_digest))
    return await driver.rpc.unary(member, driver.rpc.link(member).cache.Erase, request, _CALL_S)
