"""Each item of a shared timer expires at its own time. Time is virtual."""

import asyncio

import pytest

from kvorum.wire.timers import SharedTimer
from tests.unit.client import virtual


def test_items_expire_at_their_times_in_any_order_of_adding():
    async def scenario():
        loop, expired = asyncio.get_running_loop(), []
        start_s = loop.time()

        def expire(name):
            expired.append((name, loop.time() - start_s))
            if name == "early":
                timer.add("added while expiring", start_s + 2)

        timer = SharedTimer(expire)
        for name, delay_s in {"late": 3, "discarded": 0.5, "early": 1, "last": 9}.items():
            timer.add(name, start_s + delay_s)
        timer.discard("discarded")
        await asyncio.sleep(5)
        timer.stop()
        await asyncio.sleep(5)
        return dict(expired)

    expected = {"early": 1, "added while expiring": 2, "late": 3}
    assert virtual.run(scenario()) == pytest.approx(expected, abs=0.01)
