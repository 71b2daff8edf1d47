"""A simulated cache node, without OS processes or an arena.

The engine, driver, gRPC services, replicator and membership are the real code. Time is virtual, CPU
time is charged from measured costs, and all blocks share one small payload.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from types import SimpleNamespace
from typing import Any, Final, TypeVar, cast

from bench.scale.machine import Machine, Process
from bench.scale.work import FINGERPRINT, NAMESPACE
from kvorum.core.errors import KvorumError
from kvorum.node.arena import Arena
from kvorum.node.auth import Authenticator
from kvorum.node.clock import Clock
from kvorum.node.cluster.membership import Membership
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.config import NodeConfig
from kvorum.node.driver import Driver
from kvorum.node.engine import Engine, EngineSettings, EngineStatus
from kvorum.node.engine.events import (
    ApplyNamespace,
    Event,
    Miss,
    NamespaceId,
    NamespaceRecord,
    Policy,
    Snapshot,
)
from kvorum.node.groups.prices import ClusterPrices
from kvorum.node.ipc.messages import TakeSnapshot
from kvorum.node.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.replication.replicator import Replicator
from kvorum.node.service.blocks.cache import CacheService
from kvorum.node.service.blocks.strong import StrongBlocks
from kvorum.node.service.cluster import ClusterService
from kvorum.node.service.context import Authorizer, ServiceContext
from kvorum.node.service.interceptor import Admission
from kvorum.node.service.namespaces import NamespaceService
from kvorum.node.service.replication import ReplicationService
from kvorum.placement import ClusterFile, Member, SlotMap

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
    """An `AsyncDriver` that calls the engine directly instead of through the port."""

    def __init__(self, driver: Driver) -> None:
        self.clock = driver.clock
        self.offloader = driver.offloader
        self.view = driver.view
        self.span = driver.span
        self.namespace = driver.namespace
        self.record = driver.engine.namespace
        self.records = driver.engine.namespaces
        self._driver = driver

    async def tell(self, event: Event[ReplyT]) -> ReplyT:
        """Send an event to the engine and return its reply."""
        if isinstance(event, TakeSnapshot):
            return cast("ReplyT", self._driver.snapshot(event.namespace, event.key))
        return self._driver.tell(event)

    async def tell_all(self, events: Sequence[Event[ReplyT]]) -> list[ReplyT | KvorumError]:
        """Send several events; return the reply or error for each."""
        replies: list[ReplyT | KvorumError] = []
        for event in events:
            try:
                replies.append(await self.tell(event))
            except KvorumError as error:
                replies.append(error)
        return replies

    def post(self, event: Event[Any]) -> None:
        """Send an event and discard the reply."""
        self._driver.tell(event)

    async def snapshot(self, namespace: NamespaceId, key: bytes) -> Snapshot | Miss:
        """Open a read for a peer."""
        return self._driver.snapshot(namespace, key)

    async def status(self) -> EngineStatus:
        """Return the engine's status."""
        return self._driver.engine.status()


class Node:
    """One simulated node.

    Attributes:
        member: its entry in the cluster map.
        data: the process that serves clients.
        control: the process that replicates.
        driver: its engine's driver.
        cache, cluster, namespaces: the client-facing services.
        replication: the peer-facing service.
        replicator: sends blocks to the other members of its shard.
        offered: lookups, fetches and stores received so far.

    Args:
        file: the cluster file.
        member: its entry in the cluster map.
        clock: the virtual clock.
        machine: the machine it runs on.
        channels: connections to the other members of its shard.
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
        self.driver.tell(ApplyNamespace(NamespaceRecord(SPACE, FINGERPRINT, Policy(2), 1)))
        config = NodeConfig(name=member.name)
        near = InProcessDriver(self.driver)
        lifecycle = Lifecycle(NodeIdentity(member, INCARNATION, file.digest()), clock)
        self.membership = Membership(
            file.map,
            member.name,
            clock,
            round(config.down_after_s * 1_000),
        )
        self.replicator = Replicator(config, file.map, near, channels, lifecycle, self.membership)
        context = ServiceContext(
            file,
            cast("Any", SimpleNamespace(map=file.map)),
            ServedSlots(member.shard, file.map, _ignore_slot_map),
            near,
            Authorizer(lifecycle.identity, Authenticator(file)),
            lifecycle,
            Admission(config),
            cast("Any", SimpleNamespace(view=_FakeControlView())),
            cast("Any", None),
            ClusterPrices(),
        )
        strong = StrongBlocks(cast("Any", None), lifecycle, config.call_s_max)
        self.cache = CacheService(context, CAPACITY_BYTES, strong, cast("Any", None))
        self.cluster = ClusterService(
            context,
            self.membership,
            self.replicator,
            _never_drained,
            lambda: 0,
            monitor=cast("Any", None),
        )
        self.namespaces = NamespaceService(context, self.membership)
        self.replication = ReplicationService(context, self.membership, self.replicator.resend)

    async def run(self, peers: Iterable[Member]) -> None:
        """Run replication until cancelled.

        Peers are marked alive once. No simulation lasts the three seconds after which a silent peer
        counts as down.
        """
        for peer in peers:
            if peer != self.member:
                self.membership.record_response(peer.name, INCARNATION, draining=False)
        self.driver.on_effect = self.replicator.offer
        await self.replicator.run()


async def _ignore_slot_map(_: SlotMap) -> None: ...


async def _never_drained(_: float | None) -> int:
    return 0


class _FakeControlView:
    """A stand-in for the control group's view that is always up to date."""

    def __init__(self) -> None:
        self.policies: dict[str, bytes] = {}

    async def wait_applied(self, _: int) -> None: ...

    def watch_policy(self, *_: object) -> None: ...
