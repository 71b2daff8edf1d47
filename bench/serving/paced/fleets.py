"""The systems under test: engines with simulated GPUs on three hosts, and each host's cache."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from bench.serving import models
from bench.serving.forked import ForkedLmcache, ForkedScript, ForkedVllm, saved_model
from bench.serving.paced import gpu
from bench.serving.paced.mooncake import MooncakeStore
from bench.serving.paced.workloads import (
    ENGINE_HOSTS,
    HOST_DISK_BYTES,
    HOST_MEMORY_BYTES,
    HOSTS,
    Scale,
)
from bench.serving.systems import offload_config, process_trees, start_all, tree_cpu_s
from bench.serving.traffic import Router
from kvorum.client import AsyncAdmin
from kvorum.client.cluster.status import member_statuses
from kvorum.core.status.supply import add_supply
from kvorum.placement.topology import Member
from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.engine.server import kvorum_config
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.ports import LOOPBACK, free_ports
from tests.engines.lmcache.server import lmcache_command

_START_S: Final = 300.0
_STATUS_S: Final = 30.0
_ACCOUNT_S: Final = 12.0
"""Twice the interval of the engines' reports."""
_SOCKET_SHARE_MAX: Final = 0.05
"""Of the bytes between engines and their host nodes."""


def _prepare_engine(variables: Mapping[str, str], counts_path: Path, scale: Scale) -> None:
    os.environ.update(variables, VLLM_USE_V2_MODEL_RUNNER="0")  # `gpu` extends the first runner
    gpu.install(counts_path, scale.tokens_per_s, scale.step_tokens)


class Fleet:
    """vLLM alone. Subclasses add a cache.

    Machines are numbered: first the hosts, and then any others that the cache needs.
    """

    has_windows = False

    def __init__(self, scale: Scale) -> None:
        self._scale = scale
        self._stack = contextlib.ExitStack()
        self._engines: list[ForkedVllm] = []
        self._cache_pids: list[int] = []  # by machine
        self._killed_cpu_s: dict[int, float] = {}
        self.router = Router(self._engines)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the cache and the engines."""
        model = self._scale.model
        if self.has_windows:
            model = models.with_windows(model)
        with self._stack as stack:
            self._model = stack.enter_context(saved_model(model))
            self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            self._cache_pids = self._start_cache()
            self._engines += start_all(stack, map(self._new_engine, range(len(ENGINE_HOSTS))))
            yield
            self.kill_engines()

    def kill_engines(self) -> None:
        """End all engines at once."""
        for engine in self._engines:
            engine.close(wait=False)

    def restart_engine(self, number: int) -> None:
        """Stop an engine with SIGTERM while its successor starts."""
        with ThreadPoolExecutor(1) as thread:
            stopping = thread.submit(self._engines[number].close)
            self._engines[number] = self._stack.enter_context(self._new_engine(number))
        stopping.result()
        self._engines[number].complete([1], 2)  # a first request is slow

    def kill_host(self, host: int) -> None:
        """Kill a host's engines and cache."""
        self.router.lost |= {number for number, at in enumerate(ENGINE_HOSTS) if at == host}
        pids = [pid for machine, pid in self._roots() if machine == host]
        self._data_loop_cpu_s()  # its last reading
        self._killed_cpu_s |= {pid: tree_cpu_s([pid]) for pid in pids}
        for process in process_trees(pids):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def machines(self) -> dict[int, int]:
        """Return the machine of every process, by its id."""
        return {
            process.pid: machine
            for machine, pid in self._roots()
            for process in process_trees([pid])
        }

    def gpu_counts(self) -> gpu.Counts:
        """Return the work of all GPUs so far."""
        counts = sum(gpu.map_counts(path) for path in self._directory.glob("gpu-*"))
        return gpu.Counts(*counts.tolist())

    def totals(self) -> Counter[str]:
        """Return the GPUs' `Counts`, the seconds of each as `gpu-N`, and the CPU times so far.

        A restart resets an engine's CPU time.
        """
        busy_s = {
            path.name: gpu.Counts(*gpu.map_counts(path).tolist()).busy_us / 1e6
            for path in self._directory.glob("gpu-*")
        }
        return Counter(
            **self.gpu_counts()._asdict(),
            **busy_s,
            engine_cpu_s=self._cpu_s(engine.pid for engine in self._engines),
            cache_cpu_s=self._cpu_s(self._cache_pids),
            data_loop_cpu_s=self._data_loop_cpu_s(),
        )

    def account(self, _prompt_tokens: int) -> Counter[str]:
        """Return the cache's account of all prompts, once that has their tokens, if it has one."""
        return Counter()

    def problem(self) -> str:
        """Return how the system has not run as described; empty if it has."""
        return ""

    def _start_cache(self) -> list[int]:
        """Return the cache's process on each machine."""
        return []

    def _data_loop_cpu_s(self) -> float:
        """Return the part of the cache's CPU time that more cores would not divide."""
        return 0.0

    def _transfer_config(self, _host: int) -> object:
        return None

    def _variables(self, _host: int) -> Mapping[str, str]:
        return {}

    def _new_engine(self, number: int) -> ForkedVllm:
        host, counts_path = ENGINE_HOSTS[number], self._directory / f"gpu-{number}"
        prepare = partial(_prepare_engine, self._variables(host), counts_path, self._scale)
        arguments = [
            *models.arguments(self._model, self._scale.gpu_cache_bytes, "bfloat16"),
            f"--block-size={gpu.PAGE_TOKENS}",
            "--shutdown-timeout=20",
        ]
        return ForkedVllm(arguments, self._transfer_config(host), prepare)

    def _roots(self) -> list[tuple[int, int]]:
        """Return the machine and the first process of each server."""
        engines = zip(ENGINE_HOSTS, (engine.pid for engine in self._engines), strict=True)
        return [*engines, *enumerate(self._cache_pids)]

    def _cpu_s(self, pids: Iterable[int]) -> float:
        return sum(self._killed_cpu_s.get(pid) or tree_cpu_s([pid]) for pid in pids)


