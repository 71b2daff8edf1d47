"""`kvorum up`: runs a cluster on this machine until Ctrl-C."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final

import click

from kvorum.cli.commands.autoscale.options import read_settings, settings_flags
from kvorum.cli.options import ENDPOINTS_DEFAULT, PORT_DEFAULT, drives_option
from kvorum.cli.output import common_options, print_json, print_result, unless_output_fails
from kvorum.cli.parameters import SIZE, USERS, duration, is_given
from kvorum.client.admin.api import AsyncAdmin
from kvorum.core.errors import UnavailableError
from kvorum.core.validation import check_range
from kvorum.node.config import MEMORY_MIN
from kvorum.node.engine.settings import CAPACITY_BYTES_MAX
from kvorum.tools.errors import CommandError, ExitCode, UsageError
from kvorum.tools.install.node_settings import Resources
from kvorum.tools.local.cluster import DRAIN_S_DEFAULT, PROCESSES_MAX, LocalCluster, LocalSettings
from kvorum.tools.local.node_process import CancelledError
from kvorum.tools.local.single_host import SingleHost
from kvorum.tools.local.supervisor import Supervisor
from kvorum.tools.text import format_count, format_size

_POLL_S: Final = 0.2
_REPEAT_S: Final = 0.2
"""An earlier repetition is the same request: `timeout` and `uv run` pass signals on too."""
_RESP_PORT_DEFAULT: Final = 6379
_TRIAL_FLAGS: Final = {
    "zones": "--zones",
    "shards": "--shards",
    "hosts": "--hosts",
    "resp_port": "--resp",
    "cluster_file": "--cluster-file",
    "log_dir": "--log-dir",
    "autoscale": "--autoscale",
    "settings_file": "--settings",
    "assignments": "--set",
}


class StopSignals:
    """Counts the signals that request a stop, so that no starting process is orphaned.

    A closed terminal requests one too, but never an immediate one, although it may send several
    SIGHUPs, and a logout adds SIGTERM.
    """

    def __init__(self) -> None:
        self._count = 0
        self._counted_s = -math.inf
        self._is_hung_up = False

    def first(self) -> bool:
        """Whether a stop was requested."""
        return self._count > 0 or self._is_hung_up

    def second(self) -> bool:
        """Whether a stop was requested twice."""
        return self._count > 1

    def _add(self, number: int, frame: FrameType | None) -> None:  # noqa: ARG002  # handler signature
        if number == signal.SIGHUP:
            self._is_hung_up = True
        elif time.monotonic() - self._counted_s >= _REPEAT_S:
            self._count += 1
            self._counted_s = time.monotonic()

    @contextlib.contextmanager
    def counted(self) -> Iterator[None]:
        """Count the signals during the block."""
        numbers = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as under `nohup`
            numbers.append(signal.SIGHUP)
        previous = [signal.signal(number, self._add) for number in numbers]
        try:
            yield
        finally:
            for number, handler in zip(numbers, previous, strict=True):
                signal.signal(number, handler)


@click.command("up")
@click.option(
    "--state-dir",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Serve this GPU host: run one member and one host node, restart them if they exit, and "
    "keep their state and settings here.",
)
@drives_option
@click.option(
    "--discard-drives",
    is_flag=True,
    help="Empty the drives that have another cluster's KV, instead of refusing them.",
)
@click.option(
    "--allow-users",
    type=USERS,
    help="Other users of this machine who may read and write the cache: names, ids, @GROUP or *, "
    "separated by commas. By default none, or with --state-dir those of the last start.",
)
@click.option("--zones", type=int, default=3, show_default=True, help="Zones of a trial.")
@click.option(
    "--shards", type=int, default=1, show_default=True, help="Nodes in each zone of a trial."
)
@click.option(
    "--hosts",
    type=int,
    default=0,
    help="Also run so many host nodes, as GPU hosts would. They get --memory and --disk.",
)
@click.option(
    "--memory",
    type=SIZE.with_field("memory"),
    default="512MiB",
    help="Arena size of each node, by default 512MiB. With --state-dir, that of the host node: by "
    "default that of the last start, or at first half of the machine's memory.",
)
@click.option(
    "--disk",
    type=SIZE.with_field("disk"),
    help="Give each node a cold tier of this size, in --log-dir or a temporary directory. With "
    "--state-dir, its size on all drives together, by default 90 % of them; without a drive it is "
    "kept in that directory.",
)
@click.option(
    "--port",
    type=int,
    default=PORT_DEFAULT,
    help=f"Port of the first node, by default {PORT_DEFAULT}, or with --state-dir that of the last "
    "start. A trial's other nodes get consecutive ones. 0 picks free ports.",
)
@click.option(
    "--resp",
    "resp_port",
    type=int,
    is_flag=False,
    flag_value=_RESP_PORT_DEFAULT,
    metavar="[PORT]",
    help=f"Also serve Redis clients, on consecutive ports from PORT ({_RESP_PORT_DEFAULT} if it is "
    "omitted). 0 picks free ports.",
)
@click.option(
    "--drain",
    "drain_s",
    type=duration(0, 3_600),
    default=DRAIN_S_DEFAULT,
    help=f"Time for nodes to flush their replication queues at shutdown, by default "
    f"{DRAIN_S_DEFAULT:g}s. With --state-dir, that for the host node to write its drives: by "
    "default that of the last start, or at first 4m.",
)
@click.option(
    "--cluster-file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write the cluster file here and keep it; it holds secrets.",
)
@click.option(
    "--log-dir",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Write the nodes' logs here and keep them.",
)
@click.option(
    "--autoscale",
    is_flag=True,
    help="Also run the autoscaler, which starts and stops shards and edge nodes on this machine.",
)
@settings_flags
@common_options
def command(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    state_dir: Path | None,
    drives: tuple[str, ...],
    discard_drives: bool,
    allow_users: str | None,
    zones: int,
    shards: int,
    hosts: int,
    memory: int,
    disk: int | None,
    port: int,
    resp_port: int | None,
    drain_s: float,
    cluster_file: Path | None,
    log_dir: Path | None,
    autoscale: bool,
    settings_file: Path | None,
    assignments: Sequence[str],
    as_json: bool,
) -> int:
    """Run a cluster on this machine, one process per node, until Ctrl-C or SIGTERM.

    With --state-dir it is the deployment for one GPU host, keeps its data, and exits with 1 if the
    stop has left some unwritten. Without, it is a trial of several zones, which starts empty.
    """
    check_range(memory, MEMORY_MIN, CAPACITY_BYTES_MAX, "memory", "bytes")
    if state_dir is not None:
        for flag in filter(is_given, _TRIAL_FLAGS):
            raise UsageError(f"--state-dir excludes {_TRIAL_FLAGS[flag]}", field=_TRIAL_FLAGS[flag])
        single = SingleHost(
            state_dir,
            Resources.parse(memory if is_given("memory") else None, drives, disk),
            port=port if is_given("port") else None,
            drain_s=drain_s if is_given("drain_s") else None,
            discard_drives=discard_drives,
            allow_users=allow_users,
        )
        _serve_single_host(single, as_json)
        return ExitCode.OK
    if drives or discard_drives:
        flag = "--drive" if drives else "--discard-drives"
        raise UsageError(f"{flag} needs --state-dir", field=flag)
    settings = LocalSettings(
        zones=zones,
        shards=shards,
        hosts=hosts,
        memory_bytes=memory,
        disk_bytes=disk or 0,
        port=port,
        resp=resp_port is not None,
        resp_port=resp_port or 0,
        drain_s=drain_s,
        directory=log_dir,
        cluster_file=cluster_file,
        node_flags={} if allow_users is None else {"allow-users": allow_users},
    )
    autoscaler_flags = _autoscaler_flags(settings, settings_file, assignments, enabled=autoscale)
    requests = StopSignals()
    cluster = LocalCluster(settings)
    with requests.counted():
        try:
            if sys.stderr.isatty() and not as_json:
                print(f"starting {_shape(settings)}", file=sys.stderr, flush=True)
            cluster.start(requests.first)
            with contextlib.ExitStack() as stack:
                supervisor = None
                if autoscale:
                    supervisor = stack.enter_context(Supervisor(cluster, autoscaler_flags))
                _announce(cluster, supervisor, as_json)
                _watch(cluster, supervisor, requests.first)
        except CancelledError:
            pass  # interrupted during startup
        finally:
            _announce_stop(requests, as_json)
            cluster.stop(requests.second)
    return ExitCode.OK


def _serve_single_host(single: SingleHost, as_json: bool) -> None:
    requests = StopSignals()
    with requests.counted(), contextlib.suppress(CancelledError):  # interrupted during startup
        try:
            single.start(requests.first)
            with unless_output_fails():
                print_result(as_json, *single.announcement())
            single.supervise(requests.first)
        finally:
            _announce_stop(requests, as_json)
            failures = single.stop(requests.second)
        if failures:
            raise CommandError("; ".join(failures))


def _announce_stop(requests: StopSignals, as_json: bool) -> None:
    if requests.first() and not as_json:
        with unless_output_fails():
            print("stopping; Ctrl-C again to stop at once", file=sys.stderr, flush=True)


def _autoscaler_flags(
    cluster: LocalSettings, file: Path | None, assignments: Sequence[str], *, enabled: bool
) -> list[str]:
    """Check the autoscaler's settings before any node starts, and return them as flags."""
    flags = [*([f"--settings={file}"] if file else []), *(f"--set={one}" for one in assignments)]
    if enabled:
        settings = read_settings(file, assignments, {"actuator": "local", "local_dir": "."})
        shards_max = PROCESSES_MAX // cluster.zones
        check_range(settings.control.shards_max, 1, shards_max, "control.shards_max")
    elif flags:
        raise UsageError("--settings and --set are for the autoscaler", hint="add --autoscale")
    return flags


