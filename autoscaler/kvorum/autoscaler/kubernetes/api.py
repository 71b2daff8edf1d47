"""The calls that Kvorum makes to the Kubernetes API. Import it lazily: it needs an extra."""

from __future__ import annotations

import base64
import contextlib
from collections.abc import AsyncIterator, Iterator, Mapping
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, Final

import msgspec

from kvorum.autoscaler.kubernetes import objects
from kvorum.autoscaler.kubernetes.objects import Cluster, Lease, Pod, StatefulSet, Status, Versioned
from kvorum.core.errors import (
    InvalidArgumentError,
    PermissionDeniedError,
    UnavailableError,
    install_hint,
)

try:
    import httpx2
    import lightkube
    from lightkube.generic_resource import create_namespaced_resource
    from lightkube.resources import apps_v1, coordination_v1, core_v1
    from lightkube.types import PatchType
except ImportError as missing:
    raise InvalidArgumentError(
        "Kubernetes support is not installed", hint=install_hint("kubernetes")
    ) from missing

_COMPONENT: Final = "kvorum-controller"
_CLUSTER: Final[Any] = create_namespaced_resource(
    objects.GROUP, objects.VERSION, objects.KIND, "kvorumclusters"
)


class ConflictError(UnavailableError):
    """The object was changed or created by another writer after it was read."""


class MissingError(UnavailableError):
    """The object does not exist."""


@contextlib.asynccontextmanager
async def connect(namespace: str | None = None) -> AsyncIterator[Kubernetes]:
    """Use the pod's service account, or else the kubeconfig; `namespace` overrides theirs.

    Raises:
        InvalidArgumentError: there are no usable credentials.
    """
    with _errors():
        client = lightkube.AsyncClient(namespace=namespace, field_manager=_COMPONENT)
    try:
        yield Kubernetes(client)
    finally:
        await client.close()


