"""The life of a release with values-host-nodes.yaml, whose GPU hosts come and go."""

from __future__ import annotations

import base64
import itertools
import socket
import ssl
from collections.abc import Iterable
from functools import partial

from tests.k8s import engine, image_checks
from tests.k8s.api import Object
from tests.k8s.cluster import NAMESPACE, WAIT_S, Cluster, check
from tests.k8s.kubelet.dns import CLUSTER_DOMAIN
from tests.k8s.kubelet.hosts import CPU_HOSTS, DRIVE_SIZE, DRIVES, GPU_LABEL, Host, gpu_host
from tests.k8s.kubelet.pod import PodWorker
from tests.k8s.kubelet.storage import host_path, mount_tmpfs
from tests.k8s.release import NAME, WAIT, is_up, uids
from tests.k8s.scenario import Scenario
from tests.k8s.traffic import ClientPod

HOST_VALUES = {
    "node.settings.memory": "64MiB",
    f"host.nodeSelector.{GPU_LABEL}": "gpu",
    "host.resources.limits.memory": "1Gi",
    "host.drives.paths": "{" + ",".join(DRIVES) + "}",
    "host.drives.size": DRIVE_SIZE,
}
ALLOW_HOST_PATHS = (
    *("label", "namespace", NAMESPACE, "--overwrite"),
    "pod-security.kubernetes.io/enforce=privileged",
)

_FIRST, _SECOND = gpu_host(0), gpu_host(1)
_RETURN_S = 120.0


