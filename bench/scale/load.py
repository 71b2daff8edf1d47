"""Simulated workers that look up prompts, fetch the hits and store the misses."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from bench.scale.cluster import Cluster
from bench.scale.machine import Machine, Process
from bench.scale.nodes import PAYLOAD
from bench.scale.wires import WORKER
from bench.scale.work import BLOCKS, NEW, prompt
from kvorum.client import AsyncClient, ClientSettings
from kvorum.placement.topology import Member

WORKERS_PER_CLIENT: Final = 16
"""Workers per client, as in one inference server."""
_OWNER: Final = 1
"""The owner id of new prompts."""
_COUNT_S: Final = 2
_POLL_S: Final = 0.001


@dataclass(slots=True)
class PromptStats:
    """Results of the prompts in one period.

    Attributes:
        times_s: latency of each prompt.
        known: requests for preloaded prompts.
        found: those that were fetched completely.
    """

    times_s: list[float] = field(default_factory=list)
    known: int = 0
    found: int = 0

    def ms(self, quantile: float) -> float:
        """Return a latency quantile in milliseconds."""
        return float(np.quantile(self.times_s, quantile) * 1e3)


class Workers:
    """Workers, spread evenly over the zones.

    Attributes:
        stats: collects the results; may be replaced at any time.
        clients: the clients that the workers share.

    Args:
        cluster: the cluster under load.
        count: number of workers.
        settings: client settings.
        machine: a machine shared by all workers; None gives each worker its own core.
    """

    def __init__(
        self,
        cluster: Cluster,
        count: int,
        settings: ClientSettings,
        machine: Machine | None = None,
    ) -> None:
        self.stats = PromptStats()
        self._cluster = cluster
        self._rng = cluster.rng
        self._cumulated = np.cumsum(cluster.population.rates)
        self._new = itertools.count()
        zones = cluster.map.zones
        shared = -(-count // (WORKERS_PER_CLIENT * len(zones)))
        self.clients = [cluster.client(zone, settings) for zone in zones for _ in range(shared)]
        self._seats = [
            (self.clients[at % len(self.clients)], Process(machine or Machine(1)))
            for at in range(count)
        ]

    async def run_closed_loop(self, end: float) -> None:
        """Run prompts back to back on every worker until the time `end`."""
        async with asyncio.TaskGroup() as group:
            for client, process in self._seats:
                group.create_task(self._worker_loop(client, process, end))

    async def _worker_loop(self, client: AsyncClient, process: Process, end: float) -> None:
        WORKER.set(process)
        loop = asyncio.get_running_loop()
        while loop.time() < end:
            await self._serve(client)

    async def run_open_loop(self, prompts_s: float, seconds: float) -> None:
        """Start `prompts_s` prompts per second on average, without waiting for earlier ones."""
        loop, seats = asyncio.get_running_loop(), itertools.cycle(self._seats)
        end = loop.time() + seconds
        async with asyncio.TaskGroup() as group:
            while loop.time() < end:
                client, process = next(seats)
                WORKER.set(process)  # the task inherits the context
                group.create_task(self._serve(client))
                await asyncio.sleep(self._rng.expovariate(prompts_s))

    async def run_counted(self, prompts_s: float, seconds: int) -> float:
        """Add the reads of `prompts_s` prompts per second to the nodes' counts, without requests.

        Nodes need seconds to react to their counts, which would take hours request by request. Each
        read goes to a node that a client of its zone would choose. Returns the busiest node's reads
        in the last interval, as a multiple of the mean.
        """
        cluster, rng = self._cluster, np.random.default_rng(self._rng.getrandbits(32))
        zones, served = cluster.map.zones, Counter[Member]()
        means = cluster.population.rates * prompts_s * (1 - NEW) * _COUNT_S / len(zones)
        for _ in range(seconds // _COUNT_S):
            served.clear()
            views = (client.operations.meta for client in self.clients)
            for meta in {view.zone: view for view in views if view}.values():
                for chain, reads in zip(cluster.population.chains, rng.poisson(means), strict=True):
                    readers = meta.readers_of(chain.slot(0))
                    members = meta.sharing_nodes(chain.slot(0)) or readers[:1]
                    counts = rng.multinomial(reads, [1 / len(members)] * len(members)).tolist()
                    for member, count in zip(members, counts, strict=True):
                        for one in (member, *readers):
                            if cluster.nodes[one.address].count_reads(chain, count):
                                served[one] += count
                                break
            await asyncio.sleep(_COUNT_S)
        return max(served.values()) * len(cluster.nodes) / served.total()

    async def _serve(self, client: AsyncClient) -> None:
        """Look up one prompt, then fetch or store it."""
        loop, stats = asyncio.get_running_loop(), self.stats
        start, is_new = loop.time(), self._rng.random() < NEW
        tokens = prompt(next(self._new), _OWNER) if is_new else self._popular()
        hit = await client.lookup(tokens)
        fetched = await client.fetch(hit) if hit.tokens else None
        is_found = fetched is not None and fetched.tokens == len(tokens)
        if not hit.tokens:
            await client.store(tokens, [PAYLOAD] * BLOCKS)
        stats.times_s.append(loop.time() - start)
        stats.known += not is_new
        stats.found += is_found and not is_new

    def _popular(self) -> NDArray[np.uint32]:
        """Sample a prompt by popularity."""
        last = len(self._cumulated) - 1
        return prompt(min(int(np.searchsorted(self._cumulated, self._rng.random())), last))


@asynccontextmanager
async def connected(cluster: Cluster, workers: Workers) -> AsyncIterator[None]:
    """Run the nodes and keep the clients connected."""
    replicating = asyncio.create_task(cluster.run())
    for client in workers.clients:
        await client.connect()
    try:
        yield
    finally:
        for client in workers.clients:
            await client.close()
        replicating.cancel()
        await asyncio.wait((replicating,))
        if not replicating.cancelled():
            replicating.result()  # nodes that have failed would give a wrong figure


async def wait_replicated(cluster: Cluster) -> None:
    """Wait until the replication queues are empty."""
    while cluster.lag:  # noqa: ASYNC110  # there is no event to wait on
        await asyncio.sleep(_POLL_S)
