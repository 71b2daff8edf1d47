"""Requests that reach a new shard between its first election and the commit of its slots."""

import asyncio

import pytest

from kvorum.client import AsyncClient, NamespacePolicy, Tier
from kvorum.node.member.groups.housekeeping import Housekeeper
from tests.integration.node.rig import CALL_S, OPAQUE, local_file, running
from tests.integration.support.values import draw_tokens

pytestmark = pytest.mark.slow


async def test_strong_writes_wait_until_the_shard_has_its_slots(monkeypatch):
    may_lead, lead = asyncio.Event(), Housekeeper._lead_shard

    async def lead_later(housekeeper):
        await may_lead.wait()
        await lead(housekeeper)

    monkeypatch.setattr(Housekeeper, "_lead_shard", lead_later)
    file, policy = local_file(1, 1), NamespacePolicy(tier=Tier.STRONG)
    endpoints = [member.address for member in file.map.members]
    async with (
        running(file),
        AsyncClient(endpoints, namespace="new", fingerprint=OPAQUE, policy=policy) as client,
    ):
        await client.connect(CALL_S)
        writes = asyncio.gather(
            client.store(draw_tokens(16, 1), [memoryview(b"block")], deadline_s=CALL_S),
            client.delete(draw_tokens(16, 2)),
        )
        await asyncio.wait([writes], timeout=3)  # longer than the client's retries
        may_lead.set()
        result, deleted = await writes
        assert (result.stored, deleted) == (1, 0)
