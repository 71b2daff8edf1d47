"""The test kubelet: one process that acts for every Node of the cluster."""

from __future__ import annotations

import threading
import time
import traceback
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from tests.k8s.api import Api, Informer, Object, key, timestamp
from tests.k8s.kubelet import dns, logs
from tests.k8s.kubelet.hosts import DRIVE_SIZE, Host
from tests.k8s.kubelet.image import Image
from tests.k8s.kubelet.network import GATEWAY
from tests.k8s.kubelet.pod import PodWorker
from tests.k8s.kubelet.storage import Provisioner, host_path, mount_tmpfs

_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
_RENEW_S = 10.0


class Kubelet:
    """Registers the Nodes and runs the pods that are scheduled on them, in background threads.

    Attributes:
        image: what a pod runs from, unless `images` has the name that its container gives.
        images: other images, by name and tag.
        pods: all pods of the cluster.
        workers: every pod that was scheduled so far, by uid.
        failures: the exceptions that ended a thread. Any of them invalidates the run.
    """

    def __init__(self, api: Api, folder: Path, image: Image) -> None:
        self.image = image
        self.images: dict[str, Image] = {}
        self.pods = Informer(api, "/api/v1/pods")
        self.workers: dict[str, PodWorker] = {}
        self.failures: list[str] = []
        self._api = api
        self._folder = folder
        self._hosts: dict[str, Host] = {}
        self._running: set[str] = set()
        self._provisioner = Provisioner(api, self._hosts)
        self._sources = {
            "secret": Informer(api, "/api/v1/secrets"),
            "configMap": Informer(api, "/api/v1/configmaps"),
        }

    def start(self, certificate: Path, hosts: Sequence[Host]) -> None:
        self._folder.mkdir(exist_ok=True)
        for host in hosts:
            self.add_host(host)
        claims = Informer(self._api, "/api/v1/persistentvolumeclaims")
        claims.listeners.append(self._provisioner.on_claim)
        slices = Informer(self._api, "/apis/discovery.k8s.io/v1/endpointslices")
        self.pods.listeners.append(self._on_pod)
        for informer in (self.pods, claims, slices, *self._sources.values()):
            self._spawn(informer.run)
        self._spawn(self._renew_leases)
        self._spawn(lambda: dns.serve(slices))
        self._spawn(lambda: logs.serve(certificate, self.find))

    def find(self, namespace: str, name: str) -> PodWorker | None:
        pod = self.pods.get(namespace, name)
        return pod and self.workers.get(pod["metadata"]["uid"])

    def add_host(self, host: Host) -> None:
        name = host.name
        taints = [{"key": host.taint, "effect": "NoSchedule"}] if host.taint else []
        self._hosts[name] = host
        for drive in host.drives:
            mount_tmpfs(host_path(name, drive), DRIVE_SIZE, 0o755)
        times = dict.fromkeys(("lastHeartbeatTime", "lastTransitionTime"), timestamp())
        status = {
            "capacity": host.capacity,
            "conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady", **times}],
            "addresses": [{"type": "InternalIP", "address": GATEWAY}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": logs.PORT}},
        }
        metadata = {"name": name, "labels": host.labels}
        node = {"metadata": metadata, "spec": {"taints": taints}, "status": status}
        # The node controller ignores all renewals of a lease that it first saw without a time.
        lease = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": _lease_time()}
        self._api.create(_LEASES, {"metadata": {"name": name}, "spec": lease})
        self._running.add(name)
        self._api.create("/api/v1/nodes", node)

    def power_off(self, name: str) -> None:
        """Stop a host for good. The control plane notices only that its lease has expired."""
        self._running.remove(name)
        for worker in list(self.workers.values()):
            if worker.pod["spec"]["nodeName"] == name:
                worker.power_off()

    def _renew_leases(self) -> None:
        while True:
            for name in self._running.copy():
                self._api.patch(f"{_LEASES}/{name}", {"spec": {"renewTime": _lease_time()}})
            time.sleep(_RENEW_S)

    def _on_pod(self, pod: Object, is_deleted: bool) -> None:
        uid, (namespace, _) = pod["metadata"]["uid"], key(pod)
        if worker := self.workers.get(uid):
            worker.update(pod, is_deleted)
        elif pod["spec"].get("nodeName") in self._running and not is_deleted:

            def lookup(kind: str, name: str) -> Object | None:
                return self._sources[kind].get(namespace, name)

            image = self.images.get(pod["spec"]["containers"][0]["image"], self.image)
            worker = PodWorker(pod, image, self._folder, self._api, lookup, self._provisioner)
            worker.update(pod, is_deleted)
            self.workers[uid] = worker
            self._spawn(worker.run)

    def _spawn(self, function: Callable[[], None]) -> None:
        def guarded() -> None:
            try:
                function()
            except Exception:  # noqa: BLE001  # the next wait of the scenario raises it
                self.failures.append(f"the test kubelet failed: {traceback.format_exc()}")

        threading.Thread(target=guarded, daemon=True).start()


def _lease_time() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