class Offload(Fleet):
    """vLLM's `OffloadingConnector`: the engines divide their host's memory."""

    def _transfer_config(self, host: int, **options: object) -> object:
        memory_bytes = HOST_MEMORY_BYTES // ENGINE_HOSTS.count(host)
        # The next turn contains the answer, which by default is not stored.
        return offload_config(self._stack, memory_bytes, offload_prompt_only=False, **options)


class OffloadWithDisk(Offload):
    """The same with vLLM's `fs` tier, which a host's engines share. It has no size limit."""

    def _transfer_config(self, host: int) -> object:
        return super()._transfer_config(
            host,
            spec_name="TieringSpec",
            secondary_tiers=[{"type": "fs", "root_dir": str(self._disk(host))}],
        )

    def _disk(self, host: int) -> Path:
        return self._directory / f"disk-{host}"


class OffloadWithSharedDisk(OffloadWithDisk):
    """The same with one directory for all hosts, as on a shared file system without any cost."""

    def _disk(self, _host: int) -> Path:
        return self._directory / "disk"


class Lmcache(Fleet):
    """An LMCache server on each host, with shared memory, a disk, and reads from its peers."""

    def _start_cache(self) -> list[int]:
        (port,) = free_ports(1)
        url = f"http://{LOOPBACK}:{port}"
        command = lmcache_command(
            *("coordinator", f"--host={LOOPBACK}", f"--port={port}", "--disable-metrics"),
            # By default, a lost host would delay every lookup for the rest of its workload.
            *("--instance-timeout=6", "--health-check-interval=1"),
        )
        coordinator = ForkedScript("LMCache's coordinator", command, {}, f"{url}/healthz")
        self._servers = [self._new_server(host, url) for host in range(HOSTS)]
        groups = [*self._servers, coordinator]
        for group in groups:
            group.start_s, group.stop_s = _START_S, 1.0
        start_all(self._stack, groups)
        coordinator.wait_until(
            lambda: all(server.peer_count() == HOSTS - 1 for server in self._servers)
        )
        return [group.pid for group in groups]

    def _new_server(self, host: int, coordinator_url: str) -> ForkedLmcache:
        pool = f"lmcache_l1_pool_{secrets.token_hex(4)}"
        self._stack.callback(Path("/dev/shm", pool).unlink, missing_ok=True)
        disk = {
            "type": "fs_native",
            "base_path": str(self._directory / f"disk-{host}"),
            "use_odirect": True,  # like the others: the page cache would be more memory
            "max_capacity_gb": HOST_DISK_BYTES >> 30,
            "eviction": {"eviction_policy": "LRU"},
        }
        flags = [
            *(f"--shm-name={pool}", "--no-l1-use-lazy"),
            f"--max-workers={ENGINE_HOSTS.count(host)}",
            *(f"--coordinator-url={coordinator_url}", f"--coordinator-advertise-ip={LOOPBACK}"),
            *("--coordinator-heartbeat-interval=1", "--p2p-lookup-timeout=5"),
            f"--p2p-advertise-url={LOOPBACK}:{free_ports(1)[0]}",
        ]
        return ForkedLmcache(disk, HOST_MEMORY_BYTES / (1 << 30), flags)

    def _transfer_config(self, host: int) -> object:
        return self._servers[host].transfer_config()


