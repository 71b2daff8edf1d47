"""Mover: drives the moves of slots, whenever it is this node that has the lease for it.

`placement.driving` decides what is to be done next. Here it is carried out, and steps are committed
to the control group. A mover has no state of its own: whoever gets the lease next begins each batch
at the step that the control group knows.

MoveLease: at most one node drives moves, and whoever did so before is fenced.

Rebalancing: what operators ask of moves: a plan, how far it is, and its end.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from kvorum.consensus.machines import ControlMachine, Kind, Outcome, Result
from kvorum.consensus.machines.control.commands import (
    LeaseGuard,
    acquire_lease,
    release_lease,
    renew_lease,
)
from kvorum.consensus.machines.control.migrations import (
    MoveEntry,
    PlanMoves,
    StepMove,
    cancel_moves,
)
from kvorum.consensus.machines.encoding import Reader
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.node.groups import Groups
from kvorum.node.groups.group import ChangeNotifier, Group
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.migration.context import MigrationContext, set_throttle, throttle_of
from kvorum.placement import Action, Batch, ClusterMap, Move, MoveStep, plan
from kvorum.placement.move_driver import Driver, Order, Progress, progress
from kvorum.placement.moves import batches

NAME: Final = "moves"
TTL_S: Final = 5.0
"""Seconds after which somebody else goes on when a driver has died."""
RENEW_S: Final = 1.0
PATIENCE_MS: Final = 1_500
"""Milliseconds for which who does not lead the control group leaves the lease to who does.

The leader commits faster, and strong writes wait for one commit of each batch.
"""
_CALL_S: Final = 2.0

_LOG: Final = logging.getLogger(__name__)

COMMIT_S: Final = 2.0
"""Seconds that committing a step may take before it is asked for again."""
_BARRIER_S: Final = 5.0
_LOOK_S: Final = 1.0


EVENTUAL: Final = frozenset({Action.SETTLE, Action.CARRY, Action.COMPARE, Action.REST, Action.DROP})
"""Actions that blocks of the eventual tier need."""
STRONG: Final = frozenset(Action) - {Action.SETTLE, Action.CARRY, Action.DROP}
"""Actions that blocks and values of the strong tier need."""
_ATTEMPTS: Final = 3


class MigrationLease:
    """The lease for moves, as one node has it.

    Args:
        control: this node's replica of the control group.
        holder: this node's name.

    Attributes:
        token: fences whoever had the lease before; 0 while this node doesn't have it.
    """

    def __init__(self, control: Group[ControlMachine], holder: str) -> None:
        self.token = 0
        self._control = control
        self._holder = holder

    @property
    def guard(self) -> LeaseGuard:
        """What a command names that may take effect under this lease alone."""
        return LeaseGuard(NAME, self.token)

    def is_wanted(self) -> bool:
        """Whether there is something to drive, nobody seems to, and it is this node's turn."""
        machine = self._control.machine
        begun = [entry.changed_ms for entry in machine.moves.active()]
        if not begun:
            return False
        held = machine.leases.table.get(NAME.encode())
        free_ms = max(begun) if held is None else held.expires_ms
        patience_ms = 0 if self._control.is_leader else PATIENCE_MS
        return self._control.now_ms >= free_ms + patience_ms

    async def acquire(self) -> bool:
        """Ask for the lease; return whether this node has it.

        Raises:
            KvorumError: it is not known, or nobody could be asked.
        """
        body = acquire_lease(NAME, self._holder, round(TTL_S * 1000))
        result = await self._control.submit(Kind.ACQUIRE_LEASE, body, _CALL_S)
        if result.outcome is not Outcome.OK:
            return False
        self.token = _token(result)
        return True

    async def keep(self) -> None:
        """Renew the lease until that fails for too long.

        Raises:
            UnavailableError: this node must count as having lost it.
        """
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + TTL_S
        while loop.time() < ends_s:
            await asyncio.sleep(RENEW_S)
            asked_s = loop.time()
            body = renew_lease(NAME, self.token, round(TTL_S * 1000))
            try:
                result = await self._control.submit(Kind.RENEW_LEASE, body, _CALL_S)
            except KvorumError:
                continue  # until it has run out, the next attempt may come through
            if result.outcome is not Outcome.OK:
                break
            ends_s = asked_s + TTL_S
        raise UnavailableError("another node drives moves by now", field="lease")

    async def release(self) -> None:
        """Let somebody else have it at once.

        Raises:
            KvorumError: it may last until its end.
        """
        token, self.token = self.token, 0
        if token:
            await self._control.submit(Kind.RELEASE_LEASE, release_lease(NAME, token), _CALL_S)


