"""The actuator for a Helm release. It only writes `/scale`; the cluster's controller resizes."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvorum.autoscaler.actuators import Instance
from kvorum.autoscaler.kubernetes.objects import Cluster, Status
from kvorum.autoscaler.resize.resizer import Resizer, Survey
from kvorum.autoscaler.resize.steps import Goal, Step
from kvorum.client import AsyncAdmin
from kvorum.core.config.settings import BOOLEAN, check_fields, require, setting
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.placement.topology import ClusterMap

if TYPE_CHECKING:
    from kvorum.autoscaler.kubernetes.api import Kubernetes


@dataclass(frozen=True, slots=True, kw_only=True)
class KubernetesSettings:
    """Settings of the Kubernetes actuator. The Helm chart sets them.

    Attributes:
        cluster: name of the `KvorumCluster`, in the namespace of the pod or of the kubeconfig.
        edges: whether to scale the release's StatefulSet of edge nodes.
    """

    cluster: str = ""
    edges: bool = setting(False, BOOLEAN)

    def __post_init__(self) -> None:
        check_fields(self)
        require(self, "cluster", re.fullmatch(r"[a-z0-9-]{0,63}", self.cluster), "a DNS label")


class KubernetesActuator:
    """Reads a `KvorumCluster`, and writes its `/scale` and that of the edge nodes."""

    def __init__(self, settings: KubernetesSettings) -> None:
        self._settings = settings

    async def check(self, cluster_map: ClusterMap, *, resumes: bool = False) -> None:  # noqa: ARG002  # the interface
        """See `Actuator.check`."""
        cluster = await self.read()
        if not cluster_map.has_member(cluster.member(cluster.spec.zones[0], 0)):
            raise InvalidArgumentError(
                f"the endpoints do not belong to the KvorumCluster {cluster.metadata.name}",
                field="kubernetes.cluster",
            )

    async def read(self) -> Cluster:
        """Return the resource."""
        async with _connect() as api:
            return await api.cluster(self._settings.cluster)

    async def instances(self) -> Sequence[Instance]:
        """Return none: the pods belong to the controller."""
        return ()

    async def provide(self, shards: Collection[int], zones: Sequence[str]) -> None:  # noqa: ARG002  # a shard covers all zones
        """Request this many shards, which may be fewer than are running."""
        async with _connect() as api:
            await api.scale_cluster(self._settings.cluster, len(shards))

    async def stop(self, instances: Sequence[Instance]) -> None:
        """Do nothing, because there are no instances."""

    async def scale_edges(self, count: int) -> None:
        """See `Actuator.scale_edges`."""
        if self._settings.edges:
            async with _connect() as api:
                await api.scale_stateful_set(f"{self._settings.cluster}-edge", count)


class DelegatingResizer(Resizer):
    """Observes a resize like `Resizer`, but keeps the goal in the `KvorumCluster`."""

    def __init__(self, admin: AsyncAdmin, actuator: KubernetesActuator) -> None:
        super().__init__(admin, actuator, None, 0.0, consecutive=True)
        self._resource = actuator
        self._seen: Cluster | KvorumError | None = None

    async def current_goal(self, stored: Goal) -> Goal:
        """Return the resource's size, so that the autoscaler continues from a `kubectl scale`."""
        try:
            self._seen = await self._resource.read()
        except KvorumError as error:  # an outage of the API must not prevent an offload
            self._seen = error
            return stored
        shards, status = self._seen.spec.shards, self._seen.status
        is_resizing = shards != status.shards or _progress(status)
        return Goal(shards if is_resizing else 0, frozenset(status.retiring))

    async def advance(
        self, goal: Goal, survey: Survey, save: Callable[[Goal, Step], Awaitable[None]]
    ) -> Step:
        """Write `/scale` if the goal has changed. `save` fails for a replaced autoscaler."""
        if isinstance(self._seen, KvorumError):
            raise self._seen
        assert self._seen is not None  # noqa: S101  # `goal` comes from `current_goal`
        step = Step("wait", text=_progress(self._seen.status))
        await save(goal, step)
        if goal.shards not in (0, self._seen.spec.shards):
            await self._resource.provide(range(goal.shards), survey.cluster_map.zones)
        return step


def _progress(status: Status) -> str:
    return status.message if any(one.reason == "Scaling" for one in status.conditions) else ""


def _connect() -> AbstractAsyncContextManager[Kubernetes]:
    from kvorum.autoscaler.kubernetes import api  # noqa: PLC0415  # needs the optional extra

    return api.connect()
