"""The rates of a node, from the CPU time that a GB costs; see docs/reference/plan.md.

The costs are in `route_costs.json`. `python -m bench.host.publish` writes it from a benchmark run.
"""

from __future__ import annotations

import functools
import json
import math
from enum import StrEnum
from importlib import resources
from typing import Final, NamedTuple

from kvorum.core.config.zone_prices import GB
from kvorum.node.tiers.settings import decoding_threads, encoding_threads

COSTS_FILE: Final = "route_costs.json"
# From `python -m bench.compression`.
_ENCODE_BYTES_PER_CPU_S: Final = 1.2 * GB
_DECODE_BYTES_PER_CPU_S: Final = 2.4 * GB


class Route(StrEnum):
    """Which measured costs apply to a model."""

    DIRECT = "direct"
    LATENT = "direct_latent"
    """Several ranks load the same KV."""


class Cost(NamedTuple):
    """The CPU time of one operation.

    Attributes:
        engine_ms_per_gb: in all ranks together.
        node_ms_per_gb: in all threads of the nodes that take part.
        loop_ms_per_gb: in the event loops that serve the payload, which more CPUs do not divide.
    """

    engine_ms_per_gb: float
    node_ms_per_gb: float
    loop_ms_per_gb: float

    @property
    def engine_cpu_bytes_per_s(self) -> float:
        """The rate of one CPU of an engine."""
        return _rate(self.engine_ms_per_gb)

    @property
    def node_cpu_bytes_per_s(self) -> float:
        """The rate of one CPU of a node."""
        return _rate(self.node_ms_per_gb)

    @property
    def loop_bytes_per_s(self) -> float:
        """The limit of a node with any number of CPUs."""
        return _rate(self.loop_ms_per_gb)

    def node_bytes_per_s(self, cpus: float) -> float:
        """Return the rate of a node that does nothing else."""
        return min(cpus * self.node_cpu_bytes_per_s, self.loop_bytes_per_s)


class RouteCosts(NamedTuple):
    """The costs of one route. A store includes its write to a drive.

    Attributes:
        flows: the TCP connections that one remote hit keeps busy.
    """

    store: Cost
    local_load: Cost
    disk_load: Cost
    remote_load: Cost
    flows: float

    @property
    def network(self) -> Cost:
        """What traffic over TLS costs one node: the mean of a remote load's two nodes."""
        engine_ms, node_ms, loop_ms = self.remote_load
        return Cost(engine_ms, node_ms / 2, loop_ms / 2)


class HostRates(NamedTuple):
    """The bytes per second of a host node that does only one thing.

    Attributes:
        remote: copies to or from other hosts.
        remote_hit: the most that the flows of one remote hit carry.
        is_limited_by_loop: whether more CPUs would leave the rate of stores as it is.
    """

    store: float
    local_load: float
    disk_load: float
    remote: float
    remote_hit: float
    is_limited_by_loop: bool


@functools.cache
def costs_of(route: Route) -> RouteCosts:
    """Return the highest costs that were measured for a route."""
    entry = json.loads(resources.files(__package__).joinpath(COSTS_FILE).read_text())[route]
    flows = entry.pop("flows")
    return RouteCosts(flows=flows, **{name: Cost(**cost) for name, cost in entry.items()})


def host_rates(costs: RouteCosts, cpus: float, store: float, remote: float) -> HostRates:
    """Return all rates of a host node, given two. Those that were measured scale the others."""
    local_speed = store / costs.store.node_bytes_per_s(cpus)
    remote_speed = remote / costs.network.node_bytes_per_s(cpus)
    return HostRates(
        store=store,
        local_load=local_speed * costs.local_load.node_bytes_per_s(cpus),
        disk_load=local_speed * costs.disk_load.node_bytes_per_s(cpus),
        remote=remote,
        # A flow has one thread on each side.
        remote_hit=remote_speed * costs.flows * costs.network.node_cpu_bytes_per_s,
        is_limited_by_loop=costs.store.node_bytes_per_s(cpus) == costs.store.loop_bytes_per_s,
    )


def _rate(ms_per_gb: float) -> float:
    return 1000 * GB / ms_per_gb


class Compression(NamedTuple):
    """What the codec `lossless` gains and costs on a node; nothing with a `ratio` of 1."""

    ratio: float

    def decode_bytes_per_s(self, cpus: float) -> float:
        """Return the rate at which a node decodes hits."""
        if self.ratio == 1:
            return math.inf
        return min(decoding_threads(cpus), cpus) * _DECODE_BYTES_PER_CPU_S

    def load(self, load: float, stored: float, restored: float, cpus: float) -> float:
        """Add the coding of one node's bytes per second to its load, or to that of its threads.

        Compressing a block again after its hit can wait, so that is not counted.
        """
        if self.ratio == 1:
            return load
        encoding, decoding = stored / _ENCODE_BYTES_PER_CPU_S, restored / _DECODE_BYTES_PER_CPU_S
        of_threads = max(encoding / encoding_threads(cpus), decoding / decoding_threads(cpus))
        return max(load + (encoding + decoding) / cpus, of_threads)