class Mooncake(Fleet):
    """Mooncake Store, through vLLM's own connector."""

    def _start_cache(self) -> list[int]:
        self._store = MooncakeStore(self._stack, self._directory)
        return self._store.pids

    def _transfer_config(self, _host: int) -> object:
        return self._store.transfer_config()

    def _variables(self, host: int) -> Mapping[str, str]:
        return self._store.engine_variables(host)


class _KvorumFleet(Fleet):
    """A cluster with mutual TLS."""

    disk_bytes = HOST_DISK_BYTES

    def account(self, prompt_tokens: int) -> Counter[str]:
        async def request() -> Counter[str]:
            async with AsyncAdmin(self._cluster.endpoints, tls=self._certificates.tls) as admin:
                models = (model for node in await admin.status() for model in node.models)
            totals = (Counter(model["total"]["tokens"]) for model in models if model["total"])
            return max(totals, key=Counter.total, default=Counter())

        deadline_s = time.monotonic() + _ACCOUNT_S
        while (found := asyncio.run(request())).total() < prompt_tokens:
            if time.monotonic() > deadline_s:
                break
            time.sleep(0.5)
        return found

    def _start_cluster(self, node_flags: Mapping[str, str], **shape: int) -> None:
        self._certificates = Certificates(self._directory / "tls")
        settings = LocalSettings(
            memory_bytes=HOST_MEMORY_BYTES,
            disk_bytes=self.disk_bytes,
            node_flags={**self._certificates.flags, **node_flags},
            start_s=_START_S,
            drain_s=0.1,
            **shape,
        )
        self._cluster = self._stack.enter_context(LocalCluster(settings))

    def _pids(self, nodes: Sequence[Member]) -> list[int]:
        return [self._cluster.process(node.name).pid for node in nodes]

    def _transfer_config(self, _host: int, **options: object) -> object:
        files = {f"tls_{name}": path for name, path in self._certificates.paths.items()}
        return kvorum_config(endpoints=self._cluster.endpoints, **files, **options)

    def _counters(self, nodes: Sequence[Member]) -> dict[str, Counter[str]]:
        """Return the counters of those nodes that were not killed, by name."""
        running = [
            node
            for node, pid in zip(nodes, self._pids(nodes), strict=True)
            if pid not in self._killed_cpu_s
        ]

        async def request() -> dict[str, Counter[str]]:
            async with AsyncAdmin(self._cluster.endpoints, tls=self._certificates.tls) as admin:
                rpc = admin._rpc  # noqa: SLF001  # `hosts` has no counters of the bulk plane
                statuses = await member_statuses(rpc, running, b"", _STATUS_S)
            return {status.info.name: Counter(status.counters) for status in statuses}

        return asyncio.run(request())


