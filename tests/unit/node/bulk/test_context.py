"""BusyPoller: polls the event loop briefly after a request, then lets it sleep."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from kvorum.node.bulk.context import BusyPoller


def test_poller_schedules_one_callback_for_many_requests(monkeypatch) -> None:
    # With the real clock, a preemption of this process would end the polling.
    monkeypatch.setattr("kvorum.node.bulk.context._now", lambda: 1_000.0)
    pending: list[Callable[[], None]] = []
    poller = BusyPoller(pending.append, 0.01)
    poller.on_request()
    poller.on_request()
    assert len(pending) == 1
    pending.pop()()
    assert len(pending) == 1  # it polls again


def test_poller_stops_without_new_requests() -> None:
    pending: list[Callable[[], None]] = []
    poller = BusyPoller(pending.append, 0.0001)
    poller.on_request()
    end = time.monotonic() + 10
    while pending and time.monotonic() < end:
        pending.pop()()
    assert not pending


def test_zero_poll_interval_disables_polling() -> None:
    pending: list[Callable[[], None]] = []
    BusyPoller(pending.append, 0.0).on_request()
    assert not pending


async def test_polling_does_not_starve_other_tasks() -> None:
    poller = BusyPoller(asyncio.get_running_loop().call_soon, 0.01)
    poller.on_request()
    async with asyncio.timeout(10):
        await asyncio.sleep(0)
