"""A simulated cluster, preloaded with prompts and accessed by real clients."""

from __future__ import annotations

import asyncio
import random
import time
from typing import Any, Final, cast

from bench.scale.clock import EPOCH_S
from bench.scale.costs import Costs
from bench.scale.machine import Machine
from bench.scale.network import Network
from bench.scale.nodes import PAYLOAD, SPACE, Node
from bench.scale.popularity import Population
from bench.scale.wires import Channels, Pool, SimulatedTransport
from bench.scale.work import FINGERPRINT, NAMESPACE
from kvorum.client import AsyncClient, ClientSettings
from kvorum.core.checksum import frame_checksums
from kvorum.core.keys import Chain, tenant_salt
from kvorum.node.engine.events.base import ReplicaBlock
from kvorum.node.engine.events.blocks import BeginReplica, CommitReplica, ReplicaGrant
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile

ZONES: Final = 3
REPLICAS: Final = 2
CORES: Final = 4
"""Cores per node, enough that its processes never wait for one."""
PROMPTS: Final = 40
"""Preloaded prompts per node."""
_SECRET: Final = bytes(32)
_HEARTBEAT_S: Final = 1.0
_PORT: Final = 20_000
_DIGEST: Final = FINGERPRINT.digest()


class Cluster:
    """All simulated nodes and their data.

    Attributes:
        map: members and slots.
        nodes: the nodes, by address.
        network: the simulated network.
        rng: the source of randomness.
        population: the preloaded prompts.

    Args:
        shards: nodes per zone.
        costs: CPU costs of operations.
        seed: random seed.
        skew: Zipf exponent of prompt popularity.
        network: the simulated network.
        machine: a machine shared by all nodes; None gives each node its own.
    """

    def __init__(
        self,
        shards: int,
        costs: Costs,
        seed: int,
        skew: float,
        network: Network,
        machine: Machine | None = None,
    ) -> None:
        self.rng = random.Random(seed)
        salt = tenant_salt(_SECRET, SPACE.tenant)
        self.population = Population.draw(shards * ZONES * PROMPTS, salt, skew)
        ports = range(_PORT, _PORT + shards * ZONES)
        file = ClusterFile.local(ZONES, shards, ports, _SECRET, "p" * 16, "a" * 16)
        self.map, self._file = file.map, file
        self.network = network
        self.wires = SimulatedTransport(costs, self.network, self.rng)
        self.nodes = self.wires.nodes
        clock = Clock(time.time_ns)  # virtual time
        for shard in self.map.shards:
            for member in self.map.shard_members(shard):
                channels = Channels(self.wires, member.address, file.peer_token)
                self.nodes[member.address] = Node(
                    self._file, member, clock, machine or Machine(CORES), channels
                )
        for keys in self.population.chains:
            self._place(keys)

    def _place(self, keys: Chain) -> None:
        """Insert a prompt on every node that should hold it, as replication would."""
        sizes, slot = (len(PAYLOAD),), keys.slot(0)
        sums = frame_checksums(memoryview(PAYLOAD), sizes)
        blocks = [
            ReplicaBlock(
                namespace=SPACE,
                fingerprint_digest=_DIGEST,
                key=key,
                parent=keys.parent(index),
                index=index,
                slot=slot,
                group=1,
                clock=EPOCH_S * 1_000 << 16,
                stored_ms=EPOCH_S * 1_000,
                overwrite=False,
                frame_sizes=(sizes,),
                frame_crc32c=(sums,),
                codecs=(0,),
                created=0,
            )
            for index, key in enumerate(keys.keys)
        ]
        for member in self.map.replicas(slot, REPLICAS):
            driver = self.nodes[member.address].driver
            for block in blocks:
                grant = driver.apply(BeginReplica(block))
                assert isinstance(grant, ReplicaGrant), grant
                driver.apply(CommitReplica(grant.id))

    async def run(self) -> None:
        """Run all nodes until cancelled.

        In place of heartbeats, each node sees its shard and the member that plans mirrors as up,
        even during an outage, and learns of all hot slots.
        """
        nodes, reported = self.nodes.values(), dict[str, frozenset[int]]()
        planner = min(nodes, key=lambda node: node.member.name)
        async with asyncio.TaskGroup() as group:
            for node in nodes:
                group.create_task(node.run())
            while True:
                for node in nodes:
                    name, own = node.member.name, node.membership.hot.own
                    shard = self.map.shard_members(node.member.shard)
                    for peer in {planner, *(self.nodes[one.address] for one in shard)} - {node}:
                        node.record_heartbeat(peer)
                    if reported.get(name, frozenset()) != own:
                        reported[name] = own
                        for peer in (one for one in nodes if one is not node):
                            peer.membership.hot.record_report(name, own)
                await asyncio.sleep(_HEARTBEAT_S)

    @property
    def lag(self) -> int:
        """Blocks queued for replication on all nodes."""
        return sum(
            len(link.queue)
            for node in self.nodes.values()
            for link in node.replicator.streams.values()
        )

    def client(self, zone: str, settings: ClientSettings) -> AsyncClient:
        """Return a real client connected to the simulated nodes."""
        addresses = [self.map.shard_members(shard)[0].address for shard in self.map.shards[:3]]
        client = AsyncClient(
            addresses, namespace=NAMESPACE, fingerprint=FINGERPRINT, zone=zone, settings=settings
        )
        client.operations.rpc.pool = cast("Any", Pool(self.wires, zone))
        return client
