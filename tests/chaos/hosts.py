"""The host nodes of a chaos run: their load, their faults, and the proof that their paths ran."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, Final

from kvorum.core.limits import HOST_LEASE_S_DEFAULT
from kvorum.tools.chaos.timeline import Outage, Timeline
from kvorum.tools.chaos.workloads.clients import RETRY_S, ClientFactory, RetryWindow
from kvorum.tools.chaos.workloads.hosts import LOGGING_S, HostWorkload
from tests.chaos.neighbours import Neighbours
from tests.chaos.nemesis import SERVES_AGAIN_S, Nemesis
from tests.chaos.zones import ZONES, ChaosCluster, Host, restart

_LOG: Final = logging.getLogger(__name__)

_WITHIN_LEASE_S: Final = (1.0, HOST_LEASE_S_DEFAULT - 2)
_BEYOND_LEASE_S: Final = (HOST_LEASE_S_DEFAULT + 3, HOST_LEASE_S_DEFAULT + 8)
_PACE_S_MAX: Final = 300.0
"""The workload spreads a fixed number of changes over a run. A longer one keeps this pace."""
_RESTORE_S: Final = 5.0
_PATHS: Final = (
    "local_hits",
    "remote_hits",
    "deletes_confirmed",
    "deletes_while_away",
    "overwrites_while_away",
    "stored_again",
    "restarts_with_old_blocks",
    "busy_discards",
    "quiet_hits",
)


class HostLoad:
    """The workload of `kvorum chaos` for host nodes, and its results.

    Only a run that `has_all_faults` has to take every path.
    """

    def __init__(
        self, cluster: ChaosCluster, factory: ClientFactory, seed: int, *, has_all_faults: bool
    ) -> None:
        self._paths = _PATHS if has_all_faults else ()
        self.timeline = Timeline()
        self.counts: Counter[str] = Counter()
        self._names = [host.member.name for host in cluster.host_nodes]
        self.neighbours = Neighbours(factory, self._names)
        self._logs = [host.process.log for host in cluster.host_nodes]
        self._begun = time.monotonic()
        self._workload = HostWorkload(
            factory, self._names, self.timeline, self.now_s, seed,
            has_drives=True, members=cluster.hosts,
        )  # fmt: skip

    def now_s(self) -> float:
        """Return the time that violations and `clients.log` state."""
        return time.monotonic() - self._begun

    @asynccontextmanager
    async def running(self, duration_s: float) -> AsyncIterator[None]:
        """Run during the block. Then read every prompt on every host, once no old one may hit."""
        over = asyncio.Event()
        try:
            await self._workload.start(SERVES_AGAIN_S)
            await self.neighbours.start(SERVES_AGAIN_S)
            async with asyncio.TaskGroup() as group:
                group.create_task(self.neighbours.run(over))
                group.create_task(self._workload.run(over, min(duration_s, _PACE_S_MAX)))
                yield
                over.set()
            await asyncio.sleep(LOGGING_S + HOST_LEASE_S_DEFAULT)
            self.counts.update(await self._workload.audit(self._window(SERVES_AGAIN_S)))
            self.counts.update(
                await self.neighbours.audit(self._logs, self._window(SERVES_AGAIN_S))
            )
        finally:
            await self._workload.close()
            await self.neighbours.close()

    @contextmanager
    def outage(self, *hosts: Host) -> Iterator[None]:
        """Record that host nodes are away, or that members have no quorum."""
        outage = Outage(frozenset(host.member.name for host in hosts), self.now_s())
        self.timeline.outages.append(outage)
        yield
        outage.end_s = self.now_s()
        _LOG.warning("%s", outage)

    async def count_restart(self, name: str) -> None:
        """Count whether a host still has the prompt that it stored before the fault."""
        has_blocks = await self._workload.has_untouched(name, self._window(SERVES_AGAIN_S))
        window = self._window(_RESTORE_S)
        while not has_blocks and not window.is_over:
            await asyncio.sleep(RETRY_S)
            has_blocks = await self._workload.has_untouched(name, window)
        self.counts["restarts_with_old_blocks" if has_blocks else "restarts_without"] += 1

    async def silent_hosts(self) -> list[str]:
        """Return the hosts that do not take a store of their own client in time."""
        window, silent = self._window(SERVES_AGAIN_S), self._names
        while True:
            silent = [name for name in silent if not await self._workload.store_untouched(name)]
            if not silent or window.is_over:
                return silent
            await asyncio.sleep(RETRY_S)

    def _window(self, span_s: float) -> RetryWindow:
        return RetryWindow(self.now_s, self.now_s() + span_s)

    @property
    def lacking(self) -> list[str]:
        """The counts which show that an intended path did not run."""
        minimums = dict.fromkeys(self._paths, 1) | {"hosts_audited": len(self._names)}
        return [name for name, least in minimums.items() if self.counts[name] < least]

    @property
    def ok(self) -> bool:
        """Whether all paths ran, no removed block was served, and none was lost without need."""
        return not (self.lacking or self._workload.returned or self.neighbours.lost)

    def as_json(self) -> dict[str, Any]:
        """Return the results as JSON values."""
        return {
            "counts": dict(sorted(self.counts.items())),
            "errors": dict(sorted(self.timeline.errors.items())),
            "lacking": self.lacking,
            "lost": self.neighbours.lost,
            "returned": list(self._workload.returned.values()),
        }


class HostNemesis(Nemesis):
    """Also injects faults into host nodes, and checks after every fault that all of them serve."""

    def __init__(self, *arguments: Any, load: HostLoad) -> None:
        super().__init__(*arguments)
        self._load = load
        faults = {
            "host_kill": self._host_kill,
            "host_stop": self._host_stop,
            "host_pause": self._host_pause,
            "host_isolation": self._host_isolation,
            "host_one_way_partition": self._host_one_way,
            "isolated_host_kill": self._isolated_host_kill,
            "host_and_cluster_kill": self._host_and_cluster_kill,
            "host_disk_full": self._disk_full,
            "host_sync_error": self._sync_error,
            "host_clock_skew": self._clock_skew,
        }
        self.kinds |= {kind: partial(self._on_any_host, fault) for kind, fault in faults.items()}
        self.kinds["quorum_kill"] = self._quorum_kill

    async def _do(self, kind: str) -> None:
        _LOG.warning("next fault at %.3f s: %s", self._load.now_s(), kind)
        await super()._do(kind)
        for name in await self._load.silent_hosts():
            self.silent.append(f"{name} after {kind}, {SERVES_AGAIN_S:g} s")

    async def _on_any_host(self, fault: Callable[[Host], Awaitable[None]]) -> None:
        host = self._draw.choice(self._cluster.host_nodes)
        pid = host.process.pid
        if fault in (self._disk_full, self._sync_error):
            self._load.neighbours.excused.add(host.member.name)
        await fault(host)
        if host.process.pid != pid:
            await self._load.count_restart(host.member.name)

    def _span_s(self) -> tuple[float, float]:
        return self._draw.choice((_WITHIN_LEASE_S, _BEYOND_LEASE_S))

    # ------------------------------------------------------------ kills and pauses

    @asynccontextmanager
    async def _killed(self, *hosts: Host) -> AsyncIterator[None]:
        with self._load.outage(*hosts):
            for host in hosts:
                host.process.kill()
            yield
            await asyncio.to_thread(restart, hosts)

    async def _host_kill(self, host: Host) -> None:
        async with self._killed(host):
            await self._for(*self._span_s())

    async def _host_stop(self, host: Host) -> None:
        host.process.terminate()
        await asyncio.to_thread(host.process.wait, time.monotonic() + SERVES_AGAIN_S)
        await self._host_kill(host)

    async def _host_and_cluster_kill(self, host: Host) -> None:
        """The members must remember across their restart what the host has missed."""
        async with self._killed(host):
            await self._for(3.0, 6.0)
            await self._cluster_kill()

    async def _quorum_kill(self) -> None:
        zones = self._draw.sample(ZONES, 2)
        async with self._killed(*(one for zone in zones for one in self._cluster.of_zone(zone))):
            await self._for(*self._span_s())

    async def _all_disks_full(self) -> None:
        self._load.neighbours.excused.update(x.member.name for x in self._cluster.host_nodes)
        await super()._all_disks_full()

    async def _restarted(self, *hosts: Host) -> None:
        with self._load.outage(*hosts):
            await super()._restarted(*hosts)

    async def _host_pause(self, host: Host) -> None:
        with self._load.outage(host):
            host.process.pause()
            try:
                await self._for(*self._span_s())
            finally:
                host.process.resume()

    # ------------------------------------------------------------ partitions

    async def _host_isolation(self, host: Host) -> None:
        """Clients and other hosts still reach it, so only its lease keeps it from serving them."""
        with self._load.outage(host):
            await self._cut(_links_to_members(host), _BEYOND_LEASE_S)

    async def _isolated_host_kill(self, host: Host) -> None:
        """Kill a host with overwrites that it could not log."""
        with self._load.outage(host):
            for source, target in _links_to_members(host):
                self._network.cut(source, target)
            await self._for(*_WITHIN_LEASE_S)
            async with self._killed(host):
                self._network.heal()

    async def _host_one_way(self, host: Host) -> None:
        """Drop one direction of its links to some members and other hosts."""
        name = host.member.name
        others = [*ZONES, *(one.member.name for one in self._cluster.host_nodes if one is not host)]
        chosen = self._draw.sample(others, self._draw.randint(1, len(others)))
        cuts = [self._draw.choice([(name, other), (other, name)]) for other in chosen]
        with self._load.outage(host):
            await self._cut(cuts, self._span_s())


def _links_to_members(host: Host) -> list[tuple[str, str]]:
    name = host.member.name
    return [link for zone in ZONES for link in ((name, zone), (zone, name))]
