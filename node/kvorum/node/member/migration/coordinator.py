"""Plans slot migrations and coordinates them under a lease.

`Rebalancer` serves operator requests by proposing plans to the control group. The node that holds
the `MigrationLease` runs them: a pure driver in `kvorum.placement` picks each next action, and
`MigrationCoordinator` executes it and commits each step. The coordinator has no durable state, so
the next lease holder resumes every batch from its last committed step.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.commands import (
    LeaseGuard,
    acquire_lease,
    release_lease,
    renew_lease,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.migrations import (
    PlanMoves,
    StepMove,
    cancel_moves,
)
from kvorum.consensus.machines.encoding import Reader
from kvorum.core import error_fields
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.node.control.cluster.fencing import check_fence
from kvorum.node.control.cluster.group import Group, require_control
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.control.rpc.proto_conversion import batch_message
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.migration.context import MigrationContext, rate_limit_of, set_throttle
from kvorum.node.member.migration.pins import PinRoomCheck
from kvorum.placement.move_driver import MoveDriver, Order, progress
from kvorum.placement.moves import Action, Batch, MoveStep, batches, cancelled
from kvorum.placement.plan import Move, plan
from kvorum.placement.topology import ClusterMap
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import shard_pb2

LEASE_NAME: Final = "moves"
TTL_S: Final = 5.0
"""Time after which another node takes over from a failed coordinator."""
RENEW_S: Final = 1.0
FOLLOWER_DELAY_MS: Final = 1_500
"""How long control group followers leave a free lease to the leader.

