"""Runs the demo: a local cluster, its autoscaler, and four phases of traffic."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Final, NoReturn

from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.client import AsyncAdmin
from kvorum.core.errors import KvorumError
from kvorum.tools.demo.autoscale.report import Report, Sample
from kvorum.tools.demo.autoscale.traffic import Traffic
from kvorum.tools.inputs import read_cluster_file
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.supervisor import Supervisor
from kvorum.v1.autoscaler_pb2 import AutoscalerState
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state

_RATED_BYTES_PER_S: Final = 512 << 10
_MEMORY_BYTES: Final = 192 << 20
_SHARDS_MAX: Final = 3
_EDGES: Final = 2
_INTERVAL_S: Final = 3.0
_SAMPLE_S: Final = 1.0
_POLL_S: Final = 0.2
_STEADY_S: Final = 8.0
_OFFLOAD_S: Final = 30.0
TIME_LIMIT_S: Final = 255.0
"""Time for the start and the four phases, which leaves 45 s for the audit and the shutdown."""

Observer = Callable[[Sample, LocalCluster, Supervisor], None]
"""Called with every sample; tests inject faults from it."""


def _flags() -> list[str]:
    """Return the autoscaler's flags: default thresholds and gains, on a compressed time scale."""
    control = replace(
        ControlSettings().faster(100),
        shards_max=_SHARDS_MAX,
        edges_min=_EDGES,
        edges_max=_EDGES,
        offload_cooldown_s=4 * _INTERVAL_S,  # longer than the edges take to fill
        peak_decay_s=_INTERVAL_S,
        scale_in_cooldown_s=2 * _INTERVAL_S,
        scale_in_margin=0.5,  # one scale-in from three shards, not two
    )
    settings = {
        **{f"control.{name}": value for name, value in asdict(control).items()},
        "interval_s": _INTERVAL_S,
        "lease_s": 2 * _INTERVAL_S,
        "signals.rated_bytes_per_s": _RATED_BYTES_PER_S,
    }
    return [f"--set={name}={value}" for name, value in settings.items()]


def run_demo(
    progress: Callable[[str], None], observe: Observer | None = None, limit_s: float = TIME_LIMIT_S
) -> Report:
    """Run the demo and return its report; `progress` receives one line for each event.

    Raises:
        KvorumError: the cluster did not start.
    """
    end_s = time.monotonic() + limit_s
    progress(f"starting 1 shard in 3 zones, {_EDGES} edge nodes and the autoscaler")
    with (
        LocalCluster(LocalSettings(memory_bytes=_MEMORY_BYTES, drain_s=1.0)) as cluster,
        (cluster.directory / "autoscaler.log").open("wb") as log,
    ):
        supervisor = Supervisor(cluster, _flags(), log)
        return asyncio.run(_Run(cluster, supervisor, progress, observe).run(end_s))


class _Run:
    def __init__(
        self,
        cluster: LocalCluster,
        supervisor: Supervisor,
        progress: Callable[[str], None],
        observe: Observer | None,
    ) -> None:
        self._cluster = cluster
        self._supervisor = supervisor
        self._progress = progress
        self._observe = observe
        self._zones = sorted({member.zone for member in cluster.members})
        self._traffic = Traffic(cluster.endpoints, self._zones)
        self._state = AutoscalerState()
        self._samples: list[Sample] = []
        self._begun_s = time.time()

    async def run(self, end_s: float) -> Report:
        token, traffic = read_cluster_file(self._cluster.cluster_file).admin_token, self._traffic
        async with AsyncAdmin(self._cluster.endpoints, token=token) as admin, traffic:
            self._set_demand(0.5)
            with self._supervisor:
                async with asyncio.TaskGroup() as group:
                    work = traffic.run(), self._supervise(), self._sample(admin)
                    tasks = [group.create_task(one) for one in work]
                    is_complete = False
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(end_s - time.monotonic()):
                            await self._phases()
                            is_complete = True
                    for task in tasks:
                        task.cancel()
            self._log(f"reading back all {traffic.acknowledged_blocks} acknowledged blocks")
            lost = await traffic.audit()
        return Report(
            samples=self._samples,
            decisions=[
                (one.unix_s - self._begun_s, one.action, one.reason)
                for one in self._state.decisions
            ],
            is_complete=is_complete,
            requests=traffic.requests,
            failures=traffic.failures,
            wrong_bytes=traffic.wrong_bytes,
            acked_blocks=traffic.acknowledged_blocks,
            acked_lost=lost,
        )

    async def _phases(self) -> None:
        await self._until(lambda now: now.load is not None and now.edges == _EDGES)
        await asyncio.sleep(_STEADY_S)
        self._set_demand(0.88)
        await self._until(lambda now: now.shards == _SHARDS_MAX and now.is_balanced)
        self._set_demand(1.5 * _SHARDS_MAX)
        await self._until(lambda now: now.level == 3)
        await asyncio.sleep(_OFFLOAD_S)
        await self._until(lambda now: not now.is_resizing)
        self._set_demand(0.4)
        await self._until(lambda now: (now.level, now.shards, now.is_resizing) == (1, 1, False))

    def _set_demand(self, shards: float) -> None:
        self._traffic.bytes_per_s = shards * len(self._zones) * _RATED_BYTES_PER_S
        self._log(f"clients read {shards:g} times what one shard is rated for")

    async def _until(self, is_reached: Callable[[Sample], bool]) -> None:
        while not (self._samples and is_reached(self._samples[-1])):  # noqa: ASYNC110  # samples are periodic
            await asyncio.sleep(_POLL_S)

    async def _supervise(self) -> NoReturn:
        while True:
            await asyncio.to_thread(self._supervisor.poll)
            await asyncio.sleep(_POLL_S)

    async def _sample(self, admin: AsyncAdmin) -> NoReturn:
        counted = 0, 0
        while True:
            await asyncio.sleep(_SAMPLE_S)
            try:
                state = decode_state(await admin.policies.get(STATE_POLICY))
                slots = (await admin.cluster_map()).slots.counts().values()
            except KvorumError:
                continue
            if state is None:
                continue
            self._log_changes(state)
            before, counted = counted, self._traffic.fetched_blocks()
            sample = Sample(
                time_s=time.time() - self._begun_s,
                level=state.level,
                load=state.signals.get("load"),
                shards=len(slots),
                is_balanced=max(slots) - min(slots) <= 1,
                edges=sum(self._cluster.process(name).running for name in self._cluster.edges),
                is_resizing=bool(state.goal_shards or state.retiring),
                progress=state.progress,
                edge_blocks=counted[0] - before[0],
                blocks=counted[1] - before[1],
            )
            self._samples.append(sample)
            if self._observe is not None:
                await asyncio.to_thread(self._observe, sample, self._cluster, self._supervisor)

    def _log_changes(self, state: AutoscalerState) -> None:
        before, self._state = self._state, state
        for one in state.decisions:
            if one.unix_s > before.unix_s:
                self._log(f"  level {one.level}: {one.reason}")
        for text, old in ((state.progress, before.progress), (state.error, before.error)):
            if text and text != old:
                self._log(f"  {text}")

    def _log(self, text: str) -> None:
        self._progress(f"{time.time() - self._begun_s:4.0f} s  {text}")
