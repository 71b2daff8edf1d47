"""The systems under test: two engines, and whatever cache they use."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

import psutil

from bench.serving.forked import ForkedLmcache, ForkedVllm
from bench.serving.traffic import ENGINES
from kvorum.client import AsyncAdmin
from kvorum.node.config import MEMORY_MIN
from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.engine.process import ProcessGroup, metric, read_url
from kvorum.tools.engine.server import kvorum_config
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.ports import LOOPBACK, free_ports
from tests.engines.lmcache.server import redis_l2

CACHE_GIB: Final = 1
"""Of each host cache, LMCache server and Kvorum node. No system has to evict."""
SHARED_MEMORY: Final = Path("/dev/shm")
"""Where vLLM's offload keeps its cache."""
_CPU_COPIES: Final = {"spec_name": "HostMemorySpec", "spec_module_path": "bench.serving.offload"}
_CHECK_S: Final = 120.0

Group = TypeVar("Group", bound=ProcessGroup)


class System:
    """vLLM alone. Subclasses add a cache.

    Attributes:
        engines: the servers, while `running`.
    """

    def __init__(self, engines: int = ENGINES) -> None:
        self._count = engines
        self.engines: list[ForkedVllm] = []
        self._cache_pids: list[int] = []

    @contextlib.contextmanager
    def running(self, arguments: Sequence[str]) -> Iterator[None]:
        """Run the cache and the engines; raises `EngineError` if one does not start."""
        with contextlib.ExitStack() as stack:
            configs = self._start_cache(stack)
            self.engines = start_all(stack, (ForkedVllm(arguments, config) for config in configs))
            yield

    def cpu_s(self) -> tuple[float, float]:
        """Return the CPU time so far of the engines' processes, and of the cache's own."""
        return tree_cpu_s(engine.pid for engine in self.engines), tree_cpu_s(self._cache_pids)

    def recomputed_tokens(self) -> int:
        """Return the tokens so far that vLLM reported as cached although their load failed."""
        return 0

    def check(self) -> None:
        """Raise `AssertionError` unless the system ran as described."""

    def _start_cache(self, _stack: contextlib.ExitStack) -> Sequence[object]:
        """Return each engine's `--kv-transfer-config`."""
        return [None] * self._count


class Offload(System):
    """vLLM's `OffloadingConnector`: each engine has its own cache in host memory."""

    def _start_cache(self, stack: contextlib.ExitStack) -> Sequence[object]:
        return [offload_config(stack, CACHE_GIB << 30) for _ in range(self._count)]


class Lmcache(System):
    """An LMCache server beside each engine, and one Redis, without TLS or a replica, for both."""

    def _start_cache(self, stack: contextlib.ExitStack) -> Sequence[object]:
        children = set(psutil.Process().children())
        redis = stack.enter_context(redis_l2())
        (redis_process,) = set(psutil.Process().children()) - children
        servers = start_all(stack, (ForkedLmcache(redis, CACHE_GIB) for _ in range(self._count)))
        self._cache_pids = [redis_process.pid, *(server.pid for server in servers)]
        return [server.transfer_config() for server in servers]


