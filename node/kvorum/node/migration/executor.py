"""Departing: what a member does with slots at a driver's order: brings them away, lets them go.

Fences: an order that was given earlier takes no effect after a later one.

Tidying: lets go of blocks whose slots another shard has, however they came to be here.

A node that was away while its slots moved still has what was in them, and a store that had begun
before may end after its slot was left. Whatever it is, the owner gets it if it lacks it, and hears
of what was deleted here.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.node.engine.events import AskDeletes, AskHeld, DropSlots
from kvorum.node.migration.backfill import Backfill, BackfillRequest, BackfillResult
from kvorum.node.migration.context import MigrationContext
from kvorum.placement import Batch, MoveStep
from kvorum.placement.moves import Fence
from kvorum.v1 import shard_pb2

BATCHES_MAX: Final = 1_024
"""Batches whose latest order is remembered: those that a node saw last."""

_SCOPES: Final = shard_pb2.BringScope

DROP_S: Final = 5.0
"""Seconds after which dropping stops, so that whoever asked for it hears how far it is."""

_LOG: Final = logging.getLogger(__name__)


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
