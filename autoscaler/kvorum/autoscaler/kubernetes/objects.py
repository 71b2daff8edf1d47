"""The fields of Kubernetes objects that Kvorum uses, as plain values."""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import Struct, field

GROUP: Final = "kvorum.io"
VERSION: Final = "v1alpha1"
KIND: Final = "KvorumCluster"
COMPONENT_LABEL: Final = "app.kubernetes.io/component"
CLUSTER_LABEL: Final = f"{GROUP}/cluster"
ZONE_LABEL: Final = f"{GROUP}/zone"
APPLIED_SHARDS: Final = f"{GROUP}/applied-chart-shards"
"""The annotation with the `chartShards` that was last copied to `shards`."""


class _Fields(Struct, frozen=True, rename="camel"):
    """Decodes from and encodes to a part of a `KvorumCluster`."""


class Metadata(_Fields, frozen=True):
    """The metadata of a `KvorumCluster`."""

    name: str
    uid: str
    generation: int
    resource_version: str
    annotations: dict[str, str] = field(default_factory=dict)


class TlsSpec(_Fields, frozen=True):
    """See the CRD."""

    generate: bool
    client_secret: str


class Spec(_Fields, frozen=True):
    """See the CRD."""

    shards: int
    max_shards: int
    zones: tuple[str, ...]
    domain: str
    max_unavailable: int
    tls: TlsSpec
    chart_shards: int = 0


class Condition(_Fields, frozen=True):
    """A condition in the conventions of Kubernetes."""

    type: str
    status: str
    reason: str
    last_transition_time: str
    message: str = ""


class Status(_Fields, frozen=True):
    """See the CRD. `shards` is 0 until the cluster has first responded."""

    observed_generation: int = 0
    shards: int = 0
    retiring: tuple[int, ...] = ()
    selector: str = ""
    nodes: str = ""
    message: str = ""
    conditions: tuple[Condition, ...] = ()


class Cluster(_Fields, frozen=True):
    """A `KvorumCluster`."""

    metadata: Metadata
    spec: Spec
    status: Status = field(default_factory=Status)

    def member(self, zone: str, shard: int) -> str:
        """Return the name of a member and of its pod."""
        return f"{self.metadata.name}-{zone}-{shard}"

    def address(self, zone: str, shard: int) -> str:
        """Return the gRPC address of a member."""
        return f"{self.member(zone, shard)}.{self.spec.domain}:7411"


class StatefulSet(NamedTuple):
    """A StatefulSet. `revision` is empty until Kubernetes has processed the latest template."""

    replicas: int
    revision: str


class Pod(NamedTuple):
    """A cache pod or a host node's. `is_started` means that it has passed its startup probe."""

    name: str
    zone: str
    shard: int
    revision: str
    is_started: bool
    is_ready: bool
    is_terminating: bool
    created_s: float
    ip: str = ""
    node_name: str = ""


class Versioned(NamedTuple):
    """The data of a Secret, and the version that an update must name."""

    data: dict[str, bytes]
    version: str


class Lease(NamedTuple):
    """A Lease. `version` changes with every renewal."""

    holder: str
    version: str


def node_labels(cluster: str) -> dict[str, str]:
    """Return the labels of a cluster's cache pods."""
    return {CLUSTER_LABEL: cluster, COMPONENT_LABEL: "node"}
