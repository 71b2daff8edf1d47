"""Evicts the rest of a prompt, on every shard, once the last copy of a segment is evicted.

Nodes fill at different rates, so one can evict the middle of a prompt while others still hold its
tail, which no lookup reaches any more. Pruning is best effort: after a lost request the tail stays
until it is evicted normally.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Final, NoReturn

import grpc.aio

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import slot_of
from kvorum.node.channels import Channels
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import NamespaceId, Prune, SegmentEvicted, Stat
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.membership import Membership, MemberState
from kvorum.node.standing import Standing
from kvorum.placement import Member
from kvorum.v1 import replication_pb2, replication_pb2_grpc

_LOG: Final = logging.getLogger(__name__)

QUEUE_SEGMENTS_MAX: Final = 4_096
_BATCH_SEGMENTS: Final = limits.BATCH_ITEMS_MAX // limits.SEGMENT_SUCCESSORS_MAX
_BATCH_DELAY_S: Final = 0.02
_TIMEOUT_S: Final = 2.0


async def handle_prune(
    driver: AsyncDriver, request: replication_pb2.PruneRequest
) -> replication_pb2.PruneResponse:
    """Serve one `Prune` request on this node.

    Raises:
        KvorumError: the namespace does not exist, or the keys are invalid.
    """
    namespace, keys = NamespaceId(request.tenant, request.namespace), tuple(request.check_keys)
    if request.evict_keys:
        await driver.tell(Prune(namespace, tuple(request.evict_keys), request.age_ms))
    digest = driver.namespace(namespace).fingerprint.digest()
    infos = await driver.tell(Stat(namespace, digest, keys)) if keys else ()
    held = [key for key, info in zip(keys, infos, strict=True) if info.miss is None]
    return replication_pb2.PruneResponse(held_keys=held)


class Pruner:
    """Batches this node's evicted segments and prunes their successors."""

    def __init__(
        self,
        standing: Standing,
        driver: AsyncDriver,
        channels: Channels,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        self._standing = standing
        self._driver = driver
        self._channels = channels
        self._identity = lifecycle.identity
        self._membership = membership
        self._queue = deque[tuple[int, SegmentEvicted]](maxlen=QUEUE_SEGMENTS_MAX)
        self._queued = asyncio.Event()
        self._stubs: dict[Member, replication_pb2_grpc.ReplicationServiceAsyncStub] = {}

    def offer(self, evicted: SegmentEvicted) -> None:
        """Queue an evicted segment; a full queue drops its oldest entry."""
        self._queue.append((self._driver.clock.now_ms(), evicted))
        self._queued.set()

    async def run(self) -> NoReturn:
        """Process the queue until cancelled."""
        while True:
            if not self._queue:
                self._queued.clear()
                await self._queued.wait()
                await asyncio.sleep(_BATCH_DELAY_S)
            batch = [self._queue.popleft() for _ in range(min(len(self._queue), _BATCH_SEGMENTS))]
            for namespace in {one.namespace for _, one in batch}:
                segments = [one for _, one in batch if one.namespace == namespace]
                await self._prune(namespace, segments, evicted_ms=batch[-1][0])

    async def _prune(
        self, namespace: NamespaceId, segments: Sequence[SegmentEvicted], evicted_ms: int
    ) -> None:
        cluster_map = self._standing.map
        lost = {segment.key: segment.successors for segment in segments}
        # This node is checked too: a client may have stored the segment again.
        for member in cluster_map.shard_members(self._identity.member.shard):
            request = replication_pb2.PruneRequest(check_keys=list(lost))
            response = await self._send(member, namespace, request) if lost else None
            if response is None:
                return  # an unreachable replica may still have a copy
            for key in response.held_keys:
                lost.pop(key, None)
        targets = defaultdict(list)
        for key in (key for successors in lost.values() for key in successors):
            for member in cluster_map.shard_members(cluster_map.shard_of(slot_of(key))):
                targets[member].append(key)
        age_ms = max(self._driver.clock.now_ms() - evicted_ms, 0)
        async with asyncio.TaskGroup() as group:
            for member, keys in targets.items():
                request = replication_pb2.PruneRequest(evict_keys=keys, age_ms=age_ms)
                group.create_task(self._send(member, namespace, request))

    async def _send(
        self, member: Member, namespace: NamespaceId, request: replication_pb2.PruneRequest
    ) -> replication_pb2.PruneResponse | None:
        """Return a member's response, or None if it is down or the request fails."""
        request.tenant, request.namespace = namespace
        request.context.protocol_version = limits.PROTOCOL_VERSION
        request.context.map_digest = self._identity.map_digest
        try:
            if member == self._identity.member:
                return await handle_prune(self._driver, request)
            if self._membership.state(member.name) is MemberState.DOWN:
                return None
            if member not in self._stubs:
                channel = self._channels.open(member)
                self._stubs[member] = replication_pb2_grpc.ReplicationServiceStub(channel)
            return await self._stubs[member].Prune(
                request, timeout=_TIMEOUT_S, metadata=self._channels.metadata
            )
        except (KvorumError, grpc.aio.AioRpcError) as error:
            _LOG.debug("prune request failed: peer=%s: %s", member.name, error)
            return None
