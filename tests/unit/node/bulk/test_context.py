"""Vigil: the loop stays awake after news, for a moment, and then sleeps."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from kvorum.node.bulk.context import Vigil


def test_it_has_one_call_pending_however_much_comes() -> None:
    pending: list[Callable[[], None]] = []
    vigil = Vigil(pending.append, 0.01)
    vigil.news()
    vigil.news()
    assert len(pending) == 1
    pending.pop()()
    assert len(pending) == 1  # it looks again


def test_it_sleeps_when_nothing_comes() -> None:
    pending: list[Callable[[], None]] = []
    vigil = Vigil(pending.append, 0.0001)
    vigil.news()
    end = time.monotonic() + 10
    while pending and time.monotonic() < end:
        pending.pop()()
    assert not pending


def test_without_a_span_the_loop_is_left_alone() -> None:
    pending: list[Callable[[], None]] = []
    Vigil(pending.append, 0.0).news()
    assert not pending


async def test_others_on_the_loop_have_their_turn() -> None:
    vigil = Vigil(asyncio.get_running_loop().call_soon, 0.01)
    vigil.news()
    async with asyncio.timeout(10):
        await asyncio.sleep(0)
