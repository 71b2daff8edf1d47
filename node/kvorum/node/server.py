"""Node: one cache node, put together from its configuration, and its life from start to end."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Protocol

from grpc_health.v1 import health, health_pb2

from kvorum.core.errors import KvorumError
from kvorum.node.admission import Admission
from kvorum.node.arena import Arena
from kvorum.node.atlas import Atlas
from kvorum.node.auth import Authenticator
from kvorum.node.channels import Channels
from kvorum.node.clock import Clock
from kvorum.node.config import NodeConfig
from kvorum.node.engine.events import (
    ApplyNamespace,
    Effect,
    NamespaceId,
    NamespaceRecord,
    Policy,
    SegmentEvicted,
)
from kvorum.node.groups import Groups
from kvorum.node.groups.control import Control
from kvorum.node.groups.housekeeping import Housekeeping, Self
from kvorum.node.heartbeat import Heartbeats
from kvorum.node.hotslots import HotSlots
from kvorum.node.lagging import Lagging
from kvorum.node.launch import Child, data_settings, launch, runs_of
from kvorum.node.lifecycle import Identity, Lifecycle
from kvorum.node.membership import Membership
from kvorum.node.moving import Ground, Moving
from kvorum.node.port.client import RemoteDriver
from kvorum.node.port.messages import EndWrites, SetBehind, SetDraining, SetSlots
from kvorum.node.pruner import Pruner
from kvorum.node.repairer import Repairer
from kvorum.node.replicator import Replicator
from kvorum.node.service.desk import Desk
from kvorum.node.service.gatekeeper import Gatekeeper
from kvorum.node.serving import SERVICES, Offer, make_server
from kvorum.node.spreading import Spreading
from kvorum.node.standing import Standing
from kvorum.node.strong.host import StrongHost
from kvorum.node.timekeeping import Timekeeping
from kvorum.placement import ClusterFile, ClusterMap, NamespaceSpec, SlotMap

_LOG: Final = logging.getLogger(__name__)

STOP_GRACE_S: Final = 1.0
"""Seconds that calls under way get when the server stops."""

HEALTH_S: Final = 1.0
"""Seconds that telling those who watch our health may take."""


class Worker(Protocol):
    """Does something by itself for as long as the node serves."""

    async def run(self) -> None:
        """Go on until cancelled."""
        ...


class Node:
    """One cache node.

    Args:
        config: its settings.
        cluster: what all members agree on.
        clock: time.
        incarnation: its birth number, greater than that of every life before.

    Raises:
        InvalidArgumentError: it is no member of the cluster, would listen beyond this machine
            without TLS, or the arena does not fit the machine.
    """

    def __init__(
        self, config: NodeConfig, cluster: ClusterFile, clock: Clock, incarnation: int
    ) -> None:
        cluster.check_exposure(tls=config.tls)
        member = cluster.map.member(config.name)
        self.address = config.listen or member.address
        self._config = config
        self._cluster = cluster
        self._ending = asyncio.Event()
        self._stopping = asyncio.Event()
        self._health = health.aio.HealthServicer()
        self._admission = Admission(config)
        self._lifecycle = Lifecycle(Identity(member, incarnation, cluster.digest()), clock)
        others = tuple(one for one in cluster.map.members if one is not member)
        self._membership = Membership(
            cluster.map,
            member.name,
            clock,
            round(config.down_after_s * 1000),
            HotSlots(enabled=config.spread_max > 0),
        )
        self._arena = Arena(config.capacity_bytes)
        self._driver = RemoteDriver(self._arena, clock)
        self._channels = Channels(config, cluster.peer_token)
        self._atlas = Atlas(cluster, config.state_folder, self._tell_map)
        self._standing = Standing(member.shard, self._atlas.map, self._tell_slots)
        self._groups = Groups(
            config, cluster, self._channels, self._driver, self._atlas, self._standing
        )
        self._control = Control(self._groups, cluster.map, member.name)
        self._strong = StrongHost(config, cluster, self._channels, self._groups)
        timekeeping = Timekeeping(clock, self._driver.tell)
        self._heartbeats = Heartbeats(
            others,
            self._channels,
            self._lifecycle,
            self._membership,
            config.heartbeat_s,
            timekeeping,
        )
        self._replicator = Replicator(
            config, cluster.map, self._driver, self._channels, self._lifecycle, self._membership
        )
        self._pruner = Pruner(
            self._standing, self._driver, self._channels, self._lifecycle, self._membership
        )
        self._driver.on_effect = self._carry
        self._driver.on_lost = self._replicator.lost
        self._repairer = Repairer(
            config,
            self._standing,
            self._replicator,
            self._driver,
            self._channels,
            self._lifecycle,
        )
        self._moving = Moving(
            Ground(
                config,
                self._groups,
                self._standing,
                self._driver,
                self._channels,
                self._lifecycle,
                self._membership,
            )
        )
        own = Self(member, incarnation)
        self._workers: dict[str, Worker] = {
            "heartbeats": self._heartbeats,
            "timekeeping": timekeeping,
            "replicator": self._replicator,
            "pruner": self._pruner,
            "repairer": self._repairer,
            "spreading": Spreading(self._membership, self._standing, self._driver),
            "lagging": Lagging(self._lifecycle, lambda at: self._driver.tell(SetBehind(at))),
            "control view": self._groups.view,
            "housekeeping": Housekeeping(
                self._groups, self._control, self._atlas, cluster.namespaces, own, self._membership
            ),
            "strong tier": self._strong,
            "moving": self._moving,
        }

    async def serve(self, ready: Callable[[str, str], None] | None = None) -> None:
        """Serve until `stop`.

        Args:
            ready: called with the node's name and address when it serves.

        Raises:
            UnavailableError: the address cannot be had, or the data process failed.
            InvalidArgumentError: the data process cannot follow the settings.
        """
        name = self._lifecycle.identity.member.name
        try:
            identity, slots = self._lifecycle.identity, self._atlas.map.slots
            settings = data_settings(self._config, self._cluster, identity, slots)
            child = await launch(self._arena, settings, self._driver)
            try:
                await self._serve(child, ready)
            finally:
                await self._channels.close()
                await child.end()
        finally:
            self._arena.close()
            _LOG.info("node ended: name=%s", name)

    async def _serve(self, child: Child, ready: Callable[[str, str], None] | None) -> None:
        for spec in self._cluster.namespaces:
            await self._driver.tell(ApplyNamespace(_first_record(spec)))
        server, ending = make_server(self._offer(), self.address, child, self._health)
        for service in SERVICES:
            await self._health.set(service, health_pb2.HealthCheckResponse.SERVING)
        name = self._lifecycle.identity.member.name
        try:
            await server.start()
            await self._groups.open()
            await self._strong.open()
            _LOG.info("node serves: name=%s address=%s", name, self.address)
            if ready is not None:
                ready(name, self.address)
            await self._run(child)
        finally:
            for service in ending:
                service.end()
            await self._groups.close()
            await self._strong.close()
            await server.stop(STOP_GRACE_S)

    async def _run(self, child: Child) -> None:
        """Do what a node does by itself, until it is to stop or its data process fails."""
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(worker.run(), name=name) for name, worker in self._workers.items()
            ]
            tasks.append(group.create_task(self._end(), name="end"))
            watching = asyncio.ensure_future(child.watch())
            stopping = asyncio.ensure_future(self._stopping.wait())
            try:
                await asyncio.wait((watching, stopping), return_when=asyncio.FIRST_COMPLETED)
            finally:
                # Before the pipes end: what is kept after them would be acknowledged, and gone.
                await self._end_writes()
                for task in (*tasks, watching, stopping):
                    task.cancel()
        if watching.done() and not watching.cancelled():
            watching.result()  # raises why

    async def _end_writes(self) -> None:
        """Keep nothing more, and pass on what was kept until now."""
        try:
            async with asyncio.timeout(STOP_GRACE_S):
                await self._driver.tell(EndWrites())
        except (KvorumError, TimeoutError) as error:
            _LOG.warning("the data process was not told that the node ends: %s", error)
        await self._replicator.flush(STOP_GRACE_S)

    def _carry(self, effect: Effect) -> None:
        """Have what the engine asks for carried to the peers, and to whoever gets the slot."""
        # A remote store can bring an evicted segment back, so its successors stay useful.
        if isinstance(effect, SegmentEvicted) and not self._config.cold_store:
            self._pruner.offer(effect)
        self._replicator.offer(effect)
        self._moving.bridges.offer(effect)

    async def _tell_map(self, cluster_map: ClusterMap) -> None:
        await self._standing.adopt(cluster_map)

    async def _tell_slots(self, slots: SlotMap) -> None:
        await self._driver.tell(SetSlots(runs_of(slots)))

    def _offer(self) -> Offer:
        gatekeeper = Gatekeeper(self._lifecycle.identity, Authenticator(self._cluster))
        desk = Desk(
            self._cluster,
            self._atlas,
            self._standing,
            self._driver,
            gatekeeper,
            self._lifecycle,
            self._admission,
            self._groups,
            self._control,
        )
        return Offer(
            self._config,
            desk,
            self._membership,
            self._replicator,
            self._repairer,
            self._strong,
            self._moving,
            self.drain,
        )

    async def drain(self, timeout_s: float | None = None) -> int:
        """Refuse stores from now on, serve reads on, and pass on what the peers lack.

        Args:
            timeout_s: what passing on may take; None for the setting `drain_s`.

        Returns:
            Entries that peers still lack.
        """
        if not self._lifecycle.draining:
            self._lifecycle.draining = True
            _LOG.info("node drains: name=%s", self._lifecycle.identity.member.name)
            try:
                # What was stored before comes ahead of the reply, and is in the pipes by then.
                await self._driver.tell(SetDraining(draining=True))
            except KvorumError as error:
                _LOG.warning("the bulk plane was not told to drain: %s", error)
        await self._groups.hand_over()
        try:
            async with asyncio.timeout(HEALTH_S):
                await self._health.enter_graceful_shutdown()
        except TimeoutError:
            # Its status is set one service after the other, each behind those who watch it.
            _LOG.warning("a health watcher does not read: not every service says NOT_SERVING")
        return await self._replicator.flush(
            self._config.drain_s if timeout_s is None else timeout_s
        )

    def shut_down(self) -> None:
        """Drain, then make `serve` end; called again, make it end at once."""
        if self._ending.is_set():
            self.stop()
        self._ending.set()

    async def _end(self) -> None:
        await self._ending.wait()
        await self.drain()
        self.stop()

    def stop(self) -> None:
        """Make `serve` end; calls that are under way get a second, and so does what peers lack."""
        self._stopping.set()


def _first_record(spec: NamespaceSpec) -> NamespaceRecord:
    numbers = spec.policy()
    adaptive, at_writer = (bool(numbers.pop(name)) for name in ("adaptive_ttl", "at_writer"))
    policy = Policy(**numbers, adaptive_ttl=adaptive, at_writer=at_writer)
    return NamespaceRecord(
        NamespaceId(spec.tenant, spec.name), spec.fingerprint, policy, revision=1
    )