class Kvorum(System):
    """Three zones with mutual TLS, and the engines in the first two."""

    def kill_zone(self) -> None:
        """Kill the first engine's zone."""
        self._cluster.kill_zone("a")

    def recomputed_tokens(self) -> int:
        """The connector reports a hit before it has loaded it."""
        tokens = 0.0
        for engine, port in zip(self.engines, self._metrics_ports, strict=True):
            own = read_url(f"http://{LOOPBACK}:{port}/metrics")
            tokens += metric(
                engine.get("/metrics"), "vllm:prompt_tokens_by_source_total", "external"
            )
            tokens -= metric(own, "kvorum_client_cached_tokens_total")
        return int(tokens)

    def check(self) -> None:
        """Require that each engine used the nodes' bulk ports, and mapped no node's memory."""
        listening = {
            f"{LOOPBACK}:{one.laddr.port}"
            for process in process_trees(self._cache_pids)
            for one in process.net_connections("tcp")
            if one.status == psutil.CONN_LISTEN
        }
        bulk = listening - set(self._cluster.endpoints)
        for engine in self.engines:
            processes = process_trees([engine.pid])
            connections = [one for process in processes for one in process.net_connections("tcp")]
            peers = {f"{LOOPBACK}:{one.raddr.port}" for one in connections if one.raddr}
            maps = [Path(f"/proc/{process.pid}/maps").read_text() for process in processes]
            if not peers & bulk or any("memfd:kvorum" in text for text in maps):
                raise AssertionError("an engine did not transfer its KV over TCP")

    def _settings(self) -> LocalSettings:
        return LocalSettings(memory_bytes=CACHE_GIB << 30, drain_s=0.1)

    def _find_nodes(self) -> None:
        self._cache_pids = [self._cluster.process(one.name).pid for one in self._cluster.members]

    def _start_cache(self, stack: contextlib.ExitStack) -> Sequence[object]:
        certificates = Certificates(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        settings = replace(self._settings(), node_flags=certificates.flags, start_s=600.0)
        self._tls = certificates.tls
        self._cluster = stack.enter_context(LocalCluster(settings))
        self._find_nodes()
        self._metrics_ports = [free_ports(2)[0] for _ in range(self._count)]
        options = {f"tls_{name}": path for name, path in certificates.paths.items()}
        # On one machine the default would be shared memory; between hosts it is TCP.
        options |= {"endpoints": self._cluster.endpoints, "transport": "tcp"}
        return [
            kvorum_config(**options, zone=zone, metrics_port=port)
            for zone, port in zip("ab", self._metrics_ports, strict=True)
        ]


class KvorumWithDisk(Kvorum):
    """The same, but each node has a disk, and an arena of a tenth of `working_set_bytes`."""

    def __init__(self, working_set_bytes: int) -> None:
        super().__init__()
        self._memory_bytes = max(working_set_bytes // 10, MEMORY_MIN)

    def restart_in_turn(self) -> None:
        """Restart each node when it is safe to stop, as the operations guide does."""
        for member in self._cluster.members:
            self._wait_for(member.name, "safe_to_stop")
            self._cluster.restart(member.name)
            self._wait_for(member.name, "ready")
        self._find_nodes()

    def check(self) -> None:
        """Also require that hits came from the disks."""
        super().check()
        if not any(one.get("cold_read_bytes") for one in self._counters().values()):
            raise AssertionError("no block was read from a disk")

    def _settings(self) -> LocalSettings:
        return LocalSettings(memory_bytes=self._memory_bytes, disk_bytes=4 * CACHE_GIB << 30)

    def _counters(self) -> dict[str, Mapping[str, int]]:
        async def ask() -> dict[str, Mapping[str, int]]:
            async with AsyncAdmin(self._cluster.endpoints, tls=self._tls) as admin:
                return {node.info.name: node.counters for node in await admin.status()}

        return asyncio.run(ask())

    def _wait_for(self, name: str, check: str) -> None:
        deadline_s = time.monotonic() + _CHECK_S
        while not self._counters().get(name, {}).get(check):
            if time.monotonic() > deadline_s:
                raise AssertionError(f"{name} failed the check {check} for {_CHECK_S:.0f} s")
            time.sleep(0.5)


SYSTEMS: Final[dict[str, Callable[[int], System]]] = {
    "none": lambda _: System(),
    "offload": lambda _: Offload(),
    "lmcache": lambda _: Lmcache(),
    "kvorum": lambda _: Kvorum(),
    "kvorum-disk": KvorumWithDisk,
}
"""Each takes the size of the conversations' KV."""


def offload_config(
    stack: contextlib.ExitStack, memory_bytes: int, *, on_gpu: bool = False, **options: object
) -> object:
    """Return the `--kv-transfer-config` of one engine with vLLM's `OffloadingConnector`."""
    name = f"bench-{secrets.token_hex(4)}"

    @stack.callback
    def remove_files() -> None:
        """They remain when vLLM is terminated."""
        for file in SHARED_MEMORY.glob(f"vllm_offload_{name}*"):
            file.unlink(missing_ok=True)

    return {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "engine_id": name,
        "kv_connector_extra_config": {
            "cpu_bytes_to_use": memory_bytes,
            **({} if on_gpu else _CPU_COPIES),
            **options,
        },
    }


def start_all(stack: contextlib.ExitStack, groups: Iterable[Group]) -> list[Group]:
    """Start several servers at once."""
    groups = list(groups)
    for group in groups:
        stack.callback(group.close)
        group.launch()
    return [stack.enter_context(group) for group in groups]


def tree_cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time so far of some processes and their descendants."""
    times = [process.cpu_times() for process in process_trees(pids)]
    return sum(one.user + one.system for one in times)


def process_trees(pids: Iterable[int]) -> list[psutil.Process]:
    """Return some processes and their descendants."""
    roots = [psutil.Process(pid) for pid in pids]
    return [process for root in roots for process in (root, *root.children(recursive=True))]
