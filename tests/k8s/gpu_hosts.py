"""The life of a release on tainted GPU hosts in one zone, with values-gpu-hosts.yaml."""

from __future__ import annotations

import json
import re
from typing import ClassVar

from tests.k8s import engine, traffic
from tests.k8s.api import Object, has_condition
from tests.k8s.cluster import check
from tests.k8s.host_nodes import ALLOW_HOST_PATHS, HOST_VALUES, complete
from tests.k8s.kubelet.hosts import (
    CPU_HOSTS,
    DRIVES,
    GPU,
    HOST_LABEL,
    MEMORY_MIB,
    ZONES,
    Host,
    gpu_host,
)
from tests.k8s.release import NAME, WAIT, uids
from tests.k8s.sandbox import ROOT
from tests.k8s.scenario import Scenario

_SHARDS = 2
_ENGINE = "engine"
_ENGINE_MEMORY = f"{MEMORY_MIB - 512}Mi"
"""Leaves room for the controller, but not for a cache pod."""
_ENGINE_PROGRAM = """
import signal, sys
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: sys.exit())
signal.pause()
"""


class GpuHosts(Scenario):
    """Two shards on seven hosts, of which one is spare. The worker runs on the first."""

    HOSTS = tuple(map(gpu_host, range(_SHARDS * len(ZONES) + 1)))
    STEPS = (
        "install",
        "helm-test",
        "diagnose",
        "restart",
        "preemption",
        "lost-host",
        "new-host",
        "upgrade",
        "move",
    )
    NEEDS: ClassVar[dict[str, str]] = {"new-host": "lost-host"}

    def install(self) -> None:
        self._shards = _SHARDS
        self._release.files = ["values-gpu-hosts.yaml"]
        drives = {"volumes": len(DRIVES), "size": "21Gi", "holdsState": "true"}
        self._install({"shards": _SHARDS} | {f"node.coldTier.{key}": drives[key] for key in drives})
        claims = self._release.objects("persistentvolumeclaims")
        check(len(claims) == len(DRIVES) * len(self._release.pods()), f"claims: {list(claims)}")
        hosts = [pod["spec"]["nodeName"] for pod in self._release.pods().values()]
        check(len(set(hosts)) == len(hosts), f"cache pods share a host: {hosts}")
        self.traffic = traffic.Traffic(self._cluster, self.HOSTS[0])

    def diagnose(self) -> None:
        """The layout is the intended one, and no command complains about it."""
        listed = self._release.kvorum("namespace", "list", "--tenant=default")["namespaces"]
        (policy,) = (one["policy"] for one in listed if one["name"] == "k8s-eventual")
        check((policy["replicas"], policy["locality"]) == (1, "spread"), f"the policy: {policy}")
        self._release.kvorum("status", "--check")
        for flags in ([], ["--zone", self.HOSTS[0].zone]):
            code, output = self.traffic.execute("kvorum", "doctor", "--json", *flags)
            checks = json.loads(output.splitlines()[-1])["checks"]
            (zone,) = (one["status"] for one in checks if one["check"] == "zone")
            check((code, zone) == (0, "ok"), f"`kvorum doctor` exited with {code}: {output}")

    def restart(self) -> None:
        """Follow the guide. The pod's blocks must come back from its disk."""
        name = self._victim(shard=0)
        volume = self._volume(name)
        with self.traffic.expect_absent(name):
            self._release.kvorum("health", name, "--safe-to-stop", "--wait=5m")
            self._kubectl("delete", "pod", name)
            self._release.kvorum("health", name, "--ready", "--wait=5m")
        check(self._volume(name) == volume, f"{name} has another volume")

    def preemption(self) -> None:
        """An engine takes a cache pod's memory, and the cache pod waits until it is free again."""
        name = self._victim(shard=1)
        host = next(one for one in self.HOSTS if one.name == self._host_of(name))
        others = {other: pod for other, pod in self._release.pods().items() if other != name}

        def is_waiting() -> bool:
            conditions = self._release.pods().get(name, {}).get("status", {}).get("conditions", [])
            return any("preemptionPolicy=Never" in one.get("message", "") for one in conditions)

        with self.traffic.expect_absent(name):
            self._cluster.apply(_engine(host))
            self._kubectl("wait", f"pod/{_ENGINE}", "--for=condition=Ready", WAIT[1])
            self._cluster.until(f"the scheduler leaves {name} pending", is_waiting)
            self.traffic.wait_for_requests()
            check(has_condition(self._release.objects("pods")[_ENGINE], "Ready"), "no engine runs")
            check(uids(others) <= uids(self._release.pods()), "a second cache pod was preempted")
            self._kubectl("delete", "pod", _ENGINE)
            self._cluster.until(f"{name} is ready", lambda: self._is_up(name))

    def lost_host(self) -> None:
        """Lose a member of shard 0, which also runs the control group."""
        self._lose_host(self._victim(shard=0), replacement=None)

    def new_host(self) -> None:
        """Lose a member that joined after the bootstrap, and add a host in its place."""
        self._lose_host(self._victim(shard=1), replacement=gpu_host(len(self.HOSTS)))

    def upgrade(self) -> None:
        """Without a disruption budget, a rollout still restarts one zone at a time."""
        before = self._release.pods()
        with self.traffic.expect_absent(*before), self._release.one_zone_at_a_time():
            self._release.helm("upgrade", {"image.tag": "next"}, *WAIT)
        check(uids(before).isdisjoint(uids(self._release.pods())), "a pod was not replaced")

    def move(self) -> None:
        """Follow the guide to host nodes. To save CPU time, only the worker's host gets one."""
        self.backup()
        for machine in CPU_HOSTS:
            self._cluster.kubelet.add_host(machine)
        self._kubectl(*ALLOW_HOST_PATHS)
        release, host = self._release, self.HOSTS[0]
        obsolete = ("shards", "node.coldTier.")
        kept = {key: value for key, value in release.values.items() if not key.startswith(obsolete)}
        selector = "host.nodeSelector." + HOST_LABEL.replace(".", r"\.")
        release.files = ["values-host-nodes.yaml"]
        release.values = kept | HOST_VALUES | {selector: host.name}
        self._reinstall()
        machines = set(map(self._host_of, release.pods()))
        check(machines == {one.name for one in CPU_HOSTS}, f"the members are on {machines}")
        self.traffic.pause()
        release.kvorum("namespace", "update", "k8s-eventual", "--locality=host", "--tenant=default")
        pod = traffic.ClientPod(self._cluster, _ENGINE, engine, host, has_socket=True)
        stored = pod.send("store moved")
        check(stored == complete(host), f"a restarted engine stored {stored}")
        # Until its next refresh, the worker would store on the members, which hosts do not read.
        log = release.worker(traffic.NAME).logs[-1]
        warning = f"no shared memory with host node {host.name}"
        self._cluster.until(
            "the worker reports its missing mount", lambda: warning in log.read_text()
        )
        self.traffic.resume_after_restore()

    def _lose_host(self, name: str, replacement: Host | None) -> None:
        """Power off a pod's host, wait until Kubernetes has noticed, and follow the runbook."""
        host, volume = self._host_of(name), self._volume(name)
        with self.traffic.expect_absent(name):
            self._cluster.kubelet.power_off(host)
            self.traffic.forget_absent()
            self._cluster.until(f"{name} is not ready", lambda: not self._is_up(name))
            if replacement:
                self._cluster.kubelet.add_host(replacement)
            variables = f"POD={name}", f"HOST={host}"
            self._cluster.run("env", *variables, "bash", "-e", "-o", "pipefail", "-c", _runbook())
            check(self._is_up(name), f"the runbook ended before {name} was ready")
        check(self._host_of(name) != host, f"{name} is still on {host}")
        check(self._volume(name) != volume, f"{name} kept its volume")

    def _victim(self, shard: int) -> str:
        """Return a pod that is not on the worker's host, nor in the zone that runs commands."""
        names = (f"{NAME}-{zone}-{shard}" for zone in ZONES[1:])
        return next(name for name in names if self._host_of(name) != self.HOSTS[0].name)

    def _host_of(self, name: str) -> str:
        return self._release.pods()[name]["spec"]["nodeName"]


def _engine(host: Host) -> Object:
    container = {
        "name": _ENGINE,
        "command": ["python", "-c", _ENGINE_PROGRAM],
        "resources": {"limits": {GPU: "8", "memory": _ENGINE_MEMORY}},
    }
    spec = traffic.pod_spec(container, host)
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": _ENGINE}, "spec": spec}


def _runbook() -> str:
    text = (ROOT / "docs/guides/runbooks.md").read_text(encoding="utf-8")
    return re.search(r"### Replace a lost host\n.*?```sh\n(.*?)```", text, re.DOTALL)[1]
