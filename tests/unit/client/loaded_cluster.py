"""A loaded cluster in virtual time: real clients and fake nodes with service times.

There is no network: each client's channel pool is replaced by one that calls the nodes of
`tests.integration.client.faulty_node` in this process.
"""

from __future__ import annotations

import asyncio
import enum
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from types import SimpleNamespace
from typing import Any, Final, NoReturn, cast

import grpc
import grpc.aio
import numpy as np

from kvorum.client import AsyncClient, ClientSettings
from kvorum.client.buffers.tensors import Array
from kvorum.core.errors import OverloadedError
from kvorum.core.keys import chain
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import decoder
from kvorum.v1.status import abort
from tests.integration.client.faulty_node import (
    SALT,
    Blocks,
    Cluster,
    FaultyNode,
    Namespaces,
    Payload,
    State,
    Stored,
)
from tests.unit.client.samples import build

WIRE_S: Final = 0.0001
"""Network delay to a node."""
SERVICE_S: Final = {"Lookup": 0.0002, "Get": 0.004}
"""Mean service time per method. Calls of one method are served one at a time."""
QUEUE_MAX: Final = 16
"""Queue length at which a node rejects calls."""
PROMPTS: Final = 64
FINGERPRINT: Final = build(layout="opaque")

_DECODE: Final = decoder(cache_pb2.GetResponse)


class Life(enum.Enum):
    """The state of a simulated node."""

    UP = "up"
    DEAD = "dead"
    """Connections are refused: every call fails at once."""
    STOPPED = "stopped"
    """The node hangs: every call reaches its deadline."""


class QueueingNode(FaultyNode):
    """A node of limited speed that rejects calls when its queue is full.

    Attributes:
        life: whether it is up, dead or stopped.
    """

    def __init__(self, cluster: Cluster, member: Member, rng: random.Random) -> None:
        super().__init__(cluster, member)
        self.life = Life.UP
        self._rng = rng
        self._waiting = Counter[str]()
        self._turns = {method: asyncio.Lock() for method in SERVICE_S}

    async def enter(self, method: str, context: Any) -> None:
        """Admit a call and wait for its service time."""
        self.calls[method] += 1
        if method not in SERVICE_S:
            return
        if self._waiting[method] >= QUEUE_MAX:
            await abort(context, OverloadedError("busy", retry_after_s=0.05))
        self._waiting[method] += 1
        try:
            async with self._turns[method]:
                await asyncio.sleep(self._rng.expovariate(1 / SERVICE_S[method]))
        finally:
            self._waiting[method] -= 1

    @property
    def offered(self) -> int:
        """The number of lookups and gets received, including rejected ones."""
        return sum(self.calls[method] for method in SERVICE_S)


class FakeChannelPool:
    """An in-process replacement for a client's `ChannelPool`."""

    tls = None

    def __init__(self, nodes: Iterable[QueueingNode]) -> None:
        self._links = {node.member.address: _link(node) for node in nodes}

    def link(self, address: str) -> Any:
        return self._links[address]

    async def connect(self, addresses: Iterable[str], timeout_s: float, **_) -> None: ...

    async def keep_only(self, addresses: Iterable[str]) -> None: ...

    async def drop(self, address: str) -> None: ...

    async def close(self) -> None: ...


async def _no_billing(_request: object, context: Any) -> None:
    await context.abort(grpc.StatusCode.UNIMPLEMENTED, "no such service")


def _link(node: QueueingNode) -> SimpleNamespace:
    blocks, state, spaces = Blocks(node), State(node), Namespaces(node)
    return SimpleNamespace(
        cache=SimpleNamespace(Lookup=_unary(node, blocks.lookup)),
        cluster=SimpleNamespace(
            GetTopology=_unary(node, state.get_topology),
            WatchTopology=lambda *_, **__: _UnimplementedWatch(),
        ),
        namespaces=SimpleNamespace(
            GetNamespace=_unary(node, spaces.get_namespace),
            CreateNamespace=_unary(node, spaces.create_namespace),
        ),
        usage=SimpleNamespace(GetHotKeys=_unary(node, _no_billing)),
        get=lambda: lambda request, timeout, metadata: _Stream(node, request, timeout),  # noqa: ARG005
        warm=lambda: None,
    )


class _Context:
    """The server's side of a call; an error goes to the caller as gRPC would raise it."""

    def __init__(self) -> None:
        self._trailing: Any = ()

    def set_trailing_metadata(self, metadata: Any) -> None:
        self._trailing = metadata

    async def abort(self, code: grpc.StatusCode, details: str) -> NoReturn:
        raise _failure(code, details, self._trailing)


def _failure(code: grpc.StatusCode, details: str, trailing: Any = ()) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, cast("Any", ()), trailing, details)


