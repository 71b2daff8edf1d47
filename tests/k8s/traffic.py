"""Starts the worker pod as the guide describes, and reads its measurements."""

from __future__ import annotations

import json
import socket
from pathlib import Path

from tests.k8s import worker
from tests.k8s.api import Object, has_condition
from tests.k8s.cluster import NAMESPACE, WAIT_S, CheckError, Cluster
from tests.k8s.kubelet.agent import WORKER_POOL, ZONES

NAME = "worker"


class Traffic:
    """The worker pod of a release.

    Attributes:
        stats: the worker's counters by tier, as last reported.
    """

    def __init__(self, cluster: Cluster, release: str) -> None:
        self._cluster = cluster
        metadata = {"apiVersion": "v1", "metadata": {"name": NAME}}
        program = {"worker.py": Path(worker.__file__).read_text(encoding="utf-8")}
        cluster.apply(
            {**metadata, "kind": "ConfigMap", "data": program},
            {**metadata, "kind": "Pod", "spec": _spec(release)},
        )
        self._pod = cluster.until("the worker runs", lambda: cluster.kubelet.find(NAMESPACE, NAME))
        cluster.until(
            "the worker has stored its first prompts",
            lambda: has_condition(self._pod.pod, "Ready") or self._pod.is_finished,
        )
        self.stats = self._send("stats")

    def total(self, counter: str) -> int:
        return sum(tier[counter] for tier in self.stats.values())

    def refresh(self) -> dict[str, dict[str, int]]:
        self.stats = self._send("stats")
        return self.stats

    def read_at(self, bytes_per_s: float) -> None:
        """Set the rate of the eventual tier's reads."""
        self._send(f"read {bytes_per_s}")

    def pause(self) -> None:
        """Stop all requests, and wait for those in flight."""
        self._send("pause")

    def resume_after_restore(self) -> None:
        """Continue, without expecting the eventual tier's prompts, which no backup has."""
        self._send("resume")

    def audit(self, count: int) -> None:
        """Check that both tiers serve, and fetch up to `count` acknowledged prompts of each."""
        before = self.refresh()
        self._cluster.until(
            "the worker has stored and fetched on both tiers",
            lambda: all(
                now[counter] > before[tier][counter]
                for tier, now in self.refresh().items()
                for counter in ("stores", "reads")
            ),
        )
        self.stats = self._send(f"audit {count}")

    def _send(self, command: str) -> dict[str, dict[str, int]]:
        if self._pod.is_finished:
            raise CheckError(f"the worker exited with {self._pod.exit_codes}")
        address = self._pod.pod["status"]["podIP"], worker.PORT
        with socket.create_connection(address, WAIT_S) as connection:
            connection.sendall(f"{command}\n".encode())
            return json.load(connection.makefile())


def _spec(release: str) -> Object:
    container = {
        "name": "worker",
        "image": "inference-engine",
        "command": ["python", "/app/worker.py"],
        "envFrom": [{"configMapRef": {"name": f"{release}-client"}}],
        "env": [{"name": "KVORUM_ZONE", "value": ZONES[0]}],
        "volumeMounts": [
            {"name": "client", "mountPath": "/etc/kvorum/client", "readOnly": True},
            {"name": "program", "mountPath": "/app"},
        ],
        "readinessProbe": {"tcpSocket": {"port": worker.PORT}, "periodSeconds": 1},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    return {
        "containers": [container],
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "nodeSelector": {WORKER_POOL: "true"},
        "tolerations": [{"key": WORKER_POOL, "operator": "Exists"}],
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "volumes": [
            {"name": "client", "secret": {"secretName": f"{release}-client"}},
            {"name": "program", "configMap": {"name": NAME}},
        ],
    }