class Kubernetes:
    """One namespace. Every call has a timeout of 10 s, and raises `KvorumError` on failure."""

    def __init__(self, client: lightkube.AsyncClient) -> None:
        self._client = client
        self.namespace = client.namespace

    async def cluster(self, name: str) -> Cluster:
        """Return a `KvorumCluster`."""
        with _errors():
            return _decoded(await self._client.get(_CLUSTER, name))

    async def patch_cluster(self, cluster: Cluster, patch: Mapping[str, Any]) -> Cluster:
        """Apply a merge patch, unless `cluster` has changed since it was read."""
        version = {"resourceVersion": cluster.metadata.resource_version}
        body = {**patch, "metadata": patch.get("metadata", {}) | version}
        with _errors():
            return _decoded(await self._merge(_CLUSTER, cluster.metadata.name, body))

    async def set_status(self, cluster: Cluster, status: Status) -> Cluster:
        """Replace the status, unless `cluster` has changed since it was read."""
        metadata = {"name": cluster.metadata.name}
        metadata["resourceVersion"] = cluster.metadata.resource_version
        body = _CLUSTER.Status(metadata=metadata, status=msgspec.to_builtins(status))
        with _errors():
            return _decoded(await self._client.replace(body))

    async def scale_cluster(self, name: str, shards: int) -> None:
        """Write a `KvorumCluster`'s `/scale`."""
        with _errors():
            await self._merge(_CLUSTER.Scale, name, {"spec": {"replicas": shards}})

    async def stateful_set(self, name: str) -> StatefulSet:
        """Return a StatefulSet."""
        with _errors():
            found: Any = await self._client.get(apps_v1.StatefulSet, name)
        is_current = found.status.observedGeneration == found.metadata.generation
        return StatefulSet(found.spec.replicas, found.status.updateRevision if is_current else "")

    async def scale_stateful_set(self, name: str, replicas: int) -> None:
        """Write a StatefulSet's `/scale`."""
        with _errors():
            await self._merge(apps_v1.StatefulSet.Scale, name, {"spec": {"replicas": replicas}})

    async def pods(self, labels: Mapping[str, str]) -> list[Pod]:
        """Return the cache pods that have `labels`; see `objects.node_labels`."""
        selector: dict[str, Any] = dict(labels)
        with _errors():
            found = [pod async for pod in self._client.list(core_v1.Pod, labels=selector)]
        return [_pod(pod) for pod in found if pod.metadata and pod.metadata.ownerReferences]

    async def delete_pod(self, name: str, *, grace_s: int | None = None) -> None:
        """Delete a pod if it exists; by default with its own grace period."""
        with contextlib.suppress(MissingError), _errors():
            await self._client.delete(core_v1.Pod, name, grace_period=grace_s)

    async def evict_pod(self, name: str) -> None:
        """Delete a pod if its disruption budget allows that, or raise `UnavailableError`."""
        eviction: Any = core_v1.Pod.Eviction.from_dict({"metadata": {"name": name}})
        with contextlib.suppress(MissingError), _errors():
            await self._client.create(eviction, name)

    async def secret(self, name: str) -> Versioned | None:
        """Return a Secret, or None if it does not exist."""
        with contextlib.suppress(MissingError), _errors():
            found: Any = await self._client.get(core_v1.Secret, name)
            data = {key: base64.b64decode(text) for key, text in (found.data or {}).items()}
            return Versioned(data, found.metadata.resourceVersion)
        return None

    async def put_secret(self, cluster: str, name: str, secret: Versioned) -> None:
        """Replace the Secret of that version, or create it if the version is empty."""
        data = {key: base64.b64encode(value).decode() for key, value in secret.data.items()}
        metadata = {"name": name, "labels": {objects.CLUSTER_LABEL: cluster}}
        await self._put(core_v1.Secret, metadata, secret.version, {"data": data})

    async def set_secret_key(self, name: str, key: str, value: bytes) -> None:
        """Set one key of a Secret, which may be another controller's, and keep all else."""
        with _errors():
            await self._merge(
                core_v1.Secret, name, {"data": {key: base64.b64encode(value).decode()}}
            )

    async def lease(self, name: str) -> Lease:
        """Return a Lease; its fields are empty if it does not exist."""
        with contextlib.suppress(MissingError), _errors():
            found: Any = await self._client.get(coordination_v1.Lease, name)
            return Lease(found.spec.holderIdentity or "", found.metadata.resourceVersion)
        return Lease("", "")

    async def put_lease(self, cluster: Cluster, name: str, lease: Lease, duration_s: int) -> str:
        """Replace the Lease of that version or create it, and return its new version."""
        spec = {
            "holderIdentity": lease.holder,
            "leaseDurationSeconds": duration_s,
            "renewTime": f"{datetime.now(UTC):%FT%T.%f}Z",
        }
        metadata = {"name": name, "ownerReferences": [_reference(cluster)]}
        return await self._put(coordination_v1.Lease, metadata, lease.version, {"spec": spec})

    async def add_event(self, cluster: Cluster, kind: str, reason: str, message: str) -> None:
        """Record an event of the kind "Normal" or "Warning" for `kubectl describe`."""
        now = f"{datetime.now(UTC):%FT%T}Z"
        fields = {
            "involvedObject": _reference(cluster) | {"namespace": self.namespace},
            "type": kind,
            "reason": reason,
            "message": message,
            "source": {"component": _COMPONENT},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        await self._put(core_v1.Event, {"generateName": f"{cluster.metadata.name}."}, "", fields)

    async def _merge(self, kind: Any, name: str, patch: dict[str, Any]) -> Any:  # noqa: ANN401  # any resource
        return await self._client.patch(kind, name, patch, patch_type=PatchType.MERGE)

    async def _put(
        self,
        kind: Any,  # noqa: ANN401  # any resource
        metadata: Mapping[str, Any],
        version: str,
        fields: Mapping[str, Any],
    ) -> str:
        body = kind.from_dict({"metadata": {**metadata, "resourceVersion": version}, **fields})
        with _errors():
            stored = await (self._client.replace(body) if version else self._client.create(body))
        return str(stored.metadata.resourceVersion)


def _decoded(found: Mapping[str, Any]) -> Cluster:
    try:
        return msgspec.convert(dict(found), Cluster)
    except msgspec.ValidationError as error:
        raise InvalidArgumentError(
            f"invalid {objects.KIND}: {error}", hint="apply the CRD of this version of the chart"
        ) from error


def _reference(cluster: Cluster) -> dict[str, str]:
    return {
        "apiVersion": f"{objects.GROUP}/{objects.VERSION}",
        "kind": objects.KIND,
        "name": cluster.metadata.name,
        "uid": cluster.metadata.uid,
    }


def _pod(found: Any) -> Pod:  # noqa: ANN401  # every field of the library's model is optional
    metadata, status = found.metadata, found.status
    conditions = {one.type: one.status for one in status.conditions or ()}
    component = metadata.labels.get(objects.COMPONENT_LABEL, "node")
    containers = [one for one in status.containerStatuses or () if one.name == component]
    return Pod(
        name=metadata.name,
        zone=metadata.labels.get(objects.ZONE_LABEL, ""),
        shard=0 if component == "host" else int(metadata.name.rpartition("-")[2]),
        revision=metadata.labels.get("controller-revision-hash", ""),
        is_started=any(one.started for one in containers),
        is_ready=conditions.get("Ready") == "True",
        is_terminating=metadata.deletionTimestamp is not None,
        created_s=metadata.creationTimestamp.timestamp(),
        ip=status.podIP or "",
        node_name=(found.spec and found.spec.nodeName) or "",
    )


@contextlib.contextmanager
def _errors() -> Iterator[None]:
    try:
        yield
    except lightkube.ApiError as error:
        kinds = {
            HTTPStatus.UNAUTHORIZED.value: PermissionDeniedError,
            HTTPStatus.FORBIDDEN.value: PermissionDeniedError,
            HTTPStatus.NOT_FOUND.value: MissingError,
            HTTPStatus.CONFLICT.value: ConflictError,
            HTTPStatus.UNPROCESSABLE_ENTITY.value: InvalidArgumentError,
        }
        kind = kinds.get(error.status.code or 0, UnavailableError)
        raise kind(f"Kubernetes: {error.status.message}") from error
    except lightkube.ConfigError as error:
        raise InvalidArgumentError(
            f"no Kubernetes credentials: {error}", hint="run in a pod, or set KUBECONFIG"
        ) from error
    except (httpx2.HTTPError, OSError) as error:
        raise UnavailableError(f"cannot reach the Kubernetes API: {error!r}") from error