def _watch(
    cluster: LocalCluster, supervisor: Supervisor | None, stopped: Callable[[], bool]
) -> None:
    """Wait until a stop is requested, reporting nodes that exit.

    Raises:
        UnavailableError: every node has exited.
    """
    lost: set[str] = set()
    while not stopped():
        time.sleep(_POLL_S)
        if supervisor is not None:
            supervisor.poll()
        nodes = (*cluster.members, *cluster.hosts)
        ended = {member.name for member in nodes if not cluster.process(member.name).running}
        for name in sorted(ended - lost):
            status = cluster.process(name).returncode
            if status or supervisor is None:  # a retired node exits with 0
                print(f"kvorum: {name} exited with status {status}", file=sys.stderr, flush=True)
        lost = ended
        if len(ended) == len(nodes):
            raise UnavailableError("every node has exited")


async def _http_urls(cluster: LocalCluster) -> dict[str, str]:
    async with AsyncAdmin(cluster.endpoints) as admin:
        return {node.info.name: node.http_url for node in await admin.status() if node.http_url}


def _announce(cluster: LocalCluster, supervisor: Supervisor | None, as_json: bool) -> None:
    urls = asyncio.run(_http_urls(cluster))
    if as_json:
        print_json(
            _value(cluster, urls) | ({"autoscaler_pid": supervisor.pid} if supervisor else {})
        )
        return
    endpoints = ",".join(cluster.endpoints)
    settings = cluster.settings
    lines = [
        f"ready: {_shape(settings)}",
        *(
            f"  {member.name}  zone {member.zone}  shard {member.shard}  {member.address}"
            f"  pid {cluster.process(member.name).pid}"
            for member in cluster.members
        ),
        *(
            f"  {host.name}  host node  {host.address}  pid {cluster.process(host.name).pid}"
            for host in cluster.hosts
        ),
        *([f"  autoscaler  pid {supervisor.pid}"] if supervisor else []),
        *([f"status page: {next(iter(urls.values()))}"] if urls else []),
        *([f"Redis clients: {', '.join(cluster.resp_endpoints)}"] if settings.resp else []),
        "try, in another terminal:",
        *([] if endpoints == ENDPOINTS_DEFAULT else [f"  export KVORUM_ENDPOINTS={endpoints}"]),
        *(f"  export KVORUM_HOST={host.name}  # an engine's host" for host in cluster.hosts[:1]),
        "  kvorum status",
        "  kvorum put /etc/os-release --name example",
        "  kvorum get example -o -",
        "Ctrl-C stops the cluster",
    ]
    print("\n".join(lines), flush=True)


