"""StrongMover: brings what one shard's group knows of some slots to another one's, and hands over.

It stands between the two groups and keeps nothing that matters: every turn of a slot, and every
entry that comes, is a command of one of them. Payloads follow by themselves: the target's members
fetch them from the source's (`strong/arrivals.py`).

Shards: what whoever moves slots asks of the two shards' groups, and of their members.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

import grpc.aio

from kvorum.consensus.machines import ControlMachine, Kind, Outcome, Result
from kvorum.consensus.machines.encoding import Reader
from kvorum.consensus.machines.shard.slot_export import Discard, Import
from kvorum.consensus.machines.shard.slot_ownership import Transition, TransitionSlots
from kvorum.core import limits
from kvorum.core.errors import KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.node.groups import Groups
from kvorum.node.groups.group import members_of, shard_group
from kvorum.node.groups.housekeeping import ZONES_MIN
from kvorum.node.migration.context import MigrationContext, throttle_of
from kvorum.placement import Action, Member, MoveStep
from kvorum.placement.move_driver import Order
from kvorum.placement.moves import ACTIVE_MAX
from kvorum.v1 import common_pb2, status, strong_pb2, strong_pb2_grpc

CALL_S: Final = 5.0
"""Seconds that a command may take."""
EXPORT_S: Final = 600.0
"""Seconds that reading all entries of a batch may take, at the pace of its move."""
FETCH_S: Final = 20.0
"""Seconds for which a member fetches payloads before it says what is missing."""

MISSING_MAX: Final = 16
"""Payloads that a member may lack when slots change hands: it hands out what it gets from afar."""


class ShardAccess(Protocol):
    """The shards that slots go between."""

    async def submit(self, shard: int, kind: Kind, body: bytes) -> Result:
        """Have a shard's group carry out a command.

        Raises:
            OutcomeUnknownError: it may have taken effect, or may still do so.
            KvorumError: it took no effect.
        """
        ...

    def export(
        self, shard: int, slots: Sequence[int], after: int
    ) -> AsyncIterator[strong_pb2.ExportSlotsResponse]:
        """Yield what a shard has of some slots; see `PassageService.ExportSlots`.

        Raises:
            KvorumError: no member could be read to the end.
        """
        ...

    async def fetch(self, shard: int, slots: Sequence[int], bytes_per_s: int) -> list[int | None]:
        """Have the members of a shard fetch the payloads of some slots.

        Returns:
            How many entries lack one at each member, None for a member that did not answer.
        """
        ...


class RemoteShards:
    """Shards as a node of the control group reaches them.

    Args:
        ground: what it stands on.
    """

    def __init__(self, ground: MigrationContext) -> None:
        self._groups = ground.groups
        self._map = ground.standing.map
        self._identity = ground.lifecycle.identity
        self._channels = ground.channels
        self._stubs: dict[str, strong_pb2_grpc.PassageServiceAsyncStub] = {}

    async def submit(self, shard: int, kind: Kind, body: bytes) -> Result:
        """See `ShardAccess.submit`."""
        if shard == self._identity.member.shard:
            return await self._groups.shard.submit(kind, body, CALL_S)
        last: KvorumError = UnavailableError(f"shard {shard} has no member")
        for member in self._members(shard):
            try:
                result, _ = await self._groups.calls.submit(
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
        """See `ShardAccess.export`."""
        request = strong_pb2.ExportSlotsRequest(
            context=self._context(), slots=slots, after_revision=after
        )
        last: KvorumError = UnavailableError(f"shard {shard} has no member")
        for member in self._members(shard):
            call = self._stub(member).ExportSlots(
                request, timeout=EXPORT_S, metadata=self._channels.metadata
            )
            has_begun = False
            try:
                async for answer in call:
                    has_begun = True
                    yield answer
            except grpc.aio.AioRpcError as error:
                last = status.from_rpc_error(error, member.name)
                if has_begun:
                    raise last from error
            else:
                return
            finally:
                call.cancel()
        raise last

    async def fetch(self, shard: int, slots: Sequence[int], bytes_per_s: int) -> list[int | None]:
        """See `ShardAccess.fetch`."""
        members = self._members(shard)
        request = strong_pb2.FetchSlotsRequest(
            context=self._context(), slots=slots, bytes_per_s=max(bytes_per_s // len(members), 1)
        )
        return await asyncio.gather(*(self._missing(member, request) for member in members))

    async def _missing(self, member: Member, request: strong_pb2.FetchSlotsRequest) -> int | None:
        try:
            answer = await self._stub(member).FetchSlots(
                request, timeout=FETCH_S, metadata=self._channels.metadata
            )
        except grpc.aio.AioRpcError:
            return None  # it is away, or too slow: the others count
        return answer.missing

    def _members(self, shard: int) -> list[Member]:
        """Return the members of a shard, its leader first if it is known."""
        entry = self._groups.view.leaders.get(shard)
        leader = "" if entry is None else entry.node
        return sorted(members_of(self._map, shard), key=lambda member: member.name != leader)

    def _context(self) -> common_pb2.RequestContext:
        return common_pb2.RequestContext(
            protocol_version=limits.PROTOCOL_VERSION, map_digest=self._identity.map_digest
        )

    def _stub(self, member: Member) -> strong_pb2_grpc.PassageServiceAsyncStub:
        stub = self._stubs.get(member.name)
        if stub is None:
            stub = strong_pb2_grpc.PassageServiceStub(self._channels.open(member))
            self._stubs[member.name] = stub
        return stub


class _GroupPosition(NamedTuple):
    """What a group says of itself behind a turn: its revision, and its log's clock."""

    outcome: Outcome
    revision: int
    clock_ms: int


