"""Reconciles one `KvorumCluster`: its size, its rollout and its status."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from datetime import UTC, datetime
from typing import Final, NoReturn

from kvorum.autoscaler.control.controller import DISK_FILL_MAX
from kvorum.autoscaler.kubernetes.api import ConflictError, Kubernetes
from kvorum.autoscaler.kubernetes.election import LeaseLock
from kvorum.autoscaler.kubernetes.objects import APPLIED_SHARDS, Cluster, Pod
from kvorum.autoscaler.kubernetes.rollout import Fleet, Restart, next_restart, not_running
from kvorum.autoscaler.kubernetes.stateful_sets import StatefulSets
from kvorum.autoscaler.kubernetes.status import Report, events_between, status_of
from kvorum.autoscaler.resize.resizer import Resizer, Survey
from kvorum.autoscaler.resize.steps import Goal, Step
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.autoscaler.signals.source import SignalSource
from kvorum.client import AsyncAdmin
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.status.conditions import SMALLER_PEER

_LOG: Final = logging.getLogger(__name__)

_BUSY_S: Final = 2.0
_IDLE_S: Final = 5.0
_RELEASE_S: Final = 2.0
_VERIFY_S_MAX: Final = 900.0
_STALLED_S: Final = 600.0


class ClusterController:
    """Polls the resource, the pods and the cluster, and takes one step each time.

    Args:
        api: the resource's namespace.
        name: the resource's name.
        lock: elects the active controller.
        connect: returns an admin client; the same one while the credentials are unchanged.
    """

    _cluster: Cluster
    """The resource as last read or written."""

    def __init__(
        self,
        api: Kubernetes,
        name: str,
        lock: LeaseLock,
        connect: Callable[[Cluster], Awaitable[AsyncAdmin]],
    ) -> None:
        self._api = api
        self._name = name
        self._lock = lock
        self._connect = connect
        self._sets = StatefulSets(api)
        self._admin: AsyncAdmin | None = None
        self._started_s = time.monotonic()
        self._has_resource = False

    def probes(self) -> dict[str, str]:
        """Return why each probe fails, by its path; empty if it passes."""
        is_stalled = time.monotonic() > self._started_s + _STALLED_S
        not_live = f"a step has not ended for {_STALLED_S:g} s" if is_stalled else ""
        not_ready = "" if self._has_resource else "cannot read the resource"
        return {"/livez": not_live, "/readyz": not_live or not_ready}

    async def run(self) -> NoReturn:
        """Reconcile until cancelled."""
        logged = ""
        try:
            while True:
                is_ready, problem = False, ""
                try:
                    is_ready = await self.reconcile()
                except ConflictError as error:
                    _LOG.debug("retrying: %s", error)
                except KvorumError as error:
                    problem = str(error)
                if problem and problem != logged:
                    _LOG.warning("cannot reconcile: %s", problem)
                logged = problem
                await asyncio.sleep(_IDLE_S if is_ready else _BUSY_S)
        finally:
            with contextlib.suppress(KvorumError, TimeoutError):  # it expires anyway
                async with asyncio.timeout(_RELEASE_S):
                    await self._lock.release()

    async def reconcile(self) -> bool:
        """Take the next step if this controller is the active one; return whether none is left."""
        self._started_s = time.monotonic()
        try:
            self._cluster, self._has_resource = await self._api.cluster(self._name), True
        except KvorumError:
            self._has_resource = False
            raise
        if not await self._lock.acquire(self._cluster):
            return True
        await self._apply_chart_shards()
        status = self._cluster.status
        report = Report(shards=status.shards, retiring=status.retiring, nodes=status.nodes)
        try:
            await self._step(report)
        except ConflictError:
            raise
        except KvorumError as error:
            is_starting = error.retryable and not report.shards
            report.reason = "Starting" if is_starting else "Error"
            report.message = f"waiting for the first nodes: {error}" if is_starting else str(error)
        await self._publish(report)
        return report.reason == "Ready"

    async def _apply_chart_shards(self) -> None:
        """Copy the chart's value only when it changes, so an upgrade keeps a scaled size."""
        shards = self._cluster.spec.chart_shards
        if self._cluster.metadata.annotations.get(APPLIED_SHARDS, "0") != str(shards):
            patch = {
                "metadata": {"annotations": {APPLIED_SHARDS: str(shards)}},
                "spec": {"shards": shards} if shards else {},
            }
            self._cluster = await self._api.patch_cluster(self._cluster, patch)

    async def _step(self, report: Report) -> None:
        fleet = await self._sets.observe(self._cluster)
        ready = sum(pod.is_ready and not pod.is_terminating for pod in fleet.pods)
        report.nodes = f"{ready}/{sum(one.replicas for one in fleet.sets.values())}"
        await self._delete(not_running(fleet))
        admin = await self._connect(self._cluster)
        if admin is not self._admin:
            self._admin, self._signals = admin, SignalSource(admin, SignalSettings())
            self._resizer = Resizer(admin, self._sets, None, _VERIFY_S_MAX, consecutive=True)
        survey = await self._survey(report)
        observed, spec = survey.observed, self._cluster.spec
        serving = {0, *observed.slots}
        await self._sets.provide(serving, spec.zones)  # a StatefulSet may have been recreated
        restart = next_restart(fleet, serving, spec.max_unavailable)
        # One change at a time: a resize that has begun to move data or to retire nodes goes first.
        if restart is not None and not (observed.batches or report.retiring):
            await self._restart(admin, fleet, restart, report)
        elif (await self._resize(fleet, survey, report)).action == "finish":
            self._conclude(fleet, report)

    async def _survey(self, report: Report) -> Survey:
        reading = await self._signals.read(time.time())
        report.degraded = reading.degraded
        survey = await self._resizer.survey(self._goal(), reading.degraded)
        shards, spec = len(survey.observed.slots), self._cluster.spec
        if not report.shards and not spec.chart_shards and shards > spec.shards == 1:
            # Installed again on the volumes of a larger cluster, with no size given.
            patch = {"spec": {"shards": min(shards, spec.max_shards)}}
            self._cluster = await self._api.patch_cluster(self._cluster, patch)
        report.shards, wanted = shards, self._cluster.spec.shards
        fill = (reading.signals["disk_fill"] or 0.0) * shards / wanted
        problem = ""
        if fill > DISK_FILL_MAX:
            problem = f"the strong tier would fill {fill:.0%} of its disk space"
        elif wanted < reading.floor.shards:
            problem = f"{reading.floor.cause} needs {reading.floor.shards} shards"
        if wanted < shards and problem and not survey.observed.batches:
            return await self._resizer.survey(self._goal(), problem)
        return survey

    def _goal(self) -> Goal:
        return Goal(self._cluster.spec.shards, frozenset(self._cluster.status.retiring))

    async def _resize(self, fleet: Fleet, survey: Survey, report: Report) -> Step:
        async def save(goal: Goal, step: Step) -> None:
            if step.action != "finish":
                report.retiring = tuple(sorted(goal.retiring))
                report.reason, report.message = "Scaling", step.text
                if step.action == "stop" and (
                    left := [p.name for p in fleet.pods if p.is_terminating]
                ):
                    report.message += f": waiting for {', '.join(left)} to terminate"
                await self._lock.renew()
                await self._publish(report)

        step = await self._resizer.advance(self._goal(), survey, save)
        if step.action == "retire":  # before the kubelet restarts the nodes, which would join again
            await self._sets.stop([one for one in survey.instances if one.shard in report.retiring])
        return step

    async def _restart(
        self, admin: AsyncAdmin, fleet: Fleet, restart: Restart, report: Report
    ) -> None:
        names = [pod.name for pod in restart.if_safe]
        checks = await admin.health(*names) if names else []
        # A rollout that changes the size of the arenas could otherwise never finish.
        unsafe = {
            one.node: reason
            for one in checks
            for reason in reversed(one.not_safe_to_stop)
            if not reason.startswith(SMALLER_PEER)
        }
        report.reason, report.message = "RollingOut", restart.text
        if unsafe:
            report.message += ": {} is not safe to stop: {}".format(*min(unsafe.items()))
        await self._delete(restart.now)
        safe = [pod for pod in restart.if_safe if pod.name not in unsafe]
        if safe and not any(fleet.unavailable(z, range(s.replicas)) for z, s in fleet.sets.items()):
            # The eviction fails if a node drain has just used the disruption budget, and otherwise
            # uses it up, so that no drain can stop a pod in another zone.
            await self._lock.renew()
            try:
                await self._api.evict_pod(safe[0].name)
            except UnavailableError as error:
                report.message += f": {error}"
                return
            _LOG.info("evicted an outdated pod: name=%s", safe.pop(0).name)
        await self._delete(safe)

    def _conclude(self, fleet: Fleet, report: Report) -> None:
        late = fleet.describe_unavailable(range(self._cluster.spec.shards))
        if not all(one.revision for one in fleet.sets.values()):
            report.reason, report.message = "RollingOut", "waiting for the StatefulSet controller"
        elif late:
            report.reason, report.message = "Waiting", f"pods are not ready: {late}"
        else:
            report.reason, report.message = "Ready", "all nodes are ready"

    async def _delete(self, pods: Iterable[Pod]) -> None:
        for pod in pods:
            await self._lock.renew()
            _LOG.info("restarting an outdated pod: name=%s", pod.name)
            await self._api.delete_pod(pod.name)

    async def _publish(self, report: Report) -> None:
        old = self._cluster.status
        new = status_of(self._cluster, report, f"{datetime.now(UTC):%FT%T}Z")
        if new != old:
            self._cluster = await self._api.set_status(self._cluster, new)
        for event in events_between(old, new):
            _LOG.info("%s: %s", event.reason, event.message)
            with contextlib.suppress(KvorumError):  # the status has the same information
                await self._api.add_event(self._cluster, *event)
