"""The member's side of eventual-tier migration: forwarding, backfill and cleanup.

While a slot migrates, `MigrationStreams` forwards new writes to the target shard and `ShardCopier`
sends the existing blocks that it lacks. Copying is based on comparison, so it can be interrupted
and restarted at any point. `MigrationExecutor` runs the coordinator's orders and rejects stale
ones.

A node can still hold blocks of another shard if it was down during a migration, or if a store
finished after its slot was released. `OrphanCleanup` sends such blocks and tombstones to the owner,
then drops them. Neither drops a pin that the owner has no room for; see `migration.pins`.

A node with a disk copies only its blocks in use during a migration, so that the target takes load
early. It *defers* the others to `OrphanCleanup`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final, NamedTuple, NoReturn, TypeAlias

from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.node.control.cluster.control_view import MIGRATION_RATE_POLICY
from kvorum.node.engine.events.base import Effect, NamespaceRecord, Replicate, ReplicateTombstone
from kvorum.node.engine.events.cluster import (
    PINS_MAX,
    DropSlots,
    ListOccupiedSlots,
    ListPrefixes,
    ListTombstones,
    PinMark,
)
from kvorum.node.member.migration.context import (
    MigrationContext,
    decode_rate_limit,
    is_up,
    live_members,
)
from kvorum.node.member.migration.pins import (
    LeftPins,
    PinFinder,
    Unheld,
    eventual_records,
    marked_records,
)
from kvorum.node.member.replication.comparison import DeleteAuditor, ReplicaComparer, count_fitting
from kvorum.node.member.replication.replicator import new_queue
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.member.replication.throttle import BackfillThrottle, NodeThrottle
from kvorum.placement.moves import Batch, Fence, MoveStep
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.v1 import shard_pb2

IDLE_S: Final = 30.0
"""Idle time after which a stream is closed."""
_STREAM_CHECK_S: Final = 1.0

WORK_S: Final = 5.0
"""Time after which a backfill call returns, so that the coordinator sees progress."""
ACK_TIMEOUT_S: Final = 20.0
"""Timeout for the target to acknowledge the queued entries."""

PASSES_MAX: Final = 16
"""Unfinished backfill passes that are kept for resuming; the oldest is discarded first."""

PIN_ATTEMPTS: Final = 3
"""Attempts without progress after which pins count as refused. A busy target rejects some."""
_PIN_RETRY_S: Final = 0.5

_POLL_S: Final = 0.01


_MissingBlocks: TypeAlias = "AsyncGenerator[tuple[Member, Replicate], None]"
"""Yields each missing block once per member, since a full member may never keep it."""
BATCHES_MAX: Final = 1_024
"""Batches whose latest fence is kept; the least recently seen is discarded first."""

_SCOPES: Final = shard_pb2.BringScope

DROP_S: Final = 5.0
"""Time after which a drop call returns, so that the coordinator sees progress."""

DEFERRED_S_MAX: Final = 12 * 3_600.0
"""How long deferred blocks are sent whatever their age: half the lifetime of a tombstone."""
_DEFERRED_SLOTS: Final = 128
"""Deferred slots that are sent and dropped together, so that the disk is freed along the way."""
_DEFERRED_PASSES: Final = 3
"""A further pass sends the blocks that could not be read or were rejected."""

_LOG: Final = logging.getLogger(__name__)


class MigrationStreams:
    """Replication streams that forward stores and deletes in migrating slots to the target."""

    def __init__(self, context: MigrationContext) -> None:
        self._context = context
        self._served_slots = context.standing
        self._streams: dict[str, ReplicationStream] = {}
        self._used_s: dict[str, float] = {}
        self._running: dict[str, asyncio.Task[None]] = {}
        self._wake = asyncio.Event()

    def offer(self, effect: Effect) -> None:
        """Forward an engine effect if its slot is migrating to another shard."""
        if not isinstance(effect, Replicate | ReplicateTombstone):
            return
        shard = self._served_slots.forward_targets.get(effect.slot)
        if shard is None:
            return
        if isinstance(effect, ReplicateTombstone):
            targets = self._served_slots.map.shard_members(shard)
        elif (
            in_zone := self.zone_targets(shard, self._context.driver.record(effect.namespace))
        ) is not None:
            targets = in_zone
        else:
            homes = self._served_slots.map.homes(shard, effect.slot, effect.replicas)
            others = self.targets(shard, effect.slot, effect.replicas)
            targets = tuple(dict.fromkeys((*homes, *others)))
        for member in targets:
            self.stream_to(member).offer(effect)

    def counters(self) -> dict[str, int]:
        """Return the migration traffic counters."""
        return {
            "moved_bytes": sum(stream.traffic.payload_bytes for stream in self._streams.values())
        }

    def targets(self, shard: int, slot: int, replicas: int) -> tuple[Member, ...]:
        """Return a slot's replicas in `shard`, with substitutes for members that are down.

        A substitute hands its copies off later; see `Handoff`.
        """
        members = self._served_slots.map.shard_members(shard)
        down = [member.name for member in members if not is_up(self._context, member)]
        return self._served_slots.map.homes(shard, slot, replicas, down)

    def zone_targets(self, shard: int, record: NamespaceRecord | None) -> tuple[Member, ...] | None:
        """Return this zone's member of `shard` if blocks stay in their zone; None to use `targets`.

        If that member is down, local blocks have no target: no other zone would read them.
        """
        if record is None or not record.policy.at_writer:
            return None
        zone = self._context.lifecycle.identity.member.zone
        members = self._served_slots.map.shard_members(shard)
        found = tuple(one for one in members if one.zone == zone and is_up(self._context, one))
        return found if found or record.policy.local else None

    def stream_to(self, member: Member) -> ReplicationStream:
        """Return the stream to a member, creating it if needed. `run` connects it shortly."""
        self._used_s[member.name] = asyncio.get_running_loop().time()
        if member.name not in self._running:
            self._wake.set()
        stream = self._streams.get(member.name)
        if stream is None:
            context = self._context
            shard = context.lifecycle.identity.member.shard
            stream = self._streams[member.name] = ReplicationStream(
                member,
                new_queue(context.config),
                context.channels,
                context.driver,
                context.lifecycle,
                context.membership,
                follows=lambda slot: self._served_slots.map.shard_of(slot) == shard,
            )
        return stream

    async def run(self) -> None:
        """Start streams that are in use and stop idle ones, until cancelled."""
        running = self._running = {}
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while True:
                self._wake.clear()
                for name, stream in self._streams.items():
                    is_used = bool(len(stream.queue)) or loop.time() < self._used_s[name] + IDLE_S
                    if is_used and name not in running:
                        running[name] = group.create_task(
                            stream.run(), name=f"migration stream to {name}"
                        )
                    elif not is_used and name in running:
                        running.pop(name).cancel()
                if self._streams:  # a caller may keep a stream, and queue an entry much later
                    await periodic.wait(self._wake, _STREAM_CHECK_S)
                else:
                    await self._wake.wait()


class BackfillRequest(NamedTuple):
    """The slots to backfill and their target shard.

    Attributes:
        check: raises if the backfill must stop.
        releasing: true while this shard still owns the slots, so that everything is sent. Otherwise
            only late writes are: not blocks that the target may have evicted, nor blocks older than
            the tombstone lifetime.
        order: identifies the order, so that an equal request resumes an unfinished pass.
        in_use_only: leave out the blocks that are only on disk and not in use.
    """

    slots: Sequence[int]
    shard: int
    bytes_per_s: int
    check: Callable[[], None]
    releasing: bool = False
    order: tuple[int, ...] = ()
    in_use_only: bool = False


class BackfillResult(NamedTuple):
    """The number of entries sent, and whether the pass is unfinished."""

    entries: int
    more: bool


class ShardCopier:
    """Sends another shard the blocks and tombstones that it lacks."""

    def __init__(
        self, context: MigrationContext, streams: MigrationStreams, throttle: NodeThrottle
    ) -> None:
        self._node_throttle = throttle
        self._context = context
        self._served_slots = context.standing
        self._driver = context.driver
        self._streams = streams
        self._comparers: dict[str, ReplicaComparer] = {}
        self._passes: dict[Hashable, _MissingBlocks] = {}
        self._pins = PinFinder(context)

    async def send_tombstones(self, request: BackfillRequest) -> int:
        """Queue the slots' tombstones for every live target member and return their number.

        Raises:
            KvorumError: the engine or a target failed, or `request.check` raised.
        """
        deletes = await self._driver.apply(ListTombstones(tuple(request.slots)))
        throttle = BackfillThrottle(self._context.config, request.bytes_per_s)
        for member in live_members(self._context, request.shard):
            for delete in deletes:
                request.check()
                await throttle.offer(self._streams.stream_to(member), delete)
        return len(deletes)

    async def send_blocks(
        self, request: BackfillRequest, *, zone_only: bool = False
    ) -> BackfillResult:
        """Send missing blocks to the target shard's members, or only to the one in this zone.

        Returns once they have acknowledged the blocks. If `more` is set, the next call resumes.

        Raises:
            KvorumError: a member is unreachable, or `request.check` raised.
        """
        own, entries = self._context.lifecycle.identity.member, 0
        throttle = BackfillThrottle(self._context.config, request.bytes_per_s, self._node_throttle)
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + WORK_S
        members = [
            one
            for one in live_members(self._context, request.shard)
            if not zone_only or one.zone == own.zone
        ]
        name = request.order, request.shard, tuple(request.slots), zone_only, request.in_use_only
        missing_blocks, more = self._passes.pop(name, None) or self._pass(members, request), False
        try:
            async for member, block in missing_blocks:
                request.check()
                await throttle.offer(self._streams.stream_to(member), block)
                allowed = min(request.bytes_per_s, self._node_throttle.rate_to(member))
                self._node_throttle.record_migration(allowed)
                entries += 1
                if more := loop.time() >= ends_s:
                    break
            for member in members:
                await self._wait_acknowledged(self._streams.stream_to(member), request)
        except BaseException:
            await missing_blocks.aclose()  # a retry starts from the beginning
            raise
        if more:
            self._passes[name] = missing_blocks
            if len(self._passes) > PASSES_MAX:
                await self._passes.pop(next(iter(self._passes))).aclose()
        return BackfillResult(entries, more)

    async def send_pins(self, request: BackfillRequest) -> LeftPins:
        """Send the pins that no member of the target shard holds; return those that it refuses.

        Pins that are made during the call are left out, so that it ends while clients keep pinning.

        Raises:
            KvorumError: a member is unreachable, or `request.check` raised.
        """
        members, left = live_members(self._context, request.shard), dict[NamespaceRecord, Unheld]()
        for record in await marked_records(self._driver):
            if (unheld := await self._pins.unheld(record, request.slots, members)).pins:
                left[record] = unheld
        failures = 0
        while left and failures < PIN_ATTEMPTS:
            await asyncio.sleep(_PIN_RETRY_S * failures)
            failures += 1
            for record, before in list(left.items()):
                await self._resend_pins(record, before, request)
                keys = {pin.key for pin in before.pins}
                left[record] = await self._pins.unheld(record, request.slots, members, keys)
                if len(left[record].pins) < len(keys):
                    failures = 0
            left = {record: unheld for record, unheld in left.items() if unheld.pins}
        return await self._summarize(left)

    async def _resend_pins(
        self, record: NamespaceRecord, unheld: Unheld, request: BackfillRequest
    ) -> None:
        throttle = BackfillThrottle(self._context.config, request.bytes_per_s, self._node_throttle)
        replicas, targets = record.policy.replicas, self._streams.targets
        in_zone = self._streams.zone_targets(request.shard, record)
        for member, room_bytes in unheld.room_bytes.items():
            pins = [
                pin
                for pin in unheld.pins
                if member in (in_zone or targets(request.shard, pin.slot, replicas))
            ]
            if not pins:
                continue
            slots, blocks = {pin.slot for pin in pins}, list[Replicate]()
            async for found in self._comparer(member).pins.send(record.id, slots, periodic=False):
                blocks += found
            # The mark of a block that is only on a drive has no size, so it is never requested.
            cold = await self._prefixes(record, [pin for pin in pins if not pin.size_bytes])
            blocks += cold[: count_fitting(cold, room_bytes)]
            stream = self._streams.stream_to(member)
            for block in await self._not_deleted(record, list(dict.fromkeys(blocks))):
                request.check()
                await throttle.offer(stream, block)
            await self._wait_acknowledged(stream, request)

    async def _summarize(self, left: Mapping[NamespaceRecord, Unheld]) -> LeftPins:
        """Add up unheld pins, except in slots with a block that may be deleted and must stay."""
        slots, sizes, rooms = list[int](), list[int](), list[int]()
        for record, unheld in left.items():
            blocks = await self._prefixes(record, unheld.pins)
            sendable = {one.key for one in await self._not_deleted(record, blocks)}
            exempt = {one.slot for one in blocks if one.key not in sendable}
            slots += [pin.slot for pin in unheld.pins if pin.slot not in exempt]
            in_arena = {pin.key: pin.size_bytes for pin in unheld.pins}  # rounded up; 0 on a drive
            sizes += [in_arena.get(x.key) or x.size_bytes for x in blocks if x.slot not in exempt]
            rooms.append(max(unheld.room_bytes.values()))
        return LeftPins(len(slots), frozenset(slots), sum(sizes), min(rooms, default=0))

    async def _prefixes(self, record: NamespaceRecord, pins: Sequence[PinMark]) -> list[Replicate]:
        """Return the pinned blocks and their ancestors, parents first."""
        blocks: dict[bytes, Replicate] = {}
        for start in range(0, len(pins), PINS_MAX):
            keys = tuple(pin.key for pin in pins[start : start + PINS_MAX])
            for block in await self._driver.apply(ListPrefixes(record.id, keys)):
                blocks.setdefault(block.key, block)
        return list(blocks.values())

    async def _wait_acknowledged(self, stream: ReplicationStream, request: BackfillRequest) -> None:
        """Wait until a member has acknowledged the entries queued so far."""
        last, loop = stream.queue.last, asyncio.get_running_loop()
        ends_s = loop.time() + ACK_TIMEOUT_S
        while len(stream.queue) and stream.queue.acknowledged < last:
            request.check()
            if loop.time() >= ends_s:
                raise UnavailableError(
                    f"{stream.peer.name} did not acknowledge backfill within {ACK_TIMEOUT_S:g} s",
                    field="order",
                )
            await asyncio.sleep(_POLL_S)

    async def _pass(self, members: Sequence[Member], request: BackfillRequest) -> _MissingBlocks:
        for member in members:
            async with aclosing(self._missing_blocks(member, request)) as missing_blocks:
                async for block in missing_blocks:
                    yield member, block

    def _comparer(self, member: Member) -> ReplicaComparer:
        comparer = self._comparers.get(member.name)
        if comparer is None:
            channels, lifecycle = self._context.channels, self._context.lifecycle
            comparer = ReplicaComparer(member, channels, self._driver, lifecycle)
            self._comparers[member.name] = comparer
        return comparer

    async def _missing_blocks(
        self, member: Member, request: BackfillRequest
    ) -> AsyncGenerator[Replicate, None]:
        for record in eventual_records(self._driver):
            replicas, targets = record.policy.replicas, self._streams.targets
            zones = len(
                self._served_slots.map.shard_members(request.shard)
            )  # placement repeats with this period
            takes = [member in targets(request.shard, first, replicas) for first in range(zones)]
            if (in_zone := self._streams.zone_targets(request.shard, record)) is not None:
                takes = [member in in_zone] * zones
            slots = [slot for slot in request.slots if takes[slot % zones]]
            missing = self._comparer(member).missing(
                record.id, slots, releasing=request.releasing, in_use_only=request.in_use_only
            )
            async for found in missing:
                for block in await self._not_deleted(record, found):
                    yield block

    async def _not_deleted(
        self, record: NamespaceRecord, blocks: Sequence[Replicate]
    ) -> list[Replicate]:
        """Return the blocks that no other replica in this shard reports as possibly deleted.

        This node may have missed a delete whose tombstone has expired, and must not resurrect the
        block on the target.
        """
        own, suspect = self._context.lifecycle.identity.member, set[bytes]()
        homes, replicas = self._served_slots.map.homes, record.policy.replicas
        for member in self._served_slots.map.shard_members(own.shard):
            if member != own and is_up(self._context, member):
                its = [one for one in blocks if member in homes(own.shard, one.slot, replicas)]
                suspect |= await DeleteAuditor(self._comparer(member), self._driver).suspect(
                    record, its
                )
        return [one for one in blocks if one.key not in suspect]

    def is_paired_by_zone(self, shard: int) -> bool:
        """Return whether a shard has this shard's zones, and its member in this one is up."""
        own = self._context.lifecycle.identity.member
        ours, theirs = map(self._served_slots.map.shard_members, (own.shard, shard))
        if {one.zone for one in ours} != {one.zone for one in theirs}:
            return False
        return any(one.zone == own.zone and is_up(self._context, one) for one in theirs)


