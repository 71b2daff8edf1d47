"""Repairer: brings the other members of the shard the blocks that they should have and lack.

A pipe that was full let the oldest go, and a member that was started again has an empty memory;
nobody else knows what is missing there. So this node compares itself with each of them from time to
time, and offers their pipes what only it has. They do the same. Deletes and conflicts are settled
by audits, also with a member that is too full to be brought what it lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.cluster.channels import PeerChannels
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.config import NodeConfig
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.events import NamespaceRecord
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.replication.comparison import DeleteAuditor, ReplicaComparer
from kvorum.node.replication.handoff import Handoff
from kvorum.node.replication.replicator import Replicator
from kvorum.node.replication.stream import BackfillThrottle, ReplicationStream

_LOG: Final = logging.getLogger(__name__)

_EVENTUAL: Final = 1
_LOOK_S: Final = 0.5
"""Seconds between two looks at who is away, at most."""


class AntiEntropy:
    """Compares this node with the other members of its shard.

    Args:
        config: how often, and how fast blocks are brought.
        standing: which slots this node serves, and which member should hold what.
        replicator: has the links to the other members, and knows in whose place others stand in.
        driver: the engine.
        channels: opens connections.
        lifecycle: who this node is.
    """

    def __init__(
        self,
        config: NodeConfig,
        standing: ServedSlots,
        replicator: Replicator,
        driver: AsyncDriver,
        channels: PeerChannels,
        lifecycle: Lifecycle,
    ) -> None:
        self._interval_s = config.repair_s
        self._ration = BackfillThrottle(config, config.repair_max) if config.repair_max else None
        self._standing = standing
        self._driver = driver
        self._lifecycle = lifecycle
        self._absences = replicator.absences
        self._gone = asyncio.Event()
        self._hot = replicator.hot
        self._peers = [
            (link, ReplicaComparer(link.peer, channels, driver, lifecycle))
            for link in replicator.links.values()
        ]
        # Hot slots have one of their own: they don't wait for a pass over all blocks.
        self._auditors = {
            link.peer.name: (DeleteAuditor(comparer, driver), DeleteAuditor(comparer, driver))
            for link, comparer in self._peers
        }
        own = lifecycle.identity.member
        self._returning = (
            None
            if self._ration is None
            else Handoff(standing, own, self._peers, replicator.hot, self._ration)
        )

    def counters(self) -> dict[str, int]:
        """Return what became of blocks that belong to others, by name."""
        return {"unreturned_blocks": 0 if self._returning is None else self._returning.kept_blocks}

    async def run(self) -> None:
        """Go on until cancelled."""
        if self._ration is None:
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch(), name="absences")
            group.create_task(self._compare(self._ration), name="comparisons")

    async def _watch(self) -> NoReturn:
        """Look who is away, however long it takes to bring others what they lack."""
        known: frozenset[str] = frozenset()
        while True:
            await asyncio.sleep(min(self._interval_s, _LOOK_S))
            away = self._absences.look()
            if away and away != known:
                _LOG.info("others stand in: away=%s", ", ".join(sorted(away)))
                self._gone.set()
            known = away

    async def _compare(self, ration: BackfillThrottle) -> NoReturn:
        while True:
            with contextlib.suppress(TimeoutError):  # blocks with one copy left wait for no round
                async with asyncio.timeout(self._interval_s):
                    await self._gone.wait()
            self._gone.clear()
            if self._lifecycle.draining:
                continue
            for link, comparer in self._peers:
                try:
                    await self._repair(link, comparer, ration)
                    await self._audit(link, ration)
                except KvorumError as error:
                    _LOG.info("not compared: peer=%s: %s", link.peer.name, error)
            if not self._absences.names:
                await self._hand_back()

    async def _hand_back(self) -> None:
        """Let go of what this node took in others' place."""
        if self._returning is None:
            return
        records = [record for record in self._driver.records() if _is_spread(record)]
        self._returning.keep_only([record.id for record in records])
        try:
            for record in records:
                await self._returning.run_once(self._driver, record)
        except KvorumError as error:
            _LOG.info("not handed back: %s", error)

    async def _repair(
        self, link: ReplicationStream, comparer: ReplicaComparer, ration: BackfillThrottle
    ) -> None:
        """Bring one member what it lacks."""
        for record in self._driver.records():
            if not _is_spread(record):
                continue
            if not link.connected or ration.is_used_up(link):
                return
            # What is on its way seems to be missing: it is as young as what the pipe holds.
            now_ms = self._driver.clock.now_ms()
            young_ms = now_ms - link.pipe.lag(now_ms).ms
            count = 0
            async for found in comparer.missing(record.id, self._shared(link, record)):
                for block in found:
                    if block.clock >> COUNTER_BITS < young_ms and self._is_ours(block.slot):
                        await ration.offer(link, block)
                        count += 1
            if count:
                name = link.peer.name
                _LOG.info("repaired: peer=%s namespace=%s blocks=%d", name, record.id.name, count)

    async def _audit(self, link: ReplicationStream, ration: BackfillThrottle) -> None:
        """Hear of deletes from one member, and bring it the groups that win over its own."""
        records = [record for record in self._driver.records() if _is_spread(record)]
        shared, hot = self._auditors[link.peer.name]
        for auditor in (hot, shared):
            auditor.keep_only([record.id for record in records])
            for record in records:
                if not link.connected:
                    return
                slots = self._hot.slots if auditor is hot else self._shared(link, record)
                async for block in auditor.turn(record.id, slots):
                    if self._standing.serves(block.slot):
                        await ration.offer(link, block)

    def _is_ours(self, slot: int) -> bool:
        """Whether this shard owns a slot.

        One that is still coming is brought to each member by its move, and would come twice. One
        that another shard has by now is about to leave: nobody here needs it.
        """
        return self._standing.map.shard_of(slot) == self._lifecycle.identity.member.shard

    def _shared(self, link: ReplicationStream, record: NamespaceRecord) -> Collection[int]:
        """Return the slots that the peer should hold and this node holds, or has copies of.

        A copy in a hot slot may have missed its delete. Who is offered it tells of that.
        """
        own, homes = self._lifecycle.identity.member, self._standing.map.homes
        replicas, away = record.policy.replicas, self._absences.names
        members = len(self._standing.map.shard_members(own.shard))
        slots = list[int]()
        for first in range(members):  # who holds a slot repeats with the number of zones
            holders = homes(own.shard, first, replicas, away)
            if link.peer not in holders:
                continue
            if own in holders:
                slots += range(first, limits.SLOTS, members)
            else:
                slots += [slot for slot in self._hot.slots if slot % members == first]
        return slots


def _is_spread(record: NamespaceRecord) -> bool:
    """Whether it is known, without asking, who should hold which block of a namespace."""
    policy = record.policy
    return not record.deleted and policy.tier == _EVENTUAL and not policy.at_writer
