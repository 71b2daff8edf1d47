"""Administration of shards and of the migration of slots between them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from kvorum.client.admin.failover import FailoverCaller
from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.core.pacing.rate_limiter import UNLIMITED_BYTES_PER_S
from kvorum.core.validation import check_range
from kvorum.placement.slots import check_shard
from kvorum.v1 import membership_pb2, shard_pb2


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """A shard, the number of slots that it owns, and its members by zone."""

    shard: int
    slots: int
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PlannedMove:
    """A number of slots that move from shard `source` to shard `target`."""

    source: int
    target: int
    slots: int


@dataclass(frozen=True, slots=True)
class MoveBatch:
    """Slots that migrate together.

    Attributes:
        number: id of the batch.
        source: shard that they leave.
        target: shard that they move to.
        slots: number of slots.
        step: "planned", "prepare", "copy", "verify", "switch", "clean", "done" or "cancel".
        since_s: seconds since this step began.
    """

    number: int
    source: int
    target: int
    slots: int
    step: str
    since_s: float


@dataclass(frozen=True, slots=True)
class Moves:
    """Progress of the latest migration plan.

    Attributes:
        slots: slots in the plan; 0 if there is no plan.
        moved: slots that have their new owner.
        cancelled: slots that stay with their old owner.
        eta_s: estimated seconds until the last slot has moved; None if unknown.
        bytes_per_s: bandwidth limit for all copies together.
        driver: node that coordinates the migration; empty if none does.
        batches: the batches of the plan.
    """

    slots: int
    moved: int
    cancelled: int
    eta_s: float | None
    bytes_per_s: int
    driver: str
    batches: tuple[MoveBatch, ...]

    @property
    def is_over(self) -> bool:
        """Whether all batches are done, including cleanup."""
        return all(batch.step == "done" for batch in self.batches)


class Shards:
    """Shard administration. Every method except `infos` needs the operator token.

    Methods raise `PermissionDeniedError` for any other token, and `KvorumError` if no node
    responds.
    """

    def __init__(self, failover: FailoverCaller, discovery: MapDiscovery) -> None:
        self._call = failover
        self._discovery = discovery

    async def infos(self) -> list[ShardInfo]:
        """Return all shards, including those without slots."""
        cluster_map, _ = await self._discovery.current(None)
        counts = cluster_map.slots.counts()
        return [
            ShardInfo(
                shard,
                counts.get(shard, 0),
                tuple(member.name for member in cluster_map.shard_members(shard)),
            )
            for shard in cluster_map.shards
        ]

    async def rebalance(
        self,
        *,
        add: Iterable[int] = (),
        remove: Iterable[int] = (),
        weights: Mapping[int, int] | None = None,
        bytes_per_s: int = 0,
        dry_run: bool = False,
        fence: int | None = None,
    ) -> list[PlannedMove]:
        """Start migrating slots until they are balanced, and return the plan without waiting.

        Args:
            add: shards that should start owning slots.
            remove: shards that should give up all their slots.
            weights: relative share by shard; the default is 1.
            bytes_per_s: bandwidth limit for all copies together; 0 keeps the current limit.
            dry_run: only return the plan.
            fence: an autoscaler's fencing token; see `Policies.lease`.

        Raises:
            InvalidArgumentError: the plan is impossible, the pins would not fit on their new
                members, or a migration is already running.
            OutcomeUnknownError: the migration may have started.
            KvorumError: it did not start.
        """
        check_range(bytes_per_s or 0, 0, UNLIMITED_BYTES_PER_S, "bytes_per_s")
        request = shard_pb2.RebalanceRequest(
            add=add,
            remove=remove,
            weights=weights,
            bytes_per_s=bytes_per_s,
            dry_run=dry_run,
            fence=fence or 0,
        )
        response = await self._call.call(
            lambda link: link.shards.Rebalance, request, writes=not dry_run
        )
        return [PlannedMove(one.source, one.target, one.slots) for one in response.moves]

    async def moves(self) -> Moves:
        """Return the progress of the latest plan."""
        response = await self._call.call(
            lambda link: link.shards.GetMoves, shard_pb2.GetMovesRequest()
        )
        return Moves(
            response.slots,
            response.moved,
            response.cancelled,
            response.eta_s if response.HasField("eta_s") else None,
            response.bytes_per_s,
            response.driver,
            tuple(
                MoveBatch(one.number, one.source, one.target, one.slots, one.step, one.since_s)
                for one in response.batches
            ),
        )

    async def retire(self, shard: int, *, fence: int | None = None) -> tuple[str, ...]:
        """Remove the members of a shard that owns no slots, and return their names.

        They exit. Safe to retry: a shard that is already gone has no members.

        Raises:
            InvalidArgumentError: it owns slots, or it is shard 0.
        """
        check_shard(shard, "shard")
        response = await self._call.call(
            lambda link: link.membership.RetireShard,
            membership_pb2.RetireShardRequest(shard=shard, fence=fence or 0),
        )
        return tuple(response.members)

    async def throttle(self, bytes_per_s: int) -> None:
        """Set the bandwidth limit for all copies together. Safe to retry."""
        check_range(bytes_per_s, 1, UNLIMITED_BYTES_PER_S, "bytes_per_s")
        request = shard_pb2.ThrottleMovesRequest(bytes_per_s=bytes_per_s)
        await self._call.call(lambda link: link.shards.ThrottleMoves, request)

    async def cancel(self, batches: Sequence[int] = (), *, fence: int | None = None) -> int:
        """Cancel batches that have not switched owner, by default all; return how many.

        Safe to retry.
        """
        request = shard_pb2.CancelMovesRequest(batches=batches, fence=fence or 0)
        response = await self._call.call(lambda link: link.shards.CancelMoves, request)
        return response.batches
