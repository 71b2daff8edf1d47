"""ClockSkewEstimator: peers outvote a wrong clock, and an unconfirmed step is not trusted."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.engine.events.blocks import SetSkew
from kvorum.node.member.cluster import heartbeat as module
from kvorum.node.member.cluster.heartbeat import FRESH_MS, ClockSkewEstimator
from kvorum.node.runtime.clock import Clock
from tests.unit.node.fake_node import Time

HOUR_MS = 3_600_000


class Rig:
    """A node with a settable clock, and the skews sent to its engine."""

    def __init__(self) -> None:
        self.unix, self.steady = Time(), Time(ns=0)
        self.clock = Clock(self.unix, self.steady)
        self.sent: list[SetSkew] = []
        self.refuses = 0
        self.times = ClockSkewEstimator(self.clock, self.send)

    async def send(self, skew: SetSkew) -> None:
        if self.refuses:
            self.refuses -= 1
            raise UnavailableError("not now")
        self.sent.append(skew)

    def record_samples(self, *skews_ms: int) -> None:
        """Record samples from members whose clocks differ by these offsets from the initial one."""
        for number, skew_ms in enumerate(skews_ms):
            self.times.record_sample(
                f"n{number}", self.clock.now_ms() + skew_ms - 10, round_trip_ms=20
            )


@pytest.mark.parametrize("step_ms", [HOUR_MS, -HOUR_MS])
def test_skew_is_the_median_of_the_members_clocks(step_ms: int) -> None:
    rig = Rig()
    rig.record_samples(3, -4)
    rig.unix.pass_ms(step_ms)
    assert rig.times.skew() == SetSkew(3 if step_ms > 0 else -4, is_sure=True)
    rig.steady.pass_ms(FRESH_MS + 1)
    assert rig.times.skew() == SetSkew(step_ms - FRESH_MS - 1, is_sure=False)


def test_clock_that_was_wrong_at_startup_is_corrected() -> None:
    rig = Rig()
    rig.record_samples(-HOUR_MS, -HOUR_MS + 1, -HOUR_MS + 2)
    assert rig.times.skew() == SetSkew(-HOUR_MS + 1, is_sure=True)


def test_without_peers_skew_is_certain_only_after_a_step_is_undone() -> None:
    rig = Rig()
    for step_ms, is_sure in ((HOUR_MS, False), (-HOUR_MS, True), (-HOUR_MS, False)):
        rig.unix.pass_ms(step_ms)
        assert rig.times.skew().is_sure is is_sure


async def test_skew_is_sent_to_the_engine_periodically_and_on_change(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "PERIOD_S", 0.001)
    rig = Rig()
    rig.refuses = 1
    running = asyncio.create_task(rig.times.run())
    async with asyncio.timeout(10):
        while len(rig.sent) < 3:
            await asyncio.sleep(0.001)
        rig.unix.pass_ms(HOUR_MS)
        while rig.sent[-1] != SetSkew(HOUR_MS, is_sure=False):
            await asyncio.sleep(0.001)
    running.cancel()
    await asyncio.wait((running,))


def test_step_is_certain_if_the_only_peer_agrees() -> None:
    rig = Rig()
    rig.record_samples(-HOUR_MS)
    assert rig.times.is_disputed()
    rig.unix.pass_ms(-HOUR_MS)
    assert rig.times.skew() == SetSkew(-HOUR_MS, is_sure=True)
    assert not rig.times.is_disputed()
