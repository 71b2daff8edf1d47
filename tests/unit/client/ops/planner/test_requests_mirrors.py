"""`RequestPlanner`: when a client reads a hot slot from its mirrors."""

from dataclasses import replace

import numpy as np

from kvorum.client import AsyncClient
from kvorum.placement.mirrors import STALE_S_MAX
from tests.unit.client.types.test_metadata import meta

NOW_S = 100.0


async def test_a_client_avoids_mirrors_until_they_have_seen_its_own_change():
    plain = meta("a")
    changed, unchanged = (
        plain.chain(np.full(plain.fingerprint.block_tokens, token, np.uint32), None)
        for token in (1, 2)
    )
    slots = frozenset({changed.slot(0), unchanged.slot(0)})
    owners = {slot: plain.map.shard_of(slot) for slot in slots}
    mirrors = {("a", slot): (owner, 1 - owner) for slot, owner in owners.items()}
    mirrored = replace(plain, hot=slots, mirrors=mirrors)
    client = AsyncClient("127.0.0.1:1", namespace="n", fingerprint=plain.fingerprint)
    planner = client.operations.planner
    planner.jitter = lambda _, count: count - 1  # the last of a slot's nodes is its mirror

    def reads_mirror(chain, now_s):
        return planner.caches(mirrored, now_s)(chain.slot(0)) is not None

    assert reads_mirror(changed, NOW_S)
    planner.record_change(mirrored, changed, NOW_S)
    assert not reads_mirror(changed, NOW_S)
    assert not reads_mirror(changed, NOW_S + STALE_S_MAX - 0.01)
    assert reads_mirror(changed, NOW_S + STALE_S_MAX)
    assert reads_mirror(unchanged, NOW_S)
    await client.close()
