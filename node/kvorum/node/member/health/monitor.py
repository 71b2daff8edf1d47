"""Collects the facts for a node's health checks, and runs the steps that make it ready."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from kvorum.consensus.interface import AppliedThrough, Event, Status
from kvorum.core.errors import KvorumError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.group import Group
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.health.checks import Checks, Facts, GroupFacts, PeerFacts, decide
from kvorum.node.control.health.probes import GrpcProbes
from kvorum.node.control.health.resources import Resources
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.member.cluster.heartbeat import ClockSkewEstimator
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.replica import CoalescedCall
from kvorum.node.member.health.peers import ShardPeers
from kvorum.node.member.health.stop_costs import stop_costs
from kvorum.node.member.replication.anti_entropy import AntiEntropy
from kvorum.node.member.replication.catch_up import CatchUp
from kvorum.node.member.replication.refill import Backfill, Refill
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.replication.stall_barrier import StallBarrier
from kvorum.node.member.strong.tier import StrongHost
from kvorum.node.runtime.arena import Arena
from kvorum.system import periodic
from kvorum.v1 import node_health_pb2

_LOG: Final = logging.getLogger(__name__)

_PUBLISH_S: Final = 0.25
_STATUS_S: Final = 1.0
_POLL_S: Final = 1.0
_BARRIER_S: Final = 2.0
STOPPED_S: Final = 20.0
"""Time without progress after which replication has stopped: twice a stream's timeout."""
_USABLE_SHARE: Final = 0.9
"""The share of an arena that blocks can fill without evictions."""


@dataclass(frozen=True, slots=True)
class HealthContext:
    """The components whose state decides a node's health."""

    config: NodeConfig
    lifecycle: Lifecycle
    membership: Membership
    served_slots: ServedSlots
    channels: PeerChannels
    driver: RemoteDriver
    groups: Groups
    strong: StrongHost
    replicator: Replicator
    anti_entropy: AntiEntropy
    skew_estimator: ClockSkewEstimator
    resources: Resources
    arena: Arena


