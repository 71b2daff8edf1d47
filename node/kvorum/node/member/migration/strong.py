"""The coordinator's side of strong-tier migration: copies entries and transfers ownership.

Every slot transition and every imported page is a command in the source's or the target's consensus
group, so the migrator needs no durable state. Payloads do not pass through it: the target's members
fetch them from the source's; see `MigrationFetcher`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple

import grpc.aio

from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.encoding import Reader
from kvorum.consensus.machines.shard.slot_export import Discard, Import
from kvorum.consensus.machines.shard.slot_ownership import Transition, TransitionSlots
from kvorum.core.errors import KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.core.pacing.rate_limiter import RateLimiter
from kvorum.node.control.cluster.channels import request_context
from kvorum.node.control.cluster.group import require_control, shard_group
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.housekeeping import ZONES_MIN
from kvorum.node.member.migration.context import MigrationContext, rate_limit_of
from kvorum.placement.move_driver import Order
from kvorum.placement.moves import ACTIVE_MAX, Action, MoveStep
from kvorum.placement.topology import Member
from kvorum.v1 import status, strong_pb2

CALL_S: Final = 5.0
"""Timeout for one command."""
EXPORT_S: Final = 600.0
"""Timeout for exporting a whole batch at the migration's rate limit."""
FETCH_S: Final = 20.0
"""How long a member fetches payloads before it reports the number still missing."""

MISSING_MAX: Final = 16
"""Payloads that a member may lack at the switch. It reads those from the source on demand."""