class HostNodes(Scenario):
    """Three members, and two GPU hosts with an engine each. No request may fail."""

    HOSTS = (*CPU_HOSTS, _FIRST, _SECOND)
    USES_IMAGE = True
    STEPS = (
        "install",
        "helm-test",
        "remote-hit",
        "drain",
        "restart",
        "crash",
        "member-restart",
        "upgrade",
        "add-host",
        "zone-kill",
        "lost-host",
        "replace-hosts",
        "restore",
    )

    def __init__(self, cluster: Cluster, shards: int) -> None:
        super().__init__(cluster, shards)
        self._engines: dict[Host, ClientPod] = {}
        self._counts: dict[Host, dict[str, int]] = {}
        self._batches = itertools.count(1)
        self._image = cluster.kubelet.image
        self._failed_requests_max = 0
        self._pins: list[int] = []
        self._pin_counts = {"pins_read": 0, "pins_lost": 0}
        self._failed_in_restore = 0

    def run(self, step: str, *, is_last: bool) -> None:  # noqa: ARG002  # all steps check the same
        getattr(self, step.replace("-", "_"))()
        self._release.wait_until_ready(self._shards)
        for host, pod in self._engines.items():
            self._expect_hits(host, self._store(host), holder=host)
            self._counts[host] = pod.send("stats")
        if self._image.root:
            self._check_containers()
        figures = self.figures()
        check(figures["failed_requests"] <= self._failed_requests_max, str(figures))
        check(not figures["wrong_blocks"], str(figures))

    def figures(self) -> dict[str, float | None]:
        sums = {name: sum(one[name] for one in self._counts.values()) for name in engine.COUNTERS}
        sums["failed_requests"] -= self._failed_in_restore
        return sums | self._pin_counts

    def install(self) -> None:
        self._kubectl(*ALLOW_HOST_PATHS)
        self._release.files = ["values-host-nodes.yaml"]
        # With this toleration, only the chart's affinity keeps the members off the GPU hosts.
        self._install(HOST_VALUES | {"node.tolerations[0].operator": "Exists"})
        machines = {pod["spec"]["nodeName"] for pod in self._release.pods().values()}
        check(machines == {host.name for host in CPU_HOSTS}, f"the members are on {machines}")
        for host in (_FIRST, _SECOND):
            self._start_engine(host)
            self._pin(host)
        self._expect_no_pod_records()

    def remote_hit(self) -> None:
        """A prompt crosses the network once, and is then local."""
        batch = self._store(_FIRST)
        self._wait_until_published(_FIRST, reader=_SECOND)
        self._expect_hits(_SECOND, batch, holder=_FIRST)
        self._expect_hits(_SECOND, batch, holder=_SECOND)
        hits = self._metric(_SECOND, "kvorum_host_remote_hit_blocks_total")
        check(hits >= engine.BATCH_PROMPTS, f"the metrics have {hits} remote hits")

    def drain(self) -> None:
        """A drained host's engine moves, and another host still gets its prompts."""
        batch = self._store(_FIRST)
        self._wait_until_published(_FIRST, reader=_SECOND)
        self._release.kvorum("drain", _FIRST.name, "--for=5s")
        stored = self._engines[_FIRST].send("store drained")
        check(stored["nodes"] == [_SECOND.name], f"the drained host's engine stored {stored}")
        self._expect_hits(_SECOND, batch, holder=_FIRST)
        self._kubectl("delete", "pod", self._pod(_FIRST)["metadata"]["name"])

    def restart(self) -> None:
        """No other host has read these batches, so they can return only from the drives."""
        for_own, for_other = self._store(_FIRST), self._store(_FIRST)
        self._kubectl("delete", "pod", self._pod(_FIRST)["metadata"]["name"])
        self._wait_until_published(_FIRST, reader=_SECOND)
        self._expect_hits(_FIRST, for_own, holder=_FIRST)
        self._expect_hits(_SECOND, for_other, holder=_FIRST)

    def crash(self) -> None:
        """The engine outlives a host node that is killed, and maps the arena of the next one."""
        self._kubectl("delete", "pod", self._pod(_SECOND)["metadata"]["name"], "--force")
        self._wait_until_published(_SECOND, reader=_FIRST)

    def member_restart(self) -> None:
        """Remote lookups hit while a member is down."""
        batch = self._store(_SECOND)
        self._wait_until_published(_SECOND, reader=_FIRST)
        self._kubectl("delete", "pod", f"{NAME}-b-0")
        self._expect_hits(_FIRST, batch, holder=_SECOND)

    def upgrade(self) -> None:
        """A rolling update of the DaemonSet loses no block, and restarts no member."""
        batches = {host: self._store(host) for host in self._engines}
        hosts, members = uids(self._release.pods("host")), uids(self._release.pods())
        self._release.helm("upgrade", {"host.resources.limits.memory": "1100Mi"}, *WAIT)
        check(hosts.isdisjoint(uids(self._release.pods("host"))), "a pod was not replaced")
        check(members == uids(self._release.pods()), "a member was replaced")
        for host, batch in batches.items():
            self._store(host)
            self._expect_hits(host, batch, holder=host)

    def add_host(self) -> None:
        """A new host's node waits for a drive, while its engine already uses another host."""
        host, batch = gpu_host(2)._replace(drives=DRIVES[:1]), self._store(_FIRST)
        mount_point = host_path(host.name, DRIVES[1])
        mount_point.mkdir(parents=True)
        self._cluster.kubelet.add_host(host)
        self._start_engine(host)
        pod = self._cluster.until("the new host has a pod", lambda: self._pod(host))
        worker = self._release.worker(pod["metadata"]["name"])
        self._cluster.until(
            "the pod names the missing drive",
            lambda: f"no drive is mounted at {DRIVES[1]}" in str(worker.warnings),
        )
        check(not any(mount_point.iterdir()), "the pod wrote to the empty mount point")
        stored = self._engines[host].send("store early")
        is_elsewhere = stored["nodes"] in ([_FIRST.name], [_SECOND.name])
        check(is_elsewhere and "shm" not in stored["transports"], f"the fallback: {stored}")
        mount_point.rmdir()
        mount_tmpfs(mount_point, DRIVE_SIZE, 0o755)
        self._store(host)
        self._expect_hits(host, batch, holder=_FIRST)

    def zone_kill(self) -> None:
        """The chart's job kills a member and a host node. The other hosts read that one's pins."""
        values = {"chaos.enabled": "true", "chaos.extraArgs": "{--duration,20s,--fault,30s}"}
        self._release.helm("upgrade", values, *WAIT)
        pins = {host: self._pin(host) for host in self._engines}
        own = {host: self._store(host) for host in self._engines}
        hosts = {host: self._release.worker(self._pod(host)["metadata"]["name"]) for host in own}
        members = list(map(self._release.worker, self._release.pods()))
        self._kubectl("create", "job", "zone-kill", f"--from=cronjob/{NAME}-chaos")
        (name,) = self._cluster.until("the job has a pod", lambda: self._release.pods("chaos"))
        job = self._release.worker(name)
        for kind, workers in (("host node", hosts.values()), ("member", members)):
            self._cluster.until(f"a {kind} is killed", partial(_count_ended, workers))
        survivors = [host for host, worker in hosts.items() if not worker.exit_codes]
        self._expect_pins(survivors[0], pins.values())
        for host in survivors:
            self._expect_hits(host, own[host], holder=host)
        self._cluster.until("the job ends", lambda: job.is_finished)
        check(job.exit_codes == [0], f"the job exited with {job.exit_codes}")
        killed = _count_ended(members), _count_ended(hosts.values())
        check(killed == (1, 1), f"the killed members and hosts are not one zone: {killed}")
        self._kubectl("delete", "job", "zone-kill")

    def lost_host(self) -> None:
        """A host is powered off and its Node deleted. Only what it alone had is lost."""
        copied, lost = self._store(_SECOND), self._store(_SECOND)
        self._wait_until_published(_SECOND, reader=_FIRST)
        self._expect_hits(_FIRST, copied, holder=_SECOND)
        self._remove(_SECOND)
        self._expect_hits(_FIRST, copied, holder=_FIRST)
        loaded = self._engines[_FIRST].send(f"load {lost}")
        check(not loaded["prompts"], f"a second host had the prompts: {loaded}")

    def replace_hosts(self) -> None:
        """All hosts are lost. New ones, with empty drives and state, read every pin of the run."""
        unpinned = self._store(_FIRST)
        for host in list(self._engines):
            self._remove(host)
        for host in (gpu_host(3), gpu_host(4)):
            self._cluster.kubelet.add_host(host)
            self._start_engine(host)
            self._store(host)
            self._expect_pins(host, self._pins)
            loaded = self._engines[host].send(f"load {unpinned}")
            check(not loaded["prompts"], f"prompts without a pin outlived their host: {loaded}")

    def restore(self) -> None:
        """Lose the members' volumes, and follow the guide. The engines keep running."""
        self.backup()
        batches = {host: self._store(host) for host in self._engines}
        before = self._failed_requests()
        self._reinstall()
        self._kubectl("rollout", "status", f"daemonset/{NAME}-host", WAIT[1])
        for host, batch in batches.items():
            self._store(host)
            loaded = self._engines[host].send(f"load {batch}")
            check(not loaded["prompts"], f"{host.name} has the old cluster's prompts: {loaded}")
        self._failed_in_restore = self._failed_requests() - before  # there was no cache
        self._pins.clear()
        for host in self._engines:
            self._expect_pins(host, [self._pin(host)])

    def _failed_requests(self) -> int:
        return sum(pod.send("stats")["failed_requests"] for pod in self._engines.values())

    def _check_containers(self) -> None:
        hosts = [self._pod(host)["metadata"]["name"] for host in self._engines]
        for name in (*self._release.pods(), *hosts):
            image_checks.check_node(self._release.worker(name), self._image)
        for name in self._release.pods("controller"):
            image_checks.check_container(self._release.worker(name), self._image)

    def _expect_no_pod_records(self) -> None:
        """The cluster's DNS resolves a Service's names only, as that of some managed clusters."""
        pod = self._pod(_FIRST)
        container = self._release.worker(pod["metadata"]["name"]).container
        record = f"{pod['status']['podIP'].replace('.', '-')}.{NAMESPACE}.pod.{CLUSTER_DOMAIN}"
        for name, expected in ((f"kubernetes.default.svc.{CLUSTER_DOMAIN}", 0), (record, 2)):
            code, output = container.execute(["getent", "hosts", name], WAIT_S)
            check(code == expected, f"`getent hosts {name}` exited with {code}: {output}")

    def _remove(self, host: Host) -> None:
        self._counts[host] = self._engines.pop(host).send("stats")
        self._cluster.kubelet.power_off(host.name)
        self._kubectl("delete", "node", host.name)

    def _pin(self, host: Host) -> int:
        batch = self._store(host)
        pinned = self._engines[host].send(f"pin {batch}")
        check(pinned["prompts"] == engine.BATCH_PROMPTS, f"{host.name} pinned {pinned}")
        self._pins.append(batch)
        return batch

    def _expect_pins(self, host: Host, batches: Iterable[int]) -> None:
        for batch in batches:
            prompts = self._engines[host].send(f"load {batch}")["prompts"]
            self._pin_counts["pins_read"] += prompts
            self._pin_counts["pins_lost"] += engine.BATCH_PROMPTS - prompts
        check(not self._pin_counts["pins_lost"], f"on {host.name}: {self._pin_counts}")

    def _start_engine(self, host: Host) -> None:
        name = f"engine-{host.name}"
        self._engines[host] = ClientPod(self._cluster, name, engine, host, has_socket=True)

    def _pod(self, host: Host) -> Object | None:
        pods = self._release.pods("host").values()
        return next((pod for pod in pods if pod["spec"].get("nodeName") == host.name), None)

    def _store(self, host: Host) -> int:
        """Return a new batch, once the host's engine stores on its own node in shared memory."""
        self._cluster.until(
            f"the node of {host.name} is ready", lambda: (pod := self._pod(host)) and is_up(pod)
        )

        def attempt() -> int | None:
            batch = next(self._batches)
            return batch if self._engines[host].send(f"store {batch}") == complete(host) else None

        return self._cluster.until(f"{host.name} stores in shared memory", attempt, _RETURN_S)

    def _wait_until_published(self, host: Host, reader: Host) -> None:
        """Wait until another host finds a batch that is newer than all others."""
        command = f"load {self._store(host)}"
        self._cluster.until(
            f"{reader.name} finds the blocks of {host.name}",
            lambda: self._engines[reader].send(command)["prompts"] == engine.BATCH_PROMPTS,
            _RETURN_S,
        )

    def _expect_hits(self, host: Host, batch: int, holder: Host) -> None:
        loaded = self._engines[host].send(f"load {batch}")
        check(loaded == complete(holder), f"{host.name} got {loaded}: expected {complete(holder)}")

    def _metric(self, host: Host, name: str) -> float:
        """Scrape a pod with the CA, the server name and the token of the ServiceMonitor."""
        secrets = self._release.objects("secrets")
        authority = base64.b64decode(secrets[f"{NAME}-client"]["data"]["ca.crt"]).decode()
        token = base64.b64decode(secrets[f"{NAME}-metrics"]["data"]["token"]).decode()
        server = f"host.{self._pod(host)['metadata']['namespace']}.pod.cluster.local"
        address = self._pod(host)["status"]["podIP"]
        headers = f"Host: {address}\r\nAuthorization: Bearer {token}\r\nConnection: close"
        with ssl.create_default_context(cadata=authority).wrap_socket(
            socket.create_connection((address, 9411), WAIT_S), server_hostname=server
        ) as connection:
            connection.sendall(f"GET /metrics HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            lines = connection.makefile().readlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


def _count_ended(workers: Iterable[PodWorker]) -> int:
    return sum(bool(worker.exit_codes) for worker in workers)


def complete(holder: Host) -> Object:
    """Return an engine's response for a batch that is all on one host, with shared memory."""
    return {"prompts": engine.BATCH_PROMPTS, "nodes": [holder.name], "transports": ["shm"]}
