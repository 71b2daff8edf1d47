"""What a host node reports about itself: to probes, to Prometheus and to the members."""

from __future__ import annotations

import asyncio
import copy
import math
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import chain
from typing import Final

from kvorum.core.status.compression import SAVING_COUNTS
from kvorum.core.status.disk_status import is_disk_counter
from kvorum.core.status.host_status import (
    COUNTS,
    LEAVING,
    SIZES,
    USAGE,
    slow_holder_counters,
    slow_holders,
)
from kvorum.core.status.tenants import ANONYMOUS_AGE, ARENA_WAITING
from kvorum.node.control.reporting.catalog import SHARED_METRICS, Snapshot
from kvorum.node.control.reporting.scrape import block_tokens_of, cold_disk_bytes, scrape
from kvorum.node.control.reporting.status import namespace_status
from kvorum.node.engine.status import EngineStatus, ListUsage, NamespaceUsage
from kvorum.node.host.changes import ChangeFollower
from kvorum.node.http.routes import Request, Response
from kvorum.node.ipc.messages import GetTimings
from kvorum.node.nonvoting.status import BaseStatus, StatusSources, status_metric
from kvorum.system.exposition import Metric, families
from kvorum.v1 import cluster_pb2, host_pb2, load_pb2
from kvorum.v1.zone_traffic import cross_zone_bytes, restored_bytes
from kvorum.wire.connections.endpoints import boot_id

_REPORT_S: Final = 1.0
"""How long the counters of a report are reused."""
_PROBLEM_CHARS_MAX: Final = 1_024
_NAMESPACES_BYTES_MAX: Final = 8 << 10
"""Half of what a member accepts as a report."""
_USAGE_BYTES: Final = 67
"""The most that one namespace adds to a report, besides its name."""
_NAMESPACES_MAX: Final = _NAMESPACES_BYTES_MAX // _USAGE_BYTES
_REPORTED: Final = (*COUNTS, *SAVING_COUNTS, "single_pins", ANONYMOUS_AGE, ARENA_WAITING)
_metric: Final = partial(status_metric, "kvorum_host_")

HOST_METRICS: Final[tuple[Metric[cluster_pb2.GetNodeStatusResponse], ...]] = (
    _metric("ready", "1 if the host node serves, and has restored its drives.", "ready"),
    _metric("leaving", "1 after SIGTERM or `kvorum drain`.", "leaving"),
    _metric(
        "lease_seconds", "Time until the longest of its namespaces' leases ends.", "lease_ms", 1e-3
    ),
    _metric("resident_memory_bytes", "Memory of both processes.", "resident_bytes"),
    _metric("arena_size_bytes", "Size of the arena.", "arena_bytes"),
    _metric("arena_used_bytes", "Arena bytes in use.", "used_bytes"),
    _metric("arena_pinned_bytes", "Arena bytes of pinned prefixes.", "pinned_bytes"),
    _metric("local_hit_blocks_total", "Looked-up blocks that it had.", "local_hit_blocks"),
    _metric("remote_hit_blocks_total", "Those that another host had.", "remote_hit_blocks"),
    _metric("missed_blocks_total", "Those that no host had.", "missed_blocks"),
    _metric("evicted_blocks_total", "Blocks evicted for lack of room.", "evicted_blocks"),
    _metric("received_bytes_total", "Payload copied from other hosts.", "received_bytes"),
    _metric("sent_bytes_total", "Payload copied to other hosts.", "sent_bytes"),
    _metric("copies_total", "Copies from other hosts, including failed ones.", "copies"),
    _metric("failed_copies_total", "Copies that failed or did not fit.", "failed_copies"),
    _metric("stale_locations_total", "Requests to a holder that found nothing.", "stale_locations"),
    _metric(
        "single_pins",
        "Blocks that 0.8.0 pinned here, and no member has yet.",
        "single_pins",
    ),
    Metric(
        "kvorum_host_slow_holder",
        "gauge",
        "1 for up to 8 hosts that it avoids because they were repeatedly slow or silent.",
        ("holder",),
        lambda status: {(name,): 1 for name in slow_holders(status.counters)},
    ),
)


