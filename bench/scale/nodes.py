"""A simulated cache node, without OS processes or an arena.

The engine, driver, gRPC services, replicator, membership, hot-slot monitor and mirror are the real
code. Time is virtual, CPU time is charged from measured costs, and all blocks share one small
payload.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, Final, TypeVar, cast

import numpy as np

from bench.scale.machine import Machine, Process
from bench.scale.work import FINGERPRINT, NAMESPACE
from kvorum.core.errors import KvorumError
from kvorum.core.keys import Chain
from kvorum.node.config import NodeConfig
from kvorum.node.control.auth import Authenticator
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import Admission
from kvorum.node.data.invalidations import InvalidationLog
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Effect,
    Event,
    Miss,
    NamespaceId,
    NamespaceRecord,
    Policy,
    Refetch,
)
from kvorum.node.engine.events.blocks import ApplyNamespace, Lookup, Snapshot
from kvorum.node.engine.events.cluster import USES_MIN
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.status import EngineStatus
from kvorum.node.ipc.messages import TakeSnapshots
from kvorum.node.ipc.mirror_messages import SetLease
from kvorum.node.member.cluster.hot_slots import HotSlots
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.groups.prices import ClusterPrices
from kvorum.node.member.hot.mirror import HotMirror
from kvorum.node.member.hot.monitor import HotSlotMonitor
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.service.cache import CacheService
from kvorum.node.member.service.cluster import ClusterService
from kvorum.node.member.service.edge import EdgeService
from kvorum.node.member.service.namespaces import NamespaceService
from kvorum.node.member.service.replication import ReplicationService
from kvorum.node.member.service.strong_blocks import StrongBlocks
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member

ReplyT = TypeVar("ReplyT")

SPACE: Final = NamespaceId("default", NAMESPACE)
PAYLOAD: Final = b"\1" * 64
"""The payload of every block."""
CAPACITY_BYTES: Final = 64 << 20
"""Engine capacity: 16,384 blocks, equivalent to 4 GiB of real blocks."""
_GRANULE_BYTES: Final = 4_096
INCARNATION: Final = 1


class FakeArena:
    """An arena in which every extent maps to the same payload."""

    def __init__(self) -> None:
        self._bytes = memoryview(bytearray(PAYLOAD))

    def view(self, _: int, size: int) -> memoryview:
        """Return the bytes of an extent."""
        return self._bytes[:size]


class InProcessDriver:
    """An `EngineClient` that calls the engine directly instead of through the port."""

    def __init__(self, driver: Driver) -> None:
        self.clock = driver.clock
        self.offloader = driver.offloader
        self.view = driver.view
        self.span = driver.span
        self.namespace = driver.namespace
        self.record = driver.engine.namespace
        self.records = driver.engine.namespaces
        self.log = InvalidationLog(driver, lambda *_: None)
        self._handlers = self.log.handlers()
        self._driver = driver

    async def apply(self, event: Event[ReplyT]) -> ReplyT:
        """Send an event to the engine and return its reply."""
        if isinstance(event, TakeSnapshots):
            return cast("ReplyT", self._driver.snapshots(event.namespace, event.keys))
        reply = self._handlers.get(type(event), self._driver.apply)(event)
        return cast("ReplyT", await reply if inspect.isawaitable(reply) else reply)

    async def apply_all(self, events: Sequence[Event[ReplyT]]) -> list[ReplyT | KvorumError]:
        """Send several events; return the reply or error for each."""
        replies: list[ReplyT | KvorumError] = []
        for event in events:
            try:
                replies.append(await self.apply(event))
            except KvorumError as error:
                replies.append(error)
        return replies

    def post(self, event: Event[Any]) -> None:
        """Send an event and discard the reply."""
        is_lease = isinstance(event, SetLease)
        self._driver.apply(event.for_engine(self.clock.now_ms()) if is_lease else event)

    async def snapshot(self, namespace: NamespaceId, key: bytes) -> Snapshot | Miss:
        """Open a read for a peer."""
        return self._driver.snapshots(namespace, [key])[0]

    async def status(self) -> EngineStatus:
        """Return the engine's status."""
        return self._driver.engine.status()

    async def totals(self) -> EngineStatus:
        """Return the status without its namespaces."""
        return self._driver.engine.totals()


