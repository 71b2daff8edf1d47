"""An edge's engine and mirror against a core engine and its log, over a controllable network."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.control.copies import mirror
from kvorum.node.data import invalidations
from kvorum.node.data.leased_engine import EdgeEngine
from kvorum.node.edge.edge_mirror import EdgeMirror
from kvorum.node.engine.events.base import Event
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReadBatch,
    BeginReplicas,
    CommitReplicas,
    Delete,
    Lookup,
    ReplicaGrant,
    Snapshot,
)
from kvorum.node.engine.events.cluster import Block
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.ipc.mirror_messages import ReadInvalidations, SetLease
from kvorum.node.member.service.edge import EdgeService
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import cache_pb2, frames
from tests.integration.support.settling import eventually_async
from tests.unit.node.control.copies.test_receiver import stored
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE, DirectDriver, fake_node
from tests.unit.node.fake_peer import fake_peer

DIGEST = OPAQUE.digest()
MAP = ClusterMap("test", 1, (Member("core", "a", 0, "127.0.0.1:1"),), SlotMap.even(1))


class Core(DirectDriver):
    """A core node's engine, log and service. Fills wait for `open` after they were read."""

    def __init__(self) -> None:
        self.fake_node = fake_node()
        super().__init__(self.fake_node.driver)
        self.log = invalidations.InvalidationLog(self._driver, lambda *_: None)
        self._driver.on_effect = self.log.apply_effect
        self.identity = SimpleNamespace(incarnation=1)
        node: Any = SimpleNamespace(
            driver=self,
            authorizer=SimpleNamespace(host=lambda *_: None),
            lifecycle=SimpleNamespace(identity=self.identity),
        )
        self.service: Any = EdgeService(node, node, tls=False)
        self.open, self.fills, self.is_reachable = asyncio.Event(), 0, True
        self.open.set()

    async def apply(self, event: Event[Any]) -> Any:
        is_read = isinstance(event, ReadInvalidations)
        return await (self.log.handlers()[type(event)](event) if is_read else super().apply(event))  # type: ignore[misc]  # awaitable

    def delete(self, item: cache_pb2.PutItem) -> None:
        self._driver.apply(Delete(SPACE, DIGEST, (item.block.key,), (item.block.slot,)))

    async def ReadInvalidations(self, request: Any, **_: Any) -> Any:  # noqa: N802  # gRPC's name
        response = await self.service.ReadInvalidations(request, None)
        if not self.is_reachable:
            raise UnavailableError("cut off")
        return response

    async def ReportUse(self, *_: Any, **__: Any) -> Any:  # noqa: N802  # gRPC's name
        raise UnavailableError("not part of these tests")

    def fill(self, request: Any, **_: Any) -> Any:
        async def stream() -> AsyncIterator[Any]:
            sent: list[bytes] = []

            async def write(frame: Any) -> None:
                sent.append(frames.encode(frame))

            await self.service.Fill(request, SimpleNamespace(write=write))
            self.fills += 1
            await self.open.wait()
            for data in sent:
                yield frames.decode_replicate_request(data)

        return type("Call", (), {"__aiter__": lambda _: stream(), "cancel": lambda _: None})()


class Edge(DirectDriver):
    """An edge's engine and mirror."""

    def __init__(self, core: Core) -> None:
        self.engine = EdgeEngine(EngineSettings(capacity_bytes=MIB))
        super().__init__(Driver(self.engine, Arena(MIB), Clock()))
        self._driver.apply(ApplyNamespace(core.namespace(SPACE)))
        channels: Any = SimpleNamespace(
            open=lambda _: core,
            peer=lambda _: fake_peer(core),
            metadata=(),
            reopen=lambda _: None,
            bulk=lambda _: None,
        )
        own = Member("edge", "a", 0, "127.0.0.1:2")
        self.mirror = EdgeMirror(own, MAP, bytes(32), self, channels)
        self._driver.on_effect = self.mirror.offer

    def post(self, event: Event[Any]) -> None:
        super().post(event.for_engine(self.clock.now_ms()) if type(event) is SetLease else event)

    def has(self, item: cache_pb2.PutItem) -> bool:
        """Look a block up, which requests it if it is absent."""
        return bool(
            self._driver.apply(Lookup(SPACE, DIGEST, (item.block.key,), (True,), 0)).present
        )


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Core, Edge]]:
    monkeypatch.setattr("kvorum.node.control.copies.fills.fill_frames", lambda core: core.fill)
    monkeypatch.setattr(invalidations, "POLL_S", 0.01)
    monkeypatch.setattr(invalidations, "ENTRIES_MAX", 4)
    core = Core()
    edge = Edge(core)
    await edge.mirror.renew(time.monotonic() + 600)
    task = asyncio.create_task(edge.mirror.run())
    await eventually_async(lambda: edge.mirror.followed)
    yield core, edge
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def filled(core: Core, edge: Edge) -> cache_pb2.PutItem:
    item = await stored(core.fake_node, b"payload")
    await eventually_async(lambda: edge.has(item))
    return item


