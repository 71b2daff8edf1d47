"""Load: a client that stores and fetches without a pause while something happens to the nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Protocol

from kvorum.client import AsyncClient, StoreOutcome
from tests.integration.node.rig import CALL_S, OPAQUE
from tests.integration.support.values import draw_tokens

PROMPTS_MAX = 300
"""Few enough to fit into one node, and into one request that lists its blocks."""
KEPT = {StoreOutcome.STORED, StoreOutcome.ALREADY_STORED}
"""The outcomes of a successful store; the second occurs after a retry."""
DATA = [memoryview(bytes([at]) * 4_096) for at in range(4)]


class Working(Protocol):
    """Works until it is cancelled."""

    async def run(self) -> None: ...


class Load:
    """A client that stores prompts, and fetches those that it stored, without a pause."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.prompts: list[list[int]] = []

    async def store(self) -> None:
        tokens = draw_tokens(OPAQUE.block_tokens * len(DATA), 1_000 + len(self.prompts))
        result = await self.client.store(tokens, DATA, deadline_s=CALL_S)
        assert {block.outcome for block in result.blocks} <= KEPT, result
        self.prompts.append(tokens)

    async def fetch(self, prompts: Iterable[list[int]]) -> None:
        for tokens in prompts:
            hit = await self.client.lookup(tokens, budget_s=CALL_S)
            assert hit.tokens == len(tokens), hit.reason
            fetched = await self.client.fetch(hit, deadline_s=CALL_S)
            assert fetched.tokens == len(tokens), fetched

    async def run(self) -> None:
        while True:
            if len(self.prompts) < PROMPTS_MAX:
                await self.store()
            await self.fetch(self.prompts[:: max(len(self.prompts) // 8, 1)])


@asynccontextmanager
async def working(load: Working) -> AsyncIterator[None]:
    """Run a client's workload until the context ends; none of its calls may fail."""
    task = asyncio.create_task(load.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait((task,))
    if not task.cancelled():
        task.result()  # raises what failed