class HostStatus(BaseStatus):
    """Handlers of a host's reports. `counters` returns those of its other components."""

    kind = "host"
    draining_problem = LEAVING
    catalog = HOST_METRICS

    def __init__(
        self,
        sources: StatusSources,
        host: host_pb2.Host,
        changes: ChangeFollower,
        counters: Callable[[], Mapping[str, int]],
    ) -> None:
        super().__init__(sources)
        self._changes = changes
        self._other_counters = counters
        self._report = host_pb2.HostReport(
            host=host, boot_id=boot_id(), unix_path=sources.child.endpoints.unix_path
        )
        self._reported_s = -math.inf
        self._updating = asyncio.Lock()
        self._is_restoring = True

    async def report(self) -> host_pb2.HostReport:
        """Return what the members should know."""
        async with self._updating:  # the polls of a round must all get the new counters
            if time.monotonic() >= self._reported_s + _REPORT_S:
                self._reported_s = time.monotonic()
                await self._update_report()
        report = host_pb2.HostReport(problem="; ".join(self.not_serving())[:_PROBLEM_CHARS_MAX])
        report.MergeFrom(self._report)
        return report

    async def _update_report(self) -> None:
        totals = await self._driver.totals()
        status = self._status_with(totals)
        counts = dict(status.counters)  # faster to iterate than a protobuf map
        self._report_namespaces(await self._driver.apply(ListUsage(_NAMESPACES_MAX)))
        await self._report_load(totals, counts)
        self._report.version = status.version
        self._report.http_url = status.http_url
        counters = self._report.counters
        counters.clear()
        counters.update({name: getattr(status, name) for name in SIZES})
        counters.update(slow_holder_counters(slow_holders(counts)))
        for name, count in counts.items():
            if name in _REPORTED or is_disk_counter(name):
                counters[name] = count

    def load(self) -> load_pb2.GetLoadResponse:
        """Return the load in the latest report."""
        return self._report.load

    async def _report_load(self, totals: EngineStatus, counters: Mapping[str, int]) -> None:
        load = await self._meter.report_with(totals, own_calls=0)
        load.counters.sent_bytes += counters.get("sent_bytes", 0)  # to other nodes
        load.cold_bytes = counters.get("cold_capacity_bytes", 0)
        self._report.load.CopyFrom(load)

    def _report_namespaces(self, uses: Iterable[NamespaceUsage]) -> None:
        self._report.namespaces.clear()
        left_bytes = _NAMESPACES_BYTES_MAX
        for use in uses:
            name = f"{use.id.tenant}/{use.id.name}"
            left_bytes -= len(name) + _USAGE_BYTES
            if left_bytes < 0:
                return
            figures = {figure: getattr(use, figure) for figure in USAGE}
            self._report.namespaces[name].CopyFrom(cluster_pb2.HostUsage(**figures))

    async def metrics(self, _: Request) -> Response:
        """Serve /metrics, with those of a member's that apply."""
        status, engine = await self._status(), await self._driver.status()
        admission, uses = self._node.admission, engine.namespaces
        status.counters.update(
            index_bytes=engine.index_bytes,
            open_calls=int(admission.calls.active),
            open_reads=engine.open_reads,
            open_writes=engine.open_writes,
            refused_calls=admission.calls.refused,
            refused_gets=admission.gets.refused,
            refused_puts=admission.puts.refused,
        )
        status.namespaces.extend(namespace_status(use, None, 0) for use in uses)
        snapshot = Snapshot(
            status=status,
            timings=await self._driver.apply(GetTimings()),
            calls=copy.deepcopy(admission.stats),
            control_cpu_s=time.process_time(),
            block_tokens=block_tokens_of(self._view),
            cold_bytes={(use.id.tenant, use.id.name): use.disk_bytes for use in uses},
            disk_bytes=cold_disk_bytes(status.counters),
            expiry_s={} if self._certificates is None else self._certificates.expiry_s(),
        )
        own = families(self.catalog, status, self._labels())
        return await scrape(chain(own, families(SHARED_METRICS, snapshot, self._labels())))

    async def refresh(self) -> None:
        """See `BaseStatus`."""
        if self._is_restoring:
            self._is_restoring = bool((await self._driver.totals()).counters.get("cold_restoring"))

    def _problems(self) -> Mapping[str, bool]:
        reason = self._changes.problem or "too few members have responded"
        return {f"the host has no lease: {reason}": not self._changes.lease_s}

    def _startup_steps(self) -> Mapping[str, bool]:
        return {
            "the host is restoring its drives": self._is_restoring,
            "the host is registering": not self._changes.is_announced,
        }

    def _counters(self, status: cluster_pb2.GetNodeStatusResponse) -> Mapping[str, int]:
        remote_hits = status.counters.get("remote_hit_blocks", 0)
        return {
            **self._other_counters(),
            **{name: int(holds) for name, holds in self._resources.conditions.items()},
            "restored_bytes": restored_bytes(status.counters),
            "cross_zone_bytes": cross_zone_bytes(status.counters),
            "leaving": int(self._node.lifecycle.draining),
            "lease_ms": round(self._changes.lease_s * 1000),
            "local_hit_blocks": status.lookup_hits - remote_hits,
            "remote_hit_blocks": remote_hits,
            "missed_blocks": status.lookup_misses,
        }
