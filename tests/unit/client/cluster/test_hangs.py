"""Only a silent node, with no progress and another replica, is abandoned. Time is virtual."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.transport.health import HealthTracker
from kvorum.core.errors import DeadlineError
from kvorum.placement.topology import Member
from tests.unit.client import virtual

REPLICAS = tuple(Member(zone, zone, 0, f"127.0.0.1:{ord(zone)}") for zone in "ab")
STEP_S = 0.01


async def completes(
    *,
    answers_pings: bool = False,
    answers_others: bool = False,
    progresses: bool = False,
    replicas: int = 2,
    abandon: bool = True,
) -> bool:
    """Return whether a request that takes ten seconds at the first replica runs to its end."""
    health = HealthTracker(ClientSettings(), ClientStats())

    async def ping(_node: str, _method: object, _request: object, timeout_s: float) -> None:
        if not answers_pings:
            await asyncio.sleep(timeout_s)
            raise DeadlineError("no response")

    link = SimpleNamespace(cluster=SimpleNamespace(GetTopology=None))
    rpc = SimpleNamespace(health=health, link=lambda _: link, unary_untracked=ping)
    hangs = HangDetector(cast("Any", rpc), 0.25, lambda callback: callback())
    try:
        async with hangs.watch(REPLICAS[0], REPLICAS[:replicas], abandon=abandon) as progress:
            for _ in range(1_000):
                await asyncio.sleep(STEP_S)
                if progresses:
                    progress()
                if answers_others:
                    health.record_incarnation("a", 1)
    except DeadlineError:
        assert hangs.hung_last(REPLICAS) == list(reversed(REPLICAS))
        return False
    finally:
        await hangs.close()
    return True


def test_request_to_a_silent_node_is_abandoned() -> None:
    assert not virtual.run(completes())


@pytest.mark.parametrize(
    "case",
    [
        {"answers_pings": True},
        {"answers_others": True},
        {"progresses": True},
        {"replicas": 1},
        {"abandon": False},
    ],
    ids=str,
)
def test_request_is_awaited_if_the_node_is_alive_or_cannot_be_abandoned(
    case: dict[str, Any],
) -> None:
    assert virtual.run(completes(**case))
