"""Measures this node's reads, and applies the hot slots and mirrors that follow from them.

One member plans the mirrors for all. It needs no election: two plans at once cost readers requests,
but never a hit or a wrong block.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.cluster import GetReadLoad, SetHotSlots
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.hot.mirror import HotMirror
from kvorum.node.member.timers import scaled_s
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.mirrors import MirrorPlan, ReadLoad, SlotLoad, mirror_shards, plan_mirrors
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.v1 import replication_pb2
from kvorum.v1.mirrors import parse_mirrors

_LOG: Final = logging.getLogger(__name__)

MEASURE_S: Final = 2.0
"""Interval at which a node measures its reads and reports them."""
_LOAD_HALF_LIFE_S: Final = 10.0
"""Half-life of the read counts in a report."""
_FRESH_S: Final = 10.0
"""How long a report or a plan is used."""
_COLLECT_ROUNDS: Final = 2
"""Rounds for which a member that begins to plan keeps the last plan, while reports arrive."""


class HotSlotMonitor:
    """Has the engine request copies for hot slots, and `HotMirror` follow the plan.

    `Refetcher` fetches copies within the shard, and `Handoff` drops them once the slot has cooled.
    Clients learn of hot slots and mirrors through `WatchTopology`.
    """

    def __init__(
        self,
        membership: Membership,
        served_slots: ServedSlots,
        driver: EngineClient,
        channels: PeerChannels,
        lifecycle: Lifecycle,
        mirror: HotMirror,
    ) -> None:
        self._mirror = mirror
        self._membership = membership
        self._hot = membership.hot
        self._served_slots = served_slots
        self._driver = driver
        self._channels = channels
        self._lifecycle = lifecycle
        self._own = lifecycle.identity.member
        self._planning_rounds = 0
        self._planned_s = 0.0

    async def run(self) -> None:
        """Run until cancelled, or return immediately if hot slots are disabled."""
        if not self._hot.enabled:
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(self._mirror.run(), name="mirror")
            while True:
                await periodic.tick(scaled_s(MEASURE_S))
                try:
                    await self._measure()
                    await self._apply(await self._plan())
                except KvorumError as error:
                    _LOG.warning("hot slot update failed: %s", error)

    async def _measure(self) -> None:
        hot, known = self._hot, self._hot.own
        status = await self._driver.totals()
        hot.measure(status.hot_slots, status.recent_reads, status.recent_slots)
        if hot.own != known:
            _LOG.info("hot slots: %s", ", ".join(map(str, sorted(hot.own))) or "none")
        for name in hot.reporters:
            if self._membership.state(name) is MemberState.DOWN:
                hot.record_report(name, ())

    async def _plan(self) -> MirrorPlan:
        """Return the newest plan: this node's own, or the response to its report."""
        hot, planner = self._hot, self._planner()
        self._planning_rounds = self._planning_rounds + 1 if planner is None else 0
        if len(self._served_slots.map.shards) == 1:
            return {}
        if self._lifecycle.draining:
            return hot.mirrors
        half_life_ms = round(1000 * scaled_s(_LOAD_HALF_LIFE_S))
        reads, slots = await self._driver.apply(GetReadLoad(half_life_ms))
        load, now_s = ReadLoad(reads, tuple(map(SlotLoad._make, slots))), time.monotonic()
        hot.loads = {name: one for name, one in hot.loads.items() if now_s - one[0] < _FRESH_S}
        if planner is not None:
            try:
                plan = await self._report(planner, load)
            except KvorumError as error:
                _LOG.debug("read report failed: node=%s: %s", planner.name, error)
                return hot.mirrors if now_s - self._planned_s < _FRESH_S else {}
        elif self._planning_rounds > _COLLECT_ROUNDS:
            loads = {name: one for name, (_, one) in hot.loads.items()} | {self._own.name: load}
            plan = await asyncio.to_thread(plan_mirrors, self._served_slots.map, loads, hot.mirrors)
        else:
            plan = hot.mirrors
        self._planned_s = now_s
        return plan

    def _planner(self) -> Member | None:
        """Return the first member that is up; None if it is this node."""
        for member in sorted(self._served_slots.map.members, key=lambda member: member.name):
            if member.name == self._own.name:
                break
            if self._membership.state(member.name) is MemberState.UP:
                return member
        return None

    async def _report(self, planner: Member, load: ReadLoad) -> MirrorPlan:
        peer = self._channels.peer(planner)
        request = replication_pb2.ReportReadsRequest(
            context=request_context(self._lifecycle.identity.map_digest),
            caller=self._lifecycle.answerer(),
            reads=load.reads,
            slots=[replication_pb2.SlotReads(**one._asdict()) for one in load.slots],
        )
        response = await peer.call(peer.replication.ReportReads, request, MEASURE_S)
        return parse_mirrors(response.mirrors)

    async def _apply(self, plan: MirrorPlan) -> None:
        hot, own, cluster_map = self._hot, self._own, self._served_slots.map
        hot.publish(plan)
        await self._mirror.assign(
            slot
            for zone, slot in plan
            if zone == own.zone and own.shard in mirror_shards(cluster_map, plan, zone, slot)
        )
        served = tuple(sorted(filter(self._served_slots.serves, hot.slots)))
        if served != hot.served:
            await self._driver.apply(SetHotSlots(served))
            hot.served = served