def _shape(settings: LocalSettings) -> str:
    disk = f" and {format_size(settings.disk_bytes)} on disk" if settings.disk_bytes else ""
    size = f"{format_size(settings.memory_bytes)}{disk}"
    hosts = format_count(settings.hosts, "host node")
    return ", ".join(
        (
            format_count(settings.zones, "zone"),
            format_count(settings.shards, "shard"),
            f"{hosts} with {size} each" if settings.hosts else f"{size} per node",
        )
    )


def _value(cluster: LocalCluster, urls: Mapping[str, str]) -> dict[str, Any]:
    hosts = [
        {"name": host.name, "address": host.address, "pid": cluster.process(host.name).pid}
        for host in cluster.hosts
    ]
    kept = cluster.settings.cluster_file
    return {
        "ready": True,
        "endpoints": list(cluster.endpoints),
        **({"resp_endpoints": list(cluster.resp_endpoints)} if cluster.settings.resp else {}),
        "cluster_file": str(kept.absolute()) if kept else None,
        **({"hosts": hosts} if hosts else {}),
        "members": [
            {
                "name": member.name,
                "zone": member.zone,
                "shard": member.shard,
                "address": member.address,
                "http_url": urls.get(member.name),
                "pid": cluster.process(member.name).pid,
            }
            for member in cluster.members
        ],
    }
