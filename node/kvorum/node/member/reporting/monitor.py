"""Samples a node's responsiveness and traffic, and adds them to its status."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from kvorum.core.errors import KvorumError
from kvorum.core.status.histogram import Histogram
from kvorum.core.status.supply import add_supply
from kvorum.node.control.rpc.proto_conversion import batch_message
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.ipc.messages import GetTimings, Ping
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.cluster.latency import WINDOW_S, LatencyWindow
from kvorum.node.member.groups.buffer_reasons import BufferReasons
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.refusals import EngineRefusals
from kvorum.node.member.reporting.hosts import HostActivity
from kvorum.node.member.reporting.models import model_statuses
from kvorum.node.runtime.driver import EngineClient
from kvorum.node.runtime.request_counts import CallStats
from kvorum.v1 import cluster_pb2, usage_pb2

_LOG: Final = logging.getLogger(__name__)

PROBE_S: Final = 0.25
_IDLE_PROBE_S: Final = 1.0
SAMPLE_S: Final = 5
SAMPLES_MAX: Final = 180
"""Samples of a node's traffic that the status page shows: 15 minutes."""

SEEN_FILE: Final = "last-namespace"
"""Holds the highest namespace number that the node has seen, in its state directory."""


@dataclass(frozen=True, slots=True)
class _Totals:
    hits: int
    misses: int
    durations: Histogram
    supply: Counter[str]


