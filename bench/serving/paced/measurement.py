"""Runs the workloads on each system, and computes their rows."""

from __future__ import annotations

import contextlib
import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import psutil

from bench.serving import report, traffic
from bench.serving.paced import planned, workloads
from bench.serving.paced.fleets import FLEETS, Fleet
from bench.serving.paced.network import NetworkMeter
from bench.serving.paced.workloads import Scale
from bench.serving.report import Row
from kvorum.tools.engine.process import EngineError

COLUMNS: Final = (
    "hit_ratio",
    *report.FIGURES,
    "data_loop_cpu_s",
    "busiest_gpu",
    "wrong",
    "network_bytes_per_computed",
)
FIGURES: Final = (
    *(*COLUMNS, "plan_hit_ratio", "checked_pages", "computed_tokens", "network_bytes"),
    *("accounted", "evicted_tokens", "missed_tokens"),
)
_CPU_FIGURES: Final = (*report.CPU_FIGURES, "data_loop_cpu_s")
_QUIET_S: Final = 0.5
_QUIET_BYTES: Final = 4 << 20
"""Less than a page."""
_SETTLE_S_MAX: Final = 10.0
_STALL_S: Final = 90.0


def rows(systems: Sequence[str], names: Sequence[str], scale: Scale) -> Iterator[Row]:
    """Yield a row for each system and workload. One that could not be measured has no figures."""
    for system in systems:
        report.progress(f"starting {system} on simulated GPUs")
        fleet = FLEETS[system](scale)
        for workload, figures, log in _measure_all(fleet, names, scale):
            figures["plan_hit_ratio"] = planned.hit_ratio(system, workload, log, scale)
            report.progress(f"{system}, {workload}: {figures}")
            yield {"system": system, "workload": workload} | figures


def _measure_all(
    fleet: Fleet, names: Sequence[str], scale: Scale
) -> Iterator[tuple[str, Row, list[traffic.Turn]]]:
    """Yield each workload with its figures, and its requests in the order of their responses."""
    remaining = deque(names)
    try:
        with fleet.running():
            moving = scale.shape._replace(sticky=0.0)
            _send(fleet, traffic.conversations(moving.engines, 2, "warm-up", moving))
            report.progress("warmed up")
            while remaining:
                figures, log = _measure(fleet, remaining[0], scale)
                yield remaining.popleft(), figures, log
    except Exception as error:  # noqa: BLE001  # the other systems can still be measured
        traceback.print_exception(error)
        for workload in remaining:
            yield (
                workload,
                dict.fromkeys(FIGURES) | {"error": f"{type(error).__name__}: {error}"},
                [],
            )


def _measure(fleet: Fleet, workload: str, scale: Scale) -> tuple[Row, list[traffic.Turn]]:
    requests = workloads.conversations(workload, scale)
    first, *later = workloads.between_restarts(requests) if workload == "rollout" else [requests]
    run, totals = _send(fleet, first, loses_host=workload == "host_lost")
    for engine, stage in enumerate(later):
        # Traffic pauses meanwhile, because a start would take the other hosts' CPUs.
        fleet.restart_engine(engine)
        stage_run, stage_totals = _send(fleet, stage)
        run.extend(stage_run)
        totals.update(stage_totals)
    error = run.errors[0] if run.errors else fleet.problem()
    figures = figures_of(requests, run, totals, scale.token_bytes)
    return figures | ({"error": error} if error else {}), run.answered


def _send(
    fleet: Fleet, requests: workloads.Conversations, *, loses_host: bool = False
) -> tuple[traffic.Run, Counter[str]]:
    """Return the responses, and the increase of `Fleet.totals`, with the network and account."""
    earlier = fleet.account(0)
    network, before = NetworkMeter(fleet.machines()), fleet.totals()

    def lose_host() -> None:
        network.sample()
        fleet.kill_host(workloads.LOST_HOST)

    with network.sampling(), _watchdog(fleet):
        run = traffic.send(fleet.router, requests, lose_host if loses_host else None)
        _wait_for_stores(network)
    totals = fleet.totals() - before
    if not run.answered or not totals["computed_tokens"]:
        raise EngineError(f"no request ran on a simulated GPU: {run.errors[:1]}")
    prompt_tokens = sum(len(turn.prompt) for turn in run.answered)
    account = fleet.account(earlier.total() + prompt_tokens) - earlier
    totals.update(accounted_tokens=account.total(), evicted_tokens=account["evicted"])
    return run, totals + Counter(network_bytes=network.total_bytes)


def _wait_for_stores(network: NetworkMeter) -> None:
    """Wait until the network and the disk are quiet, so that stores count in their own workload."""

    def moved_bytes() -> int:
        network.sample()
        disks = psutil.disk_io_counters()
        return network.total_bytes + (disks.write_bytes if disks else 0)

    deadline_s = time.monotonic() + _SETTLE_S_MAX
    while time.monotonic() < deadline_s:
        before = moved_bytes()
        time.sleep(_QUIET_S)
        if moved_bytes() - before < _QUIET_BYTES:
            return


@contextlib.contextmanager
def _watchdog(fleet: Fleet) -> Iterator[None]:
    """Kill the engines if none computes, so that requests which hang fail; raises `EngineError`."""
    ended, stalled = threading.Event(), threading.Event()

    def watch() -> None:
        before = fleet.gpu_counts()
        while not ended.wait(_STALL_S):
            if (counts := fleet.gpu_counts()) == before:
                stalled.set()
                fleet.kill_engines()
            before = counts

    thread = threading.Thread(target=watch, name="watchdog")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
    if stalled.is_set():
        raise EngineError(f"requests waited, but no engine computed for {_STALL_S:.0f} s")


def figures_of(
    requests: workloads.Conversations,
    run: traffic.Run,
    totals: Mapping[str, float],
    token_bytes: int,
) -> Row:
    """Return a workload's figures.

    A token is a hit if no GPU computed it. vLLM's `cached_tokens` would also count failed loads.
    `busiest_gpu` is the share of the run in which that GPU computed. `accounted` is the share of
    the prompt tokens in the cache's account, and `missed_tokens` are reusable, but did not hit.
    """
    prompt_tokens = sum(len(turn.prompt) for turn in run.answered)
    computed = totals["computed_tokens"]
    cached = max(sum(map(workloads.kv_tokens, run.answered)) - computed, 0)
    reusable = workloads.reusable_tokens(requests)
    computed_bytes = computed * token_bytes
    gpus_s = [seconds for name, seconds in totals.items() if name.startswith("gpu-")]
    return {
        "hit_ratio": round(cached / prompt_tokens, 4),
        "accounted": round(totals["accounted_tokens"] / prompt_tokens, 4) or None,
        "evicted_tokens": totals["evicted_tokens"],
        "missed_tokens": max(reusable - cached, 0),
        "delivered": round(cached / reusable, 4) if reusable else None,
        **run.figures(),
        **{name: round(totals[name] / len(run.answered), 4) for name in _CPU_FIGURES},
        "busiest_gpu": round(max(gpus_s, default=0.0) / run.seconds, 4),
        "wrong": totals["wrong_pages"],
        "network_bytes_per_computed": round(totals["network_bytes"] / computed_bytes, 4),
        **{name: totals[name] for name in ("checked_pages", "computed_tokens", "network_bytes")},
    }