class Fences:
    """Tracks the latest order of each batch, so that older orders are rejected."""

    def __init__(self) -> None:
        self._latest: dict[int, Fence] = {}

    def check(self, batch: int, fence: Fence) -> None:
        """Record an order's fence."""
        latest = self._latest.pop(batch, fence)
        self._latest[batch] = max(latest, fence)
        if len(self._latest) > BATCHES_MAX:
            del self._latest[next(iter(self._latest))]
        if fence < latest:
            raise InvalidArgumentError(
                f"stale order for batch {batch}: token {fence.token}, serial {fence.serial}",
                field="order.serial",
                limit=f"at least token {latest.token}, serial {latest.serial}",
            )


class MigrationExecutor:
    """Executes the coordinator's orders on this node."""

    def __init__(
        self, context: MigrationContext, copier: ShardCopier, cleanup: OrphanCleanup
    ) -> None:
        self._cleanup = cleanup
        self._served_slots = context.standing
        self._driver = context.driver
        self._shard = context.lifecycle.identity.member.shard
        self._copier = copier
        self._fences = Fences()

    async def backfill(
        self, order: shard_pb2.MoveOrder, scope: shard_pb2.BringScope.ValueType
    ) -> BackfillResult:
        """Backfill the other shard; see `BringScope`.

        Raises:
            InvalidArgumentError: the order is stale.
            OverloadedError: the scope is that of pins, and the other shard refuses some.
            KvorumError: the backfill failed.
        """
        request = self._request(order, self._batch(order))._replace(releasing=True)
        if scope == _SCOPES.BRING_SCOPE_DELETES:
            return BackfillResult(await self._copier.send_tombstones(request), more=False)
        if scope == _SCOPES.BRING_SCOPE_PINS:
            (await self._copier.send_pins(request)).require_none(request.shard)
            return BackfillResult(0, more=False)
        zone_only = scope == _SCOPES.BRING_SCOPE_ZONE
        return await self._copier.send_blocks(request, zone_only=zone_only)

    async def drop_slots(self, order: shard_pb2.MoveOrder) -> bool:
        """Drop slots that another shard owns; return whether blocks remain.

        Late writes from clients with an old map are sent to the owner first. If blocks were
        deferred, the slots are left to `OrphanCleanup`.

        Raises:
            InvalidArgumentError: the order is stale.
            UnavailableError: by this node's state, this shard still owns the slots.
            OverloadedError: the new owner refuses pins, so nothing is dropped.
            KvorumError: the backfill failed.
        """
        batch = self._batch(order)
        owner = batch.source if order.step == MoveStep.CANCEL else batch.target
        if owner == self._shard or order.step not in (MoveStep.CANCEL, MoveStep.CLEAN):
            raise UnavailableError(
                f"cannot drop batch {order.batch} at step {order.step}: its owner is shard {owner}",
                field="order.step",
            )
        await self._served_slots.release(order.batch)
        request = self._request(order, batch)
        if (await self._copier.send_blocks(request)).more:
            return True
        if order.step == MoveStep.CLEAN:  # after a cancellation, these pins are only copies
            (await self._copier.send_pins(request)).require_none(request.shard)
        if request.in_use_only:
            self._cleanup.defer(batch.slots)
            return False
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + DROP_S
        while loop.time() < ends_s:
            self._batch(order)  # the slots may migrate back as soon as the batch ends
            if not await self._driver.apply(DropSlots(batch.slots)):
                return False
        return True

    def _keeps_slots(self) -> bool:
        """Return whether this shard owns a slot after the current plan."""
        leaving = self._served_slots.moving()
        return any(
            owner == self._shard and slot not in leaving
            for slot, owner in enumerate(self._served_slots.map.slots.owners)
        )

    def _batch(self, order: shard_pb2.MoveOrder) -> Batch:
        """Return an order's batch.

        Raises:
            InvalidArgumentError: the order is stale.
            UnavailableError: this node has not applied the order's step.
        """
        self._check(order)
        entry = self._served_slots.moves.get(order.batch)
        if entry is None or entry.step != order.step:
            raise UnavailableError(
                f"batch {order.batch} is not at step {order.step} on this node",
                field="order.step",
                retry_after_s=0.1,
            )
        return entry.batch

    def _request(self, order: shard_pb2.MoveOrder, batch: Batch) -> BackfillRequest:
        other = batch.target if batch.source == self._shard else batch.source
        name = order.batch, order.token, order.serial
        rate = max(order.bytes_per_s, 1)
        check = partial(self._check, order)
        # A shard that loses all its slots may be stopped as soon as the plan has ended.
        defers = (
            self._cleanup.takes_deferred and batch.source == self._shard and self._keeps_slots()
        )
        return BackfillRequest(batch.slots, other, rate, check, order=name, in_use_only=defers)

    def _check(self, order: shard_pb2.MoveOrder) -> None:
        self._fences.check(order.batch, Fence(order.token, order.serial))