The leader commits faster, and strong writes are blocked during one commit per batch.
"""
_CALL_S: Final = 2.0

_LOG: Final = logging.getLogger(__name__)

COMMIT_S: Final = 2.0
"""Timeout for committing a step before it is retried."""
_BARRIER_S: Final = 5.0
_POLL_S: Final = 1.0


EVENTUAL: Final = frozenset(
    {Action.AWAIT_MEMBERS, Action.COPY_BLOCKS, Action.COMPARE, Action.AWAIT_REQUESTS, Action.DROP}
)
"""Actions that apply to the eventual tier."""
STRONG: Final = frozenset(Action) - {Action.AWAIT_MEMBERS, Action.COPY_BLOCKS, Action.DROP}
"""Actions that apply to the strong tier."""
_ATTEMPTS: Final = 3


class MigrationLease:
    """This node's handle on the migration lease.

    Attributes:
        token: the fencing token; 0 while this node does not hold the lease.
    """

    def __init__(self, control: Group[ControlMachine], holder: str) -> None:
        self.token = 0
        self._control = control
        self._holder = holder

    @property
    def guard(self) -> LeaseGuard:
        """The guard for commands that are valid only under this lease."""
        return LeaseGuard(LEASE_NAME, self.token)

    def should_acquire(self) -> bool:
        """Whether migrations are active and the lease has been free long enough to try for it."""
        machine = self._control.machine
        begun = [entry.changed_ms for entry in machine.moves.active()]
        if not begun:
            return False
        held = machine.leases.table.get(LEASE_NAME.encode())
        free_ms = max(begun) if held is None else held.expires_ms
        delay_ms = 0 if self._control.is_leader else FOLLOWER_DELAY_MS
        return self._control.now_ms >= free_ms + delay_ms

    async def acquire(self) -> bool:
        """Try to acquire the lease and return whether this node holds it.

        Raises:
            KvorumError: the proposal failed or its outcome is unknown.
        """
        body = acquire_lease(LEASE_NAME, self._holder, round(TTL_S * 1000))
        result = await self._control.submit(Kind.ACQUIRE_LEASE, body, _CALL_S)
        if result.outcome is not Outcome.OK:
            return False
        self.token = Reader(result.body).u64()
        return True

    async def keep_alive(self) -> None:
        """Renew the lease until it is lost, then raise `UnavailableError`."""
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + TTL_S
        while loop.time() < ends_s:
            await asyncio.sleep(RENEW_S)
            sent_s = loop.time()
            body = renew_lease(LEASE_NAME, self.token, round(TTL_S * 1000))
            try:
                result = await self._control.submit(Kind.RENEW_LEASE, body, _CALL_S)
            except KvorumError:
                continue  # retry until the lease expires
            if result.outcome is not Outcome.OK:
                break
            ends_s = sent_s + TTL_S
        raise UnavailableError("lost the migration lease", field="lease")

    async def release(self) -> None:
        """Release the lease early.

        Raises:
            KvorumError: the lease may remain held until it expires.
        """
        token, self.token = self.token, 0
        if token:
            await self._control.submit(
                Kind.RELEASE_LEASE, release_lease(LEASE_NAME, token), _CALL_S
            )


class TierMigrator(Protocol):
    """Executes migration actions for one tier."""

    async def carry_out(self, order: Order) -> bool:
        """Execute an action and return whether it definitely completed.

        It is cancelled when the order is withdrawn, and must be idempotent.

        Raises:
            KvorumError: it failed or its outcome is unknown.
        """


class MigrationCoordinator:
    """Executes active migrations whenever this node can acquire the lease.

    An action that applies to both tiers runs on the eventual tier first.
    """

    def __init__(
        self, groups: Groups, lifecycle: Lifecycle, eventual: TierMigrator, strong: TierMigrator
    ) -> None:
        self._groups = groups
        self._lifecycle = lifecycle
        self._migrators = ((eventual, EVENTUAL), (strong, STRONG))
        self._failed: dict[int, str] = {}
        self._frozen_ms: dict[int, int] = {}

    async def run(self) -> None:
        """Run until cancelled, or return immediately on a node outside the control group."""
        control = self._groups.control
        if control is None:
            return
        lease = MigrationLease(control, self._lifecycle.identity.member.name)
        wake = asyncio.Event()
        unsubscribe = control.subscribe(lambda _: wake.set())
        try:
            while True:
                wake.clear()
                if not self._lifecycle.draining and lease.should_acquire():
                    await self._take_over(control, lease)
                if any(control.machine.moves.active()):  # a lease expires without an event
                    await wait_for_event(wake, _POLL_S)
                else:
                    await wake.wait()
        finally:
            unsubscribe()

    async def _take_over(self, control: Group[ControlMachine], lease: MigrationLease) -> None:
        try:
            if await lease.acquire():
                _LOG.info("migration lease acquired: token=%d", lease.token)
                await self._coordinate(control, lease)
        except KvorumError as error:
            _LOG.info("not coordinating migrations: %s", error)

    async def _coordinate(self, control: Group[ControlMachine], lease: MigrationLease) -> None:
        """Coordinate until all migrations finish or the lease is lost."""
        renewal = asyncio.ensure_future(lease.keep_alive())
        driving = asyncio.ensure_future(self._drive(control, lease))
        try:
            await asyncio.wait((renewal, driving), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (renewal, driving):
                task.cancel()
            await asyncio.gather(renewal, driving, return_exceptions=True)
        if driving.cancelled():
            renewal.result()  # raises the failure
        driving.result()
        await lease.release()

    async def _drive(self, control: Group[ControlMachine], lease: MigrationLease) -> None:
        await control.barrier(_BARRIER_S)
        driver, wake = MoveDriver(lease.token, rate_limit_of(control.machine)), asyncio.Event()
        running: dict[asyncio.Task[bool], Order] = {}
        unsubscribe = control.subscribe(lambda _: wake.set())
        try:
            while any(control.machine.moves.active()) and not self._lifecycle.draining:
                wake.clear()
                driver.sync(control.machine.moves.table.records())
                driver.bytes_per_s = rate_limit_of(control.machine)
                _collect(driver, running)
                for order in driver.orders(_now_ms()):
                    task = asyncio.ensure_future(self._execute(control, lease, order))
                    task.add_done_callback(lambda _: wake.set())
                    running[task] = order
                await _wait(wake, driver.wake_ms())
        finally:
            unsubscribe()
            self._frozen_ms.clear()
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)

    async def _execute(
        self, control: Group[ControlMachine], lease: MigrationLease, order: Order
    ) -> bool:
        """Execute an order and return whether it definitely completed."""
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
            self._log_delay(order, f"{type(error).__name__}: {error}")
            if isinstance(error, KvorumError) and error.field == error_fields.PINNED_MAX:
                await _cancel_plan(control, error)
            return False
        except Exception:  # noqa: BLE001  # a bug here must not crash each lease holder in turn
            _LOG.exception(
                "migration action crashed: batch=%d todo=%s", order.number, order.todo.name
            )
            return False
        if is_done:
            self._failed.pop(order.number, None)
            _LOG.debug("migration action done: batch=%d todo=%s", order.number, order.todo.name)
            if order.todo in (Action.OPEN, Action.RESUME) and order.number in self._frozen_ms:
                waited_ms = _now_ms() - self._frozen_ms.pop(order.number)
                _LOG.info("strong writes resumed: batch=%d ms=%d", order.number, waited_ms)
        return is_done

    async def _act(self, order: Order, action: Action) -> bool:
        for migrator, actions in self._migrators:
            if action in actions and not await migrator.carry_out(order):
                self._log_delay(order, "not finished yet")
                return False
        return True

    async def _commit(
        self, control: Group[ControlMachine], lease: MigrationLease, order: Order, after: MoveStep
    ) -> bool:
        body = StepMove(order.number, order.step, after, lease.guard).encode()
        result = await control.submit(Kind.STEP_MOVE, body, COMMIT_S)
        if result.outcome in (Outcome.OK, Outcome.ALREADY_STORED):
            _LOG.info("migration step committed: batch=%d step=%s", order.number, after.name)
            return True
        self._log_delay(order, result.outcome.name)  # cancelled, or the lease was lost
        return False

    def _log_delay(self, order: Order, reason: str) -> None:
        """Log only when the reason changes, not on every attempt."""
        text = f"{order.todo.name}: {reason}"
        if self._failed.get(order.number) != text:
            self._failed[order.number] = text
            _LOG.info("migration delayed: batch=%d todo=%s", order.number, text)


async def _cancel_plan(control: Group[ControlMachine], reason: KvorumError) -> None:
    """Cancel the batches that still can be. If that fails, the action's retry leads back here."""
    # By number, so that a coordinator that has lost its lease cannot cancel a later plan.
    numbers = [one.number for one in control.machine.moves.active() if cancelled(one.step)]
    if numbers:
        _LOG.warning("cancelling the migration: batches=%d: %s", len(numbers), reason)
        with contextlib.suppress(KvorumError):
            await control.submit(Kind.CANCEL_MOVES, cancel_moves(numbers), COMMIT_S)


