"""`StrongClient` counts an operation as done only if it received a response."""

from __future__ import annotations

import asyncio
from pathlib import Path

from kvorum.tools.chaos.workloads.clients import ClientFactory
from kvorum.tools.chaos.workloads.strong import StrongClient, StrongCounters
from tests.integration.support.settling import eventually_async


async def test_no_operation_counts_as_done_while_the_cluster_is_down(tmp_path: Path) -> None:
    answered: list[str] = []
    tally = StrongCounters(on_done=answered.append)
    reach = ClientFactory(endpoints=("127.0.0.1:1",), zones=("a",))
    actor = StrongClient(reach, "a", tmp_path / "history.jsonl", tally, seed=1)
    over = asyncio.Event()
    working = [asyncio.create_task(actor.work(lambda: 0, over, 0.0)) for _ in range(8)]
    await eventually_async(lambda: any(kind.startswith("lookup") for kind in tally.failed))
    over.set()
    await asyncio.gather(*working)
    await actor.close()
    assert (answered, sum(tally.done.values())) == ([], 0)
