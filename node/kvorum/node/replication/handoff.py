"""Returning: hands back what this node took in others' place, and lets it go.

While a member was away, this one held copies of its blocks, and took stores of clients that could
reach nobody else. When all members are there again, they get what they lack, and the copies here
have served: they would only take room from what belongs here. So have those of hot slots when these
have cooled. What the others refuse stays here; see `refusals`.

Refusals: which blocks others did not take, and when to offer them again. Pure.

A full member refuses the same block each time. So the pause before the next offer doubles, and in
the end a block is offered no more, until one of the others was born again and may have room.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import TooLargeError
from kvorum.node.cluster.membership import HotSlots
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import (
    BUCKETS,
    AskDigest,
    AskMissing,
    DropBlocks,
    NamespaceId,
    NamespaceRecord,
    Replicate,
)
from kvorum.node.engine.replication_queue import REFUSALS_MAX
from kvorum.node.replication.comparison import ReplicaComparer
from kvorum.node.replication.stream import BackfillThrottle, ReplicationStream
from kvorum.placement import Member

TRIES_MAX: Final = 8
PAUSE_S: Final = 10.0
"""Half of the first pause."""
BLOCKS_MAX: Final = 65_536
"""Blocks that are remembered; what was refused longest ago is forgotten, and offered again."""

_Name: TypeAlias = "tuple[NamespaceId, bytes, int]"

_LOG: Final = logging.getLogger(__name__)

ARRIVE_S: Final = 20.0
"""Seconds that the others may take to say that they have what is handed back."""
_POLL_S: Final = 0.02
_SKETCH_OF_NONE: Final = bytes(8 * 36)


@dataclass(frozen=True, slots=True)
class _Rejection:
    """One block that others did not take.

    Attributes:
        tries: times in a row that it was offered.
        due_s: when to offer it again.
        lives: incarnations of the others.
    """

    tries: int
    due_s: float
    lives: tuple[int, ...]


class RejectedBlocks:
    """The blocks that others refused; `now_s` is any clock's time in seconds."""

    def __init__(self) -> None:
        self._refusals: OrderedDict[_Name, _Rejection] = OrderedDict()

    def __len__(self) -> int:
        return len(self._refusals)

    def due(
        self, blocks: Iterable[Replicate], lives: tuple[int, ...], now_s: float
    ) -> list[Replicate]:
        """Return those of some blocks that may be offered now to others with these incarnations."""
        return [block for block in blocks if self._is_due(block, lives, now_s)]

    def _is_due(self, block: Replicate, lives: tuple[int, ...], now_s: float) -> bool:
        last = self._refusals.get(_name(block))
        if last is None or last.lives != lives:
            return True
        return last.tries < TRIES_MAX and now_s >= last.due_s

    def among(self, blocks: Iterable[Replicate]) -> list[Replicate]:
        """Return those of some blocks that are remembered."""
        return [block for block in blocks if _name(block) in self._refusals]

    def note(self, blocks: Iterable[Replicate], lives: tuple[int, ...], now_s: float) -> None:
        """Take which blocks were refused just now."""
        for block in blocks:
            last = self._refusals.pop(_name(block), None)
            tries = 1 if last is None or last.lives != lives else last.tries + 1
            refusal = _Rejection(tries, now_s + PAUSE_S * 2**tries, lives)
            self._refusals[_name(block)] = refusal
        while len(self._refusals) > BLOCKS_MAX:
            self._refusals.popitem(last=False)

    def keep_only(self, namespace: NamespaceId, blocks: Collection[Replicate]) -> None:
        """Forget all other blocks of a namespace: they are gone from here."""
        here = {_name(block) for block in blocks}
        self._forget(name for name in self._refusals if name[0] == namespace and name not in here)

    def keep_namespaces(self, namespaces: Sequence[NamespaceId]) -> None:
        """Forget the blocks of all other namespaces."""
        self._forget(name for name in self._refusals if name[0] not in namespaces)

    def _forget(self, names: Iterable[_Name]) -> None:
        for name in list(names):
            del self._refusals[name]


def _name(block: Replicate) -> _Name:
    """Return what tells a block from another one, and from what was stored in its place."""
    return block.namespace, block.key, block.clock


