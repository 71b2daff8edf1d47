"""A Helm release as the target of a chaos run."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NoReturn, Self

from kvorum.autoscaler.kubernetes.objects import CLUSTER_LABEL, COMPONENT_LABEL, Pod, node_labels
from kvorum.client.admin.hosts import HostInfo
from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.core.parsing.values import split_address
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.topology import ClusterMap, Member
from kvorum.tools.chaos.target_cluster import Capability, TargetCluster
from kvorum.tools.errors import UsageError

if TYPE_CHECKING:
    from kvorum.autoscaler.kubernetes.api import Kubernetes

_POLL_S: Final = 0.5
"""Shorter than a node's start, so that a replacement is deleted before it serves."""
_RETURN_S: Final = 600.0


class ReleaseTarget(TargetCluster):
    """The pods that have `labels`. A member has its pod's name, and a host node its Node's."""

    abilities = frozenset({Capability.CRASHES})

    def __init__(
        self, file: ClusterFile, cluster_map: ClusterMap, api: Kubernetes, labels: Mapping[str, str]
    ) -> None:
        self.file, self.map = file, cluster_map
        self._api = api
        self._labels = labels
        self._host_labels = {**labels, COMPONENT_LABEL: "host"}
        self._hosts: tuple[Member, ...] = ()

    @property
    def hosts(self) -> tuple[Member, ...]:
        """See `TargetCluster`."""
        return self._hosts

    async def include_hosts(self, hosts: Sequence[HostInfo]) -> None:
        """Add those of the cluster's hosts that serve, and are pods of the release."""
        ready = {pod.node_name for pod in await self._api.pods(self._host_labels) if pod.is_ready}
        own = [host for host in hosts if host.name in ready and not host.problem]
        self._hosts = assign_zones(own, sorted(self.map.zones))

    @classmethod
    async def find(
        cls, api: Kubernetes, release: str, file: ClusterFile, cluster_map: ClusterMap
    ) -> Self:
        """Find a release by its name or the chart's full name, and check that it runs the cluster.

        Raises:
            UsageError: there is no such release, or its pods are not the cluster's members.
            UnavailableError: a pod is not ready.
        """
        labels = node_labels(release)
        if not (found := await api.pods(labels)):
            del labels[CLUSTER_LABEL]
            labels["app.kubernetes.io/instance"] = release
            found = await api.pods(labels)
        where = f"release {release} in namespace {api.namespace}"
        if not found:
            raise UsageError(f"found no cache pods of {where}", field="--release")
        if unready := [pod.name for pod in found if pod.is_terminating or not pod.is_ready]:
            raise UnavailableError(f"pods of {where} are not ready: {', '.join(unready)}")
        pods = {pod.name: pod for pod in found}
        for member in cluster_map.members:
            # Names alone could match a release in another namespace or Kubernetes cluster.
            if member.name not in pods or pods[member.name].ip not in await _addresses(member):
                raise UsageError(
                    f"{member.name} at {member.address} is not a pod of {where}",
                    field="--release",
                    hint="check --cluster and the kubeconfig context, and wait for any scaling",
                )
        return cls(file, cluster_map, api, labels)

    @contextlib.asynccontextmanager
    async def crashed(self, names: Collection[str]) -> AsyncIterator[None]:
        """Force-delete pods and their replacements; on exit, wait until they have started again."""
        await self._delete(names)
        async with asyncio.TaskGroup() as group:
            deleting = group.create_task(self._keep_deleted(names))
            yield
            deleting.cancel()
        end_s = time.monotonic() + _RETURN_S
        while absent := await self._not_started(names):
            if time.monotonic() > end_s:
                raise DeadlineError(
                    f"pods did not start again: {', '.join(absent)}", limit=f"{_RETURN_S:g} s"
                )
            await asyncio.sleep(_POLL_S)

    async def _pods(self, names: Collection[str]) -> dict[str, Pod]:
        pods = {pod.name: pod for pod in await self._api.pods(self._labels)}
        if self._hosts:
            pods |= {pod.node_name: pod for pod in await self._api.pods(self._host_labels)}
        return {name: pod for name, pod in pods.items() if name in names}

    async def _delete(self, names: Collection[str]) -> None:
        async with asyncio.TaskGroup() as group:
            for pod in (await self._pods(names)).values():
                group.create_task(self._api.delete_pod(pod.name, grace_s=0))

    async def _keep_deleted(self, names: Collection[str]) -> NoReturn:
        while True:
            await asyncio.sleep(_POLL_S)
            try:
                await self._delete(names)
            except* UnavailableError:
                pass  # the scenario checks that the nodes stayed down

    async def _not_started(self, names: Collection[str]) -> list[str]:
        try:
            pods = await self._pods(names)
        except UnavailableError:
            return sorted(names)
        # A host without a pod may have been scaled in.
        absent = [name for name in names if name not in pods and self.map.has_member(name)]
        return sorted(absent + [name for name, pod in pods.items() if not pod.is_started])


def assign_zones(hosts: Sequence[HostInfo], zones: Sequence[str]) -> tuple[Member, ...]:
    """Return the hosts, with those outside the members' `zones` divided among these.

    The members' zones may be only names, and Kubernetes may not give a pod its Node's zone.
    """
    spare = itertools.cycle(zones)
    return tuple(
        Member(host.name, host.zone if host.zone in zones else next(spare), 0, host.address)
        for host in hosts
    )


async def _addresses(member: Member) -> set[str]:
    host, port = split_address(member.address)
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise UnavailableError(f"cannot resolve {host}: {error}") from error
    return {str(address[0]) for *_, address in found}
