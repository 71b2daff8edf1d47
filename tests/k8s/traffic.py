"""Starts the clients' pods as the guide describes, and reads their measurements."""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from tests.k8s import release, worker
from tests.k8s.api import Object, has_condition
from tests.k8s.cluster import NAMESPACE, WAIT_S, CheckError, Cluster
from tests.k8s.kubelet.hosts import Host

NAME = "worker"


class ClientPod:
    """A pod that runs a module, which listens on its `PORT` for commands once it is ready.

    `source` replaces the module's file, for an image of another release.
    """

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        program: ModuleType,
        host: Host,
        *,
        zone: str = "",
        has_socket: bool = False,
        image: str = "",
        source: Path | None = None,
    ) -> None:
        self._cluster = cluster
        self._name = name
        self._port = program.PORT
        metadata = {"apiVersion": "v1", "metadata": {"name": name}}
        files = {"main.py": (source or Path(program.__file__)).read_text(encoding="utf-8")}
        spec = _spec(name, program.PORT, host, zone)
        if image:
            spec["containers"][0]["image"] = image
        if has_socket:
            directory = {"path": "/run/kvorum", "type": "DirectoryOrCreate"}
            spec["volumes"].append({"name": "host", "hostPath": directory})
            mount = {"name": "host", "mountPath": directory["path"], "readOnly": True}
            spec["containers"][0]["volumeMounts"].append(mount)
        cluster.apply(
            {**metadata, "kind": "ConfigMap", "data": files},
            {**metadata, "kind": "Pod", "spec": spec},
        )
        self._pod = cluster.until(f"{name} runs", lambda: cluster.kubelet.find(NAMESPACE, name))
        cluster.until(
            f"{name} is ready",
            lambda: has_condition(self._pod.pod, "Ready") or self._pod.is_finished,
        )

    def send(self, command: str) -> Object:
        if self._pod.is_finished:
            raise CheckError(f"{self._name} exited with {self._pod.exit_codes}")
        address = self._pod.pod["status"]["podIP"], self._port
        with socket.create_connection(address, WAIT_S) as connection:
            connection.sendall(f"{command}\n".encode())
            return json.load(connection.makefile())


class Traffic(ClientPod):
    """The worker pod of a release. `zone` is the one that it states; empty for none.

    Attributes:
        stats: the worker's counters by tier, as last reported.
    """

    def __init__(self, cluster: Cluster, host: Host, *, zone: str = "") -> None:
        super().__init__(cluster, NAME, worker, host, zone=zone)
        self.stats = self.send("stats")

    def total(self, counter: str) -> int:
        return sum(tier[counter] for tier in self.stats.values())

    def refresh(self) -> dict[str, dict[str, int]]:
        self.stats = self.send("stats")
        return self.stats

    def read_at(self, bytes_per_s: float) -> None:
        """Set the rate of the eventual tier's reads."""
        self.send(f"read {bytes_per_s}")

    def pause(self) -> None:
        """Stop all requests, and wait for those in flight."""
        self.send("pause")

    def resume_after_restore(self) -> None:
        """Continue, without expecting the eventual tier's prompts, which no backup has."""
        self.send("resume")

    @contextlib.contextmanager
    def expect_absent(self, *nodes: str) -> Iterator[None]:
        """Let prompts miss whose only copy is on these nodes. They must hit again afterwards."""
        self.send(f"absent {' '.join(nodes)}")
        yield
        self.stats = self.send("returned")

    def forget_absent(self) -> None:
        """No longer expect the prompts that the absent nodes had, because their disks are gone."""
        self.send("forget")

    def execute(self, *command: str) -> tuple[int, str]:
        """Run a command in the worker's container; return its exit code and output."""
        return self._pod.container.execute(command, WAIT_S)

    def audit(self, count: int) -> None:
        """Check that both tiers serve, and fetch up to `count` acknowledged prompts of each."""
        self.wait_for_requests()
        self.stats = self.send(f"audit {count}")

    def wait_for_requests(self) -> None:
        """Wait until a further store and a further read have succeeded on each tier."""
        before = self.refresh()
        self._cluster.until(
            "the worker has stored and fetched on both tiers",
            lambda: all(
                now[counter] > before[tier][counter]
                for tier, now in self.refresh().items()
                for counter in ("stores", "reads")
            ),
        )


def pod_spec(container: Object, host: Host) -> Object:
    """Return the spec of an engine's pod, at the `restricted` Pod Security level."""
    security = {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }
    return {
        "containers": [{"image": "inference-engine", "securityContext": security, **container}],
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        **host.placement,
    }


def _spec(name: str, port: int, host: Host, zone: str) -> Object:
    container = {
        "name": "worker",
        "command": ["python", "/app/main.py"],
        "envFrom": [{"configMapRef": {"name": f"{release.NAME}-client"}}],
        "env": [{"name": "KVORUM_ZONE", "value": zone}] if zone else [],
        "volumeMounts": [
            {"name": "client", "mountPath": "/etc/kvorum/client", "readOnly": True},
            {"name": "program", "mountPath": "/app"},
        ],
        "readinessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 1},
    }
    volumes = [
        {"name": "client", "secret": {"secretName": f"{release.NAME}-client"}},
        {"name": "program", "configMap": {"name": name}},
    ]
    return pod_spec(container, host) | {"volumes": volumes}
