"""What an edge reports about itself."""

# ruff: noqa: N802  # gRPC names the methods of its services

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.edge.edge_mirror import EdgeMirror
from kvorum.node.edge.host_fills import EdgeFills
from kvorum.node.edge.link import ControlLink
from kvorum.node.nonvoting.status import BaseStatus, StatusSources, status_metric
from kvorum.system.exposition import Metric
from kvorum.v1 import cluster_pb2, load_pb2
from kvorum.v1.zone_traffic import restored_bytes, traffic_of

_metric: Final = partial(status_metric, "kvorum_edge_")

EDGE_METRICS: Final = (
    _metric("ready", "1 if the edge serves reads.", "ready"),
    _metric("lease_seconds", "Time until the earliest of its leases ends.", "edge_lease_ms", 1e-3),
    _metric("followed_nodes", "Core nodes whose invalidations it receives.", "edge_followed_nodes"),
    _metric("resident_memory_bytes", "Memory of both processes.", "resident_bytes"),
    _metric("arena_size_bytes", "Size of the arena.", "arena_bytes"),
    _metric("arena_used_bytes", "Arena bytes in use.", "used_bytes"),
    _metric("arena_pinned_bytes", "Arena bytes of pinned prefixes.", "pinned_bytes"),
    _metric("hit_blocks_total", "Looked-up blocks that were present.", "lookup_hits"),
    _metric("missed_blocks_total", "Looked-up blocks that were absent.", "lookup_misses"),
    _metric("evicted_blocks_total", "Blocks evicted for lack of room.", "evicted_blocks"),
    _metric("filled_bytes_total", "Payload received from the core.", "edge_filled_bytes"),
    _metric("failed_fills_total", "Fill requests that failed or did not fit.", "edge_failed_fills"),
    _metric("invalidations_total", "Deletes and overwrites received.", "edge_invalidations"),
    _metric(
        "dropped_blocks_total",
        "Blocks dropped because a lease ended, a node restarted or a slot moved.",
        "edge_dropped_blocks",
    ),
    Metric[cluster_pb2.GetNodeStatusResponse](
        "kvorum_edge_zone_traffic_bytes_total",
        "counter",
        "As `kvorum_zone_traffic_bytes_total`, for the edge's clients.",
        ("caller_zone", "direction"),
        lambda status: traffic_of(status.counters),
    ),
    Metric[cluster_pb2.GetNodeStatusResponse](
        "kvorum_edge_restored_bytes_total",
        "counter",
        "Payload that clients received, after decoding.",
        (),
        lambda status: restored_bytes(status.counters),
    ),
)


class EdgeStatus(BaseStatus):
    """Handlers of an edge's reports."""

    kind = "edge"
    draining_problem = "the edge is shutting down"
    catalog = EDGE_METRICS

    def __init__(
        self, sources: StatusSources, mirror: EdgeMirror, link: ControlLink, fills: EdgeFills
    ) -> None:
        super().__init__(sources)
        self._mirror = mirror
        self._fills = fills
        self._link = link

    async def GetLoad(
        self, request: load_pb2.GetLoadRequest, context: Context
    ) -> load_pb2.GetLoadResponse:
        """Return the load report."""
        self._node.authorizer.observer(request.context, context, admin=True)
        report = await self._meter.report()
        report.not_ready = "; ".join(self.checks().not_ready)
        counters = (await self._status()).counters
        report.counters.fill_bytes = counters["edge_filled_bytes"]
        report.counters.fill_requests = counters["edge_misses"]
        report.counters.sent_bytes += counters.get("host_fill_bytes", 0)
        return report

    def _problems(self) -> Mapping[str, bool]:
        mirror = self._mirror
        return {
            f"the edge has no lease: {self._link.problem or 'it has ended'}": not mirror.lease_s,
            "the edge receives no node's invalidations": not mirror.followed,
        }

    def _counters(self, _: cluster_pb2.GetNodeStatusResponse) -> Mapping[str, int]:
        return {
            **self._mirror.counters,
            "host_fill_bytes": self._fills.counters()["host_fill_bytes"],
            "edge_followed_nodes": self._mirror.followed,
            "edge_lease_ms": round(self._mirror.lease_s * 1000),
        }