class _CopyProgress(NamedTuple):
    """How far a target is.

    Attributes:
        token: of the lease under which this node has been at it.
        revision: of the source, up to which the target has everything.
        held: what the source said when writes began to wait there; None while they don't.
    """

    token: int
    revision: int
    held: _GroupPosition | None = None


class StrongMigrator:
    """Carries out what the strong tier needs of a move.

    Args:
        shards: the shards that slots go between.
        groups: this node's; it has a replica of the control group if it moves anything.
    """

    def __init__(self, shards: ShardAccess, groups: Groups) -> None:
        self._shards = shards
        self._groups = groups
        self._brought: dict[int, _CopyProgress] = {}

    async def carry_out(self, order: Order) -> bool:
        """Carry an action out; return whether it is sure to be done, completely.

        It may be cancelled at any point, and given again at any time.

        Raises:
            KvorumError: it is not done, or that is not known.
        """
        steps: Mapping[Action | MoveStep, Callable[[Order], Awaitable[bool]]] = {
            Action.IMPORT: self._import,
            Action.RESUME: self._resume,
            Action.COMPARE: self._approach,
            Action.FREEZE: self._freeze,
            Action.COMPLETE: self._complete,
            Action.LEAVE: self._leave,
            Action.OPEN: self._open,
            Action.REST: self._rest,
            Action.FORGET: self._forget,
            Action.WITHDRAW: self._withdraw,
        }
        step = steps.get(order.todo)
        return step is None or await step(order)

    @property
    def _control(self) -> ControlMachine:
        """The control group's state, which has the step of each order."""
        control = self._groups.control
        if control is None:
            raise UnavailableError("no replica of the control group is here", field="group")
        return control.machine

    # ------------------------------------------------------------ bringing

    async def _import(self, order: Order) -> bool:
        """Bring the target everything."""
        source, target = order.batch[:2]
        self._brought.pop(order.number, None)
        # Clocks are read in this order, and close to one another: what is to end does so some
        # milliseconds early at the target, and never after it was seen to have ended.
        here_ms = await self._discard(target, order)
        there_ms = (await self._turn(source, order, Transition.FREE)).clock_ms
        await self._turn(
            target, order, Transition.ADMIT, origin=source, shift_ms=here_ms - there_ms
        )
        return await self._carry(order, 0)

    async def _catch_up(self, order: Order) -> bool:
        """Bring the target what changed since; return False if it has to begin anew."""
        known = self._known(order)
        return known is not None and await self._carry(order, known.revision)

    def _known(self, order: Order) -> _CopyProgress | None:
        """Return how far the target is; None if another node may have been at it since."""
        known = self._brought.get(order.number)
        return None if known is None or known.token != order.fence.token else known

    async def _approach(self, order: Order) -> bool:
        """Bring the target so close that next to nothing is left to do while writes wait."""
        # Another node may have driven it before, or too much has changed.
        is_near = await self._catch_up(order) or await self._import(order)
        return is_near and await self._fetched(order, MISSING_MAX) and await self._catch_up(order)

    async def _carry(self, order: Order, after: int) -> bool:
        """Bring what changed after a revision, 0 for all; return False if nobody knows any more."""
        source, target, slots = order.batch
        loop, revision = asyncio.get_running_loop(), 0
        async for answer in self._shards.export(source, slots, after):
            if answer.outrun:
                return False
            revision = revision or answer.revision
            if answer.page:
                due_s = loop.time() + len(answer.page) / max(order.bytes_per_s, 1)
                body = Import(order.fence, slots, answer.page).encode()
                _check(await self._shards.submit(target, Kind.IMPORT, body), target)
                if order.bytes_per_s:
                    await asyncio.sleep(due_s - loop.time())
        held = self._brought[order.number].held if order.number in self._brought else None
        self._brought[order.number] = _CopyProgress(order.fence.token, revision, held)
        return True

    async def _fetched(self, order: Order, missing_max: int) -> bool:
        """Have the target's members fetch payloads; return whether enough zones have enough."""
        rate = order.bytes_per_s or max(throttle_of(self._control) // ACTIVE_MAX, 1)
        found = await self._shards.fetch(order.batch.target, order.batch.slots, rate)
        have = sum(missing is not None and missing <= missing_max for missing in found)
        return have >= min(ZONES_MIN, len(found))

    # ------------------------------------------------------------ handing over

    async def _resume(self, order: Order) -> bool:
        """Let writes go on at the source."""
        known = self._known(order)
        if known is not None:
            self._brought[order.number] = known._replace(held=None)
        await self._turn(order.batch.source, order, Transition.FREE)
        return True

    async def _freeze(self, order: Order) -> bool:
        """Let writes wait at the source."""
        held = await self._turn(order.batch.source, order, Transition.HOLD)
        known = self._known(order)
        if known is not None:
            self._brought[order.number] = known._replace(held=held)
        return known is not None

    async def _complete(self, order: Order) -> bool:
        """Bring the target the last changes, if there are any."""
        known = self._known(order)
        if known is None or known.held is None:
            return False
        if known.held.revision == known.revision + 1:  # that writes wait is the only news
            return True
        return await self._carry(order, known.revision)

    async def _leave(self, order: Order) -> bool:
        """Have the target answer reads, then the source no more. Writes wait all the time."""
        (source, target), epoch = order.batch[:2], self._epoch(order)
        known = self._known(order)
        held = None if known is None else known.held
        if held is None:  # another node drove it; the source may even have left already
            held = await self._told(source, order, Transition.HOLD)
        await self._turn(
            target, order, Transition.SHOW, revision=held.revision, clock_ms=held.clock_ms
        )
        await self._turn(source, order, Transition.LEAVE, epoch=epoch)
        self._brought.pop(order.number, None)
        return True

    async def _open(self, order: Order) -> bool:
        """Let writes begin at the target."""
        await self._turn(order.batch.target, order, Transition.OPEN, epoch=self._epoch(order))
        return True

    def _epoch(self, order: Order) -> int:
        """Return an epoch at which the slots are the target's.

        Raises:
            UnavailableError: that is agreed on, and has not been applied here: by an earlier epoch
                the target would let a map take the slots away again.
        """
        control, (_, target, moved) = self._control, order.batch
        if control.slots is None or control.slots.owners[moved[0]] != target:
            raise UnavailableError("the switch has not been applied here yet", field="group")
        return control.epoch

    async def _rest(self, order: Order) -> bool:
        """Wait until the target needs the source's payloads no more."""
        return await self._fetched(order, 0)

    async def _forget(self, order: Order) -> bool:
        """Have the source forget what it gave up."""
        await self._discard(order.batch.source, order)
        return True

    async def _withdraw(self, order: Order) -> bool:
        """Have the target forget what it was brought."""
        await self._discard(order.batch.target, order)
        self._brought.pop(order.number, None)
        return True

    async def _discard(self, shard: int, order: Order) -> int:
        """Have a shard that does not own the slots forget them; return its log's clock then."""
        await self._turn(shard, order, Transition.LEAVE)
        section = 0
        while True:
            body = Discard(order.fence, order.batch.slots, section).encode()
            reader = Reader(_check(await self._shards.submit(shard, Kind.DISCARD, body), shard))
            section = reader.u16()
            if not section:
                return reader.u64()

    async def _turn(
        self, shard: int, order: Order, turn: Transition, **more: int
    ) -> _GroupPosition:
        """Have a shard take a turn.

        Raises:
            UnavailableError: it refuses.
            KvorumError: it is not known whether it has.
        """
        told = await self._told(shard, order, turn, **more)
        _check(Result(told.outcome), shard)
        return told

    async def _told(
        self, shard: int, order: Order, turn: Transition, **more: int
    ) -> _GroupPosition:
        body = TransitionSlots(order.fence, order.batch.slots, turn, **more).encode()
        result = await self._shards.submit(shard, Kind.TURN_SLOTS, body)
        reader = Reader(result.body)
        return _GroupPosition(result.outcome, reader.u64(), reader.u64())


def _check(result: Result, shard: int) -> bytes:
    """Return the body of a result that is OK.

    Raises:
        UnavailableError: the shard refused.
    """
    if result.outcome is not Outcome.OK:
        raise UnavailableError(f"shard {shard} refuses: {result.outcome.name}", field="group")
    return result.body
