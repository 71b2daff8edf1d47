"""`LoadService`: the load report of a cache node."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvorum.node.control.cluster.group import CONTROL_SHARD
from kvorum.node.control.reporting.load import LoadMeter
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.engine.events.load import GetPinnedBytes
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.health.monitor import HealthMonitor
from kvorum.node.member.replication.replicator import Replicator
from kvorum.v1 import load_pb2, load_pb2_grpc


class LoadService(load_pb2_grpc.LoadServiceServicer):
    """Handlers of `LoadService`. `counters` returns those of the control process's components."""

    def __init__(
        self,
        node: ServiceContext,
        health: HealthMonitor,
        replicator: Replicator,
        counters: Callable[[], Mapping[str, int]],
    ) -> None:
        self._authorizer = node.authorizer
        self._meter = LoadMeter(node.driver, node.admission, node.lifecycle)
        self._driver = node.driver
        self._hosts = node.control.hosts
        self._prices = node.prices
        self._health = health
        self._replicator = replicator
        self._counters = counters

    async def GetLoad(
        self, request: load_pb2.GetLoadRequest, context: Context
    ) -> load_pb2.GetLoadResponse:
        """Return the load report."""
        self._authorizer.admin(request.context, context)
        report = await self._meter.report()
        count, peers = self._counters().get, self._replicator.reports()
        report.not_ready = "; ".join(self._health.checks().not_ready)
        report.replication_lag_s = max((peer.lag_ms for peer in peers), default=0) / 1000
        report.missing_copies = self._health.missing_copies()
        report.strong_under_replicated = count("strong_under_replicated", 0)
        report.disk_fill = count("strong_payload_bytes", 0) / count("strong_payload_bytes_max", 1)
        report.cross_zone_price = self._prices.current.cross_zone_price
        by_slot, report.pinned_bytes_max = await self._driver.apply(GetPinnedBytes())
        report.pinned_bytes.update(by_slot)
        self._hosts.add_load(report, with_hosts=report.shard == CONTROL_SHARD)
        totals = report.counters
        totals.peer_bytes = sum(peer.payload_bytes for peer in peers) + count("moved_bytes", 0)
        totals.sent_bytes += count("edge_fill_bytes", 0) + count("host_fill_bytes", 0)
        totals.strong_payloads = count("strong_payloads", 0) + count("strong_payloads_collected", 0)
        return report
