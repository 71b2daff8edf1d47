"""What both edges and host nodes report about themselves: checks, status and metrics."""

# ruff: noqa: N802  # gRPC names the methods of its services

from __future__ import annotations

import abc
from collections.abc import Mapping, Sequence
from importlib.metadata import version
from typing import ClassVar, Final, Literal, NamedTuple

from kvorum.core.errors import UnavailableError
from kvorum.node.control.certificates import NodeCertificates
from kvorum.node.control.cluster.control_view import ControlView
from kvorum.node.control.data_launcher import DataProcessHandle
from kvorum.node.control.health.checks import DATA_SILENCE_S_MAX, Checks
from kvorum.node.control.health.resources import Resources
from kvorum.node.control.reporting.load import LoadMeter
from kvorum.node.control.reporting.scrape import scrape
from kvorum.node.control.reporting.status import resident_bytes
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.engine.status import EngineStatus
from kvorum.node.http.routes import Request, Response
from kvorum.node.nonvoting.follower import NonVotingContext
from kvorum.system.exposition import Metric, families
from kvorum.v1 import cluster_pb2, node_health_pb2

_VERSION: Final = version("kvorum")


def status_metric(
    prefix: str, name: str, text: str, source: str, scale: float = 1.0
) -> Metric[cluster_pb2.GetNodeStatusResponse]:
    """Export a field or a counter of the status."""
    kind: Literal["counter", "gauge"] = "counter" if name.endswith("_total") else "gauge"

    def read(status: cluster_pb2.GetNodeStatusResponse) -> float:
        return scale * getattr(status, source, status.counters.get(source, 0))

    return Metric(prefix + name, kind, text, (), read)


class StatusSources(NamedTuple):
    """The components that every status reads."""

    node: NonVotingContext
    child: DataProcessHandle
    resources: Resources
    view: ControlView
    certificates: NodeCertificates | None


class BaseStatus(abc.ABC):
    """Handlers of the reports of a node that is no member."""

    kind: ClassVar[str]
    draining_problem: ClassVar[str]
    catalog: ClassVar[Sequence[Metric[cluster_pb2.GetNodeStatusResponse]]]

    def __init__(self, sources: StatusSources) -> None:
        self._node, self._child, self._resources, self._view, self._certificates = sources
        self._driver = sources.child.driver
        self._meter = LoadMeter(self._driver, self._node.admission, self._node.lifecycle)

    @abc.abstractmethod
    def _problems(self) -> Mapping[str, bool]:
        """Return whether each of its own reasons not to serve applies."""

    def _startup_steps(self) -> Mapping[str, bool]:
        """Return whether each reason applies for which it serves, but is not ready yet."""
        return {}

    @abc.abstractmethod
    def _counters(self, status: cluster_pb2.GetNodeStatusResponse) -> Mapping[str, int]:
        """Return the counters to add to a status."""

    async def refresh(self) -> None:  # noqa: B027  # optional
        """Update what `checks` needs from the data process."""

    def _not_live(self) -> tuple[str, ...]:
        silent_s = self._driver.silent_s
        if silent_s > DATA_SILENCE_S_MAX:
            return (f"the data process has not responded for {silent_s:.0f} s",)
        return ()

    def not_serving(self) -> tuple[str, ...]:
        """Return why clients should use another node."""
        failed = {
            self.draining_problem: self._node.lifecycle.draining,
            **self._problems(),
        }
        return self._not_live() or (*filter(failed.get, failed), *self._resources.not_ready())

    def checks(self) -> Checks:
        """Return the health checks."""
        steps = self._startup_steps()
        not_ready = self.not_serving() or (*filter(steps.get, steps),)
        return Checks(self._not_live(), not_ready, ())

    async def fresh_checks(self) -> Checks:
        """Return `checks`, which is never cached."""
        return self.checks()

    async def GetTopology(
        self,
        request: cluster_pb2.GetTopologyRequest,
        context: Context,  # noqa: ARG002  # unauthenticated, as on a core node
    ) -> cluster_pb2.GetTopologyResponse:
        """Answer a client's probe if the node serves. The response has no map."""
        self._node.authorizer.check_context(request.context)
        if reasons := self.not_serving():
            raise UnavailableError(reasons[0], field="node")
        return cluster_pb2.GetTopologyResponse(
            answerer=self._node.lifecycle.answerer(), keeps_owners=True
        )

    async def GetHealth(
        self, request: node_health_pb2.GetHealthRequest, context: Context
    ) -> node_health_pb2.GetHealthResponse:
        """Return the checks."""
        self._node.authorizer.observer(request.context, context)
        checks = self.checks()
        return node_health_pb2.GetHealthResponse(
            answerer=self._node.lifecycle.answerer(),
            not_live=checks.not_live,
            not_ready=checks.not_ready,
            not_safe_to_stop=checks.not_safe_to_stop,
        )

    async def GetNodeStatus(
        self, request: cluster_pb2.GetNodeStatusRequest, context: Context
    ) -> cluster_pb2.GetNodeStatusResponse:
        """Return the node's state, without its namespaces."""
        self._node.authorizer.observer(request.context, context)
        return await self._status()

    async def _status(self) -> cluster_pb2.GetNodeStatusResponse:
        return self._status_with(await self._driver.totals())

    def _status_with(self, engine: EngineStatus) -> cluster_pb2.GetNodeStatusResponse:
        lifecycle, checks = self._node.lifecycle, self.checks()
        status = cluster_pb2.GetNodeStatusResponse(
            answerer=lifecycle.answerer(),
            state=cluster_pb2.MEMBER_STATE_UP,
            uptime_s=(self._driver.clock.now_ms() - lifecycle.started_ms) / 1000,
            version=_VERSION,
            arena_bytes=engine.arena_bytes,
            used_bytes=engine.used_bytes,
            pinned_bytes=engine.pinned_bytes,
            staged_bytes=engine.staged_bytes,
            resident_bytes=resident_bytes() + self._child.private_bytes,
            blocks=engine.blocks,
            lookup_hits=engine.lookup_hits,
            lookup_misses=engine.lookup_misses,
            misses={miss.name: count for miss, count in engine.misses.items()},
            counters={
                **self._node.admission.with_traffic(engine.counters),
                **self._node.authorizer.authenticator.counters(),
                "live": int(not checks.not_live),
                "ready": int(not checks.not_ready),
            },
            http_url=lifecycle.http_url,
        )
        status.counters.update(self._counters(status))
        return status

    async def metrics(self, _: Request) -> Response:
        """Serve /metrics."""
        return await scrape(families(self.catalog, await self._status(), self._labels()))

    def _labels(self) -> dict[str, str]:
        own = self._node.lifecycle.identity.member
        return {"cluster": self._node.cluster_name, self.kind: own.name, "zone": own.zone}