class Node:
    """One simulated node.

    Attributes:
        member: its entry in the cluster map.
        data: the process that serves clients.
        control: the process that replicates.
        driver: its engine's driver.
        cache, cluster, namespaces: the client-facing services.
        replication, edges: the peer-facing services.
        replicator: sends blocks to the other members of its shard.
        offered: lookups, fetches and stores received so far.

    Args:
        file: the cluster file.
        member: its entry in the cluster map.
        clock: the virtual clock.
        machine: the machine it runs on.
        channels: connections to the other members.
    """

    def __init__(
        self,
        file: ClusterFile,
        member: Member,
        clock: Clock,
        machine: Machine,
        channels: Any,
    ) -> None:
        self.member = member
        self.data, self.control = Process(machine), Process(machine)
        self.offered = 0
        engine = Engine(EngineSettings(capacity_bytes=CAPACITY_BYTES))
        self.driver = Driver(engine, cast("Arena", FakeArena()), clock)
        self.driver.on_effect = lambda _: None  # until replication begins
        self.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, FINGERPRINT, Policy(2), 1)))
        config = NodeConfig(name=member.name)
        self._near = near = InProcessDriver(self.driver)
        self._served = ServedSlots(member.shard, file.map, _ignore_slot_map)
        lifecycle = Lifecycle(NodeIdentity(member, INCARNATION, file.digest()), clock)
        self.membership = Membership(
            file.map,
            member.name,
            clock,
            round(config.down_after_s * 1_000),
            HotSlots(),
        )
        self._mirror = HotMirror(
            lifecycle.identity, self._served, near, channels, config.spread_max
        )
        self._monitor = HotSlotMonitor(
            self.membership, self._served, near, channels, lifecycle, self._mirror
        )
        self.replicator = Replicator(config, file.map, near, channels, lifecycle, self.membership)
        context = ServiceContext(
            self._served,
            near,
            Authorizer(lifecycle.identity, Authenticator(file)),
            lifecycle,
            Admission(config),
            file,
            cast("Any", SimpleNamespace(map=file.map, wait_newer=_never)),
            cast("Any", SimpleNamespace(view=_FakeControlView())),
            cast("Any", SimpleNamespace(hosts=SimpleNamespace(expects_hosts=False))),
            ClusterPrices(),
            cast("Any", None),
        )
        strong = StrongBlocks(cast("Any", None), lifecycle, config.call_s_max)
        self.cache = CacheService(
            context,
            CAPACITY_BYTES,
            strong,
            cast("Any", None),
            cast("Any", None),
            self.replicator.delete_gate,
        )
        self.cluster = ClusterService(
            context,
            self.membership,
            self.replicator,
            _never_drained,
            lambda: 0,
            monitor=cast("Any", None),
        )
        self.edges = EdgeService(context, cast("Any", None), tls=False)
        self.namespaces = NamespaceService(context, config.auto_replicas)
        self.replication = ReplicationService(context, self.membership, self.replicator.resend)

    async def run(self) -> None:
        """Run replication and the spreading of hot slots until cancelled."""
        self.driver.on_effect = self._route_effect
        async with asyncio.TaskGroup() as group:
            group.create_task(self.replicator.run())
            group.create_task(self._monitor.run())

    def record_heartbeat(self, peer: Node) -> None:
        """Record that a peer is up."""
        name = peer.member.name
        self.membership.record_response(name, INCARNATION, draining=False)
        self.membership.record_address(name, peer.member.address)

    def count_reads(self, chain: Chain, count: int) -> bool:
        """Count lookups and fetches of a prompt without running them; False if it is missing.

        Up to two lookups that miss do run, which is what requests a copy.
        """
        state, keys, slot = self.driver.engine._state, chain.keys, chain.slot(0)  # noqa: SLF001
        rows = state.namespaces.get(SPACE).rows
        if keys[-1] not in rows:
            owned = (self._served.serves(slot),) * len(keys)
            for _ in range(min(count, 2)):
                self.driver.apply(Lookup(SPACE, FINGERPRINT.digest(), keys, owned, 0))
            return False
        state.slot_reads.add_many(np.full(count * len(keys), slot, np.uint16))
        for row in map(rows.__getitem__, keys):
            state.rows.hits[row] = min(state.rows.hits[row] + count, USES_MIN)
            state.rows.used_ms[row] = self.driver.clock.now_ms()
        return True

    def _route_effect(self, effect: Effect) -> None:
        self._near.log.apply_effect(effect)
        if isinstance(effect, Refetch) and effect.slot in self._served.mirrored:
            self._mirror.offer(effect)
        else:
            self.replicator.offer(effect)


async def _never(_: int) -> None:
    await asyncio.Event().wait()


async def _ignore_slot_map(_: SlotMap) -> None: ...


async def _never_drained(_: float | None) -> int:
    return 0


class _FakeControlView:
    """A stand-in for the control group's view that is always up to date."""

    def __init__(self) -> None:
        self.policies: dict[str, bytes] = {}

    async def wait_applied(self, _: int) -> None: ...

    def watch_policy(self, *_: object) -> None: ...
