"""`StatusMonitor` tracks the peak fill and the total overflows of replication queues."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.client import AsyncClient, PeerLag
from kvorum.core.errors import UnavailableError
from kvorum.tools.chaos import checks
from kvorum.tools.health import Health


def lag(entries: int, size: int, overflowed: int) -> PeerLag:
    return PeerLag("peer", "b", True, entries, size, 0.0, overflowed, 100, 1_000)


def test_monitor_keeps_the_peak_fill_and_sums_overflows_across_restarts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checks, "_PERIOD_S", 0)
    stop = asyncio.Event()
    gone: list[bool] = []
    samples = [(1, lag(10, 900, 2)), (1, lag(50, 0, 5)), (2, lag(0, 0, 1))]

    async def status() -> list[Any]:
        if len(samples) == 2 and not gone:
            gone.append(True)
            raise UnavailableError("no response")
        incarnation, peer = samples.pop(0)
        if not samples:
            stop.set()
        return [
            SimpleNamespace(info=SimpleNamespace(name="a", incarnation=incarnation), peers=[peer])
        ]

    async def topology() -> None: ...

    healths = iter((Health.OK, Health.OK, Health.DEGRADED))
    monkeypatch.setattr(checks, "idle_shards", lambda *_: ())
    monkeypatch.setattr(checks, "health", lambda *_: next(healths))
    watcher = SimpleNamespace(status=status, topology=topology)
    monitor = checks.StatusMonitor(cast("AsyncClient", watcher), lambda: 3.0 - len(samples))
    asyncio.run(monitor.watch(stop))
    assert (monitor.fill, monitor.overflows) == (0.9, 6)
    assert monitor.healthy == [(1.0, 1.0), (2.0, 2.0)]  # the failed sample separates them


def test_queue_with_unknown_limits_has_zero_fill() -> None:
    assert PeerLag("peer", "b", True, 9, 9, 0.0, 0).fill == 0.0
