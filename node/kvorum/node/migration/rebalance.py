"""Rebalancing: what operators ask of moves: a plan, how far it is, and its end."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.consensus.machines import ControlMachine, Kind, Outcome
from kvorum.consensus.machines.control.migrations import MoveEntry, PlanMoves, cancel_moves
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.groups.group import Group
from kvorum.node.migration import coordinator
from kvorum.node.migration.context import MigrationContext, set_throttle, throttle_of
from kvorum.placement import Batch, ClusterMap, Move, plan
from kvorum.placement.driving import Progress, progress
from kvorum.placement.moves import batches

_ATTEMPTS: Final = 3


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
        held = machine.leases.table.get(coordinator.NAME.encode())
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
