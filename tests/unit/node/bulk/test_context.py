"""Vigil: the loop stays awake after news, for a moment, and then sleeps."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from kvorum.node.bulk.context import BusyPoller


def test_it_has_one_call_pending_however_much_comes() -> None:
    pending: list[Callable[[], None]] = []
    poller = BusyPoller(pending.append, 0.01)
    poller.on_request()
    poller.on_request()
    assert len(pending) == 1
    pending.pop()()
    assert len(pending) == 1  # it looks again


def test_it_sleeps_when_nothing_comes() -> None:
    pending: list[Callable[[], None]] = []
    poller = BusyPoller(pending.append, 0.0001)
    poller.on_request()
    end = time.monotonic() + 10
    while pending and time.monotonic() < end:
        pending.pop()()
    assert not pending


def test_without_a_span_the_loop_is_left_alone() -> None:
    pending: list[Callable[[], None]] = []
    BusyPoller(pending.append, 0.0).on_request()
    assert not pending


async def test_others_on_the_loop_have_their_turn() -> None:
    poller = BusyPoller(asyncio.get_running_loop().call_soon, 0.01)
    poller.on_request()
    async with asyncio.timeout(10):
        await asyncio.sleep(0)
