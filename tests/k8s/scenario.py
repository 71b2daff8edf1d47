"""What the scenarios share: the release, its traffic, and the checks that follow every step."""

from __future__ import annotations

import sys
from typing import ClassVar

from tests.k8s.api import key
from tests.k8s.cluster import Cluster, check
from tests.k8s.kubelet.hosts import Host
from tests.k8s.release import NAME, WAIT, Release, is_up
from tests.k8s.traffic import Traffic

KEPT_MIN = 0.99
FAILED_SHARE_MAX = 0.01
"""Of a step's requests, in addition to `FAILED_IN_FLIGHT_MAX`."""
FAILED_IN_FLIGHT_MAX = 4
"""A read and a store on each tier, which a pod that is killed may take with it."""
IMAGE = "registry.example.com/kvorum"
MEMORY = "640Mi"

_BACKUPS = "backups"
_SAMPLE_PROMPTS = 50


class Scenario:
    """The steps, each as the method of that name.

    Attributes:
        HOSTS: the Nodes of the cluster at its start.
        STEPS: the names of the steps, in order. The first is "install".
        NEEDS: the earlier step that a step cannot run without.
        USES_IMAGE: the pods run from the built image by default, instead of the checkout.
        USES_RELEASE: it needs the source and the image of the last release too.
    """

    HOSTS: ClassVar[tuple[Host, ...]]
    STEPS: ClassVar[tuple[str, ...]]
    NEEDS: ClassVar[dict[str, str]] = {}
    USES_IMAGE: ClassVar[bool] = False
    USES_RELEASE: ClassVar[bool] = False

    def __init__(self, cluster: Cluster, shards: int) -> None:
        """`shards` is the largest size of the cluster."""
        self.traffic: Traffic | None = None
        self._cluster = cluster
        self._release = Release(cluster)
        self._is_installed = True
        self._shards = 1
        self._shards_max = shards

    def run(self, step: str, *, is_last: bool) -> None:
        """Run a step, and then the checks that follow every step."""
        before = self.figures()
        getattr(self, step.replace("-", "_"))()
        if step != "uninstall":
            self._release.wait_until_ready(self._shards)
            # A lost prompt stays lost, so a sample is enough until the last step.
            self.traffic.audit(sys.maxsize if is_last else _SAMPLE_PROMPTS)
        figures = self.figures()
        is_kept = figures["cached_prompts_kept"] >= KEPT_MIN
        check(is_kept and not figures["acked_lost"] and not figures["wrong_bytes"], str(figures))
        failed = figures["failed_requests"] - before.get("failed_requests", 0)
        requests = figures["requests"] - before.get("requests", 0)
        limit = FAILED_IN_FLIGHT_MAX + int(FAILED_SHARE_MAX * requests)
        check(failed <= limit, f"{failed} of {requests} requests failed: expected at most {limit}")

    def figures(self) -> dict[str, float | None]:
        """Return the worker's measurements; None if it has not started."""
        if self.traffic is None:
            return dict.fromkeys(("acked_lost", "wrong_bytes", "cached_prompts_kept"))
        total, eventual, strong = self.traffic.total, *self.traffic.stats.values()
        failed = total("failed_stores") + total("failed_reads")
        return {
            "acked_lost": strong["lost"],
            "wrong_bytes": total("wrong_bytes"),
            "cached_prompts_kept": 1 - eventual["lost"] / eventual["stores"],
            "acked_prompts": strong["stores"],
            "cached_prompts": eventual["stores"],
            "requests": total("stores") + total("reads") + total("expected_misses") + failed,
            "failed_requests": failed,
            "expected_misses": total("expected_misses"),
        }

    def helm_test(self) -> None:
        self._cluster.run("helm", "test", NAME, "--logs", WAIT[1])

    def backup(self) -> None:
        """Run the backup CronJob once, with a volume as its location."""
        size = {"requests": {"storage": "256Mi"}}
        spec = {"accessModes": ["ReadWriteOnce"], "resources": size}
        metadata = {"apiVersion": "v1", "metadata": {"name": _BACKUPS}}
        self._cluster.apply({**metadata, "kind": "PersistentVolumeClaim", "spec": spec})
        values = {"backup.enabled": "true", "backup.volumeClaim": _BACKUPS, "backup.keep": 1}
        self._release.helm("upgrade", values, *WAIT)
        self._run_job("backup")

    def _reinstall(self) -> None:
        """Back up, delete the release and its volumes, and restore with the current values."""
        if self.traffic is not None:
            self.traffic.pause()
        self._run_job("backup")
        self._is_installed = False
        self._cluster.run("helm", "uninstall", NAME, *WAIT)
        self._kubectl("delete", "pvc", "--selector", f"kvorum.io/cluster={NAME}", WAIT[1])
        check(
            self._release.objects("persistentvolumeclaims").keys() == {_BACKUPS}, "volumes remain"
        )
        self._kubectl("delete", "secret", f"{NAME}-host", "--ignore-not-found")
        self._shards = 1
        self._release.helm("install", {"backup.suspend": "true"}, *WAIT)
        self._run_job("restore")
        self._release.helm("upgrade", {"backup.suspend": "false"}, *WAIT)
        if self.traffic is not None:
            self.traffic.resume_after_restore()

    def _run_job(self, name: str) -> None:
        self._kubectl("create", "job", name, f"--from=cronjob/{NAME}-{name}")
        self._kubectl("wait", f"job/{name}", "--for=condition=complete", WAIT[1])
        self._kubectl("delete", "job", name, "--cascade=foreground")

    def _install(self, values: dict[str, object]) -> None:
        self._cluster.monitors.append(self._pod_failures)
        common = {"image.repository": IMAGE, "node.resources.limits.memory": MEMORY}
        self._release.helm("install", common | values, *WAIT)
        check(self._release.is_ready(self._shards), "`helm install --wait` returned early")

    def _pod_failures(self) -> list[str]:
        """Describe the containers that crashed, had to be killed, or failed their preStop hook."""
        failures = []
        for worker in list(self._cluster.kubelet.workers.values()):
            name, warnings = key(worker.pod)[1], dict(worker.warnings)
            if worker.is_forced or worker.is_interrupted:  # nothing can be expected of these
                continue
            if any(worker.exit_codes):
                failures.append(f"{name} exited with {worker.exit_codes}: see {worker.logs[-1]}")
            # An uninstall deletes the Service, so a drain finds no peer to hand anything to.
            if "FailedPreStopHook" in warnings and self._is_installed:
                failures.append(f"the preStop hook of {name}: {warnings['FailedPreStopHook']}")
        return failures

    def _is_up(self, name: str) -> bool:
        pod = self._release.pods().get(name)
        return pod is not None and is_up(pod)

    def _volume(self, pod: str) -> str:
        return self._release.objects("persistentvolumeclaims")[f"data-{pod}"]["spec"]["volumeName"]

    def _kubectl(self, *arguments: str) -> str:
        return self._cluster.run("kubectl", *arguments)
