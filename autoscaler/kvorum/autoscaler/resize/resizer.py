"""Observes a cluster and executes the steps of `steps` on it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, replace

from kvorum.autoscaler.actuators import Instance, NodeProvider
from kvorum.autoscaler.resize.steps import Batch, Goal, Observed, Step, next_step, wanted_shards
from kvorum.client import AsyncAdmin
from kvorum.core.errors import KvorumError
from kvorum.placement.topology import ClusterMap, Member

_PENDING = frozenset({"planned", "prepare", "copy", "verify"})


@dataclass(frozen=True, slots=True)
class Survey:
    """One observation of the cluster. With `actuator_error`, the instances are unknown."""

    observed: Observed
    cluster_map: ClusterMap
    instances: tuple[Instance, ...]
    actuator_error: KvorumError | None


class Resizer:
    """Moves a cluster towards a `Goal`. Methods raise `KvorumError` and may then be called again.

    Args:
        admin: a client with the admin token.
        actuator: starts and stops the nodes.
        fence: the token of the autoscaler's lease; None for a caller with another lock.
        wait_max_s: how long new nodes may take to start, and drained ones to report no blocks.
        consecutive: see `Observed`.
    """

    def __init__(
        self,
        admin: AsyncAdmin,
        actuator: NodeProvider,
        fence: int | None,
        wait_max_s: float,
        *,
        consecutive: bool = False,
    ) -> None:
        self._admin = admin
        self._actuator = actuator
        self._fence = fence
        self._wait_max_s = wait_max_s
        self._consecutive = consecutive
        self._last = Step("idle")
        self._since_s = 0.0

    async def current_goal(self, stored: Goal) -> Goal:
        """Return the goal to continue with, given the one that `save` stored."""
        return stored

    async def survey(self, goal: Goal, degraded: str) -> Survey:
        """Observe the cluster. Nodes are only contacted if the next step depends on them."""
        instances: tuple[Instance, ...] = ()
        actuator_error = None
        try:
            instances = tuple(await self._actuator.instances())
        except KvorumError as error:  # an outage of the cloud's API must not prevent an offload
            actuator_error = error
        # Before the map, so that a finished plan is never paired with older slots.
        moves = await self._admin.shards.moves()
        cluster_map = await self._admin.cluster_map()
        observed = Observed(
            slots=cluster_map.slots.counts(),
            joined=frozenset(cluster_map.shards),
            provided=frozenset(one.shard for one in instances),
            batches=tuple(
                Batch(one.source, one.target, one.slots, one.step in _PENDING)
                for one in moves.batches
                if one.step != "done"
            ),
            degraded=degraded,
            consecutive=self._consecutive,
        )
        spare = observed.joined - set(observed.slots)
        if goal.shards and spare and not observed.batches:
            wanted = wanted_shards(goal, observed)
            ready, empty = await asyncio.gather(
                self._ready(cluster_map, spare & wanted), self._empty(cluster_map, spare - wanted)
            )
            observed = replace(observed, ready=ready, empty=empty)
        return Survey(observed, cluster_map, instances, actuator_error)

    async def advance(
        self, goal: Goal, survey: Survey, save: Callable[[Goal, Step], Awaitable[None]]
    ) -> Step:
        """Execute the next step and return it.

        `save` stores the goal under the lease. It is called after `survey` and before any effect,
        so a replaced controller can at most stop instances that were retired under its own lease.
        """
        if survey.actuator_error is not None:
            raise survey.actuator_error
        step = self._choose(goal, survey.observed)
        if step.action == "record":
            goal = goal._replace(retiring=step.shards)
        elif step.action == "finish":
            goal = Goal()
        await save(goal, step)
        await self._execute(step, goal, survey)
        return step

    async def _execute(self, step: Step, goal: Goal, survey: Survey) -> None:
        shards, fence = self._admin.shards, self._fence
        match step.action:
            case "add":
                await shards.rebalance(add=sorted(step.shards), fence=fence)
            case "remove":
                await shards.rebalance(remove=sorted(step.shards), fence=fence)
            case "cancel":
                await shards.cancel(fence=fence)
            case "retire":
                await self._retire(step.shards)
            case "stop":
                # The surveyed map may be stale. The control group refuses a shard that has slots.
                await self._retire(step.shards)
                await self._actuator.stop([i for i in survey.instances if i.shard in step.shards])
            case "wait" | "idle":
                wanted = wanted_shards(goal, survey.observed)
                await self._actuator.provide(wanted, survey.cluster_map.zones)

    async def _retire(self, shards: Iterable[int]) -> None:
        for shard in sorted(shards):
            await self._admin.shards.retire(shard, fence=self._fence)

    def _choose(self, goal: Goal, observed: Observed) -> Step:
        step, now_s = next_step(goal, observed), asyncio.get_running_loop().time()
        if step != self._last:
            self._last, self._since_s = step, now_s
        elif now_s - self._since_s > self._wait_max_s:
            return next_step(goal, replace(observed, is_overdue=True))
        return step

    async def _ready(self, cluster_map: ClusterMap, shards: Iterable[int]) -> frozenset[int]:
        """Return the shards that are ready in a majority of zones, and wherever shard 0 is."""
        members = [one for shard in {0, *shards} for one in cluster_map.shard_members(shard)]
        checks = await self._admin.health(*(one.name for one in members))
        names = {one.node for one in checks if not one.not_ready}

        def zones(shard: int) -> set[str]:
            return {one.zone for one in cluster_map.shard_members(shard) if one.name in names}

        majority = len(cluster_map.zones) // 2 + 1
        return frozenset(s for s in shards if zones(s) >= zones(0) and len(zones(s)) >= majority)

    async def _empty(self, cluster_map: ClusterMap, shards: frozenset[int]) -> frozenset[int]:
        # The nodes of a shard that lacks a zone are still waiting to start, and do not respond.
        zones = len(cluster_map.zones)
        complete = {shard for shard in shards if len(cluster_map.shard_members(shard)) == zones}
        members: list[Member] = [one for one in cluster_map.members if one.shard in complete]
        if not members:
            return shards
        names = {
            status.info.name
            for status in await self._admin.status()
            if status.reachable and not status.blocks and not status.counters.get("strong_blocks")
        }
        return shards - {one.shard for one in members if one.name not in names}