def _collect(driver: MoveDriver, running: dict[asyncio.Task[bool], Order]) -> None:
    """Report finished tasks to the driver and cancel those whose order was withdrawn."""
    for task, order in list(running.items()):
        if task.done():
            del running[task]
            is_done = not task.cancelled() and task.result()
            driver.report(order, _now_ms(), is_done=is_done)
        elif not driver.is_wanted(order):
            task.cancel()


async def _wait(wake: asyncio.Event, until_ms: int | None) -> None:
    """Wait for `wake`, until `until_ms` at the latest."""
    left_s = _POLL_S if until_ms is None else until_ms / 1000 - asyncio.get_running_loop().time()
    await wait_for_event(wake, min(left_s, _POLL_S))


def _now_ms() -> int:
    return round(asyncio.get_running_loop().time() * 1000)


@dataclass(frozen=True, slots=True)
class RebalanceTarget:
    """The desired slot distribution.

    Attributes:
        add: shards that should own slots, in addition to the current owners.
        remove: shards that should own none.
        weights: relative share per shard; 1 if absent.
        bytes_per_s: new rate limit; 0 keeps the current one.
        fence: the autoscaler's fencing token; 0 for an operator.
    """

    add: Collection[int] = ()
    remove: Collection[int] = ()
    weights: Mapping[int, int] | None = None
    bytes_per_s: int = 0
    fence: int = 0


