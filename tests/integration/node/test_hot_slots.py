"""While a slot is hot, the blocks that are read from it are copied to every zone."""

from __future__ import annotations

import secrets
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest

from kvorum.client import AsyncClient, ClientSettings
from kvorum.node.member.cluster import hot_slots
from kvorum.node.member.hot import monitor as hot_slot_monitor
from kvorum.v1 import cache_pb2
from tests.integration.node.rig import (
    OPAQUE,
    Caller,
    Part,
    local_file,
    part,
    running,
    with_namespace,
)
from tests.integration.node.test_repair import reads
from tests.integration.node.test_replication import NAMES, holds
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import SPACE

pytestmark = pytest.mark.slow

PROMPT = np.arange(4 * OPAQUE.block_tokens, dtype=np.uint32)
BLOCKS = [secrets.token_bytes(9_000) for _ in range(4)]


async def reads_near(client: AsyncClient, zone: str) -> bool:
    """Read the prompt, which must hit; return whether it came from the given zone."""
    before = client.stats.fetched_bytes_by_zone.copy()
    hit = await client.lookup(PROMPT, budget_s=5.0, lease_s=0.0)  # else copies stay that long
    fetched = await client.fetch(hit, deadline_s=5.0)
    assert [bytes(block) for block in fetched.blocks] == BLOCKS
    return client.stats.fetched_bytes_by_zone - before == {zone: sum(map(len, BLOCKS))}


async def has_none(callers: list[Caller], parts: list[Part]) -> bool:
    """Whether none of the nodes has any of some blocks."""
    got = [one for caller in callers for one in await caller.get_parts(parts)]
    return all(one.miss for one in got)


async def test_a_hot_prompt_is_read_in_every_zone_until_it_cools(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: the policy has one replica; clients in all three zones read it repeatedly."""
    monkeypatch.setattr(hot_slot_monitor, "MEASURE_S", 0.1)
    monkeypatch.setattr(hot_slots, "READS_MIN", 8)
    settings: dict[str, Any] = {"repair_s": 0.2, "heartbeat_s": 0.1}
    async with (
        running(with_namespace(local_file(3), 1), NAMES, **settings) as nodes,
        AsyncExitStack() as stack,
    ):
        callers = [await stack.enter_async_context(Caller(node.address)) for node in nodes]
        clients = {
            zone: await stack.enter_async_context(
                AsyncClient(
                    node.address,
                    namespace="ns",
                    fingerprint=OPAQUE,
                    zone=zone,
                    settings=ClientSettings(transport="tcp"),
                )
            )
            for node, zone in zip(nodes, "abc", strict=True)
        }
        assert (await clients["a"].store(PROMPT, BLOCKS, deadline_s=5.0)).stored == len(BLOCKS)
        hit = await clients["a"].lookup(PROMPT, budget_s=5.0)
        home = hit.blocks[0].slot % 3
        parts = [Part(one.key, data) for one, data in zip(hit.blocks, BLOCKS, strict=True)]
        others = callers[:home] + callers[home + 1 :]
        assert await has_none(others, parts)

        for zone, client in clients.items():
            await eventually_async(partial(reads_near, client, zone))
        for caller in callers:
            assert await holds(caller, parts)

        await clients["a"].delete(PROMPT)
        await eventually_async(partial(has_none, callers, parts))

        await clients["a"].store(PROMPT, BLOCKS, deadline_s=5.0)
        for zone, client in clients.items():
            await eventually_async(partial(reads_near, client, zone))
        monkeypatch.setattr(hot_slots, "READS_MIN", 1 << 30)
        await eventually_async(partial(has_none, others, parts))
        assert await holds(callers[home], parts)


async def test_hot_copy_recovers_from_a_missed_overwrite_and_delete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: the stream to a zone outside the replica set loses an overwrite and a delete."""
    monkeypatch.setattr(hot_slot_monitor, "MEASURE_S", 3_600.0)
    settings: dict[str, Any] = {"repair_s": 0.1, "heartbeat_s": 0.1}
    async with (
        running(with_namespace(local_file(3), 1), NAMES, **settings) as nodes,
        AsyncExitStack() as stack,
    ):
        callers = [await stack.enter_async_context(Caller(node.address)) for node in nodes]
        for caller in callers:
            caller.use()
        one = part(BLOCKS[0])
        slot = one.ref.slot
        home = slot % 3
        other = (home + 1) % 3
        hot = nodes[other]._membership.hot

        async def is_hot() -> bool:
            return slot in hot.slots

        async def has_read_logs() -> bool:
            return nodes[other]._lifecycle.current_ms() > 0

        await eventually_async(has_read_logs)  # a later first read would drop the old copy
        nodes[home]._membership.hot.measure([(slot, 1 << 30)], 1, 1)
        await eventually_async(is_hot)
        await callers[home].put([one])
        replicator = nodes[home]._replicator
        await replicator.resend(NAMES[other], SPACE, {one.key: slot})
        await eventually_async(partial(holds, callers[other], [one]))

        newer = replace(one, data=BLOCKS[1])
        with monkeypatch.context() as patched:
            patched.setattr(replicator, "_holders", lambda _: ())
            await callers[home].put([newer], condition=cache_pb2.PUT_CONDITION_OVERWRITE)
        await eventually_async(partial(reads, callers[other], [one], [newer.data]))

        link, lost = replicator.streams[NAMES[other]], list[object]()
        with monkeypatch.context() as patched:
            patched.setattr(link, "offer", lost.append)
            await callers[home].on_blocks("Delete", [one])
        assert lost
        await eventually_async(partial(has_none, callers, [one]))
        assert await is_hot()
