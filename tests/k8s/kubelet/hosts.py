"""The Nodes of the test clusters."""

from __future__ import annotations

from typing import NamedTuple

from tests.k8s.api import Object

ZONE_LABEL = "topology.kubernetes.io/zone"
HOST_LABEL = "kubernetes.io/hostname"
ZONES = ("a", "b", "c")
GPU = "nvidia.com/gpu"
"""The taint and the resource of a GPU host."""
GPU_LABEL = "accelerator"
DRIVES = ("/mnt/nvme0", "/mnt/nvme1")
DRIVE_SIZE = "1Gi"
MEMORY_MIB = 256 << 10

_WORKER_POOL = "test.kvorum.io/workers"
_HOSTS_PER_ZONE = 4
"""One for each of three shards, and a spare for a drain."""


class Host(NamedTuple):
    """A Node. `taint` is the key of its NoSchedule taint, if any. `drives` are mount points."""

    name: str
    zone: str
    taint: str = ""
    drives: tuple[str, ...] = ()

    @property
    def labels(self) -> dict[str, str]:
        common = {ZONE_LABEL: self.zone, HOST_LABEL: self.name, "kubernetes.io/os": "linux"}
        return common | ({GPU_LABEL: "gpu"} if self.taint == GPU else {})

    @property
    def capacity(self) -> dict[str, str]:
        common = {"cpu": "64", "memory": f"{MEMORY_MIB}Mi", "ephemeral-storage": "1Ti"}
        return common | {"pods": "110", GPU: "8" if self.taint == GPU else "0"}

    @property
    def placement(self) -> Object:
        """The fields of a pod spec that make the scheduler choose this host."""
        tolerations = [{"key": self.taint, "operator": "Exists"}] if self.taint else []
        return {"nodeSelector": {HOST_LABEL: self.name}, "tolerations": tolerations}


def gpu_host(number: int) -> Host:
    return Host(f"gpu{number}", "us-east-1a", GPU, DRIVES)


CPU_HOSTS = tuple(Host(f"cpu{number}", "us-east-1a") for number in range(len(ZONES)))
WORKER_HOST = Host("workers", ZONES[0], _WORKER_POOL)
"""Reserved for clients."""
THREE_ZONES = (
    *(Host(f"{zone}{number}", zone) for zone in ZONES for number in range(_HOSTS_PER_ZONE)),
    WORKER_HOST,
)
