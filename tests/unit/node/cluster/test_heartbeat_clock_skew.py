"""Timekeeping: a clock that is wrong is outvoted, and one that was is not believed too early."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.clock import Clock
from kvorum.node.cluster import heartbeat as module
from kvorum.node.cluster.heartbeat import FRESH_MS, ClockSkewEstimator
from kvorum.node.engine.events import SetSkew
from tests.unit.node.stand import Time

HOUR_MS = 3_600_000


class Rig:
    """A node with a clock that can be set, and what its engine is told."""

    def __init__(self) -> None:
        self.unix, self.steady = Time(), Time(ns=0)
        self.clock = Clock(self.unix, self.steady)
        self.told: list[SetSkew] = []
        self.refuses = 0
        self.times = ClockSkewEstimator(self.clock, self.tell)

    async def tell(self, skew: SetSkew) -> None:
        if self.refuses:
            self.refuses -= 1
            raise UnavailableError("not now")
        self.told.append(skew)

    def hear(self, *skews_ms: int) -> None:
        """Hear members whose clocks differ so much from what this one's was at the start."""
        for number, skew_ms in enumerate(skews_ms):
            self.times.record_sample(
                f"n{number}", self.clock.now_ms() + skew_ms - 10, round_trip_ms=20
            )


@pytest.mark.parametrize("step_ms", [HOUR_MS, -HOUR_MS])
def test_the_time_is_the_median_s(step_ms: int) -> None:
    rig = Rig()
    rig.hear(3, -4)
    rig.unix.pass_ms(step_ms)
    assert rig.times.skew() == SetSkew(3 if step_ms > 0 else -4, is_sure=True)
    rig.steady.pass_ms(FRESH_MS + 1)
    assert rig.times.skew() == SetSkew(step_ms - FRESH_MS - 1, is_sure=False)


def test_a_clock_that_was_wrong_at_the_start_is_put_right() -> None:
    rig = Rig()
    rig.hear(-HOUR_MS, -HOUR_MS + 1, -HOUR_MS + 2)
    assert rig.times.skew() == SetSkew(-HOUR_MS + 1, is_sure=True)


def test_alone_only_a_step_that_was_undone_is_sure() -> None:
    rig = Rig()
    for step_ms, is_sure in ((HOUR_MS, False), (-HOUR_MS, True), (-HOUR_MS, False)):
        rig.unix.pass_ms(step_ms)
        assert rig.times.skew().is_sure is is_sure


async def test_the_engine_is_told_of_news_and_from_time_to_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "PERIOD_S", 0.001)
    rig = Rig()
    rig.refuses = 1
    running = asyncio.create_task(rig.times.run())
    async with asyncio.timeout(10):
        while len(rig.told) < 3:
            await asyncio.sleep(0.001)
        rig.unix.pass_ms(HOUR_MS)
        while rig.told[-1] != SetSkew(HOUR_MS, is_sure=False):
            await asyncio.sleep(0.001)
    running.cancel()
    await asyncio.wait((running,))
