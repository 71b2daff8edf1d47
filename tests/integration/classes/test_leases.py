"""Leases: blocks that a lookup found stay readable, or the fetch returns a miss reason."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, Hit, MissReason, StoreOutcome
from tests.integration.classes.conftest import Connect
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, draw_bytes, draw_tokens
from tests.integration.support.wire import Wire

pytestmark = pytest.mark.slow

ARENA = 16 * MIB
BLOCK = 128 << 10
BLOCKS = 8


@pytest.fixture(scope="module")
def small() -> Iterator[LocalCluster]:
    """One node with room for about 128 blocks; its tests fill it and kill it.

    LRU, because these tests assume its order: by default a prompt that was looked up may outlast
    those that were only stored.
    """
    flags = {"eviction": "radix-lru"}
    settings = LocalSettings(zones=1, memory_bytes=ARENA, node_flags=flags)
    with LocalCluster(settings) as running:
        yield running


def payloads(*seeds: int) -> list[bytes]:
    """Return the bytes of one prompt's blocks."""
    return [draw_bytes(BLOCK, *seeds, i) for i in range(BLOCKS)]


def store(client: Client, *seeds: int) -> list[int]:
    """Store a prompt of eight blocks; return its tokens."""
    tokens = draw_tokens(BLOCKS * 16, *seeds)
    result = client.store(tokens, payloads(*seeds), deadline_s=TIMEOUT_S)
    assert [block.outcome for block in result.blocks] == [StoreOutcome.STORED] * BLOCKS
    return tokens


def overfill(client: Client, seed: int) -> None:
    """Store five times what the arena holds."""
    for number in range(5 * ARENA // (BLOCK * BLOCKS)):
        store(client, seed, 1_000 + number)


def found(client: Client, tokens: list[int], lease_s: float) -> Hit:
    """Look a whole prompt up."""
    hit = client.lookup(tokens, budget_s=TIMEOUT_S, lease_s=lease_s)
    assert hit.tokens == len(tokens)
    return hit


@pytest.mark.smoke
def test_leased_blocks_stay_under_pressure(
    small: LocalCluster, connect: Connect, name: str, seed: int
) -> None:
    """Goal: under a lease every block stays, whatever is stored meanwhile.

    Method: lease one of two prompts, store five times the arena, fetch both. That the other is
    gone shows that the pressure was real.
    """
    client = connect(small.endpoints, name, OPAQUE)
    leased, other = store(client, seed, 1), store(client, seed, 2)
    hit = found(client, leased, lease_s=60)
    loose = found(client, other, lease_s=0)
    overfill(client, seed)

    fetched = client.fetch(hit, deadline_s=TIMEOUT_S)
    assert (fetched.tokens, fetched.reason) == (len(leased), None)
    assert [bytes(block) for block in fetched.blocks] == payloads(seed, 1)
    gone = client.fetch(loose, deadline_s=TIMEOUT_S)
    assert (gone.tokens, gone.reason) == (0, MissReason.EVICTED)


def test_expired_lease_no_longer_prevents_eviction(
    small: LocalCluster, connect: Connect, name: str, seed: int
) -> None:
    """Goal: a lease is temporary. Method: let it expire, store five times the arena, fetch."""
    client = connect(small.endpoints, name, OPAQUE)
    hit = found(client, store(client, seed), lease_s=0.2)
    assert hit.lease_until is not None
    time.sleep(max(hit.lease_until - time.monotonic(), 0) + 0.05)
    overfill(client, seed)

    gone = client.fetch(hit, deadline_s=TIMEOUT_S)
    assert (gone.tokens, gone.reason) == (0, MissReason.EVICTED)
    assert gone.blocks == []


def test_touch_renews_a_lease(small: LocalCluster, connect: Connect, name: str, seed: int) -> None:
    """Goal: a slow worker can keep its blocks. Method: touch an unleased hit, then overfill."""
    client = connect(small.endpoints, name, OPAQUE)
    tokens = store(client, seed)
    hit = found(client, tokens, lease_s=0)
    assert client.touch(hit, lease_s=60) == BLOCKS
    overfill(client, seed)
    fetched = client.fetch(hit, deadline_s=TIMEOUT_S)
    assert [bytes(block) for block in fetched.blocks] == payloads(seed)


def test_a_dead_node_is_a_typed_miss_and_a_restarted_one_is_stale(
    small: LocalCluster, connect: Connect, name: str, seed: int
) -> None:
    """Goal: a lease is not honoured after its node dies.

    Method: kill the node under a lease: the fetch and a new lookup report NODE_DOWN (or TIMEOUT).
    Restart it empty: the same hit now reports STALE_EPOCH, as does the node itself for the old
    lease.
    """
    client = connect(small.endpoints, name, OPAQUE)
    tokens = store(client, seed)
    hit = found(client, tokens, lease_s=60)
    down = {MissReason.NODE_DOWN, MissReason.TIMEOUT}
    member = small.members[0].name

    small.kill(member)
    dead = client.fetch(hit, deadline_s=2)
    assert dead.tokens == 0
    assert dead.reason in down
    nothing = client.lookup(tokens, budget_s=2)
    assert nothing.tokens == 0
    assert nothing.reason in down

    small.restart(member)
    stale = eventually(
        lambda: client.fetch(hit, deadline_s=2),
        "the node answers again",
        holds=lambda fetched: fetched.reason not in down,
    )
    assert (stale.tokens, stale.reason, stale.blocks) == (0, MissReason.STALE_EPOCH, [])
    with client.view(hit) as view:
        assert not view.tokens
    with Wire(small.endpoints[0]) as wire:
        assert wire.status().answerer.incarnation > hit.leases[0].incarnation
