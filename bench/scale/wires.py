"""Simulated transport that replaces a client's connection pool and a node's peer channels.

It carries the real gRPC messages, but charges both sides the CPU costs measured on the bulk plane.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Final

import grpc
import grpc.aio

from bench.scale.costs import Costs
from bench.scale.machine import Process
from bench.scale.network import (
    Network,
    Queue,
    Stream,
    servicer_context,
    with_deadline,
    with_grpc_errors,
)
from bench.scale.nodes import Node
from bench.scale.work import BLOCKS
from kvorum.node.control.auth import credentials
from kvorum.node.control.cluster.compression import Compressor
from kvorum.node.control.cluster.peer import Peer
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, replication_pb2
from kvorum.v1.frames import Frame, decoder, encode

WORKER: Final[ContextVar[Process]] = ContextVar("WORKER")
"""The process that is charged for the current client call."""

_WATCH_S: Final = 3_600.0
_GOT: Final = decoder(cache_pb2.GetResponse)
_PUT: Final = decoder(cache_pb2.PutRequest)
_REPLICATED: Final = decoder(replication_pb2.ReplicateRequest)


class SimulatedTransport:
    """Delivers calls to simulated nodes and charges their CPU and network time.

    Attributes:
        nodes: the nodes, by address.
    """

    def __init__(self, costs: Costs, network: Network, rng: random.Random) -> None:
        self.nodes: dict[str, Node] = {}
        self.costs = costs
        self.network = network
        self.rng = rng

    async def lookup(self, node: Node, zone: str, request: Any) -> Any:
        """Run a lookup on a node."""
        cost, vary = self.costs.lookup, self.costs.vary(self.rng)
        await self._arrive(node, zone)
        await node.data.work(cost.node_s * vary)
        answer = await with_grpc_errors(node.cache.Lookup(request, servicer_context()))
        await self.network.delay(node.member.zone, zone)
        await WORKER.get().work(cost.client_s * vary)
        return answer

    async def get(self, node: Node, zone: str, request: Any, put: Callable[[Any], None]) -> None:
        """Fetch blocks from a node, overlapping client and node work after the first block."""
        cost, vary = self.costs.fetch, self.costs.vary(self.rng)
        frames: list[Any] = []

        async def write(frame: Frame[Any]) -> None:
            frames.append(_GOT(encode(frame)))

        await self._arrive(node, zone)
        await with_grpc_errors(node.cache.Get(request, servicer_context(write)))
        share = len(request.items) / BLOCKS * vary
        await node.data.work(cost.node_s * share / BLOCKS)
        rest = node.data.work(cost.node_s * share * (1 - 1 / BLOCKS))
        await self.network.delay(node.member.zone, zone)
        await WORKER.get().work(cost.client_s * share)
        await rest
        for frame in frames:
            put(frame)

    async def _arrive(self, node: Node, zone: str) -> None:
        """Deliver a request to a node."""
        await self.network.delay(zone, node.member.zone)
        node.offered += 1
        await self.network.wait_reachable(node.member.zone)

    async def plain(
        self,
        node: Node,
        zone: str,
        method: Callable[[Any, Any], Any],
        request: Any,
        metadata: Any = (),
    ) -> Any:
        """Run a unary call with negligible CPU cost."""
        await self.network.delay(zone, node.member.zone)
        await self.network.wait_reachable(node.member.zone)
        answer = await with_grpc_errors(method(request, servicer_context(metadata=metadata)))
        await self.network.delay(node.member.zone, zone)
        return answer

    def put(self, node: Node, zone: str, timeout_s: float) -> Stream:
        """Open a `Put` stream to a node."""
        cost, vary, worker = self.costs.store, self.costs.vary(self.rng), WORKER.get()

        async def serve(there: Queue, _: Any) -> Any:
            return await with_deadline(
                timeout_s, self._stored(node, zone, there, cost.node_s * vary)
            )

        async def send(frame: Frame[Any]) -> Any:
            if frame.head.chunks:
                await worker.work(cost.client_s * vary)
            return _PUT(encode(frame))

        return Stream(serve, send)

    async def _stored(self, node: Node, zone: str, there: Queue, node_s: float) -> Any:
        await self._arrive(node, zone)
        answer = await node.cache.Put(there, servicer_context(read=there.get))
        await node.data.work(node_s)
        await self.network.delay(node.member.zone, zone)
        return answer

    def replicate(self, source: str, target: str, metadata: Any) -> Stream:
        """Open a `Replicate` stream between two nodes."""
        sender, receiver = self.nodes[source], self.nodes[target]
        zones = sender.member.zone, receiver.member.zone
        block_s = self.costs.replicate_s / BLOCKS / 2

        async def serve(there: Queue, answer: Any) -> None:
            await receiver.replication.Replicate(there, servicer_context(answer, metadata))

        async def send(frame: Frame[Any]) -> Any:
            seconds = block_s * len(frame.head.entries)
            if seconds:
                await sender.control.work(seconds)
                receiver.control.work(seconds)
            await self.network.delay(*zones)
            await self.network.wait_reachable(*zones)
            return _REPLICATED(encode(frame))

        return Stream(serve, send)


class Pool:
    """The simulated connection pool of a client in `zone`."""

    tls = None

    def __init__(self, wires: SimulatedTransport, zone: str) -> None:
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
            return await with_deadline(timeout, wires.lookup(node, zone, request))

        async def tally(*_: Any, **__: Any) -> None:
            """Drop it: the simulation counts hits at its clients."""

        def plain(method: Callable[[Any, Any], Any]) -> Callable[..., Any]:
            async def call(request: Any, *, timeout: float, **_: Any) -> Any:
                return await with_deadline(timeout, wires.plain(node, zone, method, request))

            return call

        def watch(request: Any, **_: Any) -> _ReadCall:
            async def run(put: Callable[[Any], None]) -> None:
                async def write(message: Any) -> None:
                    put(message)

                await node.cluster.WatchTopology(request, servicer_context(write))

            return _ReadCall(run, _WATCH_S)

        return SimpleNamespace(
            cache=SimpleNamespace(Lookup=lookup),
            filters=SimpleNamespace(Tally=tally),
            cluster=SimpleNamespace(
                GetTopology=plain(node.cluster.GetTopology),
                WatchTopology=watch,
            ),
            namespaces=SimpleNamespace(
                GetNamespace=plain(node.namespaces.GetNamespace),
                CreateNamespace=plain(node.namespaces.CreateNamespace),
            ),
            get=lambda: (
                lambda request, *, timeout, **_: _ReadCall(
                    lambda put: wires.get(node, zone, request, put), timeout
                )
            ),
            put=lambda: lambda *, timeout, **_: wires.put(node, zone, timeout),
            warm=lambda: None,
        )

    async def connect(self, addresses: Iterable[str], timeout_s: float, **_: object) -> None:
        """Do nothing; simulated links need no setup."""

    async def keep_only(self, addresses: Iterable[str]) -> None:
        """Do nothing; simulated links need no cleanup."""

    async def drop(self, address: str) -> None:
        """Do nothing; simulated links need no cleanup."""

    async def close(self) -> None:
        """Do nothing; simulated links need no cleanup."""


class _ReadCall:
    """The client side of a call with a stream of responses."""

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
            found = await with_deadline(left_s, self._frames.get())
        if isinstance(found, grpc.aio.AioRpcError):
            raise found
        return found

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (message := await self.read()) is not grpc.aio.EOF:
            yield message

    def cancel(self) -> None:
        """Cancel the call."""
        self._task.cancel()


class Channels:
    """The simulated peer channels of the node at address `source`."""

    def __init__(self, wires: SimulatedTransport, source: str, token: str) -> None:
        self.metadata = credentials(token)
        self.compressor = Compressor("off")  # 64-byte payloads represent 256 KiB blocks
        self.traffic = Counter[str]()
        self._wires = wires
        self._source = source

    def peer(self, member: Member) -> Peer:
        """Return the services of a member."""
        return Peer(member.name, self.open(member), self.metadata)

    def bulk(self, _: Member) -> None:
        """Return None: the bulk plane is not simulated."""

    def open(self, member: Member) -> Any:
        """Return a channel to a member. Calls other than `Replicate` cost no CPU time."""
        wires = self._wires

        def unary(path: str, **_: Any) -> Any:
            async def call(request: Any, *, timeout: float, metadata: Any) -> Any:
                node, zone = wires.nodes[member.address], wires.nodes[self._source].member.zone
                service = node.edges if "EdgeService" in path else node.replication
                method = getattr(service, path.rpartition("/")[2])
                return await with_deadline(
                    timeout, wires.plain(node, zone, method, request, metadata)
                )

            return call

        def fill(request: Any, *, timeout: float, metadata: Any) -> _ReadCall:
            async def run(put: Callable[[Any], None]) -> None:
                async def write(frame: Frame[Any]) -> None:
                    put(_REPLICATED(encode(frame)))

                node = wires.nodes[member.address]
                await node.data.work(wires.costs.fetch.node_s * len(request.blocks.blocks) / BLOCKS)
                await node.edges.Fill(request, servicer_context(write, metadata))

            return _ReadCall(run, timeout)

        return SimpleNamespace(
            unary_unary=unary,
            unary_stream=lambda *_, **__: fill,
            stream_stream=lambda *_, **__: (
                lambda metadata: wires.replicate(self._source, member.address, metadata)
            ),
        )