class RemoteShards:
    """What migration needs of the source and target shards, from a member of the control group."""

    def __init__(self, context: MigrationContext) -> None:
        self._groups = context.groups
        self._served_slots = context.standing
        self._identity = context.lifecycle.identity
        self._request_context = request_context(context.lifecycle.identity.map_digest)
        self._channels = context.channels

    async def submit(self, shard: int, kind: Kind, body: bytes) -> Result:
        """Submit a command to a shard's group.

        Raises:
            OutcomeUnknownError: it may have been applied, or may be later.
            KvorumError: it was not applied.
        """
        if shard == self._identity.member.shard:
            return await self._groups.shard.submit(kind, body, CALL_S)
        last: KvorumError = UnavailableError(f"shard {shard} has no member")
        for member in self._members(shard):
            try:
                result, _ = await self._groups.client.submit(
                    member.name, shard_group(shard), (kind, body), CALL_S
                )
            except OutcomeUnknownError:
                raise
            except KvorumError as error:
                last = error
            else:
                return Result.decode(result)
        raise last

    async def export(
        self, shard: int, slots: Sequence[int], after: int
    ) -> AsyncIterator[strong_pb2.ExportSlotsResponse]:
        """Yield a shard's entries for `slots`; see `PassageService.ExportSlots`.

        Raises:
            KvorumError: no member completed the export.
        """
        request = strong_pb2.ExportSlotsRequest(
            context=self._request_context, slots=slots, after_revision=after
        )
        last: KvorumError = UnavailableError(f"shard {shard} has no member")
        for member in self._members(shard):
            peer = self._channels.peer(member)
            call = peer.passages.ExportSlots(request, timeout=EXPORT_S, metadata=peer.metadata)
            has_started = False
            try:
                async for response in call:
                    has_started = True
                    yield response
            except grpc.aio.AioRpcError as error:
                last = status.from_rpc_error(error, member.name)
                if has_started:
                    raise last from error
            else:
                return
            finally:
                call.cancel()
        raise last

    async def fetch(self, shard: int, slots: Sequence[int], bytes_per_s: int) -> list[int | None]:
        """Have a shard's members fetch the payloads of `slots`.

        Returns:
            Per member, the number of entries whose payload is missing, or None if it failed.
        """
        members = self._members(shard)
        request = strong_pb2.FetchSlotsRequest(
            context=self._request_context,
            slots=slots,
            bytes_per_s=max(bytes_per_s // len(members), 1),
        )
        return await asyncio.gather(*(self._missing(member, request) for member in members))

    async def _missing(self, member: Member, request: strong_pb2.FetchSlotsRequest) -> int | None:
        peer = self._channels.peer(member)
        try:
            response = await peer.call(peer.passages.FetchSlots, request, FETCH_S)
        except KvorumError:
            return None  # down or too slow; the other members may suffice
        return response.missing

    def _members(self, shard: int) -> list[Member]:
        """Return the members of a shard, with the known leader first."""
        entry = self._groups.view.leaders.get(shard)
        leader = "" if entry is None else entry.node
        return sorted(
            self._served_slots.map.shard_members(shard), key=lambda member: member.name != leader
        )


class _GroupPosition(NamedTuple):
    """A transition's outcome, with the group's revision and log time after it."""

    outcome: Outcome
    revision: int
    clock_ms: int


class _CopyProgress(NamedTuple):
    """How much of a batch the target has.

    Attributes:
        token: the lease under which this node made the copy.
        revision: the source revision up to which the copy is complete.
        held: the source's position when writes were blocked; None while they are not.
    """

    token: int
    revision: int
    held: _GroupPosition | None = None


class StrongMigrator:
    """The `TierMigrator` of the strong tier."""

    def __init__(self, shards: RemoteShards, groups: Groups) -> None:
        self._shards = shards
        self._groups = groups
        self._progress: dict[int, _CopyProgress] = {}

    async def carry_out(self, order: Order) -> bool:
        """See `TierMigrator.carry_out`."""
        steps: Mapping[Action | MoveStep, Callable[[Order], Awaitable[bool]]] = {
            Action.IMPORT: self._import,
            Action.RESUME: self._resume,
            Action.COMPARE: self._prepare_switch,
            Action.FREEZE: self._freeze,
            Action.COMPLETE: self._complete,
            Action.LEAVE: self._leave,
            Action.OPEN: self._open,
            Action.AWAIT_REQUESTS: self._finish_payloads,
            Action.FORGET: self._forget,
            Action.WITHDRAW: self._withdraw,
        }
        step = steps.get(order.todo)
        return step is None or await step(order)

    @property
    def _control(self) -> ControlMachine:
        """The local replica of the control group's state."""
        return require_control(self._groups.control).machine

    # Copying

    async def _import(self, order: Order) -> bool:
        """Copy all entries to the target."""
        source, target = order.batch[:2]
        self._progress.pop(order.number, None)
        # Read the target's clock first and the source's right after it. Entries then expire a few
        # milliseconds early on the target, and never after they expired on the source.
        target_ms = await self._discard(target, order)
        source_ms = (await self._transition(source, order, Transition.UNFREEZE)).clock_ms
        await self._transition(
            target, order, Transition.IMPORT, origin=source, shift_ms=target_ms - source_ms
        )
        return await self._copy(order, 0)

    async def _catch_up(self, order: Order) -> bool:
        """Copy the changes since the last copy; return False if a full import is needed."""
        progress = self._progress_of(order)
        return progress is not None and await self._copy(order, progress.revision)

    def _progress_of(self, order: Order) -> _CopyProgress | None:
        """Return the batch's progress, or None if another coordinator may have changed it."""
        progress = self._progress.get(order.number)
        return None if progress is None or progress.token != order.fence.token else progress

    async def _prepare_switch(self, order: Order) -> bool:
        """Bring the target up to date, so that little remains to copy while writes are blocked."""
        # Catching up fails after a change of coordinator or too many writes.
        is_near = await self._catch_up(order) or await self._import(order)
        return (
            is_near
            and await self._fetch_payloads(order, MISSING_MAX)
            and await self._catch_up(order)
        )

    async def _copy(self, order: Order, after: int) -> bool:
        """Copy changes after a revision, 0 for all; return False if the feed has dropped them."""
        source, target, slots = order.batch
        loop, revision = asyncio.get_running_loop(), 0
        limiter = RateLimiter(order.bytes_per_s or math.inf)
        async for response in self._shards.export(source, slots, after):
            if response.outrun:
                return False
            revision = revision or response.revision
            if response.page:
                due_s = loop.time() + limiter.reserve(len(response.page), loop.time())
                body = Import(order.fence, slots, response.page).encode()
                _check(await self._shards.submit(target, Kind.IMPORT, body), target)
                if order.bytes_per_s:
                    await asyncio.sleep(due_s - loop.time())
        held = self._progress[order.number].held if order.number in self._progress else None
        self._progress[order.number] = _CopyProgress(order.fence.token, revision, held)
        return True

    async def _fetch_payloads(self, order: Order, missing_max: int) -> bool:
        """Have the target's members fetch payloads; return whether a quorum of zones has them."""
        rate = order.bytes_per_s or max(rate_limit_of(self._control) // ACTIVE_MAX, 1)
        found = await self._shards.fetch(order.batch.target, order.batch.slots, rate)
        have = sum(missing is not None and missing <= missing_max for missing in found)
        return have >= min(ZONES_MIN, len(found))

    # Switching ownership

    async def _resume(self, order: Order) -> bool:
        """Unblock writes on the source."""
        progress = self._progress_of(order)
        if progress is not None:
            self._progress[order.number] = progress._replace(held=None)
        await self._transition(order.batch.source, order, Transition.UNFREEZE)
        return True

    async def _freeze(self, order: Order) -> bool:
        """Block writes on the source."""
        held = await self._transition(order.batch.source, order, Transition.FREEZE)
        progress = self._progress_of(order)
        if progress is not None:
            self._progress[order.number] = progress._replace(held=held)
        return progress is not None

    async def _complete(self, order: Order) -> bool:
        """Copy the last changes, if any."""
        progress = self._progress_of(order)
        if progress is None or progress.held is None:
            return False
        if progress.held.revision == progress.revision + 1:  # the freeze was the only change
            return True
        return await self._copy(order, progress.revision)

    async def _leave(self, order: Order) -> bool:
        """Enable reads on the target, then disable them on the source. Writes stay blocked."""
        (source, target), epoch = order.batch[:2], self._epoch(order)
        progress = self._progress_of(order)
        held = None if progress is None else progress.held
        if held is None:  # another coordinator froze the batch; the source may already have left
            held = await self._try_transition(source, order, Transition.FREEZE)
        await self._transition(
            target, order, Transition.SERVE_READS, revision=held.revision, clock_ms=held.clock_ms
        )
        await self._transition(source, order, Transition.RELEASE, epoch=epoch)
        self._progress.pop(order.number, None)
        return True

    async def _open(self, order: Order) -> bool:
        """Enable writes on the target."""
        await self._transition(
            order.batch.target, order, Transition.ACTIVATE, epoch=self._epoch(order)
        )
        return True

    def _epoch(self, order: Order) -> int:
        """Return a map epoch at which the target owns the slots.

        Raises:
            UnavailableError: the switch is not applied locally yet. With an earlier epoch, a stale
                map could take the slots from the target again.
        """
        control, (_, target, moved) = self._control, order.batch
        if control.slots is None or control.slots.owners[moved[0]] != target:
            raise UnavailableError("the switch has not been applied here yet", field="group")
        return control.epoch

    async def _finish_payloads(self, order: Order) -> bool:
        """Return whether the target no longer needs the source's payloads."""
        return await self._fetch_payloads(order, 0)

    async def _forget(self, order: Order) -> bool:
        """Discard the migrated entries on the source."""
        await self._discard(order.batch.source, order)
        return True

    async def _withdraw(self, order: Order) -> bool:
        """Discard the imported entries on the target."""
        await self._discard(order.batch.target, order)
        self._progress.pop(order.number, None)
        return True

    async def _discard(self, shard: int, order: Order) -> int:
        """Discard the batch's entries on a shard that does not own them; return its log time."""
        await self._transition(shard, order, Transition.RELEASE)
        section = 0
        while True:
            body = Discard(order.fence, order.batch.slots, section).encode()
            reader = Reader(_check(await self._shards.submit(shard, Kind.DISCARD, body), shard))
            section = reader.u16()
            if not section:
                return reader.u64()

    async def _transition(
        self, shard: int, order: Order, transition: Transition, **more: int
    ) -> _GroupPosition:
        """Submit a slot transition.

        Raises:
            UnavailableError: the shard rejected it.
            KvorumError: its outcome is unknown.
        """
        position = await self._try_transition(shard, order, transition, **more)
        _check(Result(position.outcome), shard)
        return position

    async def _try_transition(
        self, shard: int, order: Order, transition: Transition, **more: int
    ) -> _GroupPosition:
        body = TransitionSlots(order.fence, order.batch.slots, transition, **more).encode()
        result = await self._shards.submit(shard, Kind.TURN_SLOTS, body)
        reader = Reader(result.body)
        return _GroupPosition(result.outcome, reader.u64(), reader.u64())


def _check(result: Result, shard: int) -> bytes:
    """Return the body of a successful result, or raise `UnavailableError`."""
    if result.outcome is not Outcome.OK:
        raise UnavailableError(
            f"shard {shard} rejected the command: {result.outcome.name}", field="group"
        )
    return result.body
