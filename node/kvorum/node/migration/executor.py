"""Bringing: finds out what another shard lacks of slots that go there, and puts it into pipes.

All of it may be cut off and begun again: what has arrived is not lacking any more.

Bridges: links to members of other shards, for as long as slots are on their way there.

Departing: what a member does with slots at a driver's order: brings them away, lets them go.

Fences: an order that was given earlier takes no effect after a later one.

Tidying: lets go of blocks whose slots another shard has, however they came to be here.

A node that was away while its slots moved still has what was in them, and a store that had begun
before may end after its slot was left. Whatever it is, the owner gets it if it lacks it, and hears
of what was deleted here.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Hashable, Iterable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final, NamedTuple, NoReturn, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.node.cluster.membership import MemberState
from kvorum.node.engine.events import (
    AskDeletes,
    AskHeld,
    DropSlots,
    Effect,
    NamespaceRecord,
    Replicate,
    ReplicateTombstone,
)
from kvorum.node.migration.context import MigrationContext
from kvorum.node.replication.comparison import DeleteAuditor, ReplicaComparer
from kvorum.node.replication.replicator import pipe_of
from kvorum.node.replication.stream import BackfillThrottle, ReplicationStream
from kvorum.placement import Batch, Member, MoveStep
from kvorum.placement.moves import Fence
from kvorum.v1 import shard_pb2

IDLE_S: Final = 30.0
"""Seconds without use after which a link ends."""
_LOOK_S: Final = 0.2

WORK_S: Final = 5.0
"""Seconds after which bringing stops, so that whoever asked for it hears how far it is."""
ARRIVE_S: Final = 20.0
"""Seconds that a pipe may take to bring what is in it."""

PASSES_MAX: Final = 16
"""Passes that were cut short and may go on: those that began last."""

_EVENTUAL: Final = 1
_POLL_S: Final = 0.01


_Lacking: TypeAlias = "AsyncGenerator[tuple[Member, Replicate], None]"
"""What members lack, each block once: some may never keep it, because they are full."""
BATCHES_MAX: Final = 1_024
"""Batches whose latest order is remembered: those that a node saw last."""

_SCOPES: Final = shard_pb2.BringScope

DROP_S: Final = 5.0
"""Seconds after which dropping stops, so that whoever asked for it hears how far it is."""

_LOG: Final = logging.getLogger(__name__)


class MigrationStreams:
    """Carries to other shards what is stored and deleted here, while its slots go there.

    Args:
        ground: what it stands on.
    """

    def __init__(self, ground: MigrationContext) -> None:
        self._ground = ground
        self._standing = ground.standing
        self._links: dict[str, ReplicationStream] = {}
        self._used_s: dict[str, float] = {}

    def offer(self, effect: Effect) -> None:
        """Queue what the engine asks to be carried, if its slot goes to another shard."""
        if not isinstance(effect, Replicate | ReplicateTombstone):
            return
        shard = self._standing.onward.get(effect.slot)
        if shard is None:
            return
        if isinstance(effect, ReplicateTombstone):
            targets = self._standing.map.shard_members(shard)
        else:
            homes = self._standing.map.homes(shard, effect.slot, effect.replicas)
            others = self.takers(shard, effect.slot, effect.replicas)
            targets = tuple(dict.fromkeys((*homes, *others)))
        for member in targets:
            self.link(member).offer(effect)

    def counters(self) -> dict[str, int]:
        """Return the payload that went to other shards, by name."""
        return {"moved_bytes": sum(link.traffic.payload_bytes for link in self._links.values())}

    def takers(self, shard: int, slot: int, replicas: int) -> tuple[Member, ...]:
        """Return who takes a slot's blocks now: its members of a shard, or who stands in for them.

        They hand back what is others' when those are there again; see `Returning`.
        """
        members = self._standing.map.shard_members(shard)
        away = [member.name for member in members if not self.is_up(member)]
        return self._standing.map.homes(shard, slot, replicas, away)

    def is_up(self, member: Member) -> bool:
        """Return whether a member answers heartbeats, as far as is known."""
        return self._ground.membership.state(member.name) is not MemberState.DOWN

    def link(self, member: Member) -> ReplicationStream:
        """Return the link to a member, which begins to work soon."""
        self._used_s[member.name] = asyncio.get_running_loop().time()
        link = self._links.get(member.name)
        if link is None:
            ground = self._ground
            link = self._links[member.name] = ReplicationStream(
                member,
                pipe_of(ground.config),
                ground.channels,
                ground.driver,
                ground.lifecycle,
                ground.membership,
            )
        return link

    async def run(self) -> None:
        """Keep those links going that are in use, until cancelled."""
        working: dict[str, asyncio.Task[None]] = {}
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while True:
                for name, link in self._links.items():
                    is_used = bool(len(link.pipe)) or loop.time() < self._used_s[name] + IDLE_S
                    if is_used and name not in working:
                        working[name] = group.create_task(link.run(), name=f"bridge {name}")
                    elif not is_used and name in working:
                        working.pop(name).cancel()
                await asyncio.sleep(_LOOK_S)


class BackfillRequest(NamedTuple):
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


class BackfillResult(NamedTuple):
    """What was brought: entries that were lacking, and whether there is more to look at."""

    entries: int
    more: bool


class Backfill:
    """Brings what this node has.

    Args:
        ground: what it stands on.
        bridges: to the members of other shards.
    """

    def __init__(self, ground: MigrationContext, bridges: MigrationStreams) -> None:
        self._ground = ground
        self._map = ground.standing.map
        self._driver = ground.driver
        self._bridges = bridges
        self._comparers: dict[str, ReplicaComparer] = {}
        self._passes: dict[Hashable, _Lacking] = {}

    async def deletes(self, cargo: BackfillRequest) -> int:
        """Tell every member of a shard what is remembered of deletes; return of how many.

        Raises:
            KvorumError: the engine does not answer, or `cargo` was called back.
        """
        deletes = await self._driver.tell(AskDeletes(tuple(cargo.slots)))
        ration = BackfillThrottle(self._ground.config, cargo.bytes_per_s)
        for member in self._members(cargo.shard):
            for delete in deletes:
                cargo.check()
                await ration.offer(self._bridges.link(member), delete)
        return len(deletes)

    async def blocks(self, cargo: BackfillRequest, *, zone_only: bool = False) -> BackfillResult:
        """Bring the members of a shard the blocks that they lack, or the one in this zone.

        They have all that was put into their pipes when this returns. If there is more, the next
        call goes on behind that.

        Raises:
            KvorumError: a member cannot be reached, or `cargo` was called back.
        """
        own, entries = self._ground.lifecycle.identity.member, 0
        ration, loop = (
            BackfillThrottle(self._ground.config, cargo.bytes_per_s),
            asyncio.get_running_loop(),
        )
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
        return BackfillResult(entries, more)

    async def _arrived(self, link: ReplicationStream, cargo: BackfillRequest) -> None:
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

    async def _pass(self, members: Sequence[Member], cargo: BackfillRequest) -> _Lacking:
        for member in members:
            async with aclosing(self._lacking(member, cargo)) as lacking:
                async for block in lacking:
                    yield member, block

    def _comparer(self, member: Member) -> ReplicaComparer:
        comparer = self._comparers.get(member.name)
        if comparer is None:
            channels, lifecycle = self._ground.channels, self._ground.lifecycle
            comparer = ReplicaComparer(member, channels, self._driver, lifecycle)
            self._comparers[member.name] = comparer
        return comparer

    async def _lacking(
        self, member: Member, cargo: BackfillRequest
    ) -> AsyncGenerator[Replicate, None]:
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
                suspect |= await DeleteAuditor(self._comparer(member), self._driver).suspect(
                    record, its
                )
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


class Fences:
    """The latest order of each batch that this node has seen."""

    def __init__(self) -> None:
        self._latest: dict[int, Fence] = {}

    def check(self, batch: int, fence: Fence) -> None:
        """Note an order, or see whether one still stands.

        Raises:
            InvalidArgumentError: there was a later one.
        """
        latest = self._latest.pop(batch, fence)
        self._latest[batch] = max(latest, fence)
        if len(self._latest) > BATCHES_MAX:
            del self._latest[next(iter(self._latest))]
        if fence < latest:
            raise InvalidArgumentError(
                f"batch {batch} has had a later order",
                field="order.serial",
                limit=f"token {latest.token}, serial {latest.serial}",
            )


class MigrationExecutor:
    """Carries out what the driver of moves asks of this node.

    Args:
        ground: what it stands on.
        bringing: brings other shards what they lack.
    """

    def __init__(self, ground: MigrationContext, bringing: Backfill) -> None:
        self._standing = ground.standing
        self._driver = ground.driver
        self._shard = ground.lifecycle.identity.member.shard
        self._bringing = bringing
        self._fences = Fences()

    async def bring(
        self, order: shard_pb2.MoveOrder, scope: shard_pb2.BringScope.ValueType
    ) -> BackfillResult:
        """Bring the other shard what it lacks; see `BringScope`.

        Raises:
            InvalidArgumentError: there was a later order.
            KvorumError: not all of it could be brought.
        """
        cargo = self._cargo(order, self._batch(order))._replace(for_good=True)
        if scope == _SCOPES.BRING_SCOPE_DELETES:
            return BackfillResult(await self._bringing.deletes(cargo), more=False)
        zone_only = scope == _SCOPES.BRING_SCOPE_ZONE
        return await self._bringing.blocks(cargo, zone_only=zone_only)

    async def leave(self, order: shard_pb2.MoveOrder) -> bool:
        """Let slots go that another shard owns; return whether something of them is left.

        What came here late, by an old map, is handed on first.

        Raises:
            InvalidArgumentError: there was a later order.
            UnavailableError: the slots are this shard's, as far as this node has heard.
            KvorumError: something could not be handed on.
        """
        batch = self._batch(order)
        owner = batch.source if order.step == MoveStep.CANCEL else batch.target
        if owner == self._shard or order.step not in (MoveStep.CANCEL, MoveStep.CLEAN):
            raise UnavailableError(f"shard {owner} owns the slots", field="order.step")
        await self._standing.leave(order.batch)
        cargo = self._cargo(order, batch)
        if (await self._bringing.blocks(cargo)).more:
            return True
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + DROP_S
        while loop.time() < ends_s:
            self._batch(order)  # the slots may come back as soon as the batch is over
            if not await self._driver.tell(DropSlots(batch.slots)):
                return False
        return True

    def _batch(self, order: shard_pb2.MoveOrder) -> Batch:
        """Return the slots that an order is about.

        Raises:
            InvalidArgumentError: there was a later order.
            UnavailableError: this node has not heard that the batch is at that step.
        """
        self._check(order)
        entry = self._standing.moves.get(order.batch)
        if entry is None or entry.step != order.step:
            raise UnavailableError(
                f"batch {order.batch} is at another step, as far as is known here",
                field="order.step",
                retry_after_s=0.1,
            )
        return entry.batch

    def _cargo(self, order: shard_pb2.MoveOrder, batch: Batch) -> BackfillRequest:
        other = batch.target if batch.source == self._shard else batch.source
        name = order.batch, order.token, order.serial
        rate = max(order.bytes_per_s, 1)
        return BackfillRequest(batch.slots, other, rate, partial(self._check, order), order=name)

    def _check(self, order: shard_pb2.MoveOrder) -> None:
        self._fences.check(order.batch, Fence(order.token, order.serial))


class OrphanCleanup:
    """Looks for such blocks as often as the node compares itself with others.

    Args:
        ground: what it stands on.
        bringing: brings other shards what they lack.
    """

    def __init__(self, ground: MigrationContext, bringing: Backfill) -> None:
        self._interval_s = ground.config.repair_s
        self._bytes_per_s = ground.config.repair_max
        self._standing = ground.standing
        self._view = ground.groups.view
        self._driver = ground.driver
        self._lifecycle = ground.lifecycle
        self._bringing = bringing
        self._told: set[int] = set()  # strange slots whose owners know of all deletes

    async def run(self) -> NoReturn:
        """Go on until cancelled."""
        while True:
            await asyncio.sleep(self._interval_s)
            # Who has not heard the control group may go by a map that is long out of date.
            if not self._bytes_per_s or self._lifecycle.draining or not self._view.revision:
                continue
            try:
                await self.tidy()
            except KvorumError as error:
                _LOG.info("blocks of other shards stay: %s", error)

    async def tidy(self) -> None:
        """Hand on and drop what is not this node's to serve.

        Raises:
            KvorumError: an owner cannot be reached, or the engine.
        """
        await self._tell_deletes()
        for cargo in self._cargoes(await self._driver.tell(AskHeld(self._strange()))):
            while (await self._bringing.blocks(cargo)).more:
                pass
            count = await self._drop(cargo.slots)
            _LOG.info("blocks go home: shard=%d blocks=%d", cargo.shard, count)

    async def _tell_deletes(self) -> None:
        """Tell owners what is remembered of deletes, once for each slot that became theirs."""
        strange = set(self._strange())
        if fresh := strange - self._told:
            deletes = await self._driver.tell(AskDeletes(tuple(fresh)))
            for cargo in self._cargoes({one.slot for one in deletes}):
                await self._bringing.deletes(cargo)
        self._told = strange

    def _cargoes(self, slots: Iterable[int]) -> list[BackfillRequest]:
        """Return what goes to each owner of some slots."""
        by_owner: dict[int, list[int]] = {}
        for slot in slots:
            by_owner.setdefault(self._standing.map.shard_of(slot), []).append(slot)
        return [
            BackfillRequest(found, owner, self._bytes_per_s, lambda: None)
            for owner, found in by_owner.items()
        ]

    async def _drop(self, slots: Sequence[int]) -> int:
        """Let go of what another shard has; return how many blocks went."""
        count = 0
        while True:
            # Looked up each time: blocks of a slot that comes back are brought once this node has
            # heard of that, and the engine is told of things in order.
            left = tuple(set(slots) & set(self._strange()))
            dropped = await self._driver.tell(DropSlots(left))
            if not dropped:
                return count
            count += dropped

    def _strange(self) -> tuple[int, ...]:
        """Return the slots that are another shard's, and not on their way from or to this one."""
        standing = self._standing
        moving = {
            slot
            for entry in standing.moves.values()
            if not entry.is_over
            for slot in entry.batch.slots
        }
        return tuple(
            slot for slot in range(limits.SLOTS) if not standing.serves(slot) and slot not in moving
        )