class Rebalancer:
    """Starts, inspects, throttles and cancels migrations through the control group.

    Every method raises `KvorumError` if the control group fails or the outcome is unknown.
    """

    def __init__(self, context: MigrationContext) -> None:
        self._groups = context.groups
        self._pins = PinRoomCheck(context)

    async def rebalance(
        self, goal: RebalanceTarget, deadline_s: float, *, dry_run: bool = False
    ) -> Sequence[Batch]:
        """Plan and start the fewest moves that balance the slots; return the plan.

        Every change of a slot's owner begins here. See `PinRoomCheck` for the refusals.
        """
        control = self._control()
        for _ in range(_ATTEMPTS):  # the map may change before the plan commits
            await control.barrier(deadline_s)
            guard = check_fence(control.machine, goal.fence)
            cluster_map = control.machine.cluster_map()
            if cluster_map is None:
                break
            moves = planned_moves(cluster_map, goal)
            planned = batches(moves)
            if not planned:
                return planned
            if any(control.machine.moves.active()):
                raise InvalidArgumentError(
                    "a migration is already in progress",
                    field="moves",
                    hint="wait for it or cancel it",
                )
            await self._pins.check(cluster_map, moves, deadline_s)
            if dry_run:
                return planned
            if goal.bytes_per_s:
                await self.throttle(goal.bytes_per_s, deadline_s)
            body = PlanMoves(cluster_map.epoch, planned, guard).encode()
            result = await control.submit(Kind.PLAN_MOVES, body, deadline_s)
            if result.outcome is Outcome.OK:
                return planned
        raise UnavailableError(
            f"the cluster map was missing or changed during {_ATTEMPTS} planning attempts",
            field="moves",
            retry_after_s=1.0,
        )

    async def state(self, deadline_s: float) -> shard_pb2.GetMovesResponse:
        """Return the progress of the latest plan."""
        control = self._control()
        await control.barrier(deadline_s)
        machine, now_ms = control.machine, control.machine.clock_ms
        entries = machine.moves.table.records()
        owners = () if machine.slots is None else machine.slots.owners
        done = progress(entries, owners, now_ms)
        held = machine.leases.table.get(LEASE_NAME.encode())
        return shard_pb2.GetMovesResponse(
            slots=done.slots,
            moved=done.moved,
            cancelled=done.cancelled,
            eta_s=done.eta_s,
            bytes_per_s=rate_limit_of(machine),
            driver=held.holder if held is not None and held.expires_ms > now_ms else "",
            batches=[batch_message(entry, now_ms) for entry in entries],
        )

    async def throttle(self, bytes_per_s: int, deadline_s: float) -> None:
        """Set the rate limit that all migrations share."""
        body = set_throttle(bytes_per_s)
        result = await self._control().submit(Kind.SET_POLICY, body, deadline_s)
        if result.outcome is not Outcome.OK:
            raise UnavailableError(
                f"setting the migration rate limit failed: {result.outcome.name}"
            )

    async def cancel(self, numbers: Sequence[int], deadline_s: float, *, fence: int = 0) -> int:
        """Roll back the given batches, or all that can be if none is given; return the count."""
        control = self._control()
        if fence:
            await control.barrier(deadline_s)
            check_fence(control.machine, fence)
        result = await control.submit(Kind.CANCEL_MOVES, cancel_moves(numbers), deadline_s)
        return int.from_bytes(result.body, "little")

    def _control(self) -> Group[ControlMachine]:
        return require_control(self._groups.control)


def planned_moves(cluster_map: ClusterMap, goal: RebalanceTarget) -> Sequence[Move]:
    """Return the slot moves that reach `target`."""
    owners = cluster_map.slots.counts().keys()
    for shard in (*goal.add, *goal.remove):
        if shard not in cluster_map.shards:
            raise InvalidArgumentError(
                f"unknown shard {shard}",
                field="shards",
                limit="one of " + ", ".join(map(str, cluster_map.shards[:32])),
            )
    moves = plan(cluster_map.slots, (owners | set(goal.add)) - set(goal.remove), goal.weights)
    for source, target in {(move.source, move.target) for move in moves}:
        zones = [{one.zone for one in cluster_map.shard_members(at)} for at in (source, target)]
        if not zones[0] <= zones[1]:
            raise InvalidArgumentError(
                f"shard {target} has no member in {', '.join(sorted(zones[0] - zones[1]))}",
                field="shards",
                hint="a target shard needs a member in every zone of the source shard",
            )
    return moves
