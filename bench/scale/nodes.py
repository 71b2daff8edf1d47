"""A simulated cache node: the real engine, services and replication, without processes and memory.

What is real: `Engine`, `Driver`, `CacheService` with its streams, `Replicator` with its links and
pipes, `ReplicationService`, `Membership`. What is not: time comes from the virtual clock, work is
charged by measured costs, and all blocks have the same few bytes, which are kept once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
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
from kvorum.node.ipc.messages import TakeSnapshot
from kvorum.node.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.replication.replicator import Replicator
from kvorum.node.service.cache import CacheService
from kvorum.node.service.cluster import ClusterService
from kvorum.node.service.context import Authorizer, ServiceContext
from kvorum.node.service.interceptor import Admission
from kvorum.node.service.namespaces import NamespaceService
from kvorum.node.service.replication import ReplicationService
from kvorum.node.service.strong_blocks import StrongBlocks
from kvorum.placement import ClusterFile, Member, SlotMap

ReplyT = TypeVar("ReplyT")

SPACE: Final = NamespaceId("default", NAMESPACE)
PAYLOAD: Final = b"\1" * 64
"""The bytes of every block."""
CAPACITY_BYTES: Final = 64 << 20
"""Of the engine: room for 16,384 blocks, as many as 4 GiB hold of real ones."""
_GRANULE_BYTES: Final = 4_096
INCARNATION: Final = 1


class Memory:
    """Stands for an arena: whatever extent is asked for, it holds the bytes of every block."""

    def __init__(self) -> None:
        self._bytes = memoryview(bytearray(PAYLOAD))

    def view(self, _: int, size: int) -> memoryview:
        """Return the bytes of an extent."""
        return self._bytes[:size]


class Near:
    """An `AsyncDriver` beside its engine, where a real one has the port in between."""

    def __init__(self, driver: Driver) -> None:
        self.clock = driver.clock
        self.view = driver.view
        self.span = driver.span
        self.namespace = driver.namespace
        self.record = driver.engine.namespace
        self.records = driver.engine.namespaces
        self._driver = driver

    async def tell(self, event: Event[ReplyT]) -> ReplyT:
        """Tell the engine what happened."""
        if isinstance(event, TakeSnapshot):
            return cast("ReplyT", self._driver.snapshot(event.namespace, event.key))
        return self._driver.tell(event)

    async def tell_all(self, events: Sequence[Event[ReplyT]]) -> list[ReplyT | KvorumError]:
        """Tell the engine of several things."""
        replies: list[ReplyT | KvorumError] = []
        for event in events:
            try:
                replies.append(await self.tell(event))
            except KvorumError as error:
                replies.append(error)
        return replies

    def post(self, event: Event[Any]) -> None:
        """Tell the engine what happened, and do not wait."""
        self._driver.tell(event)

    async def snapshot(self, namespace: NamespaceId, key: bytes) -> Snapshot | Miss:
        """Open a read for a peer."""
        return self._driver.snapshot(namespace, key)

    async def status(self) -> EngineStatus:
        """Return the state of this moment."""
        return self._driver.engine.status()


class Node:
    """One node.

    Attributes:
        member: its place in the cluster.
        data: the process that serves clients.
        control: the process that replicates.
        driver: its engine.
        cache, cluster, namespaces: its services for clients.
        replication: its service for members.
        replicator: carries blocks to the other members of its shard.
        offered: lookups, fetches and stores that came so far.

    Args:
        file: what all members agree on.
        member: its place in the cluster.
        slots: who owns what, as it sees it.
        clock: time.
        machine: where it runs.
        channels: lead to the other members of its shard.
    """

    def __init__(
        self,
        file: ClusterFile,
        member: Member,
        slots: SlotMap,
        clock: Clock,
        machine: Machine,
        channels: Any,
    ) -> None:
        self.member = member
        self.data, self.control = Process(machine), Process(machine)
        self.offered = 0
        engine = Engine(EngineSettings(capacity_bytes=CAPACITY_BYTES))
        self.driver = Driver(engine, cast("Arena", Memory()), clock)
        self.driver.on_effect = lambda _: None  # until replication begins
        self.driver.tell(ApplyNamespace(NamespaceRecord(SPACE, FINGERPRINT, Policy(2), 1)))
        config = NodeConfig(name=member.name)
        near = Near(self.driver)
        lifecycle = Lifecycle(NodeIdentity(member, INCARNATION, file.digest()), clock)
        self.membership = Membership(
            file.map,
            member.name,
            clock,
            round(config.down_after_s * 1_000),
        )
        self.replicator = Replicator(config, file.map, near, channels, lifecycle, self.membership)
        desk = ServiceContext(
            file,
            cast("Any", SimpleNamespace(map=file.map)),
            ServedSlots(member.shard, replace(file.map, slots=slots), _untold),
            near,
            Authorizer(lifecycle.identity, Authenticator(file)),
            lifecycle,
            Admission(config),
            cast("Any", SimpleNamespace(view=_Informed())),
            cast("Any", None),
        )
        strong = StrongBlocks(cast("Any", None), lifecycle, config.call_s_max)
        self.cache = CacheService(desk, CAPACITY_BYTES, strong)
        self.cluster = ClusterService(
            desk, self.membership, self.replicator, _never_drained, lambda: 0
        )
        self.namespaces = NamespaceService(desk)
        self.replication = ReplicationService(desk, self.membership, self.replicator.resend)

    async def run(self, peers: Iterable[Member]) -> None:
        """Replicate from now on, until cancelled.

        Every peer has just been heard. Nothing here lasts for the three seconds after which one
        that is silent counts as down.
        """
        for peer in peers:
            if peer != self.member:
                self.membership.record_response(peer.name, INCARNATION, draining=False)
        self.driver.on_effect = self.replicator.offer
        await self.replicator.run()


async def _untold(_: SlotMap) -> None: ...


async def _never_drained(_: float | None) -> int:
    return 0


class _Informed:
    """Stands for the control group's view: every node has heard which namespaces there are."""

    async def reached(self, _: int) -> None: ...
