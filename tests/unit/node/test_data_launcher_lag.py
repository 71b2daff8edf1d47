"""Goal: the data process hears how far the node lags, soon and not too often, come what may.

Method: a lifecycle whose peers announce; whoever is told takes notes, and fails at first.
"""

from __future__ import annotations

import asyncio
import contextlib

from kvorum.core.errors import OverloadedError
from kvorum.node.clock import Clock
from kvorum.node.data_launcher import LagReporter
from kvorum.node.lifecycle import Lifecycle, NodeIdentity
from kvorum.placement import ClusterFile
from tests.unit.node.stand import Time

FILE = ClusterFile.local(1, 1, [7000], bytes(32), "p" * 16, "a" * 16)


async def test_changes_are_told_together_and_again_where_that_failed() -> None:
    lifecycle = Lifecycle(NodeIdentity(FILE.map.members[0], 9, FILE.digest()), Clock(Time()))
    told: list[int] = []
    caught_up = asyncio.Event()

    async def tell(since_ms: int) -> None:
        told.append(since_ms)
        if len(told) == 1:
            raise OverloadedError("full")
        if not since_ms:
            caught_up.set()

    task = asyncio.create_task(LagReporter(lifecycle, tell).run())
    await asyncio.sleep(0.01)
    lifecycle.record_lag("b", 500)
    async with asyncio.timeout(10):
        while len(told) < 2:
            await asyncio.sleep(0.005)
        for happened_ms in range(300, 400):
            lifecycle.record_lag("c", happened_ms)
        lifecycle.clear_lag("c")
        lifecycle.clear_lag("b")
        await caught_up.wait()
    assert told == [500, 500, 0]
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