class Handoff:
    """Lets go of blocks that belong to other members of the shard.

    Args:
        standing: which slots this node serves, and which member should hold what.
        own: the member that this node is.
        peers: the ways to the others.
        hot: which slots all may hold.
        ration: how much may go into pipes for it, and how fast.
    """

    def __init__(
        self,
        standing: ServedSlots,
        own: Member,
        peers: Sequence[tuple[ReplicationStream, ReplicaComparer]],
        hot: HotSlots,
        ration: BackfillThrottle,
    ) -> None:
        self._standing = standing
        self._own = own
        self._peers = peers
        self._links = [link for link, _ in peers]
        self._hot = hot
        self._ration = ration
        self._refusals = RejectedBlocks()

    @property
    def kept_blocks(self) -> int:
        """Blocks that stay here because those to whom they belong did not take them."""
        return len(self._refusals)

    def keep_only(self, namespaces: Sequence[NamespaceId]) -> None:
        """Forget what others refused of all other namespaces."""
        self._refusals.keep_namespaces(namespaces)

    async def run_once(self, driver: AsyncDriver, record: NamespaceRecord) -> int:
        """Hand back all that the engine has of a namespace; return how many blocks went.

        Raises:
            KvorumError: the engine refuses, or one of the others does not answer.
        """
        slots = self._foreign(record)
        contents = await driver.tell(AskDigest(record.id))
        left = deque([[slot for slot in slots if contents.sums[slot % BUCKETS]]])
        kept = list[Replicate]()
        gone = 0
        while left and all(link.connected for link in self._links):
            some = left.popleft()
            if not some:
                continue
            try:
                event = AskMissing(record.id, tuple(some), _SKETCH_OF_NONE, aged=True)
                found = await driver.tell(event) or ()
            except TooLargeError:
                half = len(some) // 2
                left.extendleft((some[half:], some[:half]) if half else ())
                continue
            taken = await self._hand_back(record, found)
            kept += self._refusals.among(found)  # not all: there may be millions
            if taken:
                gone += await driver.tell(DropBlocks(record.id, taken))
        if not left:
            self._refusals.keep_only(record.id, kept)
        if gone:
            _LOG.info("handed back: namespace=%s blocks=%d", record.id.name, gone)
        return gone

    async def _hand_back(
        self, record: NamespaceRecord, found: Sequence[Replicate]
    ) -> tuple[Replicate, ...]:
        """Offer blocks to those who should hold them and don't; return those that all hold now.

        If that is not known of some, because a pipe is slow or let something go, none is returned:
        the next time, those are offered that are still lacking.
        """
        loop, lives = asyncio.get_running_loop(), tuple(link.life for link in self._links)
        blocks = self._refusals.due(found, lives, loop.time())
        if not blocks:
            return ()
        before = [(link.pipe, link.pipe.overflowed, link.pipe.refused) for link in self._links]
        await self._offer(record, blocks)
        refused = set[bytes]()
        is_told = await self._have_answered()
        for pipe, overflowed, count in before:
            news = pipe.refused - count
            is_told = is_told and pipe.overflowed == overflowed
            refused.update(one.key for one in islice(reversed(pipe.refusals), news))
            if news > REFUSALS_MAX:  # nobody knows which
                refused.update(block.key for block in blocks)
        self._refusals.note((one for one in blocks if one.key in refused), lives, loop.time())
        return tuple(block for block in blocks if is_told and block.key not in refused)

    async def _offer(self, record: NamespaceRecord, blocks: Sequence[Replicate]) -> None:
        keys, slots = {block.key for block in blocks}, {block.slot for block in blocks}
        for link, comparer in self._peers:
            due = [slot for slot in slots if link.peer in self._homes(record, slot)]
            if due:
                async for lacking in comparer.missing(record.id, due, for_good=True):
                    for block in lacking:
                        if block.key in keys:
                            await self._ration.offer(link, block)

    async def _have_answered(self) -> bool:
        """Wait until the others have answered all that was offered; return whether they have."""
        ends = [(link.pipe, link.pipe.last) for link in self._links]
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + ARRIVE_S
        while not all(not len(pipe) or pipe.acknowledged >= last for pipe, last in ends):
            if loop.time() >= ends_s:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    def _foreign(self, record: NamespaceRecord) -> list[int]:
        """Return the slots that others should hold; who does repeats with the number of zones."""
        members = len(self._links) + 1
        return [
            slot
            for first in range(members)
            if self._own not in self._homes(record, first)
            for slot in range(first, limits.SLOTS, members)
            # What another shard has by now goes there; what is hot is read here, too.
            if self._standing.serves(slot) and slot not in self._hot.slots
        ]

    def _homes(self, record: NamespaceRecord, slot: int) -> tuple[Member, ...]:
        return self._standing.map.homes(self._own.shard, slot, record.policy.replicas)