class HealthMonitor:
    """A node's health checks.

    Attributes:
        backfill: sends blocks to restarted peers, and before this node stops.
        refill: requests the blocks that this node lost in a restart.
        barrier: waits for the writes that it missed in a stall.
        peers: the health of the other members of the shard.
        on_ready: called once, when the node first becomes ready.
    """

    def __init__(self, node: HealthContext, probes: GrpcProbes) -> None:
        config, served, channels = node.config, node.served_slots, node.channels
        self.backfill = Backfill(
            config, served, node.replicator, node.driver, channels, node.lifecycle
        )
        self.refill = Refill(config, served, node.driver, channels, node.lifecycle, node.membership)
        self.on_ready: Callable[[], None] | None = None
        self._node = node
        self._probes = probes
        members = [stream.peer for stream in node.replicator.streams.values()]
        self.peers = ShardPeers(members, channels, node.lifecycle)
        self._missed_changes = CatchUp(
            members,
            node.driver,
            channels,
            node.lifecycle,
            node.membership,
        )
        node.lifecycle.current_ms = self._missed_changes.current_ms
        self.barrier = StallBarrier(
            members, node.driver, node.membership, self._missed_changes.delivery_status
        )
        self._polls = CoalescedCall(self._poll)
        self._has_low_disk = asyncio.Event()
        self._started = False
        self._caught_up: set[str] = set()
        self._has_payloads = False
        self._statuses: dict[str, Status] = {}  # of voters, until the leader changes or they halt
        self._leaderless_since_ms: dict[str, int] = {}
        self._progress: dict[str, tuple[int, int]] = {}  # by peer: acknowledged entry, and when
        self._published: Checks | None = None
        self._was_ready = False
        self._needed_bytes = 0

    def checks(self) -> Checks:
        """Return the checks, with the peers' readiness as of the last second."""
        return decide(self._facts())

    async def fresh_checks(self) -> Checks:
        """Return the checks after polling the peers."""
        await self._polls.join()
        return self.checks()

    async def stop_costs(self) -> list[str]:
        """Return what a restart would lose or send between zones; nothing if that is unknown."""
        driver, peers = self._node.driver, len(self._node.replicator.streams)
        try:
            async with asyncio.timeout(_STATUS_S):
                return list(stop_costs(await driver.status(), driver.records(), peers))
        except (KvorumError, TimeoutError):
            return []

    def report(self, checks: Checks | None = None) -> node_health_pb2.GetHealthResponse:
        """Return `checks` or the published ones, and what peers and `kvorum doctor` also need."""
        checks = checks or self._published or self.checks()
        return node_health_pb2.GetHealthResponse(
            answerer=self._node.lifecycle.answerer(),
            not_live=checks.not_live,
            not_ready=checks.not_ready,
            not_safe_to_stop=checks.not_safe_to_stop,
            disk_low=self._is_disk_low,
            arena_bytes=self._node.config.capacity_bytes,
            auto_replicas=self._node.config.auto_replicas,
            unix_ms=time.time_ns() // 1_000_000,
        )

    @property
    def _is_disk_low(self) -> bool:
        return self._node.resources.conditions.get("disk_low", False)

    async def _poll(self) -> int:
        ready = await self.peers.poll()
        await self._estimate_needed_bytes()
        return ready

    async def _watch_peers(self) -> NoReturn:
        while True:
            await self.peers.poll_unreported()
            await self._estimate_needed_bytes()
            await periodic.tick(_POLL_S)

    async def _estimate_needed_bytes(self) -> None:
        """Estimate what the peers need, if one has a smaller arena."""
        node = self._node
        sizes = [one.arena_bytes for one in self.peers.reports.values()]
        if any(0 < size < node.config.capacity_bytes for size in sizes):
            # A peer is assigned as much as this node, and takes over a share of its sole copies.
            policies = (entry.policy for entry in node.groups.view.namespaces.values())
            growth = 1 / len(sizes) if any(one.replicas == 1 for one in policies) else 0
            with contextlib.suppress(KvorumError):
                used_bytes = (await node.driver.totals()).used_bytes
                self._needed_bytes = int(used_bytes * (1 + growth) / _USABLE_SHARE)

    async def _watch_disks(self) -> NoReturn:
        while True:
            await self._has_low_disk.wait()
            self._has_low_disk.clear()
            await self._handle_low_disks()

    async def _handle_low_disks(self) -> None:
        """Move leadership to a member with disk space, and stop growth if too few have any."""
        node, reports = self._node, self.peers.reports
        if node.groups.shard.embedded is None:  # etcd has the logs
            return
        is_low = {name: one.disk_low for name, one in reports.items()}
        is_low[node.config.name] = self._is_disk_low
        low = sorted(name for name in is_low if is_low[name])
        has_majority = len(is_low) - len(low) > (len(self.peers.not_ready) + 1) // 2
        for group in node.groups.all():
            group.full_disks = () if has_majority else low
        if self._is_disk_low:
            await node.groups.hand_over([name for name in reports if not reports[name].not_ready])

    def counters(self) -> dict[str, int]:
        """Return 1 or 0 for each check and condition, and the copies that peers still need."""
        checks = self.checks()
        return {
            "live": int(not checks.not_live),
            "ready": int(not checks.not_ready),
            "safe_to_stop": int(not checks.not_safe_to_stop),
            **{name: int(holds) for name, holds in self._node.resources.conditions.items()},
            "replication_stopped_peers": sum(map(self._is_stopped, self._node.replicator.streams)),
            "refill_unsent_blocks": self.backfill.unsent_blocks,
        }

    def missing_copies(self) -> int:
        """Return the copies that peers lack and that only a refill or a repair will send."""
        streams = self._node.replicator.streams.values()
        return self.backfill.unsent_blocks + sum(map(self._node.anti_entropy.unrepaired, streams))

    async def run(self) -> None:
        """Run until cancelled. The groups and the strong tier must be open."""
        for replica in self._node.groups.all():
            replica.subscribe(self._on_group_event)
        self._started = True
        async with asyncio.TaskGroup() as group:
            group.create_task(self.backfill.run(), name="backfill")
            group.create_task(self._refill_arena(), name="refill")
            group.create_task(self.barrier.run(), name="stall barrier")
            group.create_task(self.refill.watch_disk(), name="disk restore")
            group.create_task(self._catch_up(), name="catching up")
            group.create_task(self._watch_checks(), name="health probes")
            group.create_task(self._watch_peers(), name="peer readiness")
            group.create_task(self._node.resources.run(), name="resources")
            group.create_task(self._watch_disks(), name="low disks")
            if self._node.config.auto_readmit:
                group.create_task(self._rejoin(), name="readmission")

    async def _refill_arena(self) -> None:
        # Blocks of a namespace that the node does not know yet would be discarded.
        await self._wait_for_current_view()
        self._node.groups.view.caught_up.set()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._missed_changes.run(), name="missed changes")
            await self.refill.run()

    async def _wait_for_current_view(self) -> None:
        """Wait until the node has applied all that the control group committed before its start."""
        control, view = self._node.groups.control, self._node.groups.view
        if control is not None:
            await _pass_barrier(control)
            await view.wait_applied(max(control.machine.revision, 1))
            return
        # The feed may come from a replica that is behind, until it has this run's registration.
        own = self._node.lifecycle.identity
        revision = 0
        while True:
            await view.wait_applied(revision + 1)
            revision = view.revision
            entry = view.nodes.get(own.member.name)
            if entry is not None and entry.incarnation >= own.incarnation:
                return

    async def _catch_up(self) -> None:
        """Apply what the groups committed while this node was down, then fetch the payloads."""
        for group in self._node.groups.all():
            await _pass_barrier(group)
            self._caught_up.add(group.name)
        await self._node.strong.tier.repair.catch_up()
        self._has_payloads = True

    async def _rejoin(self) -> None:
        """Request readmission where it is needed, until all replicas vote: they then always do."""
        groups = self._node.groups.all()
        while any(group.embedded and not group.status().is_voter for group in groups):
            for group in groups:
                if group.embedded is not None and group.embedded.replica.awaits_readmission:
                    incarnation = group.embedded.replica.identity.incarnation
                    await self.peers.request_readmission(group.name, incarnation)
            await periodic.tick(_POLL_S)

    async def _watch_checks(self) -> NoReturn:
        """Publish the checks periodically, because most of them are limits on some time."""
        while True:
            await self.publish()
            if (
                self._is_disk_low
                or any(report.disk_low for report in self.peers.reports.values())
                or any(group.full_disks for group in self._node.groups.all())
            ):
                self._has_low_disk.set()
            await periodic.tick(_PUBLISH_S)

    async def publish(self) -> None:
        """Update the gRPC health service, and log a change of readiness."""
        self._published = checks = self.checks()
        if self._was_ready == bool(checks.not_ready):
            self._was_ready = not checks.not_ready
            if self._was_ready:
                _LOG.info("node ready")
            elif not self._node.lifecycle.draining:
                _LOG.warning("node not ready: %s", "; ".join(checks.not_ready))
        self._probes.publish(checks, draining=self._node.lifecycle.draining)
        if self.on_ready is not None and not checks.not_ready:
            on_ready, self.on_ready = self.on_ready, None
            on_ready()

    def _facts(self) -> Facts:
        node = self._node
        if not self._started:
            return Facts(started=False)
        now_ms, groups = node.driver.clock.now_ms(), node.groups
        statuses = [self._status(group) for group in groups.all()]
        ownership = groups.shard.machine.ownership
        synced = groups.view.revision > 0 and ownership.epoch > 0
        caught_up = len(self._caught_up) == len(statuses)
        return Facts(
            draining=node.lifecycle.draining,
            synced=synced,
            is_needed=groups.control is not None
            or node.lifecycle.identity.member.shard in node.served_slots.slots.counts(),
            rejected_by=tuple(node.lifecycle.rejections),
            disk_failure=str(node.strong.store.failure or ""),
            host_problems=node.resources.not_ready(),
            arena_bytes=node.config.capacity_bytes,
            prefaulting=node.arena.is_prefaulting,
            restoring=node.lifecycle.restoring,
            needed_bytes=self._needed_bytes,
            data_silent_s=node.driver.silent_s,
            refills=self.refill.pending if synced else {},
            fetching_payloads=caught_up and not self._has_payloads,
            missing_zones=max(ownership.zones_min - 1 - len(self.peers.started), 0),
            groups=tuple(map(self._group_facts, statuses)),
            peers=tuple(
                PeerFacts(
                    name,
                    self.peers.not_ready[name],
                    stream.queue.lag(now_ms).ms / 1000,
                    node.anti_entropy.unrepaired(stream),
                    getattr(self.peers.reports.get(name), "arena_bytes", 0),
                    self._is_stopped(name),
                )
                for name, stream in node.replicator.streams.items()
            ),
        )

    def _status(self, group: Group[Any]) -> Status:
        """Return a status that is current in what `_group_facts` reads."""
        status = self._statuses.get(group.name) or group.status()
        if status.is_voter and status.leader is not None:
            self._statuses[group.name] = status
        return status

    def _on_group_event(self, event: Event) -> None:
        if not isinstance(event, AppliedThrough):
            self._statuses.clear()

    def _is_stopped(self, name: str) -> bool:
        """Return whether replication to a peer has stopped. `publish` keeps this up to date."""
        node = self._node
        stream, now_ms = node.replicator.streams[name], node.driver.clock.running_ms()
        acknowledged, since_ms = self._progress.get(name, (-1, 0))
        is_idle = stream.connected and not len(stream.queue)
        if is_idle or acknowledged != stream.queue.acknowledged:
            since_ms = now_ms
            self._progress[name] = stream.queue.acknowledged, now_ms
        return now_ms - since_ms > STOPPED_S * 1000 or node.skew_estimator.is_disputed()

    def _group_facts(self, status: Status) -> GroupFacts:
        now_ms = self._node.driver.clock.running_ms()
        if status.leader is None:
            since_ms = self._leaderless_since_ms.setdefault(status.group, now_ms - 1)
        else:
            self._leaderless_since_ms.pop(status.group, None)
            since_ms = now_ms
        return GroupFacts(
            status.group,
            status.is_voter,
            status.halted,
            next((peer.refused for peer in status.peers.values() if peer.refused), ""),
            (now_ms - since_ms) / 1000,
            status.group in self._caught_up,
        )


async def _pass_barrier(group: Group[Any]) -> None:
    while True:
        with contextlib.suppress(KvorumError):
            return await group.barrier(_BARRIER_S)
        await asyncio.sleep(_PUBLISH_S)