class OrphanCleanup:
    """Moves blocks in other shards' slots to their owners, every `repair_s`.

    Attributes:
        takes_deferred: whether migrations may leave it the blocks that are not in use.
    """

    def __init__(self, context: MigrationContext, copier: ShardCopier) -> None:
        self.takes_deferred = bool(context.config.cold_dir and context.config.repair_max)
        self._deferred_until_s: dict[int, float] = {}  # by slot
        self._interval_s = context.config.repair_s
        self._bytes_per_s = context.config.repair_max
        self._served_slots = context.standing
        self._view = context.groups.view
        self._driver = context.driver
        self._lifecycle = context.lifecycle
        self._copier = copier
        self._tombstones_sent: set[int] = (
            set()
        )  # foreign slots whose tombstones were sent to the owner

    def defer(self, slots: Iterable[int]) -> None:
        """Take over slots that have just moved, and whose owner has only the blocks in use."""
        until_s = asyncio.get_running_loop().time() + DEFERRED_S_MAX
        self._deferred_until_s.update(dict.fromkeys(slots, until_s))

    async def run(self) -> NoReturn:
        """Go on until cancelled."""
        while True:
            await asyncio.sleep(self._interval_s)
            # Until the node has synced with the control group, its map may be far out of date.
            if not self._bytes_per_s or self._lifecycle.draining or not self._view.revision:
                continue
            try:
                await self.run_once()
            except KvorumError as error:
                _LOG.info("orphan cleanup failed: %s", error)

    async def run_once(self) -> None:
        """Send orphaned blocks to their owners, then drop them.

        Raises:
            KvorumError: an owner or the engine is unreachable.
        """
        await self._send_tombstones()
        while slots := self._next_deferred():
            await self._send_deferred(slots)
        foreign = [slot for slot in self._foreign_slots() if slot not in self._deferred_until_s]
        for request in self._requests(await self._driver.apply(ListOccupiedSlots(tuple(foreign)))):
            while (await self._copier.send_blocks(request)).more:
                pass
            count = await self._drop(request)
            _LOG.info("orphaned blocks returned: shard=%d blocks=%d", request.shard, count)

    def _next_deferred(self) -> list[int]:
        """Return some deferred slots whose migration has ended."""
        now_s, unserved = asyncio.get_running_loop().time(), set(self._served_slots.unserved())
        self._deferred_until_s = {
            slot: until_s
            for slot, until_s in self._deferred_until_s.items()
            if until_s > now_s and slot in unserved
        }
        ready = [slot for slot in self._foreign_slots() if slot in self._deferred_until_s]
        return ready[:_DEFERRED_SLOTS]

    async def _send_deferred(self, slots: Sequence[int]) -> None:
        """Send all blocks of `slots` that their owners lack, then drop them."""
        for request in self._requests(await self._driver.apply(ListOccupiedSlots(tuple(slots)))):
            for _ in range(_DEFERRED_PASSES):
                if not await self._deferred_pass(request):
                    break
            count = await self._drop(request)
            _LOG.info("deferred blocks moved: shard=%d blocks=%d", request.shard, count)
        for slot in slots:
            del self._deferred_until_s[slot]

    async def _deferred_pass(self, request: BackfillRequest) -> int:
        """Send the blocks that the owner lacks, and return their number."""
        # The other zones' members send their own copies.
        zone_only = self._copier.is_paired_by_zone(request.shard)
        entries = 0
        while True:
            whole = request._replace(releasing=True, bytes_per_s=self._deferred_rate())
            result = await self._copier.send_blocks(whole, zone_only=zone_only)
            entries += result.entries
            if not result.more:
                return entries

    def _deferred_rate(self) -> int:
        """Return this node's part of the cluster's migration limit, within `repair_max`."""
        limit = decode_rate_limit(self._view.policies.get(MIGRATION_RATE_POLICY))
        return max(min(limit // len(self._served_slots.map.members), self._bytes_per_s), 1)

    async def _send_tombstones(self) -> None:
        """Send tombstones to the owner, once for each slot that has become foreign."""
        foreign = set(self._foreign_slots())
        if fresh := foreign - self._tombstones_sent:
            deletes = await self._driver.apply(ListTombstones(tuple(fresh)))
            for request in self._requests({one.slot for one in deletes}):
                await self._copier.send_tombstones(request)
        self._tombstones_sent = foreign

    def _requests(self, slots: Iterable[int]) -> list[BackfillRequest]:
        """Group slots into one backfill request per owner."""
        by_owner: dict[int, list[int]] = {}
        for slot in slots:
            by_owner.setdefault(self._served_slots.map.shard_of(slot), []).append(slot)
        return [
            BackfillRequest(found, owner, self._bytes_per_s, lambda: None)
            for owner, found in by_owner.items()
        ]

    async def _drop(self, request: BackfillRequest) -> int:
        """Drop the blocks of foreign slots and return their number.

        Slots stay while the owner has no room for their pins. A pin that it refuses for another
        reason is outdated: this node has missed its unpin.
        """
        slots, count = set(request.slots), 0
        refused = await self._copier.send_pins(request)
        if refused.size_bytes > refused.room_bytes:
            _LOG.warning("no room for orphaned pins: shard=%d pins=%d", request.shard, refused.pins)
            slots -= refused.slots
        while True:
            # Recomputed each time, as a slot may migrate back. Its backfill starts only after this
            # node has applied that step, and the engine receives events in order.
            left = tuple(slots & set(self._foreign_slots()))
            dropped = await self._driver.apply(DropSlots(left))
            if not dropped:
                return count
            count += dropped

    def _foreign_slots(self) -> tuple[int, ...]:
        """Return the slots that another shard owns, unless they are migrating or mirrored here."""
        kept = self._served_slots.moving() | self._served_slots.mirrored
        return tuple([slot for slot in self._served_slots.unserved() if slot not in kept])
