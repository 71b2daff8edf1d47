"""A member and some host nodes with mutual TLS, and what the benchmark reads from them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import click
import psutil

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin
from kvorum.client.cluster.status import member_statuses
from kvorum.node.host.config import _STAGING_BYTES_MAX
from kvorum.tools.bench.certificates import Certificates

HOME: Final = 0
"""The host that stores the prompts."""
REMOTE: Final = 1
"""The host that loads them from there."""
ENGINES: Final = "engines"
MEMBER: Final = "member"

_SITE: Final = Path(__file__).resolve().with_name("site")
_ROOT: Final = _SITE.parents[2]
_FLAGS: Final = (f"--staging-max={_STAGING_BYTES_MAX}", "--poll-s=0")
"""The default staging memory of a large host. Busy polling would count idle time as work."""
_START_S: Final = 200.0
_STATUS_S: Final = 30.0
_WRITE_S_MAX: Final = 120.0
_POLL_S: Final = 0.5
"""A status request costs a node some ms, which count as part of the operation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostSettings:
    """The host nodes of a cluster. `disk_bytes` is for all drives of one together."""

    count: int
    arena_bytes: int
    drives: int = 0
    disk_bytes: int = 0
    environment: Mapping[str, str] = field(default_factory=dict)


class Hosts:
    """A running cluster, whose hosts are numbered from 0."""

    def __init__(self, cluster: LocalCluster, certificates: Certificates) -> None:
        self._cluster = cluster
        self._certificates = certificates

    def connector_options(self, host: int) -> dict[str, str]:
        """Return the options of an engine on a host."""
        files = {f"tls_{name}": path for name, path in self._certificates.paths.items()}
        endpoints = ",".join(self._cluster.endpoints)
        return {"endpoints": endpoints, "host": self._cluster.hosts[host].name, **files}

    def pids(self, hosts: Iterable[int]) -> dict[str, int]:
        """Return the processes of some hosts, this one, and the member's control process."""
        cluster = self._cluster
        pids = {ENGINES: os.getpid(), MEMBER: cluster.process(cluster.members[0].name).pid}
        for at in hosts:
            control = psutil.Process(cluster.process(cluster.hosts[at].name).pid)
            [data] = [one for one in control.children() if "kvorum.node.data" in one.cmdline()]
            pids[process_name(at, "control")] = control.pid
            pids[process_name(at, "data")] = data.pid
        return pids

    def counters(self, hosts: Sequence[int] = ()) -> list[Counter[str]]:
        """Return the counters of some host nodes; by default of all."""
        cluster = self._cluster
        nodes = [cluster.hosts[at] for at in hosts] or cluster.hosts

        async def request() -> list[Counter[str]]:
            async with AsyncAdmin(cluster.endpoints, tls=self._certificates.tls) as admin:
                rpc = admin._rpc  # noqa: SLF001  # its own status call also queries the member
                statuses = await member_statuses(rpc, nodes, b"", _STATUS_S)
            return [Counter(status.counters) for status in statuses]

        return asyncio.run(request())

    def wait_until_written(self, hosts: Sequence[int] = ()) -> None:
        """Wait until the drives of some hosts have every block; by default those of all."""
        deadline = time.monotonic() + _WRITE_S_MAX
        while time.monotonic() < deadline:
            time.sleep(_POLL_S)
            if not any(host["cold_unwritten_blocks"] for host in self.counters(hosts)):
                return
        raise click.ClickException(f"blocks are still unwritten after {_WRITE_S_MAX:g} s")


def process_name(host: int, kind: str) -> str:
    """Return the name of a host node's `control` or `data` process."""
    return kind if host == HOME else f"remote {kind}"


@contextlib.contextmanager
def running(settings: HostSettings) -> Iterator[Hosts]:
    """Start a cluster in a temporary directory."""
    paths = filter(None, [str(_SITE), str(_ROOT), os.environ.get("PYTHONPATH")])
    environment = {"PYTHONPATH": os.pathsep.join(paths), **settings.environment}
    variables = [f"{name}={value}" for name, value in environment.items()]
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-host-") as directory:
        certificates = Certificates(Path(directory, "tls"))

        def wrap(name: str, command: list[str]) -> list[str]:
            if "host" not in command:
                return command
            flags = list(_FLAGS)
            if settings.drives:
                drives = ",".join(f"{directory}/{name}-{at}" for at in range(settings.drives))
                flags += [f"--cold-dir={drives}", f"--cold-max={settings.disk_bytes}"]
            return ["env", *variables, *command, *flags]

        local = LocalSettings(
            zones=1,
            hosts=settings.count,
            memory_bytes=settings.arena_bytes,
            start_s=_START_S,
            drain_s=0.0,
            node_flags=certificates.flags,
            wrap=wrap,
        )
        with LocalCluster(local) as cluster:
            yield Hosts(cluster, certificates)
