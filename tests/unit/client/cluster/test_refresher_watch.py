"""Watching: newer maps arrive by themselves, from whichever node tells.

Method: nodes that are no more than their streams.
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
from kvorum.client.cluster.health import HealthTracker
from kvorum.client.cluster.refresher import TopologyWatcher
from kvorum.client.settings import ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.placement import Member
from kvorum.v1 import cluster_pb2
from tests.unit.client.samples import build_map

NEWS = [
    cluster_pb2.WatchTopologyResponse(),
    *(
        cluster_pb2.WatchTopologyResponse(topology=cluster_pb2.GetTopologyResponse(epoch=epoch))
        for epoch in (2, 3)
    ),
]
SILENT: list[Any] = []


class SocketStream:
    """Says what it has to say, then ends, or is silent for ever."""

    def __init__(self, words: Iterable[Any], *, ends: bool) -> None:
        self.words = list(words)
        self.ends = ends
        self.cancelled = False

    async def read(self) -> Any:
        if self.words:
            return self.words.pop(0)
        if not self.ends:
            await asyncio.Event().wait()
        return grpc.aio.EOF

    def cancel(self) -> None:
        self.cancelled = True


class Nodes:
    """The ways to nodes whose streams are these, one after the other."""

    def __init__(self, *streams: SocketStream) -> None:
        self.streams = streams
        self.health = HealthTracker(ClientSettings(), ClientStats())
        self.metadata = ()
        self.asked: list[tuple[str, int]] = []

    def link(self, member: Member) -> Any:
        def watch(request: cluster_pb2.WatchTopologyRequest, **_: object) -> SocketStream:
            self.asked.append((member.zone, request.after_epoch))
            return self.streams[len(self.asked) - 1]

        return SimpleNamespace(cluster=SimpleNamespace(WatchTopology=watch))


@contextlib.asynccontextmanager
async def watched(
    nodes: Nodes, on_hot_slots: Callable[[Collection[int]], None] = lambda _: None
) -> AsyncIterator[asyncio.Queue[int]]:
    heard: asyncio.Queue[int] = asyncio.Queue()

    async def on_topology(answer: cluster_pb2.GetTopologyResponse) -> None:
        heard.put_nowait(answer.epoch)

    meta: Any = SimpleNamespace(map=build_map("abc", 1), map_digest=bytes(32), zone="b")
    rpc: Any = nodes
    watcher = TopologyWatcher(
        rpc, on_topology, lambda slots, _: on_hot_slots(slots), lambda _: asyncio.sleep(0)
    )
    task = asyncio.ensure_future(watcher.run(lambda: meta))
    try:
        async with asyncio.timeout(10):
            yield heard
    finally:
        task.cancel()


async def test_it_watches_a_node_of_its_zone_and_hears_every_map() -> None:
    nodes = Nodes(SocketStream(NEWS, ends=False))
    async with watched(nodes) as heard:
        assert [await heard.get(), await heard.get()] == [2, 3]
    assert nodes.asked == [("b", 1)]


@pytest.mark.parametrize("ends", [True, False])
async def test_a_node_that_says_no_more_is_left_for_another(
    monkeypatch: pytest.MonkeyPatch, *, ends: bool
) -> None:
    monkeypatch.setattr(refresher, "PAUSE_S_MIN", 0.001)
    monkeypatch.setattr(refresher, "SILENCE_S_MAX", 0.01)
    mute = SocketStream(SILENT, ends=ends)
    nodes = Nodes(
        mute, SocketStream(NEWS[1:], ends=False), *[SocketStream(SILENT, ends=False)] * 1_000
    )
    async with watched(nodes) as heard:
        assert await heard.get() == 2
    assert mute.cancelled


async def test_hot_slots_count_as_long_as_a_node_tells_of_them() -> None:
    told: asyncio.Queue[list[int]] = asyncio.Queue()
    words = [cluster_pb2.WatchTopologyResponse(hot_slots=slots) for slots in ([7, 9], [9])]
    nodes = Nodes(SocketStream(words, ends=True), *[SocketStream(SILENT, ends=False)] * 1_000)
    async with watched(nodes, lambda slots: told.put_nowait(list(slots))):
        assert [await told.get() for _ in range(3)] == [[7, 9], [9], []]
