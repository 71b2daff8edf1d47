"""Slots with strong blocks migrate between shards and back while clients of all zones work.

Method: nodes in processes of their own, as they are deployed. Half of all slots go in two batches,
and the former owner rests shortly, so that both moves take seconds.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, AsyncClient, AsyncNamedValues, ClientSettings, NamespacePolicy
from kvorum.client.history import check, read_histories
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import OPAQUE, draw_bytes, draw_tokens

pytestmark = [pytest.mark.slow, pytest.mark.alone]

TIMEOUT_S: Final = 300.0
SIZE: Final = 100_000
BLOCKS_MAX: Final = 12
"""Blocks that a client keeps; all are read in each zone at the end."""
SHARED: Final = 6
"""Blocks, and values, that all clients overwrite."""
NODE: Final = f"""
from kvorum.cli.main import main
from kvorum.consensus.machines.control import migrations
from kvorum.consensus.machines.shard import slot_ownership
from kvorum.node.member.migration import eventual
from kvorum.node.member.service import migration as service
from kvorum.placement import moves

for module in (migrations, slot_ownership, service, moves):
    module.BATCH_SLOTS_MAX = {limits.SLOTS // 4}
eventual.GRACE_S = 0.5
main()
"""

# A group may be without a leader for a while.
retry = partial(eventually_async, tolerate=KvorumError, deadline_s=TIMEOUT_S, poll_s=0.05)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Three zones of two nodes each, half of the slots at each shard."""

    def wrap(_: str, command: list[str]) -> list[str]:
        return [sys.executable, "-c", NODE, *command[command.index("node") :]]

    settings = LocalSettings(
        shards=2,
        memory_bytes=64 << 20,
        directory=tmp_path,
        drain_s=1.0,
        start_s=TIMEOUT_S,
        wrap=wrap,
    )
    with LocalCluster(settings) as running:
        yield running


class Worker:
    """A client that stores permanent blocks, and overwrites and reads shared ones."""

    def __init__(self, client: AsyncClient, number: int) -> None:
        self.client = client
        self.kept: list[tuple[list[int], bytes]] = []
        self.rounds = 0
        self._values = AsyncNamedValues(client)
        self._number = number
        self._draw = random.Random(number)

    async def run(self) -> None:
        while True:
            if len(self.kept) < BLOCKS_MAX:
                await self._keep()
            with suppress(KvorumError):  # the history records the outcome
                await self._share()
            self.rounds += 1

    async def _keep(self) -> None:
        seeds = 1 + self._number, 1 + len(self.kept)
        tokens, data = draw_tokens(OPAQUE.block_tokens, *seeds), draw_bytes(SIZE, *seeds)

        async def attempt() -> bool:
            return bool(await self.client.store(tokens, [data]))

        await retry(attempt)
        self.kept.append((tokens, data))

    async def _share(self) -> None:
        chosen = self._draw.randrange(SHARED)
        tokens, data = draw_tokens(OPAQUE.block_tokens, chosen), self._draw.randbytes(1_000)
        await self.client.store(tokens, [data], overwrite=True)
        await self.client.fetch(await self.client.lookup(tokens))
        await self._values.put(f"shared {chosen}", data)
        await self._values.get(f"shared {self._draw.randrange(SHARED)}")

    async def holds(self, tokens: list[int], data: bytes) -> bool:
        fetched = await self.client.fetch(await self.client.lookup(tokens, budget_s=TIMEOUT_S))
        blocks = [bytes(one) for one in fetched.blocks]
        assert blocks in ([], [data])
        return bool(blocks)

    async def are_whole(self) -> bool:
        """Whether both shards have blocks, and enough of their zones the payloads of all."""
        nodes = await self.client.status()
        return all(
            node.reachable
            and node.counters["strong_blocks"]
            and not node.counters["strong_under_replicated"]
            for node in nodes
        )


@asynccontextmanager
async def workers(cluster: LocalCluster, history: Path) -> AsyncIterator[list[Worker]]:
    """Connect one in each zone."""
    async with AsyncExitStack() as stack:
        found = []
        for number, zone in enumerate(sorted({member.zone for member in cluster.members})):
            client = AsyncClient(
                cluster.endpoints,
                namespace="moving",
                fingerprint=OPAQUE,
                policy=NamespacePolicy(tier="strong"),
                zone=zone,
                settings=ClientSettings(history=str(history)),
            )
            await stack.enter_async_context(client)
            await client.connect(TIMEOUT_S)
            found.append(Worker(client, number))
        yield found


async def move_all(admin: AsyncAdmin, working: list[Worker]) -> None:
    """Have the second shard give all its slots up, and get as many again."""
    for add, remove in (([], [1]), ([1], [])):
        before = [worker.rounds for worker in working]

        async def has_worked(before: list[int] = before) -> bool:
            return all(one.rounds > at + 3 for one, at in zip(working, before, strict=True))

        async def is_over() -> bool:
            return (await admin.shards.moves()).is_over

        await retry(has_worked)
        (planned,) = await admin.shards.rebalance(add=add, remove=remove, bytes_per_s=1 << 30)
        assert planned.slots == limits.SLOTS // 2
        await retry(is_over)
        assert (await admin.shards.moves()).moved == planned.slots


@pytest.mark.timeout(900)
async def test_strong_blocks_survive_a_migration_and_its_reverse(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    """Goal: every acknowledged block is read byte for byte in each zone; no read was stale."""
    token = ClusterFile.parse(cluster.cluster_file.read_text()).admin_token
    history = tmp_path / "history.jsonl"
    async with (
        AsyncAdmin(cluster.endpoints, token=token, timeout_s=limits.CALL_S_MAX) as admin,
        workers(cluster, history) as working,
    ):
        running = [asyncio.create_task(worker.run()) for worker in working]
        try:
            await move_all(admin, working)
        finally:
            for task in running:
                task.cancel()
            ended = await asyncio.gather(*running, return_exceptions=True)
        assert all(isinstance(one, asyncio.CancelledError) for one in ended), ended
        await retry(working[0].are_whole)
        for worker in working:
            for tokens, data in (kept for one in working for kept in one.kept):
                await retry(lambda: worker.holds(tokens, data))  # noqa: B023
    report = check(read_histories([history]).by_key)
    assert report.operations > 100
    assert report.ok, report.violations