class Kvorum(_KvorumFleet):
    """values-gpu-hosts.yaml: a member on each host, and one copy of a block, placed by its hash."""

    def problem(self) -> str:
        """Require that no engine could map a node's memory, as under the chart."""
        for name, counters in self._counters(self._cluster.members).items():
            if counters["bulk_shared_bytes_in"] or counters["bulk_shared_bytes_out"]:
                return f"{name} transferred payload through shared memory"
        return ""

    def _start_cache(self) -> list[int]:
        self._start_cluster({"auto-replicas": "1", "staging-max": "0"}, zones=HOSTS)
        return self._pids(self._cluster.members)

    def _transfer_config(self, host: int) -> object:
        return super()._transfer_config(host, transport="tcp")


class KvorumHosts(_KvorumFleet):
    """A host node on each host, and three small members on machines of their own."""

    def problem(self) -> str:
        """Require that shared memory carried the engines' payload, and sockets that of peers."""
        for name, counters in self._counters(self._cluster.hosts).items():
            shared = counters["bulk_shared_bytes_in"] + counters["bulk_shared_bytes_out"]
            shared += counters["located_bytes"]
            to_peers = counters["bulk_call_bytes_out"]
            unshared = counters["bulk_bytes_in"] + counters["bulk_bytes_out"] - to_peers
            if unshared >= _SOCKET_SHARE_MAX * (shared + unshared):
                return f"{name}'s engines used shared memory for {shared} of {shared + unshared} B"
            if counters["sent_bytes"] and not to_peers:
                return f"{name} sent blocks to other hosts, but none through its bulk port"
        return ""

    def supplied_tokens(self) -> Counter[str]:
        """Return the tokens that the engines have loaded so far, by `Source.counter`."""
        return Counter(add_supply(self._counters(self._cluster.hosts).values()))

    def _start_cache(self) -> list[int]:
        self._start_cluster({}, hosts=HOSTS)
        self._loops_s: dict[int, float] = {}  # by process; a killed one keeps its last reading
        return self._pids([*self._cluster.hosts, *self._cluster.members])

    def _data_loop_cpu_s(self) -> float:
        for pid in set(self._cache_pids[:HOSTS]) - self._killed_cpu_s.keys():
            (data_process,) = psutil.Process(pid).children()
            (loop,) = [one for one in data_process.threads() if one.id == data_process.pid]
            self._loops_s[pid] = loop.user_time + loop.system_time
        return sum(self._loops_s.values())

    def _variables(self, host: int) -> Mapping[str, str]:
        # The simulated hosts have one boot id, so an engine cannot find its own.
        return {"KVORUM_HOST": self._cluster.hosts[host].name}


class KvorumWindows(KvorumHosts):
    """The same with a model that also has layers with a sliding window."""

    has_windows = True


class KvorumMemory(KvorumHosts):
    """Host nodes without drives, which are too small for the conversations."""

    disk_bytes = 0


FLEETS: Final[Mapping[str, type[Fleet]]] = {
    "none": Fleet,
    "offload": Offload,
    "offload_fs": OffloadWithDisk,
    "offload_shared": OffloadWithSharedDisk,
    "lmcache": Lmcache,
    "mooncake": Mooncake,
    "kvorum": Kvorum,
    "kvorum_windows": KvorumWindows,
    "kvorum_memory": KvorumMemory,
    "kvorum_hosts": KvorumHosts,
}
