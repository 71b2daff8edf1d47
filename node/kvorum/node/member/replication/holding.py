"""Keeps the blocks that only one zone has across a restart of that zone's member.

A draining member offers them to the other members of its shard. Those *hold* as many as they have
free room for, send them back when the member has restarted, and then drop their copies. A member
with a cold tier offers nothing, because it restarts from its own disk.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.slot_map import ALL_SLOTS
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Replicate
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.engine.events.cluster import DropBlocks, ListBlocks, ListPrefixes
from kvorum.node.member.replication.comparison import CALL_S
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.runtime.driver import EngineClient
from kvorum.v1 import node_health_pb2

_LOG: Final = logging.getLogger(__name__)

HELD_BLOCKS_MAX: Final = 65_536
"""Blocks that a node holds for one peer; their keys take about 10 MB."""
_FILL_MAX: Final = 0.9
_OFFER_BYTES: Final = 256 << 20


class HeldBlocks:
    """The blocks that this node holds for its peers."""

    def __init__(self, driver: EngineClient) -> None:
        self._driver = driver
        # By peer, namespace and key: whether this node has the block only for that peer.
        self._held = defaultdict[str, dict[NamespaceId, dict[bytes, bool]]](dict)

    async def hold(
        self, peer: str, namespace: NamespaceId, sizes: Mapping[bytes, int]
    ) -> node_health_pb2.HoldResponse:
        """Record the offered blocks that are present, or that fit without an eviction."""
        driver, response = self._driver, node_health_pb2.HoldResponse()
        digest = driver.namespace(namespace).fingerprint.digest()
        infos, status = (
            await driver.apply(Stat(namespace, digest, tuple(sizes))),
            await driver.totals(),
        )
        room = _FILL_MAX * status.arena_bytes - status.used_bytes
        held = self._held[peer].setdefault(namespace, {})
        count = sum(map(len, self._held[peer].values()))
        for (key, size), info in zip(sizes.items(), infos, strict=True):
            is_absent = info.miss is not None
            if (count >= HELD_BLOCKS_MAX and key not in held) or (is_absent and size > room):
                continue
            if key not in held:
                held[key] = is_absent
                count += 1
            if is_absent:
                room -= size
                response.wanted_keys.append(key)
            else:
                response.present_keys.append(key)
        return response

    async def blocks_of(self, peer: str, namespace: NamespaceId) -> list[Replicate]:
        """Return the blocks that are still held for a peer, each after its parent."""
        keys, found = tuple(self._held[peer].get(namespace, ())), dict[bytes, Replicate]()
        for start in range(0, len(keys), limits.BATCH_ITEMS_MAX):
            event = ListPrefixes(namespace, keys[start : start + limits.BATCH_ITEMS_MAX])
            found.update({block.key: block for block in await self._driver.apply(event)})
        return list(found.values())

    async def release(self, peer: str) -> None:
        """Drop the copies that existed only for a peer, which has them back."""
        live = {record.id for record in self._driver.records() if not record.deleted}
        for namespace in live & self._held[peer].keys():
            is_copy = self._held[peer][namespace]
            copies = [one for one in await self.blocks_of(peer, namespace) if is_copy.get(one.key)]
            for end in range(len(copies), 0, -limits.BATCH_ITEMS_MAX):  # children first
                batch = copies[max(end - limits.BATCH_ITEMS_MAX, 0) : end]
                await self._driver.apply(DropBlocks(namespace, tuple(batch)))
        self._held.pop(peer, None)


class HoldRequester:
    """Offers this node's blocks to its peers before it stops."""

    def __init__(
        self,
        streams: Mapping[str, ReplicationStream],
        driver: EngineClient,
        channels: PeerChannels,
        lifecycle: Lifecycle,
    ) -> None:
        self._streams = streams
        self._driver = driver
        self._channels = channels
        self._lifecycle = lifecycle

    async def offer_all(self, peers: Sequence[str], mirrored: Collection[int]) -> None:
        """Offer the blocks that stay in the writer's zone, except those of `mirrored` slots."""
        usable, slots = list(peers), tuple(slot for slot in ALL_SLOTS if slot not in mirrored)
        for record in self._driver.records():
            start, left = 0, 0
            while record.policy.at_writer and not record.deleted:
                page = await self._driver.apply(ListBlocks(record.id, slots, start))
                for blocks in _batches(page.blocks):
                    left += len(await self._offer_in_turn(usable, record, blocks))
                if not (start := page.following):
                    break
            if left:
                _LOG.warning("no peer holds blocks: namespace=%s blocks=%d", record.id.name, left)

    async def _offer_in_turn(
        self, peers: list[str], record: NamespaceRecord, blocks: list[Replicate]
    ) -> list[Replicate]:
        """Return the blocks that no peer took. A peer that fails is removed from `peers`."""
        for name in tuple(peers):
            try:
                blocks = blocks and await self._offer(name, record, blocks)
            except KvorumError as error:
                _LOG.warning("hold request failed: peer=%s: %s", name, error)
                peers.remove(name)
        return blocks

    async def _offer(
        self, name: str, record: NamespaceRecord, blocks: list[Replicate]
    ) -> list[Replicate]:
        stream = self._streams[name]
        peer = self._channels.peer(stream.peer)
        request = node_health_pb2.HoldRequest(
            context=request_context(self._lifecycle.identity.map_digest),
            caller=self._lifecycle.answerer(),
            tenant=record.id.tenant,
            namespace=record.id.name,
            keys=[block.key for block in blocks],
            sizes=[block.size_bytes for block in blocks],
        )
        response = await peer.call(peer.health.Hold, request, CALL_S)
        wanted = set(response.wanted_keys)
        for block in blocks:
            if block.key in wanted:
                stream.offer(block)
        await stream.wait_acknowledged()  # so that the peer's next answer counts them
        taken = wanted.union(response.present_keys)
        return [block for block in blocks if block.key not in taken]


def _batches(blocks: Sequence[Replicate]) -> Iterator[list[Replicate]]:
    """Split a page, because its blocks may not all fit in a replication queue."""
    count = max(_OFFER_BYTES // max([1, *(block.size_bytes for block in blocks)]), 1)
    for start in range(0, len(blocks), count):
        yield list(blocks[start : start + count])
