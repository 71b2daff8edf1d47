"""Finds the blocks in use that a peer lacks, so that nothing waits for the rest of a disk.

A disk holds about thirty times the blocks of the arena. Sketches would compare them all, so the
keys of the blocks in use are sent instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection

from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import NamespaceId, Replicate
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.engine.events.cluster import ListBlocks, Page
from kvorum.node.member.replication.comparison import CALL_S, ReplicaComparer
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.v1 import shard_pb2


class InUseComparer:
    """Compares the blocks in use with one peer; see `ListBlocks` for which those are."""

    def __init__(
        self,
        peer: Member,
        comparer: ReplicaComparer,
        channels: PeerChannels,
        driver: EngineClient,
        lifecycle: Lifecycle,
    ) -> None:
        self._peer = channels.peer(peer)
        self._comparer = comparer
        self._driver = driver
        self._request_context = request_context(lifecycle.identity.map_digest)

    async def missing(
        self, namespace: NamespaceId, slots: Collection[int]
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        """Send the pins in `slots`, and yield the pinned and used blocks that the peer lacks.

        Raises:
            KvorumError: the peer or the engine failed.
        """
        pinned = set[bytes]()
        async for found in self._comparer.pins.send(namespace, slots, periodic=False):
            yield tuple(block for block in found if block.key not in pinned)
            pinned.update(block.key for block in found)
        async for found in self._compare(namespace, slots):
            yield tuple(block for block in found if block.key not in pinned)

    async def _compare(
        self, namespace: NamespaceId, slots: Collection[int]
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        differing, start = await self._comparer.differing_slots(namespace, slots), 0
        if not differing:
            return
        while True:
            event = ListBlocks(namespace, differing, start, in_use_only=True)
            page = await self._driver.apply(event)
            if page.blocks:
                yield await self._lacking(namespace, page)
            start = page.following
            if not start:
                return

    async def _lacking(self, namespace: NamespaceId, page: Page) -> tuple[Replicate, ...]:
        request = shard_pb2.GetGroupsRequest(
            context=self._request_context,
            tenant=namespace.tenant,
            namespace=namespace.name,
            keys=[block.key for block in page.blocks],
        )
        response = await self._peer.call(self._peer.moves.GetGroups, request, CALL_S)
        return tuple(
            block
            for at, block in enumerate(page.blocks)
            if response.groups.get(at) != page.groups[at]
        )


async def stored_groups(
    driver: EngineClient, request: shard_pb2.GetGroupsRequest
) -> shard_pb2.GetGroupsResponse:
    """Respond to an `InUseComparer`.

    Raises:
        KvorumError: the namespace is unknown, or the keys are invalid or too many.
    """
    namespace = NamespaceId(request.tenant, request.namespace)
    record = driver.record(namespace)
    digest = b"" if record is None else record.fingerprint.digest()
    infos = await driver.apply(Stat(namespace, digest, tuple(request.keys)))
    groups = {at: info.group for at, info in enumerate(infos) if info.miss is None}
    return shard_pb2.GetGroupsResponse(groups=groups)
