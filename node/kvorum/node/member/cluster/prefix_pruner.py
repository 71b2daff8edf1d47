"""Evicts the rest of a prompt, on every shard, once the last copy of a segment is evicted.

Nodes fill at different rates, so one can evict the middle of a prompt while others still hold its
tail, which no lookup reaches any more. Each eviction is processed several times, because requests
can fail and replicas of the tail can arrive late. What remains is evicted normally.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import slot_of
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.validation import check_range
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import NamespaceId, SegmentEvicted
from kvorum.node.engine.events.blocks import Lookup, Prune, Stat
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.v1 import replication_pb2

_LOG: Final = logging.getLogger(__name__)

QUEUE_SEGMENTS_MAX: Final = 4_096
_BATCH_SEGMENTS: Final = limits.BATCH_ITEMS_MAX // limits.SEGMENT_SUCCESSORS_MAX
_PASS_DELAYS_S: Final = (0.05, 0.4, 2.0, 8.0)
"""Delay before each pass; the segments that were queued by then form its batches."""
_RECENT_MS: Final = 50
_TIMEOUT_S: Final = 5.0


async def handle_prune(
    driver: EngineClient, request: replication_pb2.PruneRequest
) -> replication_pb2.PruneResponse:
    """Serve one `Prune` request on this node.

    Raises:
        KvorumError: the namespace does not exist, or the keys are invalid.
    """
    check_range(len(request.evicted), 0, _BATCH_SEGMENTS, "evicted")
    namespace = NamespaceId(request.tenant, request.namespace)
    if request.evict_keys:
        await driver.apply(Prune(namespace, tuple(request.evict_keys), request.age_ms))
    digest = driver.namespace(namespace).fingerprint.digest()
    keys = tuple(segment.key for segment in request.evicted)
    infos = await driver.apply(Stat(namespace, digest, keys)) if keys else ()
    held = [one for one, info in zip(request.evicted, infos, strict=True) if info.miss is None]
    # A copy that came by repair has no successors yet, and may become the last one.
    if hints := [
        Lookup(
            namespace, digest, (one.key,), (True,), 0, mode=LookupMode.ANNOUNCE, successors=(key,)
        )
        for one in held
        for key in one.successor_keys[: limits.SEGMENT_SUCCESSORS_MAX]
    ]:
        await driver.apply_all(hints)
    return replication_pb2.PruneResponse(held_keys=[segment.key for segment in held])


class PrefixPruner:
    """Batches this node's evicted segments and prunes their successors."""

    def __init__(
        self,
        served_slots: ServedSlots,
        driver: EngineClient,
        channels: PeerChannels,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        self._served_slots = served_slots
        self._driver = driver
        self._channels = channels
        self._identity = lifecycle.identity
        self._membership = membership
        self._queues = [asyncio.Queue[SegmentEvicted](QUEUE_SEGMENTS_MAX) for _ in _PASS_DELAYS_S]

    def offer(self, evicted: SegmentEvicted, number: int = 0) -> None:
        """Queue an evicted segment for pass `number`, unless that queue is full."""
        if number < len(self._queues) and not self._queues[number].full():
            self._queues[number].put_nowait(evicted)

    async def run(self) -> None:
        """Process the queues until cancelled."""
        async with asyncio.TaskGroup() as group:
            for number in range(len(self._queues)):
                group.create_task(self._run_pass(number))

    async def _run_pass(self, number: int) -> NoReturn:
        queue = self._queues[number]
        while True:
            segments = [await queue.get()]
            await asyncio.sleep(_PASS_DELAYS_S[number])
            segments += [queue.get_nowait() for _ in range(queue.qsize())]
            for namespace in {one.namespace for one in segments}:
                own = [one for one in segments if one.namespace == namespace]
                for begin in range(0, len(own), _BATCH_SEGMENTS):
                    for one in await self._prune(namespace, own[begin : begin + _BATCH_SEGMENTS]):
                        self.offer(one, number + 1)

    async def _prune(
        self, namespace: NamespaceId, lost: Sequence[SegmentEvicted]
    ) -> Sequence[SegmentEvicted]:
        """Prune the successors of segments without a copy; return those with no known copy."""
        cluster_map, started_ms = self._served_slots.map, self._driver.clock.now_ms()
        # This node is checked too: a client may have stored the segment again.
        for member in cluster_map.shard_members(self._identity.member.shard):
            request = replication_pb2.PruneRequest()
            for segment in lost:
                request.evicted.add(key=segment.key, successor_keys=segment.successors)
            response = await self._send(member, namespace, request) if lost else None
            if response is None:
                return lost  # an unreachable replica may still have a copy
            held = set(response.held_keys)
            lost = [segment for segment in lost if segment.key not in held]
        targets = defaultdict(list)
        for key in {key for segment in lost for key in segment.successors}:
            for member in cluster_map.shard_members(cluster_map.shard_of(slot_of(key))):
                targets[member].append(key)
        age_ms = max(self._driver.clock.now_ms() - started_ms, 0) + _RECENT_MS
        async with asyncio.TaskGroup() as group:
            for member, keys in targets.items():
                request = replication_pb2.PruneRequest(evict_keys=keys, age_ms=age_ms)
                group.create_task(self._send(member, namespace, request))
        return lost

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
            peer = self._channels.peer(member)
            return await peer.call(peer.replication.Prune, request, _TIMEOUT_S)
        except KvorumError as error:
            _LOG.debug("prune request failed: peer=%s: %s", member.name, error)
            return None
