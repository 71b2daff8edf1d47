"""Returns blocks to the members that should hold them, then drops the local copies.

While a member is absent, this node holds copies for it and accepts stores from clients that reach
no other replica. It also holds extra copies for hot slots. Once all members are back, or a slot has
cooled, the proper replicas get what they lack and the copies are dropped.

Rejected blocks stay here. They are retried with exponential backoff up to `TRIES_MAX` times, and
again after a peer restarts, since it may then have room.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import TooLargeError
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.engine.events.base import (
    NamespaceId,
    NamespaceRecord,
    Replicate,
    ReplicateTombstone,
)
from kvorum.node.engine.events.cluster import BUCKETS, DropBlocks, FindMissing, GetDigest
from kvorum.node.engine.replication_queue import REFUSALS_MAX
from kvorum.node.member.cluster.hot_slots import HotSlots
from kvorum.node.member.replication.comparison import ReplicaComparer
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.member.replication.throttle import BackfillThrottle
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member

TRIES_MAX: Final = 8
"""Offers of a block that its replica refuses, within about 45 minutes."""
BACKOFF_S: Final = 10.0
"""Half of the first retry delay."""
BLOCKS_MAX: Final = 65_536
"""Rejections tracked. The oldest is forgotten first, and its block is offered again."""

_BlockId: TypeAlias = "tuple[NamespaceId, bytes, int]"

_LOG: Final = logging.getLogger(__name__)

ACK_TIMEOUT_S: Final = 20.0
"""Timeout for peers to acknowledge the blocks that were handed off."""
_POLL_S: Final = 0.02
_EMPTY_SKETCH: Final = bytes(8 * 36)


@dataclass(frozen=True, slots=True)
class _Rejection:
    """Retry state of one rejected block, valid while the peers keep these `incarnations`."""

    tries: int
    due_s: float
    incarnations: tuple[int, ...]


class RejectedBlocks:
    """Tracks the blocks that peers rejected and when to retry them. Pure."""

    def __init__(self) -> None:
        self._rejections: OrderedDict[_BlockId, _Rejection] = OrderedDict()

    def __len__(self) -> int:
        return len(self._rejections)

    def due(
        self, blocks: Iterable[Replicate], incarnations: tuple[int, ...], now_s: float
    ) -> list[Replicate]:
        """Return the blocks that may be offered now to peers with these incarnations."""
        return [block for block in blocks if self._is_due(block, incarnations, now_s)]

    def _is_due(self, block: Replicate, incarnations: tuple[int, ...], now_s: float) -> bool:
        last = self._rejections.get(_block_id(block))
        if last is None or last.incarnations != incarnations:
            return True
        return last.tries < TRIES_MAX and now_s >= last.due_s

    def rejected(self, blocks: Iterable[Replicate]) -> list[Replicate]:
        """Return the blocks that have a recorded rejection."""
        return [block for block in blocks if _block_id(block) in self._rejections]

    def record(
        self, blocks: Iterable[Replicate], incarnations: tuple[int, ...], now_s: float
    ) -> None:
        """Record that `blocks` were just rejected."""
        for block in blocks:
            last = self._rejections.pop(_block_id(block), None)
            tries = 1 if last is None or last.incarnations != incarnations else last.tries + 1
            rejection = _Rejection(tries, now_s + BACKOFF_S * 2**tries, incarnations)
            self._rejections[_block_id(block)] = rejection
        while len(self._rejections) > BLOCKS_MAX:
            self._rejections.popitem(last=False)

    def retain(self, namespace: NamespaceId, blocks: Collection[Replicate]) -> None:
        """Forget the rejections of all other blocks in `namespace`."""
        present = {_block_id(block) for block in blocks}
        self._forget(
            name for name in self._rejections if name[0] == namespace and name not in present
        )

    def retain_namespaces(self, namespaces: Sequence[NamespaceId]) -> None:
        """Forget the rejections in all other namespaces."""
        self._forget(name for name in self._rejections if name[0] not in namespaces)

    def _forget(self, names: Iterable[_BlockId]) -> None:
        for name in list(names):
            del self._rejections[name]


def _block_id(block: Replicate) -> _BlockId:
    """Return an ID that also distinguishes a block from its overwrites."""
    return block.namespace, block.key, block.clock


class Handoff:
    """Hands off and drops blocks that belong to other members of the shard."""

    def __init__(
        self,
        served_slots: ServedSlots,
        own: Member,
        peers: Sequence[tuple[ReplicationStream, ReplicaComparer]],
        hot: HotSlots,
        throttle: BackfillThrottle,
    ) -> None:
        self._served_slots = served_slots
        self._own = own
        self._peers = peers
        self._streams = [stream for stream, _ in peers]
        self._hot = hot
        self._throttle = throttle
        self._rejections = RejectedBlocks()

    @property
    def kept_blocks(self) -> int:
        """Number of blocks kept here because their proper replicas rejected them."""
        return len(self._rejections)

    def retain(self, namespaces: Sequence[NamespaceId]) -> None:
        """Forget the rejections in all other namespaces."""
        self._rejections.retain_namespaces(namespaces)

    async def run_once(self, driver: EngineClient, record: NamespaceRecord) -> bool:
        """Hand off one namespace; return whether it certainly had no block of other members."""
        contents = await driver.apply(GetDigest(record.id))
        left = deque([self._foreign_slots(record, contents.sums)])
        kept = list[Replicate]()
        dropped = foreign = 0
        # A draining peer is about to lose its blocks, and has sent some here for that reason.
        while left and all(one.connected and not one.is_draining for one in self._streams):
            batch = left.popleft()
            if not batch:
                continue
            try:
                event = FindMissing(record.id, tuple(batch), _EMPTY_SKETCH, aged=True)
                found = await driver.apply(event) or ()
            except TooLargeError:
                half = len(batch) // 2
                left.extendleft((batch[half:], batch[:half]) if half else ())
                continue
            foreign += len(found)
            taken = await self._hand_off(record, found)
            kept += self._rejections.rejected(found)  # only these: `found` may total millions
            if taken:
                dropped += await driver.apply(DropBlocks(record.id, taken))
        if not left:
            self._rejections.retain(record.id, kept)
        if dropped:
            _LOG.info("handoff completed: namespace=%s blocks=%d", record.id.name, dropped)
        return not left and not foreign

    async def _hand_off(
        self, record: NamespaceRecord, found: Sequence[Replicate]
    ) -> tuple[Replicate, ...]:
        """Send blocks to the replicas that lack them; return those that every replica now holds.

        If a queue times out or overflows, the outcome is unknown and nothing is returned. The next
        round sends whatever is still missing.
        """
        loop, incarnations = (
            asyncio.get_running_loop(),
            tuple(stream.peer_incarnation for stream in self._streams),
        )
        blocks = self._rejections.due(found, incarnations, loop.time())
        if not blocks:
            return ()
        before = [
            (stream.queue, stream.queue.overflowed, stream.queue.refused)
            for stream in self._streams
        ]
        await self._offer(record, blocks)
        refused = set[bytes]()
        is_known = await self._wait_acknowledged()
        for queue, overflowed, count in before:
            new_rejections = queue.refused - count
            is_known = is_known and queue.overflowed == overflowed
            rejected = islice(reversed(queue.refusals), new_rejections)
            refused.update(one.key for one in rejected if not isinstance(one, ReplicateTombstone))
            if new_rejections > REFUSALS_MAX:  # too many to know which blocks were rejected
                refused.update(block.key for block in blocks)
        self._rejections.record(
            (one for one in blocks if one.key in refused), incarnations, loop.time()
        )
        return tuple(block for block in blocks if is_known and block.key not in refused)

    async def _offer(self, record: NamespaceRecord, blocks: Sequence[Replicate]) -> None:
        keys, slots = {block.key for block in blocks}, {block.slot for block in blocks}
        for stream, comparer in self._peers:
            due = [slot for slot in slots if stream.peer.is_among(self._homes(record, slot))]
            if due:
                async for lacking in comparer.missing(record.id, due, releasing=True):
                    for block in lacking:
                        if block.key in keys:
                            await self._throttle.offer(stream, block)

    async def _wait_acknowledged(self) -> bool:
        """Wait until the peers have acknowledged all queued entries; return False on timeout."""
        ends = [(stream.queue, stream.queue.last) for stream in self._streams]
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + ACK_TIMEOUT_S
        while not all(not len(queue) or queue.acknowledged >= last for queue, last in ends):
            if loop.time() >= ends_s:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    def _foreign_slots(self, record: NamespaceRecord, sums: Sequence[int]) -> list[int]:
        """Return the slots of non-empty buckets that only other members should hold."""
        members = len(self._streams) + 1
        period = math.lcm(members, BUCKETS)  # of both a slot's replicas and its bucket
        foreign = {at for at in range(members) if self._own not in self._homes(record, at)}
        return [
            slot
            for first in range(period)
            if sums[first % BUCKETS] and first % members in foreign
            for slot in range(first, limits.SLOTS, period)
            # Migration moves the slots that are not served; hot slots keep their copies.
            if self._served_slots.serves(slot) and slot not in self._hot.slots
        ]

    def _homes(self, record: NamespaceRecord, slot: int) -> tuple[Member, ...]:
        return self._served_slots.map.homes(self._own.shard, slot, record.policy.replicas)
