"""Measures what host nodes and their engines cost a member.

One real member, over mutual TLS, receives the requests that it would get as one of a cluster's.
The hosts are simulated: each has a host node's stream, and sends its own and its engines' calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import tempfile
import time
from collections.abc import Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NoReturn

import numpy as np

from bench.scale.rig import children, cpu_s
from bench.scale.work import FINGERPRINT, NAMESPACE
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient
from kvorum.client.cluster.usage_meter import REPORT_INTERVAL_S
from kvorum.core import limits
from kvorum.core.errors import DeadlineError, OverloadedError, UnavailableError
from kvorum.core.status.compression import SAVING_COUNTS
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.host.link import MemberLinks
from kvorum.node.host.publisher import PAUSE_S_MIN
from kvorum.node.runtime import process
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import initial_host_token
from kvorum.placement.hosts.directory import ENTRY_BYTES
from kvorum.system.tls_files import TlsFiles
from kvorum.tools.bench.certificates import Certificates
from kvorum.v1 import host_pb2, usage_pb2

ZONES: Final = 3
LOOKUPS_PER_S: Final = 10
"""Requests of one host whose prompt is not all local."""
LOOKUP_BLOCKS: Final = 128
REMOTE_SHARE: Final = 0.15
"""Share of those lookups that another host can serve."""
BLOCKS_PER_S: Final = 500
"""What one host stores, and evicts: 64,000 tokens per second."""
HOST_BLOCKS: Final = 1 << 20
"""16 TiB in the blocks of an 8B model."""
ENGINES_PER_HOST: Final = 2

_LISTED_BLOCKS: Final = 4_096
"""What a simulated host lists. The directory is sized to be as full as with `HOST_BLOCKS`."""
_ENGINES_MAX: Final = 100
_REPORTED_COUNTERS: Final = 16
_CALL_S: Final = 10.0
_ID_BYTES: Final = 8
_OVERLOAD: Final = (DeadlineError, OverloadedError, UnavailableError)
"""An overloaded member is a result, which `served` shows."""


@dataclass(frozen=True, slots=True)
class MemberLoad:
    """The load on one member, in a cluster of `members`.

    Attributes:
        cores: CPU time per second of both its processes. Its requests can use about one core.
        engine_cores: what the engines add on shard 0 by following the map, scaled from 100.
        served: share of the offered lookups that it answered.
        found: share of the lookups for listed blocks that named their host.
        directory_mib: computed for `HOST_BLOCKS` on every host.
    """

    hosts: int
    members: int
    cores: float
    engine_cores: float
    served: float
    found: float
    lookup_p50_ms: float
    lookup_p99_ms: float
    directory_mib: int


@dataclass(slots=True)
class _Lookups:
    latencies_s: list[float] = field(default_factory=list)
    found: list[bool] = field(default_factory=list)


class _Host:
    """One simulated host's requests to the member."""

    def __init__(self, number: int, file: ClusterFile, channels: PeerChannels, seed: int) -> None:
        self._random = random.Random(f"{seed}/{number}")
        self.host = host_pb2.Host(
            name=f"host-{number}", zone="a", address=f"127.0.0.1:{number + 1}", incarnation=1
        )
        self._member = file.map.members[0]
        self.links = MemberLinks(self.host, request_context(file.digest()), channels)
        self.ids = b""  # the listed blocks, oldest first
        counters = {f"reported_counter_{at}": 1 << 40 for at in range(_REPORTED_COUNTERS)}
        counters |= dict.fromkeys(SAVING_COUNTS, 0)
        self._sync = host_pb2.SyncRequest(report=host_pb2.HostReport(counters=counters))
        self.lookups = _Lookups()
        self.interval_s = 0.0  # between publications, when it joined

    async def join(self) -> None:
        """Register, and list the first blocks."""
        await self._poll()
        self.interval_s = await self._replace(_LISTED_BLOCKS)

    async def poll(self) -> NoReturn:
        """Follow the member's changes."""
        while True:
            with contextlib.suppress(*_OVERLOAD):
                await self._poll()

    async def report_usage(self) -> NoReturn:
        """Send this member's share of the engines' reports."""
        reporter = self._random.randbytes(limits.USAGE_REPORTER_BYTES)
        hot_keys = usage_pb2.GetHotKeysRequest(namespace=NAMESPACE)
        report = usage_pb2.ReportUsageRequest(namespace=NAMESPACE, reporter=reporter)
        interval_s = 0.75 * REPORT_INTERVAL_S  # a client's mean
        for hit in range(round(interval_s * LOOKUPS_PER_S / ENGINES_PER_HOST)):
            report.spans.add(tokens=(hit + 1) * FINGERPRINT.block_tokens)
        while True:
            await asyncio.sleep(self._random.expovariate(ENGINES_PER_HOST / ZONES / interval_s))
            report.sequence += 1
            with contextlib.suppress(*_OVERLOAD):
                await self._call(host_pb2.HostCall(hot_keys=hot_keys))
                await self._call(host_pb2.HostCall(usage=report))

    async def publish(self, blocks_per_s: float, interval_s: float) -> NoReturn:
        """Replace the oldest blocks, as often as the member allows."""
        pause_s = self._random.uniform(0, interval_s)
        sent_s = time.monotonic() + pause_s - interval_s
        while True:
            await asyncio.sleep(max(pause_s, PAUSE_S_MIN))
            count = round((time.monotonic() - sent_s) * blocks_per_s)
            sent_s = time.monotonic()
            with contextlib.suppress(*_OVERLOAD):
                pause_s = await self._replace(min(count, _LISTED_BLOCKS))

    async def look_up(self, holder: _Host, per_s: float, blocks: int) -> NoReturn:
        """Look prompts up at random times, one after the other."""
        due_s = time.monotonic()
        while True:
            due_s += self._random.expovariate(per_s)
            await asyncio.sleep(due_s - time.monotonic())
            is_remote, size = self._random.random() < REMOTE_SHARE, blocks * _ID_BYTES
            ids = holder.ids[-size:] if is_remote else self._random.randbytes(size)
            request = host_pb2.LocateRequest(ids=ids)
            sent_s = time.monotonic()
            try:
                response = (await self._call(host_pb2.HostCall(locate=request))).locate
            except _OVERLOAD:
                continue
            self.lookups.latencies_s.append(time.monotonic() - sent_s)
            if is_remote:
                self.lookups.found.append(holder.host in response.hosts)

    async def _call(self, call: host_pb2.HostCall) -> host_pb2.HostResult:
        return await self.links.call(self._member, call, _CALL_S)

    async def _poll(self) -> None:
        response = (await self._call(host_pb2.HostCall(sync=self._sync))).sync
        if response.problem:
            raise UnavailableError(response.problem)
        self._sync.may_wait = True
        self._sync.serial = response.serial
        self._sync.revision = response.revision
        self._sync.position.CopyFrom(response.page.position)

    async def _replace(self, count: int) -> float:
        added = self._random.randbytes(count * _ID_BYTES)
        request = host_pb2.PublishRequest(
            listing=1,
            is_first=not self.ids,
            is_complete=True,
            added=added,
            removed=self.ids[: len(added)],
        )
        response = (await self._call(host_pb2.HostCall(publish=request))).publish
        self.ids = self.ids[len(added) :] + added
        return response.pause_ms / 1000


