"""The life of a release in three zones, as an operator drives it with helm and kubectl."""

from __future__ import annotations

import base64
import contextlib
import json
import signal
import sys
from collections.abc import Iterator
from typing import ClassVar

from tests.k8s import traffic
from tests.k8s.api import key
from tests.k8s.cluster import CheckError, check
from tests.k8s.kubelet.hosts import THREE_ZONES, WORKER_HOST, ZONES
from tests.k8s.release import NAME, RESOURCE, WAIT, is_up, uids
from tests.k8s.sandbox import CommandError
from tests.k8s.scenario import IMAGE, MEMORY, Scenario

_RATED_BYTES_PER_S = 256 << 10
_FORCE = ("--force", "--grace-period=0")
_KILLED = 128 + signal.SIGKILL


class ThreeZones(Scenario):
    """The default installation, which starts with one shard."""

    HOSTS = THREE_ZONES
    STEPS = (
        "install",
        "helm-test",
        "scale-out",
        "upgrade",
        "rollback",
        "zone-kill",
        "lost-volume",
        "node-drain",
        "drain-in-rollout",
        "scale-in",
        "autoscale",
        "backup",
        "restore",
        "add-team",
        "uninstall",
    )
    NEEDS: ClassVar[dict[str, str]] = {
        "rollback": "upgrade",
        "scale-in": "scale-out",
        "autoscale": "scale-in",
        "restore": "backup",
    }

    def install(self) -> None:
        self._install({"zones": f"{{{','.join(ZONES)}}}"})
        self.traffic = traffic.Traffic(self._cluster, WORKER_HOST, zone=ZONES[0])

    def scale_out(self) -> None:
        self._shards = self._shards_max
        self._kubectl("scale", RESOURCE, f"--replicas={self._shards}")
        self._release.wait_until_ready(self._shards)
        try:
            self._kubectl("scale", f"statefulset/{NAME}-{ZONES[0]}", "--replicas=1")
        except CommandError as error:
            check(f"kubectl scale {RESOURCE}" in str(error), f"no command is named: {error}")
        else:
            raise CheckError("a StatefulSet could be shrunk by hand")

    def upgrade(self) -> None:
        self._previous_values = self._release.values
        self._previous_images = self._images()
        with self._rollout():
            self._release.helm("upgrade", {"image.tag": "next"}, *WAIT)
        check(self._images() == {f"{IMAGE}:next"}, f"images: {self._images()}")

    def rollback(self) -> None:
        with self._rollout():
            self._cluster.run("helm", "rollback", NAME, *WAIT)
        self._release.values = self._previous_values
        check(self._images() == self._previous_images, f"images: {self._images()}")

    def zone_kill(self) -> None:
        """Keep the zone down until the others have taken over its copies, which starts at 30 s."""
        values = {"chaos.enabled": "true", "chaos.extraArgs": "{--fault,45s}"}
        self._release.helm("upgrade", values, *WAIT)
        before = [self._release.worker(name) for name in self._release.pods()]
        self._kubectl("create", "job", "zone-kill", f"--from=cronjob/{NAME}-chaos")
        (name,) = self._cluster.until("the job has a pod", lambda: self._release.pods("chaos"))
        job = self._release.worker(name)
        self._cluster.until("the job ends", lambda: job.is_finished)
        check(job.exit_codes == [0], f"the job exited with {job.exit_codes}")
        killed = sorted(key(one.pod)[1] for one in before if one.exit_codes[-1:] == [_KILLED])
        zones = [[f"{NAME}-{zone}-{n}" for n in range(self._shards)] for zone in ZONES]
        check(killed in zones, f"the killed pods are not one zone: {killed}")
        self._kubectl("delete", "job", "zone-kill")

    def lost_volume(self) -> None:
        """Lose the disk of a member of shard 0, which also runs the control group."""
        name = f"{NAME}-{ZONES[1]}-0"
        before = self._volume(name)
        self._kubectl("delete", "pvc", f"data-{name}", "--wait=false")
        self._replace(name)
        self._cluster.until(f"{name} is ready", lambda: self._is_up(name))
        check(self._volume(name) != before, f"{name} kept its volume")

    def node_drain(self) -> None:
        """Drain hosts in two zones with one command; the disruption budget must separate them."""
        names = f"{NAME}-{ZONES[0]}-0", f"{NAME}-{ZONES[2]}-0"
        pods, volumes = self._release.pods(), list(map(self._volume, names))
        hosts = [pods[name]["spec"]["nodeName"] for name in names]
        with self._release.one_zone_at_a_time():
            self._kubectl("drain", *hosts, "--ignore-daemonsets", "--delete-emptydir-data", WAIT[1])
            self._release.wait_until_ready(self._shards)
        used = {pod["spec"]["nodeName"] for pod in self._release.pods().values()}
        check(used.isdisjoint(hosts), f"cache pods remain on {hosts}")
        check(list(map(self._volume, names)) == volumes, "a volume did not follow its pod")
        self._kubectl("uncordon", *hosts)

    def drain_in_rollout(self) -> None:
        """Drain a host of the last zone while a rollout starts with the first."""
        host = self._release.pods()[f"{NAME}-{ZONES[2]}-0"]["spec"]["nodeName"]
        with self._rollout():
            self._release.helm("upgrade", {"node.podAnnotations.restart": "drained"})
            self._kubectl("drain", host, "--ignore-daemonsets", "--delete-emptydir-data", WAIT[1])
            self._kubectl("uncordon", host)
            self._release.wait_until_ready(self._shards)

    def restore(self) -> None:
        """Lose every volume, and follow the guide. The worker keeps running."""
        scaling = ("autoscaler.", "edge.", "shards")
        self._release.values = {
            name: value
            for name, value in self._release.values.items()
            if not name.startswith(scaling)
        }
        self._reinstall()

    def scale_in(self) -> None:
        """Kill the controller while slots move, and its successor while shards retire."""
        self._release.helm("upgrade", {"shards": 1})

        def is_moving() -> bool:
            batches = self._release.kvorum("shards", "status")["batches"]
            return any(batch["step"] != "done" for batch in batches)

        def is_retiring() -> bool:
            return bool(self._release.resource()["status"].get("retiring"))

        self._cluster.until("slots move", is_moving)  # for at least the 35 s of their cleanup
        self._replace(*self._release.pods("controller"))
        check(is_moving(), "the slots had moved before the controller was killed")
        check(len(self._release.pods()) == self._shards * len(ZONES), "pods were removed early")
        self._cluster.until("shards retire", lambda: is_retiring() or self._release.is_ready(1))
        self._replace(*self._release.pods("controller"))
        self._shards = 1

    def autoscale(self) -> None:
        """Overload one shard. New shards must start on the volumes that the scale-in left."""
        claims = uids(self._release.objects("persistentvolumeclaims"))
        check(len(claims) == self._shards_max * len(ZONES), "the scale-in left no volumes")
        values = {
            "autoscaler.enabled": "true",
            "autoscaler.settings.interval_s": 3,
            "autoscaler.settings.signals.rated_bytes_per_s": _RATED_BYTES_PER_S,
            "autoscaler.settings.control.shards_max": self._shards_max,
            "autoscaler.settings.control.edges_max": 2,
            "edge.enabled": "true",
            "edge.resources.limits.memory": MEMORY,
        }
        self._release.helm("upgrade", values, *WAIT)
        self._cluster.until("the idle edge stops", lambda: not self._release.pods("edge"))
        check(self._release.is_ready(1), "the cluster grew without load")
        self._shards = self._shards_max
        self.traffic.read_at(1.6 * self._shards * len(ZONES) * _RATED_BYTES_PER_S)
        self._cluster.until(
            "edges serve reads", lambda: self.traffic.refresh()["eventual"]["edge_blocks"]
        )
        self._release.wait_until_ready(self._shards)
        self.traffic.read_at(_RATED_BYTES_PER_S)
        writers = self._release.resource()["metadata"]["managedFields"]
        through = [
            one.get("subresource")
            for one in writers
            if "f:shards" in one["fieldsV1"].get("f:spec", {})
        ]
        check(through == ["scale"], f"spec.shards was not written through /scale: {writers}")
        check(uids(self._release.objects("persistentvolumeclaims")) == claims, "volumes changed")

    def add_team(self) -> None:
        """Rotate the first team's token as the reference says, and add a team beside it."""
        token = self._release.kvorum("tenant", "rotate", "default", "--overlap=30d")["token"]
        patch = json.dumps({"stringData": {"kvorum.token": token}})
        self._kubectl("patch", "secret", f"{NAME}-cluster", "--patch", patch)

        def is_copied() -> bool:
            data = self._release.objects("secrets")[f"{NAME}-client"]["data"]
            return base64.b64decode(data["kvorum.token"]).decode() == token

        self._cluster.until("the client Secret has the new token", is_copied)
        self._release.kvorum("tenant", "add", "beta", "--quota=64Mi")
        names = [one["name"] for one in self._release.kvorum("status")["tenants"]]
        check(names == ["beta", "default"], f"tenants: {names}")
        self._release.kvorum("namespace", "list")  # a cache pod has the first team's token

    def uninstall(self) -> None:
        """Only the volumes and the Secrets may remain."""
        self.traffic.audit(sys.maxsize)
        self._kubectl("delete", f"pod/{traffic.NAME}", f"configmap/{traffic.NAME}")
        secrets, claims = self._secrets(), uids(self._release.objects("persistentvolumeclaims"))
        self._is_installed = False
        self._cluster.run("helm", "uninstall", NAME, *WAIT)
        workers = self._cluster.kubelet.workers
        self._cluster.until("all pods stop", lambda: all(w.is_finished for w in workers.values()))
        kinds = (
            "kvorumclusters,statefulsets,deployments,cronjobs,services,configmaps,serviceaccounts,"
            "roles,rolebindings,leases,networkpolicies,poddisruptionbudgets,"
            "validatingadmissionpolicies,validatingadmissionpolicybindings"
        )
        built_in = {"configmap/kube-root-ca.crt", "serviceaccount/default"}
        self._cluster.until(
            "the release's objects are gone",
            lambda: set(self._kubectl("get", kinds, "--output=name").split()) == built_in,
        )
        check(self._secrets() == secrets, "the Secrets did not outlive the release")
        check(uids(self._release.objects("persistentvolumeclaims")) == claims, "volumes are gone")

    @contextlib.contextmanager
    def _rollout(self) -> Iterator[None]:
        """Check that the block replaces all cache pods, zone by zone, and changes nothing else."""
        secrets, before = self._secrets(), uids(self._release.pods())
        with self._release.one_zone_at_a_time():
            yield
        pods = self._release.pods()
        check(before.isdisjoint(uids(pods)), "helm returned before all pods were replaced")
        check(all(map(is_up, pods.values())), "helm returned before all pods were ready")
        check(self._release.is_ready(self._shards), f"the size changed: {self._release.resource()}")
        check(self._secrets() == secrets, "the Secrets changed")

    def _replace(self, name: str) -> None:
        """Kill a pod, which its owner then replaces."""
        worker = self._release.worker(name)
        self._kubectl("delete", "pod", name, *_FORCE)
        self._cluster.until(f"{name} has stopped", lambda: worker.is_finished)

    def _images(self) -> set[str]:
        return {pod["spec"]["containers"][0]["image"] for pod in self._release.pods().values()}

    def _secrets(self) -> dict[str, dict[str, str]]:
        secrets = self._release.objects("secrets").items()
        return {name: one["data"] for name, one in secrets if name.startswith(f"{NAME}-")}
