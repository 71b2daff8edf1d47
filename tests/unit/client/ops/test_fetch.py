"""A fetch continues until its deadline while a live node has the blocks.

Method: real clients and nodes in virtual time; see `loaded`.
"""

from __future__ import annotations

import asyncio

import pytest

from kvorum.client import ClientSettings, Fetched, Hit, MissReason
from tests.unit.client.loaded_cluster import Life, LoadedCluster
from tests.unit.client.virtual import run

SETTINGS = ClientSettings(transport="grpc", lookup_budget_s=1.0, fetch_deadline_s=10.0)


async def fetch_from_one(life: Life, back_after_s: float) -> tuple[Fetched, float]:
    """Fetch a block from two replicas, one of them dead; return the result and the duration.

    Args:
        life: the initial state of the other replica.
        back_after_s: seconds after which it recovers.
    """
    loaded = LoadedCluster(seed=1, settings=SETTINGS)
    client, tokens = loaded.clients[0], loaded.prompts[0]
    await client.connect()
    hit: Hit = await client.lookup(tokens)
    assert hit.tokens == len(tokens)
    key, loop = hit.blocks[0].key, asyncio.get_running_loop()
    dead, other = (node for node in loaded.nodes.values() if key in node.blocks)
    dead.life, other.life = Life.DEAD, life
    loop.call_later(back_after_s, setattr, other, "life", Life.UP)
    begin = loop.time()
    fetched = await client.fetch(hit)
    took_s = loop.time() - begin
    await loaded.close()
    return fetched, took_s


@pytest.mark.parametrize("silent_s", [0.3, 0.7, 1.2, 3.0, 8.0])
def test_fetch_waits_for_the_only_live_replica(silent_s: float) -> None:
    """A busy machine may pause it for longer than the stall and probe timeouts."""
    fetched, _ = run(fetch_from_one(Life.STOPPED, silent_s))
    assert fetched.reason is None


def test_dead_nodes_are_not_waited_for() -> None:
    fetched, took_s = run(fetch_from_one(Life.DEAD, 60.0))
    assert fetched.reason is MissReason.NODE_DOWN
    assert took_s < SETTINGS.stall_s


def test_fetch_from_a_hung_node_ends_at_the_deadline() -> None:
    fetched, took_s = run(fetch_from_one(Life.STOPPED, 60.0))
    assert fetched.reason is MissReason.TIMEOUT
    assert took_s <= SETTINGS.fetch_deadline_s + 0.1
