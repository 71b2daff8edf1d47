"""An outage of the remote cold store blocks no request and causes no wrong bytes.

Method: real servers are killed, stopped or closed while blocks are being stored and fetched, and
then return. Local reads continue, blocks that exist only remotely miss, and afterwards all pending
blocks are stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace
from kvorum.node.engine.events.tiers import Cold
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.tiers.cold.drives import Drives
from kvorum.node.tiers.remote.factory import open_store
from kvorum.node.tiers.remote.write_behind import RemoteTier
from kvorum.node.tiers.settings import RemoteSettings
from kvorum.node.tiers.tiers import ReadThroughDriver, Tiers
from tests.integration.cold_servers import running_redis, running_s3
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE, Time
from tests.unit.node.tiers.blocks import payload
from tests.unit.node.tiers.tiered_driver import EAGER, NO_HOOKS, SIZE, TieredDriver, begin_restore

pytestmark = pytest.mark.slow

BOUNDS = RemoteSettings(call_s_max=1.0, backoff_s=0.01, breaker_s=0.2)
BLOCKS = 30


@dataclass
class Server:
    """A remote store, and the functions that stop and restore it."""

    url: str
    leave: Callable[[], None]
    come: Callable[[], None]


@pytest.fixture(params=["redis killed", "redis hung", "s3 closed"])
def server(request: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    if request.param == "s3 closed":
        with running_s3(monkeypatch) as (moto, url):
            yield Server(url, moto.stop, moto.start)
        return
    folder = tmp_path / "redis"
    folder.mkdir()
    with running_redis(folder) as cluster:
        if request.param == "redis hung":
            yield Server(cluster.url, cluster.pause, cluster.resume)
        else:
            yield Server(cluster.url, cluster.kill, cluster.restart)


@asynccontextmanager
async def node(folder: Path, url: str) -> AsyncIterator[TieredDriver]:
    """A node's engine and tiers with that store behind them."""
    time_, arena = Time(), Arena(8 * MIB)
    driver = ReadThroughDriver(Engine(EngineSettings(capacity_bytes=8 * MIB)), arena, Clock(time_))
    drives = Drives([folder], 64 * MIB, driver.clock.now_ms, driver.apply, state_dir=folder)
    remote = RemoteTier(driver, drives, open_store(url, BOUNDS), BOUNDS, folder)
    tiers = Tiers(driver, drives, EAGER, NO_HOOKS, remote)
    driver.on_effect = tiers.apply_effect
    await tiers.start()
    driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(2), 1)))
    begin_restore(driver, tiers)
    try:
        yield TieredDriver(driver, tiers, time_)
    finally:
        async with asyncio.timeout(30):
            await tiers.close()


def here(tiered: TieredDriver, number: int) -> bool:
    answer = tiered.ask(number)
    assert not isinstance(answer, Cold)
    if isinstance(answer, bytes):
        assert answer == payload(number, SIZE)
    return isinstance(answer, bytes)


async def test_remote_store_outage_causes_only_misses_and_uploads_resume(
    server: Server, tmp_path: Path
) -> None:
    """A second node, without blocks of its own, requests what the first stored."""
    async with node(tmp_path / "a", server.url) as first:
        count = first.tiers.status
        for number in range(BLOCKS):
            first.put(number)
        await eventually_async(lambda: count()["remote_stored_blocks"] >= 5)
        server.leave()
        for number in range(BLOCKS, 2 * BLOCKS):
            first.put(number)
            await asyncio.sleep(0)
        await eventually_async(lambda: count()["remote_failed"] > 0)
        assert all(here(first, number) for number in range(2 * BLOCKS)), "all of it is local, too"
        async with node(tmp_path / "b", server.url) as second:
            assert not second.is_present(0)
            await eventually_async(lambda: second.tiers.status()["remote_recall_misses"] > 0)
            assert not here(second, 0)
            left = count()["remote_stored_blocks"]
            assert left < 2 * BLOCKS
            server.come()
            await eventually_async(lambda: count()["remote_stored_blocks"] == 2 * BLOCKS)
            last = 2 * BLOCKS - 1  # it was stored after the server came back
            await eventually_async(lambda: second.is_present(last) or _waits(second))
            assert here(second, last)
            assert second.tiers.status()["remote_corrupt"] == 0


def _waits(tiered: TieredDriver) -> bool:
    """Advance the time during which a remote miss is not retried."""
    tiered.time.pass_ms(1_000)
    return False