def _unary(node: QueueingNode, handler: Callable[[Any, Any], Any]) -> Callable[..., Any]:
    async def call(request: Any, *, timeout: float, **_: object) -> Any:  # as gRPC has it
        return await _within(timeout, _reach(node, lambda: handler(request, _Context())))

    return call


async def _reach(node: QueueingNode, call: Callable[[], Any]) -> Any:
    await asyncio.sleep(WIRE_S)
    if node.life is Life.DEAD:
        raise _failure(grpc.StatusCode.UNAVAILABLE, "connection refused")
    if node.life is Life.STOPPED:
        await asyncio.Event().wait()
    return await call()


async def _within(seconds: float, call: Any) -> Any:
    try:
        async with asyncio.timeout(seconds):
            return await call
    except TimeoutError:
        raise _failure(grpc.StatusCode.DEADLINE_EXCEEDED, "too late") from None


class _Stream:
    """The response stream of one `Get`."""

    def __init__(self, node: QueueingNode, request: Any, timeout: float) -> None:
        self._node = node
        self._end = asyncio.get_running_loop().time() + timeout
        self._frames: AsyncIterator[bytes] = Payload(node).get(request, _Context())
        self._begun = False

    async def read(self) -> Any:
        left_s = self._end - asyncio.get_running_loop().time()
        if self._begun:
            return await _within(left_s, self._next())
        self._begun = True
        return await _within(left_s, _reach(self._node, self._next))

    async def _next(self) -> Any:
        frame = await anext(self._frames, None)
        return grpc.aio.EOF if frame is None else _DECODE(frame)

    def cancel(self) -> None: ...


class _UnimplementedWatch:
    """The `WatchTopology` stream of a node that does not implement it."""

    async def read(self) -> NoReturn:
        raise _failure(grpc.StatusCode.UNIMPLEMENTED, "not here")

    def cancel(self) -> None: ...


class LoadedCluster:
    """Three zones, each with one node and one client that looks up and fetches prompts.

    Attributes:
        nodes: the nodes, by zone.
        clients: the clients, one in each zone.
        found: the number of prompts that were fetched completely.
        requested: the number of prompts that were requested.

    Args:
        seed: seeds all randomness.
        settings: the clients' settings.
    """

    def __init__(self, seed: int, settings: ClientSettings) -> None:
        self._rng = random.Random(seed)
        random.seed(seed)  # the clients' own jitter
        cluster = Cluster(FINGERPRINT.block_tokens)
        members = [Member(f"n-{zone}", zone, 0, f"{zone}:1") for zone in "abc"]
        cluster.map = ClusterMap("loaded", 1, tuple(members), SlotMap.even(1))
        self.nodes = {m.zone: QueueingNode(cluster, m, self._rng) for m in members}
        self.prompts = [np.arange(at, at + 16, dtype=np.uint32) for at in range(PROMPTS)]
        self.found = self.requested = 0
        for tokens in self.prompts:
            keys = chain(FINGERPRINT, SALT, tokens)
            for member in cluster.map.replicas(keys.slot(0), 2):
                self.nodes[member.zone].blocks[keys.keys[0]] = Stored(bytes(100), (100,), 1)
        self.clients = [self._client(zone, settings) for zone in self.nodes]

    def _client(self, zone: str, settings: ClientSettings) -> AsyncClient:
        addresses = [node.member.address for node in self.nodes.values()]
        client = AsyncClient(
            addresses, namespace="n", fingerprint=FINGERPRINT, zone=zone, settings=settings
        )
        client.operations.rpc.pool = cast("Any", FakeChannelPool(self.nodes.values()))
        return client

    async def load(self, prompts_s: float, seconds: float) -> dict[str, int]:
        """Run the clients and return the number of calls that each node received, by zone.

        Args:
            prompts_s: open-loop arrival rate per client, in prompts per second.
            seconds: the duration.
        """
        before = {zone: node.offered for zone, node in self.nodes.items()}
        async with asyncio.TaskGroup() as group:
            for client in self.clients:
                group.create_task(self._work(group, client, prompts_s, seconds))
        return {zone: node.offered - before[zone] for zone, node in self.nodes.items()}

    async def _work(
        self, group: asyncio.TaskGroup, client: AsyncClient, prompts_s: float, seconds: float
    ) -> None:
        end = asyncio.get_running_loop().time() + seconds
        while asyncio.get_running_loop().time() < end:
            group.create_task(self._serve(client, self._rng.choice(self.prompts)))
            await asyncio.sleep(self._rng.expovariate(prompts_s))

    async def _serve(self, client: AsyncClient, tokens: Array) -> None:
        self.requested += 1
        hit = await client.lookup(tokens)
        fetched = await client.fetch(hit)
        self.found += fetched.tokens == len(tokens)

    async def close(self) -> None:
        """Close the clients."""
        for client in self.clients:
            await client.close()
