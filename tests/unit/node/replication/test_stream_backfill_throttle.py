"""BackfillThrottle: it holds its rate, and fails when a peer accepts nothing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.engine.events import NamespaceId, Replicate
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.replication import stream
from kvorum.node.replication.stream import BackfillThrottle, ReplicationStream
from tests.unit.client import virtual


def block(number: int) -> Replicate:
    key = number.to_bytes(64, "big")
    return Replicate(NamespaceId("t", "n"), key, 0, 2, 1, 10, overwrite=False)


def test_offer_to_an_unresponsive_peer_times_out() -> None:
    """Otherwise the backfill to that peer would block the backfills to all others."""
    queue = ReplicationQueue(8, 1 << 20)
    stream = SimpleNamespace(
        queue=queue,
        peer=SimpleNamespace(name="gone"),
        offer=lambda effect: queue.push(effect, 0),
        flush=lambda: None,
    )
    config = SimpleNamespace(pipe_entries_max=8, pipe_bytes_max=1 << 20)

    async def offer_all() -> None:
        throttle = BackfillThrottle(cast("Any", config), 1 << 30)
        for number in range(4):
            await throttle.offer(cast("ReplicationStream", stream), block(number))

    with pytest.raises(UnavailableError, match="gone"):
        virtual.run(offer_all())
    assert len(queue) == 2


async def test_throttle_compensates_for_oversleeping(monkeypatch: pytest.MonkeyPatch) -> None:
    """Method: time is the sum of all sleeps, and each sleep is 10 ms longer than requested."""
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds + 0.01)

    loop = SimpleNamespace(time=lambda: sum(slept))
    late = SimpleNamespace(sleep=sleep, get_running_loop=lambda: loop)
    monkeypatch.setattr(stream, "asyncio", late)
    config: Any = SimpleNamespace(pipe_entries_max=100, pipe_bytes_max=1 << 20)
    link: Any = SimpleNamespace(queue=ReplicationQueue(100, 1 << 20), offer=lambda _: None)
    made = stream.BackfillThrottle(config, 1_000)
    for _ in range(250):
        await made.offer(link, Replicate(NamespaceId("t", "n"), b"k", 0, 2, 0, 4, overwrite=False))
    assert sum(slept) == pytest.approx(1.0, abs=0.03)