async def test_a_fill_that_was_read_before_a_delete_is_not_stored(pair: tuple[Core, Edge]) -> None:
    core, edge = pair
    doomed = await stored(core.fake_node, b"payload")
    core.open.clear()
    assert not edge.has(doomed)
    await eventually_async(lambda: core.fills)
    core.delete(doomed)
    await eventually_async(lambda: edge.mirror.counters["edge_invalidations"])
    core.open.set()
    await filled(core, edge)  # fills from one node run in order
    assert not edge.has(doomed)


@pytest.mark.parametrize("cause", ["restart", "overflow", "cut off", "slot move"])
async def test_shards_blocks_are_dropped_if_a_delete_may_have_been_missed(
    pair: tuple[Core, Edge], cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    core, edge = pair
    await filled(core, edge)
    if cause == "restart":
        core.identity.incarnation += 1
    elif cause == "overflow":
        for number in range(5):
            core.log.append(Block(SPACE, bytes([number]) * 64, 1))
    elif cause == "cut off":
        monkeypatch.setattr(mirror, "POLL_S", mirror.LEASE_S - 0.2)  # type: ignore[attr-defined]  # gives up sooner
        core.is_reachable = False
    else:
        members = (*MAP.members, Member("new", "a", 1, "127.0.0.1:3"))
        await edge.mirror.adopt(ClusterMap("test", 2, members, SlotMap((1,) * 16_384)))
    await eventually_async(lambda: not edge.engine.status().blocks)


async def test_an_overflow_costs_only_the_namespace_that_has_filled_the_log(pair) -> None:
    core, edge = pair
    kept, doomed = await filled(core, edge), await filled(core, edge)
    core.delete(doomed)
    for number in range(20):
        core.log.append(Block(SPACE._replace(name="busy"), bytes([number]) * 64, kept.block.slot))
    await eventually_async(lambda: edge.mirror.counters["edge_invalidations"])
    await filled(core, edge)
    assert (edge.has(kept), edge.has(doomed)) == (True, False)
    assert not edge.mirror.counters["edge_dropped_blocks"]


async def test_no_read_path_serves_after_the_lease(pair: tuple[Core, Edge]) -> None:
    core, edge = pair
    key, engine = (await filled(core, edge)).block.key, edge.engine
    end_ms = engine.lease_until_ms
    assert engine.find(SPACE, DIGEST, key, 0, end_ms - 1) is not None
    assert engine.find(SPACE, DIGEST, key, 0, end_ms) is None
    assert engine.read(SPACE, DIGEST, (key, 0, 0), end_ms) is None
    events: list[Event[Any]] = [
        Lookup(SPACE, DIGEST, (key,), (True,), 0),
        BeginReadBatch(SPACE, DIGEST, [(key, 0, 0)]),
    ]
    for event in events:
        with pytest.raises(UnavailableError, match="no lease"):
            engine.handle(event, end_ms)


@pytest.mark.parametrize("overwrite", [True, False])
async def test_a_block_that_a_peer_replaces_is_dropped(
    pair: tuple[Core, Edge], *, overwrite: bool
) -> None:
    """A peer's overwrite, or its earlier store of the same block, wins at the core."""
    core, edge = pair
    snapshot = await core.snapshot(SPACE, (await filled(core, edge)).block.key)
    assert isinstance(snapshot, Snapshot)
    old, handlers = snapshot.block, core.log.handlers()
    new = old._replace(group=old.group ^ 1, clock=old.clock - 1, overwrite=overwrite)
    (grant,) = handlers[BeginReplicas](BeginReplicas([new]))
    assert isinstance(grant, ReplicaGrant)
    handlers[CommitReplicas](CommitReplicas([grant.id]))
    await eventually_async(lambda: not edge.engine.status().blocks)