class Monitor:
    """Measures the node in the background.

    Args:
        driver: reaches the data process.
        groups: the node's consensus groups.
        calls: the counts of gRPC calls.
        round_trips: recent heartbeat round trips, by member.
        state_dir: the node's state directory.
        hosts: the host nodes that report to it.
        is_active: whether the node serves clients or transfers blocks, and so is probed more often.

    Attributes:
        delays: how late timed probes through both event loops completed.
        host_samples: the hosts' traffic. Every member has them, so they are not in `activity`.
        refusals: the engines whose token the node refuses.
        buffer_reasons: why engines load hits through a buffer.
    """

    def __init__(  # noqa: PLR0913  # the last two are keyword-only
        self,
        driver: EngineClient,
        groups: Groups,
        calls: CallStats,
        round_trips: Mapping[str, LatencyWindow],
        state_dir: Path,
        *,
        hosts: HostRegistry,
        is_active: Callable[[], bool],
    ) -> None:
        self.delays = Histogram()
        self.hosts = HostActivity(hosts)
        self.host_samples: deque[cluster_pb2.TrafficSample] = deque(maxlen=SAMPLES_MAX)
        self.refusals = EngineRefusals(groups, driver.clock)
        self.buffer_reasons = BufferReasons()
        self._driver = driver
        self._is_active = is_active
        self._groups = groups
        self._calls = calls
        self._round_trips = round_trips
        self._recent_delays = LatencyWindow()
        self._samples: deque[cluster_pb2.TrafficSample] = deque(maxlen=SAMPLES_MAX)
        self._seen_file = state_dir / SEEN_FILE
        self._seen_before_start = 0
        with contextlib.suppress(OSError, ValueError), self._seen_file.open("rb") as file:
            self._seen_before_start = int(file.read(32))

    async def run(self) -> None:
        """Measure until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._probe(), name="probe")
            group.create_task(self._sample(), name="sample")
            group.create_task(self._record_namespaces(), name="record namespaces")

    async def client_load(self) -> tuple[int, bool]:
        """Return the number of clients' data requests so far, and whether the disk is far behind.

        Raises:
            KvorumError: the data process did not respond.
        """
        timings = await self._driver.apply(GetTimings())
        timed = (*timings.requests.values(), self._calls.requests())
        requests = sum(sum(one.counts) for one in timed)
        return requests, timings.is_disk_behind

    async def _probe(self) -> NoReturn:
        """Time a round trip to the data process on a fixed schedule.

        Probes that fell due during a stall all count, or a long stall would be one outlier.
        They do not use the shared ticks, where they would measure the other periodic jobs.
        """
        now = time.monotonic  # the loop's clock counts whole milliseconds
        due_s = now()
        while True:
            await asyncio.sleep(due_s - now())
            with contextlib.suppress(KvorumError):  # a timeout counts as a delay
                await self._driver.apply(Ping())
            done_s = now()
            due_s = min(max(due_s, done_s - WINDOW_S), done_s)
            period_s = PROBE_S if self._is_active() else _IDLE_PROBE_S
            while due_s <= done_s:
                self.delays.observe(done_s - due_s)
                self._recent_delays.record(done_s, done_s - due_s)
                due_s += period_s

    async def _sample(self) -> NoReturn:
        """Record the traffic of each interval. All nodes use the same boundaries."""
        clock, before = self._driver.clock, _Totals(0, 0, Histogram(), Counter())
        while True:
            now_s = clock.unix_ms() / 1000
            # The margin keeps a timer that fires early from repeating a boundary.
            end_s = (int(now_s + 0.5) // SAMPLE_S + 1) * SAMPLE_S
            await asyncio.sleep(end_s - now_s)
            self.host_samples.append(self.hosts.sample(end_s))
            try:
                totals = await self._totals()
            except KvorumError as error:
                _LOG.debug("traffic sample failed: %s", error)
                continue
            durations = totals.durations.since(before.durations)
            self._samples.append(
                cluster_pb2.TrafficSample(
                    unix_s=end_s,
                    lookup_hits=totals.hits - before.hits,
                    lookup_misses=totals.misses - before.misses,
                    requests=sum(durations.counts),
                    p50_s=durations.quantile_s(0.5),
                    p99_s=durations.quantile_s(0.99),
                    supply=totals.supply - before.supply,
                )
            )
            before = totals

    async def _totals(self) -> _Totals:
        status, timings = await self._driver.totals(), await self._driver.apply(GetTimings())
        calls = self._calls
        return _Totals(
            status.lookup_hits + calls.hit_blocks,
            status.lookup_misses + calls.missed_blocks,
            Histogram.merged((*timings.requests.values(), calls.requests())),
            Counter(add_supply([status.counters])),
        )

    async def _record_namespaces(self) -> NoReturn:
        """Record which namespaces exist, so that the next run knows which ones it lost.

        Namespace numbers only increase, so the highest one describes them all.
        """
        view, seen = self._groups.view, self._seen_before_start
        while True:
            await view.wait_applied(view.revision + 1)
            self._calls.keep_namespaces(view.namespaces)
            highest = max((entry.number for entry in view.namespaces.values()), default=0)
            if highest > seen:
                seen = highest
                try:
                    await asyncio.to_thread(self._seen_file.write_text, f"{highest}\n")
                except OSError as error:
                    _LOG.debug("cannot write %s: %s", self._seen_file, error)

    def describe(self, status: cluster_pb2.GetNodeStatusResponse, tenant: str | None) -> None:
        """Add latencies and what is known of each namespace's past to a status for `tenant`."""
        status.loop_delay_s = self._recent_delays.quantile_s(time.monotonic()) or 0.0
        now_s = asyncio.get_running_loop().time()
        for member, window in self._round_trips.items():
            if (latency_s := window.quantile_s(now_s)) is not None:
                status.round_trip_s[member] = latency_s
        for use in status.namespaces:
            name = NamespaceId(tenant, use.name) if tenant else NamespaceId(*use.name.split("/", 1))
            use.lookup_hits += self._calls.hits[name]
            use.lookup_misses += self._calls.misses[name]
            if (entry := self._groups.view.namespaces.get(name)) is not None:
                use.generation = entry.generation
                use.predates_restart = entry.number <= self._seen_before_start
        status.lookup_hits += self._calls.hit_blocks
        status.lookup_misses += self._calls.missed_blocks
        for miss, blocks in self._calls.miss_reasons.items():
            status.misses[miss.name] += blocks

    async def models(self, tenant: str | None = None) -> list[usage_pb2.ModelStatus]:
        """Return the models of one tenant or of all, if the node is in the control group."""
        control, now_ms = self._groups.control, self._driver.clock.unix_ms()
        return await model_statuses(control, self.refusals, self.buffer_reasons, now_ms, tenant)

    def activity(self) -> cluster_pb2.NodeActivity:
        """Return the recent traffic, and the unfinished migration batches if they are known."""
        activity = cluster_pb2.NodeActivity(samples=self._samples)
        if (control := self._groups.control) is not None:
            moves, now_ms = control.machine.moves, control.machine.clock_ms
            activity.moves.extend(batch_message(entry, now_ms) for entry in moves.active())
        return activity