class _Rig:
    """The member, and the means to connect to it."""

    def __init__(self, cluster: LocalCluster, certificates: Certificates, seconds: float) -> None:
        self._file = ClusterFile.parse(cluster.cluster_file.read_text())
        self._endpoints = cluster.endpoints
        self._certificates = certificates
        self._seconds = seconds
        pid = cluster.process(cluster.members[0].name).pid or 0
        self._pids = [pid, *children(pid)]

    async def run(self, count: int, shards: Sequence[int], seed: int) -> list[MemberLoad]:
        """Return the load of `count` hosts, for each number of shards."""
        engine_cores = await self._engine_cores(-(-count * ENGINES_PER_HOST // ZONES))
        tls, hosts = TlsFiles(self._certificates.paths), []
        async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            tasks: list[asyncio.Task[Any]] = []
            for number in range(count):
                channels = PeerChannels(
                    NodeConfig(name="bench"), initial_host_token(self._file), tls
                )
                stack.push_async_callback(channels.close)
                host = _Host(number, self._file, channels, seed)
                stack.callback(host.links.close)
                hosts.append(host)
                await host.join()
                tasks.append(group.create_task(host.poll()))
            process.freeze_gc()  # a collection here would delay the lookups of all hosts
            rows = [await self._load(hosts, one, engine_cores) for one in shards]
            for task in tasks:
                task.cancel()
        return rows

    async def _load(self, hosts: list[_Host], shards: int, engine_cores: float) -> MemberLoad:
        lookups, work = _Lookups(), []
        per_s = LOOKUPS_PER_S / (ZONES * shards)
        for number, host in enumerate(hosts):
            host.lookups = lookups
            work.append(host.report_usage())
            work.append(host.publish(BLOCKS_PER_S / shards, hosts[-1].interval_s))
            work.append(host.look_up(hosts[number - 1], per_s, max(LOOKUP_BLOCKS // shards, 1)))
        cores = await self._cores(work)
        p50_s, p99_s = np.percentile(lookups.latencies_s or [_CALL_S], (50, 99))
        return MemberLoad(
            hosts=len(hosts),
            members=ZONES * shards,
            cores=cores,
            engine_cores=engine_cores,
            served=len(lookups.latencies_s) / (len(hosts) * per_s * self._seconds),
            found=sum(lookups.found) / max(len(lookups.found), 1),
            lookup_p50_ms=1000 * float(p50_s),
            lookup_p99_ms=1000 * float(p99_s),
            directory_mib=len(hosts) * HOST_BLOCKS * ENTRY_BYTES // shards >> 20,
        )

    async def _engine_cores(self, engines: int) -> float:
        """Return the load of real clients that follow the cluster."""
        idle_cores, clients = await self._cores([]), []
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(min(engines, _ENGINES_MAX)):
                client = AsyncClient(
                    self._endpoints,
                    namespace=NAMESPACE,
                    fingerprint=FINGERPRINT,
                    tls=self._certificates.tls,
                )
                clients.append(await stack.enter_async_context(client))
                await client.connect(timeout_s=_CALL_S)
            cores = await self._cores([])
        return max(cores - idle_cores, 0.0) * engines / len(clients)

    async def _cores(self, work: Iterable[Coroutine[Any, Any, Any]]) -> float:
        """Return the member's CPU time per second while `work` runs."""
        started_s, before_s = time.monotonic(), sum(map(cpu_s, self._pids))
        async with asyncio.TaskGroup() as group:
            tasks = list(map(group.create_task, work))
            await asyncio.sleep(self._seconds)
            cores = (sum(map(cpu_s, self._pids)) - before_s) / (time.monotonic() - started_s)
            for task in tasks:
                task.cancel()
        return cores


def member_loads(
    hosts: int, shards: Sequence[int] = (16, 8, 4, 2, 1), seconds: float = 15.0, seed: int = 1
) -> list[MemberLoad]:
    """Return a member's load for each number of shards, each measured for `seconds`."""
    with tempfile.TemporaryDirectory() as folder:
        certificates = Certificates(Path(folder))
        directory_bytes = hosts * _LISTED_BLOCKS * ENTRY_BYTES * 9 // 8
        flags = certificates.flags | {"directory-max": str(directory_bytes)}
        settings = LocalSettings(zones=1, memory_bytes=64 << 20, node_flags=flags, drain_s=0.0)
        with LocalCluster(settings) as cluster:
            return process.run(_Rig(cluster, certificates, seconds).run(hosts, shards, seed))
