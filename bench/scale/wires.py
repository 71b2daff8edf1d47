"""Wires: the ways to nodes, in the place of a client's `Pool` and of a node's `Channels`.

Messages are the real ones, as gRPC would carry them; what is charged to both sides is what the bulk
plane was measured to take.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Final

import grpc
import grpc.aio

from bench.scale.costs import Costs
from bench.scale.machine import Process
from bench.scale.network import Network, Queue, Stream, called, failure, served, within
from bench.scale.nodes import Node
from bench.scale.work import BLOCKS
from kvorum.node.auth import credentials
from kvorum.node.replication.compression import Compressor
from kvorum.placement import Member
from kvorum.v1 import cache_pb2, replication_pb2
from kvorum.v1.frames import Frame, decoder, encode

WORKER: Final[ContextVar[Process]] = ContextVar("WORKER")
"""The process on whose behalf a client calls."""

_GOT: Final = decoder(cache_pb2.GetResponse)
_PUT: Final = decoder(cache_pb2.PutRequest)
_REPLICATED: Final = decoder(replication_pb2.ReplicateRequest)


class Wires:
    """What all connections of one simulation have in common.

    Attributes:
        nodes: the nodes, by address.

    Args:
        costs: what work takes.
        network: how long messages take.
        chance: by how much work varies.
    """

    def __init__(self, costs: Costs, network: Network, chance: random.Random) -> None:
        self.nodes: dict[str, Node] = {}
        self.costs = costs
        self.network = network
        self.chance = chance

    async def lookup(self, node: Node, zone: str, request: Any) -> Any:
        """Have a node answer a lookup."""
        cost, vary = self.costs.lookup, self.costs.vary(self.chance)
        await self._arrive(node, zone)
        await node.data.work(cost.node_s * vary)
        answer = await served(node.cache.Lookup(request, called()))
        await self.network.carry(node.member.zone, zone)
        await WORKER.get().work(cost.client_s * vary)
        return answer

    async def get(self, node: Node, zone: str, request: Any, put: Callable[[Any], None]) -> None:
        """Have a node send blocks; the client works on the first while the node has the next."""
        cost, vary = self.costs.fetch, self.costs.vary(self.chance)
        frames: list[Any] = []

        async def write(frame: Frame[Any]) -> None:
            frames.append(_GOT(encode(frame)))

        await self._arrive(node, zone)
        await served(node.cache.Get(request, called(write)))
        share = len(request.items) / BLOCKS * vary
        await node.data.work(cost.node_s * share / BLOCKS)
        rest = node.data.work(cost.node_s * share * (1 - 1 / BLOCKS))
        await self.network.carry(node.member.zone, zone)
        await WORKER.get().work(cost.client_s * share)
        await rest
        for frame in frames:
            put(frame)

    async def _arrive(self, node: Node, zone: str) -> None:
        """Take a request to a node."""
        await self.network.carry(zone, node.member.zone)
        node.offered += 1
        await self.network.reach(node.member.zone)

    async def plain(
        self, node: Node, zone: str, method: Callable[[Any, Any], Any], request: Any
    ) -> Any:
        """Have a node answer what takes next to no work."""
        await self.network.carry(zone, node.member.zone)
        await self.network.reach(node.member.zone)
        answer = await served(method(request, called()))
        await self.network.carry(node.member.zone, zone)
        return answer

    def put(self, node: Node, zone: str, timeout_s: float) -> Stream:
        """Return a store to a node."""
        cost, vary, worker = self.costs.store, self.costs.vary(self.chance), WORKER.get()

        async def serve(there: Queue, _: Any) -> Any:
            return await within(timeout_s, self._stored(node, zone, there, cost.node_s * vary))

        async def send(frame: Frame[Any]) -> Any:
            if frame.head.chunks:
                await worker.work(cost.client_s * vary)
            return _PUT(encode(frame))

        return Stream(serve, send)

    async def _stored(self, node: Node, zone: str, there: Queue, node_s: float) -> Any:
        await self._arrive(node, zone)
        answer = await node.cache.Put(there, called(read=there.get))
        await node.data.work(node_s)
        await self.network.carry(node.member.zone, zone)
        return answer

    def replicate(self, source: str, target: str, metadata: Any) -> Stream:
        """Return a pipe from node to node."""
        sender, receiver = self.nodes[source], self.nodes[target]
        zones = sender.member.zone, receiver.member.zone
        block_s = self.costs.replicate_s / BLOCKS / 2

        async def serve(there: Queue, answer: Any) -> None:
            await receiver.replication.Replicate(there, called(answer, metadata))

        async def send(frame: Frame[Any]) -> Any:
            seconds = block_s * len(frame.head.entries)
            if seconds:
                await sender.control.work(seconds)
                receiver.control.work(seconds)
            await self.network.carry(*zones)
            await self.network.reach(*zones)
            return _REPLICATED(encode(frame))

        return Stream(serve, send)


class Pool:
    """A client's connections to the nodes.

    Args:
        wires: lead to them.
        zone: where the client is.
    """

    tls = None

    def __init__(self, wires: Wires, zone: str) -> None:
        self._wires = wires
        self._zone = zone
        self._links: dict[str, Any] = {}

    def link(self, address: str) -> Any:
        """Return the stubs of one node."""
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = self._make(self._wires.nodes[address])
        return link

    def _make(self, node: Node) -> Any:
        wires, zone = self._wires, self._zone

        async def lookup(request: Any, *, timeout: float, **_: Any) -> Any:
            return await within(timeout, wires.lookup(node, zone, request))

        def plain(method: Callable[[Any, Any], Any]) -> Callable[..., Any]:
            async def call(request: Any, *, timeout: float, **_: Any) -> Any:
                return await within(timeout, wires.plain(node, zone, method, request))

            return call

        return SimpleNamespace(
            cache=SimpleNamespace(Lookup=lookup),
            cluster=SimpleNamespace(
                GetTopology=plain(node.cluster.GetTopology),
                WatchTopology=lambda *_, **__: _Untold(),
            ),
            namespaces=SimpleNamespace(
                GetNamespace=plain(node.namespaces.GetNamespace),
                CreateNamespace=plain(node.namespaces.CreateNamespace),
            ),
            get=lambda: (
                lambda request, *, timeout, **_: _Getting(
                    lambda put: wires.get(node, zone, request, put), timeout
                )
            ),
            put=lambda: lambda *, timeout, **_: wires.put(node, zone, timeout),
            warm=lambda: None,
        )

    async def connect(self, addresses: Iterable[str], timeout_s: float, **_: object) -> None:
        """Connect to nodes: nothing to do."""

    async def keep_only(self, addresses: Iterable[str]) -> None:
        """Close other links: nothing to do."""

    async def drop(self, address: str) -> None:
        """Close a link: nothing to do."""

    async def close(self) -> None:
        """Close every link: nothing to do."""


class _Getting:
    """The answer to one `Get`, as its caller reads it."""

    def __init__(self, get: Callable[[Callable[[Any], None]], Any], timeout_s: float) -> None:
        self._end = asyncio.get_running_loop().time() + timeout_s
        self._frames: asyncio.Queue[Any] = asyncio.Queue()
        self._task = asyncio.create_task(self._run(get))

    async def _run(self, get: Callable[[Callable[[Any], None]], Any]) -> None:
        try:
            await get(self._frames.put_nowait)
        except grpc.aio.AioRpcError as error:
            self._frames.put_nowait(error)
        self._frames.put_nowait(grpc.aio.EOF)

    async def read(self) -> Any:
        """Return the next message."""
        left_s = self._end - asyncio.get_running_loop().time()
        found = self._frames.get_nowait() if self._frames.qsize() else None
        if found is None:
            found = await within(left_s, self._frames.get())
        if isinstance(found, grpc.aio.AioRpcError):
            raise found
        return found

    def cancel(self) -> None:
        """End the call."""
        self._task.cancel()


class _Untold:
    """The answer to `WatchTopology`: the map does not change while clients work."""

    async def read(self) -> Any:
        """Refuse, as a node of an earlier version does."""
        raise failure(grpc.StatusCode.UNIMPLEMENTED, "not here")

    def cancel(self) -> None:
        """End the call."""


class Channels:
    """One node's connections to the other members of its shard, in the place of the real ones.

    Args:
        wires: lead to them.
        zone: where the node is.
        token: what members show one another.
    """

    def __init__(self, wires: Wires, source: str, token: str) -> None:
        self.metadata = credentials(token)
        self.compressor = Compressor("off")  # blocks of 64 bytes stand for those of 256 KiB
        self._wires = wires
        self._source = source

    def open(self, member: Member) -> Any:
        """Return a channel that knows `Replicate` alone: nothing is lost to damage here."""
        return SimpleNamespace(
            unary_unary=lambda *_, **__: None,
            stream_stream=lambda *_, **__: (
                lambda metadata: self._wires.replicate(self._source, member.address, metadata)
            ),
        )
