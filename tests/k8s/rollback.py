"""A release with host nodes goes from the last release's chart and image to these.

The first upgrade is rolled back before it reaches the last member, which may end the return.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import version
from typing import ClassVar

from kvorum.core.limits import PROTOCOL_LEVEL
from tests.integration.support.release import NEWEST
from tests.k8s import engine, image_build
from tests.k8s.cluster import WAIT_S, Cluster, check
from tests.k8s.host_nodes import HostNodes
from tests.k8s.kubelet import image
from tests.k8s.kubelet.hosts import Host, gpu_host
from tests.k8s.release import CHART, NAME, WAIT, is_up
from tests.k8s.sandbox import ROOT
from tests.k8s.scenario import IMAGE
from tests.k8s.traffic import ClientPod

_OLD_TAG, _NEW_TAG = "released", "checkout"
_PIN_COPIES = 2
_PAUSE_S = 0.5
"""Between batches, so that the reads leave CPU time for the pods that start."""
_PRINT_VERSION = ("python", "-c", "import importlib.metadata as m; print(m.version('kvorum'))")


class Rollback(HostNodes):
    """Every pin is read during and after each step, and the members keep two copies of it."""

    USES_RELEASE = True
    STEPS = (
        "install",
        "rollback",
        "upgrade",
        "upgrade-engines",
        "replace-hosts",
        "add-drives",
    )
    NEEDS: ClassVar[dict[str, str]] = {"upgrade-engines": "upgrade", "add-drives": "upgrade"}

    def __init__(self, cluster: Cluster, shards: int) -> None:
        super().__init__(cluster, shards)
        self._old_image = image.built(image_build.RELEASED)
        cluster.kubelet.images[f"{IMAGE}:{_OLD_TAG}"] = self._old_image
        self._engine_tag = _OLD_TAG
        self._replaced_counts = dict.fromkeys(engine.COUNTERS, 0)
        self._pin_counts |= {"pins_read_in_rollouts": 0, "pins_missed_in_rollouts": 0}
        self._use_release()

    def run(self, step: str, *, is_last: bool) -> None:
        super().run(step, is_last=is_last)
        self._check_versions()
        # Before the reads, which leave copies on the hosts but none on the members.
        self._cluster.until("the members have every pin twice", self._members_have_pins)
        for host in self._engines:
            self._expect_pins(host, self._pins)

    def figures(self) -> dict[str, float | None]:
        figures = super().figures()
        return figures | {name: figures[name] + n for name, n in self._replaced_counts.items()}

    def rollback(self) -> None:
        """Helm leaves the newer CRD in place."""

        def has_upgraded_member() -> bool:
            pods = filter(is_up, self._release.pods().values())
            return any(pod["spec"]["containers"][0]["image"].endswith(_NEW_TAG) for pod in pods)

        def upgrade_and_return() -> None:
            self._release.helm("upgrade", {"image.tag": _NEW_TAG})
            self._cluster.until("the first member is upgraded", has_upgraded_member)
            self._cluster.run("helm", "rollback", NAME, *WAIT)

        self._use_checkout()
        self._roll_out(upgrade_and_return)
        self._use_release()

    def upgrade(self) -> None:
        """The guide's commands. The engines keep running."""
        self._use_checkout()
        self._roll_out(partial(self._release.helm, "upgrade", {"image.tag": _NEW_TAG}, *WAIT))
        self._cluster.until(
            "the protocol level is that of this version",
            lambda: self._release.kvorum("status")["protocol_level"] == PROTOCOL_LEVEL,
        )

    def upgrade_engines(self) -> None:
        self._replace_engines(_NEW_TAG)
        for host in self._engines:
            self._pin(host)

    def add_drives(self) -> None:
        """With a cold tier, the pins outlast the loss of all hosts and a crash of all members."""
        self._roll_out(
            partial(self._release.helm, "upgrade", {"node.coldTier.enabled": "true"}, *WAIT)
        )
        self._cluster.until("the hosts have ended their own pins", self._only_members_have_pins)
        for host in list(self._engines):
            self._remove(host)
        self._kubectl("delete", "pod", *self._release.pods(), "--force")
        self._release.wait_until_ready(self._shards)
        self._cluster.kubelet.add_host(gpu_host(5))
        self._start_engine(gpu_host(5))

    def _use_checkout(self) -> None:
        self._release.chart = ROOT / CHART
        self._image, self._version = self._cluster.kubelet.image, version("kvorum")
        crds = f"--filename={self._release.chart / 'crds'}"
        self._kubectl("apply", "--server-side", "--force-conflicts", crds)

    def _use_release(self) -> None:
        self._release.chart = self._cluster.folder / "release" / CHART
        self._release.values["image.tag"] = _OLD_TAG
        self._image, self._version = self._old_image, NEWEST

    def _roll_out(self, helm: Callable[[], object]) -> None:
        """Read the pins while helm replaces pods. The hosts' drives must keep their blocks."""
        batches = {host: self._store(host) for host in self._engines}
        with self._release.one_zone_at_a_time(), ThreadPoolExecutor(1) as pool:
            command = pool.submit(helm)
            while not command.done():
                for host in self._engines:
                    self._read_pins(host)
            command.result()
        check(self._release.is_ready(self._shards), "helm's `--wait` returned early")
        self._cluster.until(
            "the old controller has ended",
            lambda: all(map(is_up, self._release.pods("controller").values())),
        )
        for host, batch in batches.items():
            self._store(host)
            self._expect_hits(host, batch, holder=host)
            self._pin(host)

    def _read_pins(self, host: Host) -> None:
        """A read may miss while the engine changes its host node, but must then hit again."""

        def is_complete(batch: int) -> bool:
            prompts = self._engines[host].send(f"load {batch}")["prompts"]
            self._pin_counts["pins_read_in_rollouts"] += prompts
            self._pin_counts["pins_missed_in_rollouts"] += engine.BATCH_PROMPTS - prompts
            return prompts == engine.BATCH_PROMPTS

        for batch in self._pins:
            self._cluster.until(f"{host.name} reads the pins {batch}", partial(is_complete, batch))
            time.sleep(_PAUSE_S)

    def _members_have_pins(self) -> bool:
        pinned = sum(node["pinned_bytes"] for node in self._release.kvorum("status")["nodes"])
        return pinned >= _PIN_COPIES * len(self._pins) * engine.BATCH_BYTES

    def _only_members_have_pins(self) -> bool:
        running = {host.name for host in self._engines}
        hosts = [one for one in self._release.kvorum("status")["hosts"] if one["name"] in running]
        return len(hosts) == len(running) and not any(host["pinned_bytes"] for host in hosts)

    def _check_versions(self) -> None:
        """`_check_containers` has compared the pods' files. This checks what they report."""
        status = self._release.kvorum("status")
        versions = {node["name"]: node["version"] for node in status["nodes"] + status["hosts"]}
        for name in (*self._release.pods(), *(host.name for host in self._engines)):
            found = str(versions.get(name))
            check(found.startswith(self._version), f"{name} runs {found}: expected {self._version}")
        listed = json.loads(self._cluster.run("helm", "get", "metadata", NAME, "--output=json"))
        check(listed["appVersion"].startswith(self._version), f"the chart is {listed}")

    def _replace_engines(self, tag: str) -> None:
        self._engine_tag = tag
        for host, pod in list(self._engines.items()):
            for name, count in pod.send("stats").items():
                self._replaced_counts[name] += count
            self._kubectl("delete", "pod", f"engine-{host.name}")
            self._start_engine(host)

    def _start_engine(self, host: Host) -> None:
        name, tagged = f"engine-{host.name}", f"{IMAGE}:{self._engine_tag}"
        root = self._cluster.folder / "release" if self._engine_tag == _OLD_TAG else ROOT
        source = root / "tests/k8s/engine.py"  # its imports must fit the image
        pod = ClientPod(
            self._cluster, name, engine, host, has_socket=True, image=tagged, source=source
        )
        self._engines[host] = pod
        code, output = self._release.worker(name).container.execute(_PRINT_VERSION, WAIT_S)
        expected = NEWEST if self._engine_tag == _OLD_TAG else version("kvorum")
        check(
            code == 0 and output.startswith(expected), f"{name} has {output}: expected {expected}"
        )
