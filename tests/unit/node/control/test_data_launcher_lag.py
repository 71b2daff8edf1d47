"""Goal: replication lag reaches the data process promptly, coalesced, and despite errors.

Method: record lag on a lifecycle; the callback records its calls and fails the first one.
"""

from __future__ import annotations

import asyncio
import contextlib

from kvorum.core.errors import OverloadedError
from kvorum.node.control.data_launcher import LagReporter
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile
from tests.unit.node.fake_node import Time

FILE = ClusterFile.local(1, 1, [7000], bytes(32), "p" * 16, "a" * 16)


async def test_lag_reports_are_coalesced_and_retried_after_a_failure() -> None:
    lifecycle = Lifecycle(NodeIdentity(FILE.map.members[0], 9, FILE.digest()), Clock(Time()))
    reported: list[int] = []
    caught_up = asyncio.Event()

    async def report(since_ms: int) -> None:
        reported.append(since_ms)
        if len(reported) == 1:
            raise OverloadedError("full")
        if not since_ms:
            caught_up.set()

    task = asyncio.create_task(LagReporter(lifecycle, report).run())
    await asyncio.sleep(0.01)
    lifecycle.record_lag("b", 500)
    async with asyncio.timeout(10):
        while len(reported) < 2:
            await asyncio.sleep(0.005)
        for happened_ms in range(300, 400):
            lifecycle.record_lag("c", happened_ms)
        lifecycle.clear_lag("c")
        lifecycle.clear_lag("b")
        await caught_up.wait()
    assert reported == [500, 500, 0]
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
