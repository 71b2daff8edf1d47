"""Computes the CPU and bandwidth that clients demand, whichever members or edges serve them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from kvorum.autoscaler.signals.rates import Interval, Rates, total

_IDLE_CORES: Final = 0.05
"""CPU that an idle control process uses for heartbeats, consensus and probes."""
_CALL_BYTES: Final = 100_000
"""Payload that costs the control process about as much CPU as one gRPC call."""


class Demand(NamedTuple):
    """Demand of the whole cluster, refused requests included.

    Attributes:
        cpu_cores: of all data processes or of all control processes, whichever is more.
        serving_cores: the same without the lookups in the directory.
        read_bytes_per_s: the part of `bytes_per_s` that clients and hosts read on the bulk plane.
    """

    cpu_cores: float
    bytes_per_s: float
    requests_per_s: float
    serving_cores: float
    read_bytes_per_s: float


def estimate_demand(nodes: Collection[Interval], edges: Collection[Interval], zones: int) -> Demand:
    """Return the demand on cache nodes and edge nodes together."""
    core, edge = total(one.rates for one in nodes), total(one.rates for one in edges)
    bulk_cores = control_cores = bytes_per_s = sent_bytes_per_s = 0.0
    for one in (*nodes, *edges):
        cores, node_bytes_per_s, node_sent_per_s, growth = _offered(one)
        bulk_cores += cores
        control_cores += max(one.rates.control_cpu_s - _IDLE_CORES, 0.0) * growth
        bytes_per_s += node_bytes_per_s
        sent_bytes_per_s += node_sent_per_s
    both = total((core, edge))
    client_share, directory_share = _control_shares(both, zones)
    filled_bytes = min(edge.fill_bytes, core.sent_bytes)
    return Demand(
        max(bulk_cores, control_cores * (client_share + directory_share)),
        bytes_per_s - filled_bytes,
        max(both.requests - min(edge.fill_requests, core.requests), both.refused),
        max(bulk_cores, control_cores * client_share),
        sent_bytes_per_s - filled_bytes,
    )


def _offered(one: Interval) -> tuple[float, float, float, float]:
    """Return a node's bulk CPU, bytes and bulk reads with refusals, and offered over served.

    A refused request costs as much as the average served one: of this interval or, if none was
    served, of the node's lifetime.
    """
    rates = one.rates
    is_serving = rates.requests > rates.refused
    sample = rates if is_serving else one.lifetime
    more = rates.refused / max(sample.requests - sample.refused, 1e-3 if is_serving else 1.0)
    return (
        rates.bulk_cpu_s + more * sample.bulk_cpu_s,
        rates.client_bytes + more * sample.client_bytes,
        rates.bulk_sent_bytes + more * sample.bulk_sent_bytes,
        1 + more if is_serving else 1.0,
    )


def _control_shares(rates: Rates, zones: int) -> tuple[float, float]:
    """Return the shares of the control processes' work for clients, and for directory lookups.

    Peer traffic beyond the replicas of the current stores is migration or repair. Like the fills of
    edge nodes, it costs the sender and the receiver. The polls and publications of host nodes are
    no demand either: every new member would get as many.
    """
    calls = rates.grpc_bytes + _CALL_BYTES * rates.grpc_requests
    replicated = min(rates.peer_bytes, rates.received_bytes * (zones - 1))
    lookups, upkeep = _CALL_BYTES * rates.directory_lookups, _CALL_BYTES * rates.host_upkeep_calls
    work = calls + lookups + upkeep + 2 * (rates.peer_bytes + rates.fill_bytes)
    if not work:
        return 0.0, 0.0
    return (calls + 2 * replicated) / work, lookups / work