def _token(result: Result) -> int:
    return Reader(result.body).u64()


class TierMigrator(Protocol):
    """Carries out the actions of one tier."""

    async def carry_out(self, order: Order) -> bool:
        """Carry an action out; return whether it is sure to be done, completely.

        It is cancelled when the order does not stand any more, and may be given again at any time.

        Raises:
            KvorumError: it is not done, or that is not known.
        """
        ...


class MigrationCoordinator:
    """Drives moves.

    Args:
        groups: this node's; if it is no member of the control group, it drives nothing.
        lifecycle: who this node is, and whether it drains.
        eventual: carries out the actions `EVENTUAL`.
        strong: carries out the actions `STRONG`, behind those of the eventual tier.
    """

    def __init__(
        self, groups: Groups, lifecycle: Lifecycle, eventual: TierMigrator, strong: TierMigrator
    ) -> None:
        self._groups = groups
        self._lifecycle = lifecycle
        self._carriers = ((eventual, EVENTUAL), (strong, STRONG))
        self._failed: dict[int, str] = {}
        self._frozen_ms: dict[int, int] = {}

    async def run(self) -> None:
        """Drive whatever there is to drive until cancelled; at once over if that is never us."""
        control = self._groups.control
        if control is None:
            return
        lease = MigrationLease(control, self._lifecycle.identity.member.name)
        async for _ in ChangeNotifier(control).rounds():
            if self._lifecycle.draining or not lease.is_wanted():
                continue
            try:
                if await lease.acquire():
                    _LOG.info("drives moves: token=%d", lease.token)
                    await self._lead(control, lease)
            except KvorumError as error:
                _LOG.info("does not drive moves: %s", error)

    async def _lead(self, control: Group[ControlMachine], lease: MigrationLease) -> None:
        """Drive until all is over or the lease is lost."""
        keeping = asyncio.ensure_future(lease.keep())
        driving = asyncio.ensure_future(self._drive(control, lease))
        try:
            await asyncio.wait((keeping, driving), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (keeping, driving):
                task.cancel()
            await asyncio.gather(keeping, driving, return_exceptions=True)
        if driving.cancelled():
            keeping.result()  # raises why
        driving.result()
        await lease.release()

    async def _drive(self, control: Group[ControlMachine], lease: MigrationLease) -> None:
        await control.barrier(_BARRIER_S)
        driver, wake = Driver(lease.token, throttle_of(control.machine)), asyncio.Event()
        under_way: dict[asyncio.Task[bool], Order] = {}
        forget = control.subscribe(lambda _: wake.set())
        try:
            while any(control.machine.moves.active()) and not self._lifecycle.draining:
                wake.clear()
                driver.see(control.machine.moves.table.records())
                driver.bytes_per_s = throttle_of(control.machine)
                _collect(driver, under_way)
                for order in driver.orders(_now_ms()):
                    task = asyncio.ensure_future(self._do(control, lease, order))
                    task.add_done_callback(lambda _: wake.set())
                    under_way[task] = order
                await _rest(wake, driver.wake_ms())
        finally:
            forget()
            self._frozen_ms.clear()
            for task in under_way:
                task.cancel()
            await asyncio.gather(*under_way, return_exceptions=True)

    async def _do(
        self, control: Group[ControlMachine], lease: MigrationLease, order: Order
    ) -> bool:
        """Do what is ordered; return whether it is sure to be done."""
        ends_s = None if order.deadline_ms is None else order.deadline_ms / 1000
        if order.todo is Action.FREEZE:
            self._frozen_ms[order.number] = _now_ms()
        try:
            async with asyncio.timeout_at(ends_s):
                if isinstance(order.todo, MoveStep):
                    is_done = await self._commit(control, lease, order, order.todo)
                else:
                    is_done = await self._act(order, order.todo)
        except (KvorumError, TimeoutError) as error:
            self._note(order, f"{type(error).__name__}: {error}")
            return False
        except Exception:  # noqa: BLE001  # a defect must end neither this node nor its successor
            _LOG.exception("a move failed: batch=%d todo=%s", order.number, order.todo.name)
            return False
        if is_done:
            self._failed.pop(order.number, None)
            _LOG.debug("done: batch=%d todo=%s", order.number, order.todo.name)
            if order.todo in (Action.OPEN, Action.RESUME) and order.number in self._frozen_ms:
                waited_ms = _now_ms() - self._frozen_ms.pop(order.number)
                _LOG.info("writes waited: batch=%d ms=%d", order.number, waited_ms)
        return is_done

    async def _act(self, order: Order, action: Action) -> bool:
        for carrier, actions in self._carriers:
            if action in actions and not await carrier.carry_out(order):
                self._note(order, "it takes longer")
                return False
        return True

    async def _commit(
        self, control: Group[ControlMachine], lease: MigrationLease, order: Order, after: MoveStep
    ) -> bool:
        body = StepMove(order.number, order.step, after, lease.guard).encode()
        result = await control.submit(Kind.STEP_MOVE, body, COMMIT_S)
        if result.outcome in (Outcome.OK, Outcome.ALREADY_STORED):
            _LOG.info("slots move: batch=%d step=%s", order.number, after.name)
            return True
        self._note(order, result.outcome.name)  # it was cancelled, or another node drives
        return False

    def _note(self, order: Order, why: str) -> None:
        """Log what changed, not every attempt."""
        text = f"{order.todo.name}: {why}"
        if self._failed.get(order.number) != text:
            self._failed[order.number] = text
            _LOG.info("a move waits: batch=%d todo=%s", order.number, text)


def _collect(driver: Driver, under_way: dict[asyncio.Task[bool], Order]) -> None:
    """Report what has ended, and break off what is not wanted any more."""
    for task, order in list(under_way.items()):
        if task.done():
            del under_way[task]
            is_done = not task.cancelled() and task.result()
            driver.report(order, _now_ms(), is_done=is_done)
        elif not driver.is_wanted(order):
            task.cancel()


async def _rest(wake: asyncio.Event, until_ms: int | None) -> None:
    """Wait until something happens, or it is time."""
    until_s = asyncio.get_running_loop().time() + _LOOK_S
    try:
        async with asyncio.timeout_at(
            until_s if until_ms is None else min(until_s, until_ms / 1000)
        ):
            await wake.wait()
    except TimeoutError:
        pass


def _now_ms() -> int:
    return round(asyncio.get_running_loop().time() * 1000)


@dataclass(frozen=True, slots=True)
class RebalanceTarget:
    """Who shall own slots.

    Attributes:
        add: shards that shall, besides those that do.
        remove: shards that shall not any more.
        weights: share of a shard; 1 where absent.
        bytes_per_s: what copies may take; 0 for what they may already.
    """

    add: Collection[int] = ()
    remove: Collection[int] = ()
    weights: Mapping[int, int] | None = None
    bytes_per_s: int = 0


class RebalanceStatus(NamedTuple):
    """How far the latest plan is.

    Attributes:
        entries: its batches.
        progress: all of them together.
        bytes_per_s: what copies may take.
        driver: the node that drives it; empty if none does.
        now_ms: the log's clock.
    """

    entries: Sequence[MoveEntry]
    progress: Progress
    bytes_per_s: int
    driver: str
    now_ms: int


class Rebalancer:
    """Has the control group decide about moves.

    Args:
        ground: what it stands on.
    """

    def __init__(self, ground: MigrationContext) -> None:
        self._groups = ground.groups

    async def rebalance(
        self, wish: RebalanceTarget, deadline_s: float, *, dry_run: bool = False
    ) -> Sequence[Batch]:
        """Plan the fewest moves that balance the slots, and have them begin; return the plan.

        Raises:
            InvalidArgumentError: it cannot be, or slots move already.
            KvorumError: nothing was agreed on, or that is not known.
        """
        control = self._control()
        for _ in range(_ATTEMPTS):  # the map may change between reading it and planning
            await control.barrier(deadline_s)
            cluster_map = control.machine.cluster_map()
            if cluster_map is None:
                break
            planned = batches(planned_moves(cluster_map, wish))
            if not planned:
                return planned
            if any(control.machine.moves.active()):
                raise InvalidArgumentError(
                    "slots move already", field="moves", limit="one plan at a time"
                )
            if dry_run:
                return planned
            if wish.bytes_per_s:
                await self.throttle(wish.bytes_per_s, deadline_s)
            body = PlanMoves(cluster_map.epoch, planned).encode()
            result = await control.submit(Kind.PLAN_MOVES, body, deadline_s)
            if result.outcome is Outcome.OK:
                return planned
        raise UnavailableError("the map keeps changing", field="moves", retry_after_s=1.0)

    async def state(self, deadline_s: float) -> RebalanceStatus:
        """Return how far the latest plan is.

        Raises:
            KvorumError: nobody could say.
        """
        control = self._control()
        await control.barrier(deadline_s)
        machine, now_ms = control.machine, control.machine.clock_ms
        entries = machine.moves.table.records()
        owners = () if machine.slots is None else machine.slots.owners
        held = machine.leases.table.get(NAME.encode())
        return RebalanceStatus(
            entries,
            progress(entries, owners, now_ms),
            throttle_of(machine),
            held.holder if held is not None and held.expires_ms > now_ms else "",
            now_ms,
        )

    async def throttle(self, bytes_per_s: int, deadline_s: float) -> None:
        """Let all copies together take so many bytes a second from now on.

        Raises:
            KvorumError: nothing was agreed on, or that is not known.
        """
        body = set_throttle(bytes_per_s)
        result = await self._control().submit(Kind.SET_POLICY, body, deadline_s)
        if result.outcome is not Outcome.OK:
            raise UnavailableError(f"the throttle was refused: {result.outcome.name}")

    async def cancel(self, numbers: Sequence[int], deadline_s: float) -> int:
        """Send batches back, all that can be if there are no numbers; return how many go.

        Raises:
            KvorumError: nothing was agreed on, or that is not known.
        """
        result = await self._control().submit(Kind.CANCEL_MOVES, cancel_moves(numbers), deadline_s)
        return int.from_bytes(result.body, "little")

    def _control(self) -> Group[ControlMachine]:
        control = self._groups.control
        if control is None:
            raise UnavailableError(
                "no replica of the control group is here", field="group", limit="a node of shard 0"
            )
        return control


def planned_moves(cluster_map: ClusterMap, wish: RebalanceTarget) -> Sequence[Move]:
    """Return what has to move.

    Raises:
        InvalidArgumentError: a shard has no member, or too few, or the plan is none.
    """
    owners = cluster_map.slots.counts().keys()
    for shard in (*wish.add, *wish.remove):
        if shard not in cluster_map.shards:
            raise InvalidArgumentError(
                f"there is no shard {shard}",
                field="shards",
                limit="one of " + ", ".join(map(str, cluster_map.shards[:32])),
            )
    moves = plan(cluster_map.slots, (owners | set(wish.add)) - set(wish.remove), wish.weights)
    for source, target in {(move.source, move.target) for move in moves}:
        zones = [{one.zone for one in cluster_map.shard_members(at)} for at in (source, target)]
        if not zones[0] <= zones[1]:
            raise InvalidArgumentError(
                f"shard {target} has nobody in {', '.join(sorted(zones[0] - zones[1]))}",
                field="shards",
                limit="a member in each zone of the shard whose slots it gets",
            )
    return moves
