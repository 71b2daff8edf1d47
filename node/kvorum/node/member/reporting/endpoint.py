"""Serves /metrics from a snapshot that is taken at each scrape."""

from __future__ import annotations

import asyncio
import copy
import shutil
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import TYPE_CHECKING, Final

from kvorum.core.status.histogram import Histogram
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.group import CONTROL_SHARD
from kvorum.node.control.reporting.catalog import METRICS, Snapshot
from kvorum.node.control.reporting.scrape import block_tokens_of, cold_disk_bytes, scrape
from kvorum.node.http.routes import Access, Request, Response, Route
from kvorum.node.ipc.messages import GetTimings
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.reporting import audit_metrics, autoscaler_metrics, model_metrics
from kvorum.node.member.reporting.audits import audit_statuses
from kvorum.node.member.reporting.monitor import Monitor
from kvorum.system.exposition import families
from kvorum.v1 import audit_pb2, cluster_pb2
from kvorum.v1.audit_status import describe_audit
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state
from kvorum.v1.model_status import describe_model

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric as Family

_DISK_S: Final = 1.0


class MetricsEndpoint:
    """The /metrics route.

    `status` returns the node's status as an operator gets it, and `expiry_s` its certificates'.
    """

    def __init__(  # keyword-only
        self,
        config: NodeConfig,
        node: ServiceContext,
        membership: Membership,
        monitor: Monitor,
        *,
        status: Callable[[], Awaitable[cluster_pb2.GetNodeStatusResponse]],
        expiry_s: Callable[[], Mapping[str, float]],
    ) -> None:
        self.routes = {"/metrics": Route(self._serve, Access.METRICS)}
        self._state_folder = config.state_folder
        self._node = node
        self._membership = membership
        self._monitor = monitor
        self._status = status
        self._expiry_s = expiry_s
        self._measuring: asyncio.Future[dict[str, tuple[int, int]]] | None = None

    async def _serve(self, _: Request) -> Response:
        member = self._node.lifecycle.identity.member
        labels = {
            "cluster": self._node.map_store.map.cluster,
            "member": member.name,
            "zone": member.zone,
            "shard": str(member.shard),
        }
        policies = self._node.groups.view.policies if member.shard == CONTROL_SHARD else {}
        state = decode_state(policies.get(STATE_POLICY, b""))
        of_autoscaler = () if state is None else families(autoscaler_metrics.METRICS, state, labels)
        audited = await audit_statuses(self._node.groups.control, self._node.driver.clock.unix_ms())
        of_node = families(METRICS, await self._snapshot(), labels)
        models = list(map(describe_model, await self._monitor.models()))
        of_models = families(model_metrics.METRICS, models, labels) if models else ()
        of_audits = _audit_families(audited, labels)
        return await scrape(chain(of_node, of_autoscaler, of_audits, of_models))

    async def _snapshot(self) -> Snapshot:
        node, disk_bytes = self._node, await self._disk_bytes()
        timings, status = await node.driver.apply(GetTimings()), await self._status()
        status.activity.CopyFrom(self._monitor.activity())
        status.counters["open_calls"] = int(node.admission.calls.active)
        cluster_map = node.map_store.map
        uses = (await node.driver.status()).namespaces
        return Snapshot(
            status=status,
            timings=timings,
            calls=copy.deepcopy(node.admission.stats),
            control_cpu_s=time.process_time(),
            delays=Histogram.merged([self._monitor.delays]),
            members=self._members(),
            block_tokens=block_tokens_of(node.groups.view),
            cold_bytes={(use.id.tenant, use.id.name): use.disk_bytes for use in uses},
            epoch=cluster_map.epoch,
            slots=cluster_map.slots.counts().get(status.shard, 0),
            disk_bytes=disk_bytes | cold_disk_bytes(status.counters),
            expiry_s=self._expiry_s(),
        )

    def _members(self) -> dict[tuple[str, ...], int]:
        cluster_map, lifecycle = self._node.map_store.map, self._node.lifecycle
        slots = cluster_map.slots.counts()
        needed = [one for one in cluster_map.members if one.shard == 0 or slots.get(one.shard)]
        counts: dict[tuple[str, ...], int] = {
            (one.zone, state.name.lower()): 0 for one in needed for state in MemberState
        }
        for one in needed:
            if one.name == lifecycle.identity.member.name:
                state = MemberState.DRAINING if lifecycle.draining else MemberState.UP
            else:
                state = self._membership.state(one.name)
            counts[one.zone, state.name.lower()] += 1
        return counts

    async def _disk_bytes(self) -> dict[str, tuple[int, int]]:
        """Measure `state_dir`. A hung disk fails no scrape and blocks only one thread."""
        if self._measuring is None or self._measuring.done():
            self._measuring = asyncio.get_running_loop().run_in_executor(None, self._measure_disk)
        measuring = self._measuring
        await asyncio.wait([measuring], timeout=_DISK_S)
        return measuring.result() if measuring.done() else {}

    def _measure_disk(self) -> dict[str, tuple[int, int]]:
        try:
            usage = shutil.disk_usage(self._state_folder)
        except OSError:
            return {}
        # As in `df`, blocks that are reserved for root are neither used nor free.
        return {"state_dir": (usage.used + usage.free, usage.free)}


def _audit_families(
    statuses: Iterable[audit_pb2.AuditStatus], labels: Mapping[str, str]
) -> Iterator[Family]:
    """Yield the audits' metrics. As a generator, it runs in the scrape's thread."""
    if described := [describe_audit(status) for status in statuses]:
        yield from families(audit_metrics.METRICS, described, labels)
