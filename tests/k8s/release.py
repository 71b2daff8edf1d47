"""The Helm release under test: its values, and what can be observed of it."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator

from tests.k8s.api import Object, has_condition, key
from tests.k8s.cluster import NAMESPACE, WAIT_S, CheckError, Cluster, check
from tests.k8s.kubelet.hosts import ZONES
from tests.k8s.kubelet.pod import PodWorker
from tests.k8s.sandbox import ROOT

NAME = "kvorum"
RESOURCE = f"kvorumcluster/{NAME}"
WAIT = ("--wait", f"--timeout={WAIT_S:g}s")
CHART = "deploy/helm/kvorum"

_RESOURCES = f"/apis/kvorum.io/v1alpha1/namespaces/{NAMESPACE}/kvorumclusters"


class Release:
    """Runs helm for the release, and inspects its objects.

    Attributes:
        chart: the directory of the chart that the next install or upgrade uses.
        files: the chart's values files that the release uses, by name.
        values: the `--set` arguments of the current revision.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.chart = ROOT / CHART
        self.files: list[str] = []
        self.values: dict[str, object] = {}
        self._cluster = cluster

    def helm(self, verb: str, changes: dict[str, object], *flags: str) -> None:
        """Install or upgrade with the current values and `changes`."""
        self.values = self.values | changes
        values = [f"--set={name}={value}" for name, value in self.values.items()]
        files = [f"--values={self.chart / name}" for name in self.files]
        self._cluster.run("helm", verb, NAME, str(self.chart), *files, *values, *flags)

    def kvorum(self, *arguments: str) -> Object:
        """Run a command in a cache pod, as with `kubectl exec`, and return its JSON output."""
        container = self.worker(f"{NAME}-{ZONES[0]}-0").container
        code, output = container.execute(["kvorum", *arguments, "--json"], WAIT_S)
        check(code == 0, f"`kvorum {' '.join(arguments)}` exited with {code}: {output}")
        return json.loads([line for line in output.splitlines() if line.startswith("{")][-1])

    def resource(self) -> Object:
        return self._cluster.api.get(f"{_RESOURCES}/{NAME}")

    def objects(self, plural: str) -> dict[str, Object]:
        """Return the namespace's objects of a core kind, by name."""
        listed = self._cluster.api.get(f"/api/v1/namespaces/{NAMESPACE}/{plural}")
        return {key(one)[1]: one for one in listed["items"]}

    def pods(self, component: str = "node") -> dict[str, Object]:
        pods = self.objects("pods")
        return {name: pod for name, pod in pods.items() if _component(pod) == component}

    def worker(self, name: str) -> PodWorker:
        return self._cluster.until(
            f"{name} is scheduled", lambda: self._cluster.kubelet.find(NAMESPACE, name)
        )

    def is_ready(self, shards: int) -> bool:
        """Whether the resource says that it is ready at this size."""
        resource = self.resource()
        status = resource["status"]
        return (
            status["observedGeneration"] == resource["metadata"]["generation"]
            and status.get("shards") == resource["spec"]["shards"] == shards
            and has_condition(resource, "Ready")
        )

    def wait_until_ready(self, shards: int) -> None:
        """Wait for the resource and the pods, then check that the nodes agree with them."""
        names = {f"{NAME}-{zone}-{shard}" for zone in ZONES for shard in range(shards)}

        def is_settled() -> bool:
            pods = self.pods()
            return self.is_ready(shards) and pods.keys() == names and all(map(is_up, pods.values()))

        self._cluster.until(f"{shards} shards are ready", is_settled)
        self.kvorum("health", f"--wait={WAIT_S / 2:g}s")
        listed = self.kvorum("shards", "list")["shards"]
        members = {name for shard in listed for name in shard["nodes"]}
        check(members == names, f"the members are {sorted(members)}")
        slots = [shard["slots"] for shard in listed]
        check(max(slots) - min(slots) <= 1, f"the slots are not balanced: {slots}")

    @contextlib.contextmanager
    def one_zone_at_a_time(self) -> Iterator[None]:
        """Check, at every change of a cache pod, that at most one zone has a pod that is not up."""
        down: dict[str, str] = {}
        overlaps: list[list[str]] = []

        def observe(pod: Object, is_deleted: bool) -> None:
            if _component(pod) != "node":
                return
            if is_deleted or not is_up(pod):
                down[key(pod)[1]] = pod["metadata"]["labels"]["kvorum.io/zone"]
            else:
                down.pop(key(pod)[1], None)
            if len(set(down.values())) > 1:
                overlaps.append(sorted(down))

        self._cluster.kubelet.pods.listeners.append(observe)
        try:
            yield
        finally:
            self._cluster.kubelet.pods.listeners.remove(observe)
        if overlaps:
            raise CheckError(f"pods of two zones were down at once: {overlaps[0]}")


def is_up(pod: Object) -> bool:
    return has_condition(pod, "Ready") and "deletionTimestamp" not in pod["metadata"]


def uids(objects: dict[str, Object]) -> set[str]:
    return {one["metadata"]["uid"] for one in objects.values()}


def _component(pod: Object) -> str | None:
    return pod["metadata"].get("labels", {}).get("app.kubernetes.io/component")
