"""`TopologyWatcher` receives newer maps and changes node when a stream fails.

Method: fake nodes that consist of a response stream each.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest

from kvorum.client.cluster import refresher
from kvorum.client.cluster.refresher import TopologyWatcher
from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.transport.health import HealthTracker
from kvorum.placement.topology import Member
from kvorum.v1 import cluster_pb2
from tests.unit.client.samples import build_map

RESPONSES = [
    cluster_pb2.WatchTopologyResponse(),
    *(
        cluster_pb2.WatchTopologyResponse(topology=cluster_pb2.GetTopologyResponse(epoch=epoch))
        for epoch in (2, 3)
    ),
]
SILENT: list[Any] = []


class FakeWatchStream:
    """Yields its responses, then ends or hangs."""

    def __init__(self, responses: Iterable[Any], *, ends: bool) -> None:
        self.responses = list(responses)
        self.ends = ends
        self.cancelled = False

    async def read(self) -> Any:
        if self.responses:
            return self.responses.pop(0)
        if not self.ends:
            await asyncio.Event().wait()
        return grpc.aio.EOF

    def cancel(self) -> None:
        self.cancelled = True


class FakeRpc:
    """A fake RPC client whose successive watch calls return these streams."""

    def __init__(self, *streams: FakeWatchStream) -> None:
        self.streams = streams
        self.health = HealthTracker(ClientSettings(), ClientStats())
        self.metadata = ()
        self.requests: list[tuple[str, int]] = []

    def link(self, member: Member) -> Any:
        def watch(request: cluster_pb2.WatchTopologyRequest, **_: object) -> FakeWatchStream:
            self.requests.append((member.zone, request.after_epoch))
            return self.streams[len(self.requests) - 1]

        return SimpleNamespace(cluster=SimpleNamespace(WatchTopology=watch))


@contextlib.asynccontextmanager
async def watched(
    nodes: FakeRpc, on_hot_slots: Callable[[Collection[int]], None] = lambda _: None
) -> AsyncIterator[asyncio.Queue[int]]:
    epochs: asyncio.Queue[int] = asyncio.Queue()

    async def on_topology(answer: cluster_pb2.GetTopologyResponse) -> None:
        epochs.put_nowait(answer.epoch)

    meta: Any = SimpleNamespace(
        map=build_map("abc", 1), map_digest=bytes(32), zone="b", cluster_incarnation=0, home=None
    )
    rpc: Any = nodes
    watcher = TopologyWatcher(
        rpc, on_topology, lambda slots, _: on_hot_slots(slots), lambda _: asyncio.sleep(0)
    )
    task = asyncio.ensure_future(watcher.run(lambda: meta))
    try:
        async with asyncio.timeout(10):
            yield epochs
    finally:
        task.cancel()


async def test_watcher_uses_a_local_zone_node_and_receives_every_map() -> None:
    nodes = FakeRpc(FakeWatchStream(RESPONSES, ends=False))
    async with watched(nodes) as epochs:
        assert [await epochs.get(), await epochs.get()] == [2, 3]
    assert nodes.requests == [("b", 1)]


@pytest.mark.parametrize("ends", [True, False])
async def test_watcher_changes_node_when_the_stream_ends_or_is_silent(
    monkeypatch: pytest.MonkeyPatch, *, ends: bool
) -> None:
    monkeypatch.setattr(refresher, "PAUSE_S_MIN", 0.001)
    monkeypatch.setattr(refresher, "SILENCE_S_MAX", 0.01)
    silent = FakeWatchStream(SILENT, ends=ends)
    nodes = FakeRpc(
        silent,
        FakeWatchStream(RESPONSES[1:], ends=False),
        *[FakeWatchStream(SILENT, ends=False)] * 1_000,
    )
    async with watched(nodes) as epochs:
        assert await epochs.get() == 2
    assert silent.cancelled


async def test_hot_slots_follow_the_stream_and_are_cleared_when_it_ends() -> None:
    updates: asyncio.Queue[list[int]] = asyncio.Queue()
    responses = [cluster_pb2.WatchTopologyResponse(hot_slots=slots) for slots in ([7, 9], [9])]
    nodes = FakeRpc(
        FakeWatchStream(responses, ends=True), *[FakeWatchStream(SILENT, ends=False)] * 1_000
    )
    async with watched(nodes, lambda slots: updates.put_nowait(list(slots))):
        assert [await updates.get() for _ in range(3)] == [[7, 9], [9], []]
