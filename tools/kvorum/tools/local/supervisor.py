"""Runs an autoscaler beside a local cluster, and the shards and edge nodes that it requests."""

from __future__ import annotations

import logging
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import IO, Final, Self

from kvorum.autoscaler.actuators.local import FleetDirectory
from kvorum.core.errors import KvorumError
from kvorum.tools.local.cluster import LocalCluster
from kvorum.tools.processes import wait_or_kill

_LOG: Final = logging.getLogger(__name__)

_RESTART_S: Final = 2.0
"""Least time between two starts of the autoscaler, and between attempts to start a node."""
_EXIT_S: Final = 5.0


class Supervisor:
    """A context manager whose `poll` must be called regularly.

    The autoscaler is a process of its own and is restarted if it exits. A node that exits is not,
    so that faults can be tried out.

    Args:
        cluster: a running cluster.
        flags: more flags for `kvorum autoscale`.
        log: receives the autoscaler's log; None for this process's stderr.
    """

    def __init__(
        self, cluster: LocalCluster, flags: Sequence[str] = (), log: IO[bytes] | None = None
    ) -> None:
        self._cluster = cluster
        self._fleet = FleetDirectory(cluster.directory / "fleet")
        self._log = log
        self._command = [
            *(sys.executable, "-m", "kvorum.cli.main", "autoscale", *flags),
            *("--set=actuator=local", f"--set=local_dir={self._fleet.path.absolute()}"),
            f"--cluster={cluster.cluster_file}",
            f"--endpoints={','.join(one.address for one in cluster.members if one.shard == 0)}",
            f"--parent-pid={os.getpid()}",
        ]
        self._process: subprocess.Popen[bytes] | None = None
        self._running: dict[int, str] = {}
        self._restart_at_s = self._retry_at_s = 0.0

    def __enter__(self) -> Self:
        shutil.rmtree(self._fleet.path, ignore_errors=True)
        self._fleet.path.mkdir(mode=0o700)
        self._fleet.request({member.shard for member in self._cluster.members})
        self._running = {one.shard: one.id for one in self._fleet.shards()}
        self.poll()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if self._process is not None:
            self._process.terminate()
            wait_or_kill(self._process, _EXIT_S)

    @property
    def pid(self) -> int | None:
        """The process id of the current or last autoscaler."""
        return None if self._process is None else self._process.pid

    def poll(self) -> None:
        """Start and stop processes as needed."""
        self._keep_autoscaler()
        if time.monotonic() < self._retry_at_s:
            return
        try:
            self._follow_shards()
            self._follow_edges()
        except KvorumError as error:
            _LOG.error("cannot run the requested nodes: %s", error)
            self._retry_at_s = time.monotonic() + _RESTART_S

    def _keep_autoscaler(self) -> None:
        is_running = self._process is not None and self._process.poll() is None
        if is_running or time.monotonic() < self._restart_at_s:
            return
        if self._process is not None:
            _LOG.error("restarting the autoscaler: status=%d", self._process.returncode)
        self._restart_at_s = time.monotonic() + _RESTART_S
        # These describe some other cluster, if they are set.
        other = (
            "KVORUM_ADMIN_TOKEN",
            "KVORUM_BUNDLE",
            "KVORUM_TLS_",
            "KVORUM_TOKEN",
            "KVORUM_ZONE",
        )
        self._process = subprocess.Popen(  # noqa: S603  # our own command
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=self._log,
            env={name: text for name, text in os.environ.items() if not name.startswith(other)},
            process_group=0,
        )

    def _follow_shards(self) -> None:
        requested = self._fleet.shards()
        for shard, name in list(self._running.items()):
            if (name, shard) not in requested:
                self._cluster.forget_shard(shard)
                del self._running[shard]
        for name, shard in requested:
            if shard not in self._running:
                self._cluster.start_shard(shard)
                self._running[shard] = name

    def _follow_edges(self) -> None:
        cluster, count = self._cluster, self._fleet.edges()
        if len(cluster.edges) < count:
            cluster.add_edge()
        elif len(cluster.edges) > count:
            cluster.remove_edge(cluster.edges[-1])
