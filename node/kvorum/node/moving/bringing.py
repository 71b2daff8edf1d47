"""Bringing: finds out what another shard lacks of slots that go there, and puts it into pipes.

All of it may be cut off and begun again: what has arrived is not lacking any more.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Hashable, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple, TypeAlias

from kvorum.core.errors import UnavailableError
from kvorum.node.auditor import Auditor
from kvorum.node.comparer import Comparer
from kvorum.node.engine.events import AskDeletes, NamespaceRecord, Replicate
from kvorum.node.link import Link
from kvorum.node.moving.bridges import Bridges
from kvorum.node.moving.ground import Ground
from kvorum.node.ration import Ration
from kvorum.placement import Member

WORK_S: Final = 5.0
"""Seconds after which bringing stops, so that whoever asked for it hears how far it is."""
ARRIVE_S: Final = 20.0
"""Seconds that a pipe may take to bring what is in it."""

PASSES_MAX: Final = 16
"""Passes that were cut short and may go on: those that began last."""

_EVENTUAL: Final = 1
_POLL_S: Final = 0.01


class Cargo(NamedTuple):
    """What is to be brought.

    Attributes:
        slots: whose blocks.
        shard: to whom.
        bytes_per_s: how fast.
        check: raises when it is not to go on.
        for_good: whether this node's shard still owns the slots. Else the others had all there was,
            and get what came late: nothing that they may have evicted, nor what is so old that
            nobody would know of its delete.
        order: names what it is brought for; the same cargo goes on where it was cut short.
    """

    slots: Sequence[int]
    shard: int
    bytes_per_s: int
    check: Callable[[], None]
    for_good: bool = False
    order: tuple[int, ...] = ()


_Lacking: TypeAlias = "AsyncGenerator[tuple[Member, Replicate], None]"
"""What members lack, each block once: some may never keep it, because they are full."""


class Brought(NamedTuple):
    """What was brought: entries that were lacking, and whether there is more to look at."""

    entries: int
    more: bool


class Bringing:
    """Brings what this node has.

    Args:
        ground: what it stands on.
        bridges: to the members of other shards.
    """

    def __init__(self, ground: Ground, bridges: Bridges) -> None:
        self._ground = ground
        self._map = ground.standing.map
        self._driver = ground.driver
        self._bridges = bridges
        self._comparers: dict[str, Comparer] = {}
        self._passes: dict[Hashable, _Lacking] = {}

    async def deletes(self, cargo: Cargo) -> int:
        """Tell every member of a shard what is remembered of deletes; return of how many.

        Raises:
            KvorumError: the engine does not answer, or `cargo` was called back.
        """
        deletes = await self._driver.tell(AskDeletes(tuple(cargo.slots)))
        ration = Ration(self._ground.config, cargo.bytes_per_s)
        for member in self._members(cargo.shard):
            for delete in deletes:
                cargo.check()
                await ration.offer(self._bridges.link(member), delete)
        return len(deletes)

    async def blocks(self, cargo: Cargo, *, zone_only: bool = False) -> Brought:
        """Bring the members of a shard the blocks that they lack, or the one in this zone.

        They have all that was put into their pipes when this returns. If there is more, the next
        call goes on behind that.

        Raises:
            KvorumError: a member cannot be reached, or `cargo` was called back.
        """
        own, entries = self._ground.lifecycle.identity.member, 0
        ration, loop = Ration(self._ground.config, cargo.bytes_per_s), asyncio.get_running_loop()
        ends_s = loop.time() + WORK_S
        members = [
            one for one in self._members(cargo.shard) if not zone_only or one.zone == own.zone
        ]
        name = cargo.order, cargo.shard, tuple(cargo.slots), zone_only
        lacking, more = self._passes.pop(name, None) or self._pass(members, cargo), False
        try:
            async for member, block in lacking:
                cargo.check()
                await ration.offer(self._bridges.link(member), block)
                entries += 1
                if more := loop.time() >= ends_s:
                    break
            for member in members:
                await self._arrived(self._bridges.link(member), cargo)
        except BaseException:
            await lacking.aclose()  # who tries again begins anew
            raise
        if more:
            self._passes[name] = lacking
            if len(self._passes) > PASSES_MAX:
                await self._passes.pop(next(iter(self._passes))).aclose()
        return Brought(entries, more)

    async def _arrived(self, link: Link, cargo: Cargo) -> None:
        """Wait until a member has what is in its pipe by now.

        Raises:
            UnavailableError: it takes too long.
        """
        last, loop = link.pipe.last, asyncio.get_running_loop()
        ends_s = loop.time() + ARRIVE_S
        while len(link.pipe) and link.pipe.acknowledged < last:
            cargo.check()
            if loop.time() >= ends_s:
                raise UnavailableError(f"{link.peer.name} takes nothing in", field="order")
            await asyncio.sleep(_POLL_S)

    async def _pass(self, members: Sequence[Member], cargo: Cargo) -> _Lacking:
        for member in members:
            async with aclosing(self._lacking(member, cargo)) as lacking:
                async for block in lacking:
                    yield member, block

    def _comparer(self, member: Member) -> Comparer:
        comparer = self._comparers.get(member.name)
        if comparer is None:
            channels, lifecycle = self._ground.channels, self._ground.lifecycle
            comparer = Comparer(member, channels, self._driver, lifecycle)
            self._comparers[member.name] = comparer
        return comparer

    async def _lacking(self, member: Member, cargo: Cargo) -> AsyncGenerator[Replicate, None]:
        comparer = self._comparer(member)
        for record in self._driver.records():
            if record.deleted or record.policy.tier != _EVENTUAL:
                continue
            replicas, takers = record.policy.replicas, self._bridges.takers
            zones = len(self._map.shard_members(cargo.shard))  # who takes a slot repeats with them
            takes = [member in takers(cargo.shard, first, replicas) for first in range(zones)]
            slots = [slot for slot in cargo.slots if takes[slot % zones]]
            async for found in comparer.missing(record.id, slots, for_good=cargo.for_good):
                for block in await self._undisputed(record, found):
                    yield block

    async def _undisputed(
        self, record: NamespaceRecord, blocks: Sequence[Replicate]
    ) -> list[Replicate]:
        """Return the blocks of which no other home in this shard knows or suspects a delete.

        This node may have missed one that they have forgotten, so that the other shard never hears.
        """
        own, suspect = self._ground.lifecycle.identity.member, set[bytes]()
        homes, replicas = self._map.homes, record.policy.replicas
        for member in self._map.shard_members(own.shard):
            if member != own and self._bridges.is_up(member):
                its = [one for one in blocks if member in homes(own.shard, one.slot, replicas)]
                suspect |= await Auditor(self._comparer(member), self._driver).suspect(record, its)
        return [one for one in blocks if one.key not in suspect]

    def _members(self, shard: int) -> tuple[Member, ...]:
        """Return the members of a shard that can be brought something now.

        Raises:
            UnavailableError: there is none, so that nothing may be let go here.
        """
        members = self._map.shard_members(shard)
        found = tuple(one for one in members if self._bridges.is_up(one))
        if not found:
            raise UnavailableError(f"nobody of shard {shard} answers", field="shard")
        return found
