"""Lookups, stores and eviction of prompts of many segments, on two shards in three zones."""

import gc
import logging
import time
import weakref
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, MissReason
from kvorum.client.ops import lookup
from kvorum.client.ops.planner import requests
from kvorum.client.ops.planner.lookup import LookupPlan
from kvorum.core.errors import ArenaFullError
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

FINGERPRINT = replace(OPAQUE, block_tokens=512)
SEGMENT = 4
ARENA_BYTES = 16 << 20


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(shards=2, memory_bytes=ARENA_BYTES)) as started:
        yield started


def open_client(cluster, zone="a", **settings):
    client = Client(
        cluster.endpoints,
        namespace="long",
        fingerprint=FINGERPRINT,
        zone=zone,
        settings=replace(NO_HEDGING, **settings),
    )
    client.connect(TIMEOUT_S)
    return client


def draw(segments, seed):
    return np.random.default_rng(list(seed.encode())).integers(50_000, size=segments * 2048)


def held_and_reachable(client, prompts):
    held = sum(bool(block.zones) for tokens in prompts for block in client.stat(tokens))
    hits = [client.lookup(tokens, budget_s=TIMEOUT_S, lease_s=0) for tokens in prompts]
    return held, sum(len(hit.blocks) for hit in hits)


@pytest.mark.parametrize("transport", ["auto", "tcp", "grpc"])
def test_a_prompt_of_128k_tokens_is_found_with_the_default_budget(cluster, transport):
    tokens, blocks = draw(64, transport), [b"block %d" % at for at in range(64 * SEGMENT)]
    with open_client(cluster, transport=transport) as client:
        assert client.store(tokens, blocks).stored == len(blocks)
        hit = eventually(
            lambda: client.lookup(tokens, lease_s=0),
            "a whole hit",
            holds=lambda hit: not hit.reason,
        )
        assert [bytes(block) for block in client.fetch(hit).blocks] == blocks
        assert client.stats.breaker_opens == 0


@pytest.mark.smoke
@pytest.mark.parametrize("transport", ["auto", "grpc"])
def test_only_the_usable_prefix_is_leased(cluster, monkeypatch, transport):
    """The leases of a node that responds late are left to expire, so no node counts as late."""
    monkeypatch.setattr(requests, "_ROUND_S", TIMEOUT_S)
    monkeypatch.setattr(lookup, "_SEND_S", TIMEOUT_S)
    delays = dict.fromkeys(("hedge_min_s", "hedge_lookup_s", "hedge_fetch_s", "hedge_max_s"), 10.0)
    tokens = draw(8, "gap " + transport)
    with open_client(cluster, transport=transport, **delays) as client:
        assert client.store(tokens[: 3 * 2048], [b"x"] * 3 * SEGMENT)
        assert client.store(tokens, [b"x"] * 4 * SEGMENT, first_block=4 * SEGMENT)
        hit = client.lookup(tokens, budget_s=TIMEOUT_S, lease_s=60)
        assert (hit.tokens, hit.reason) == (3 * 2048, MissReason.NEVER_STORED)
        assert hit.leases
        eventually(
            lambda: [block.lease_s > 0 for block in client.stat(tokens)],
            "the blocks beyond the gap are released",
            holds=lambda leased: leased == [True] * 3 * SEGMENT + [False] * 5 * SEGMENT,
        )
        assert time.monotonic() < hit.lease_until


@pytest.mark.parametrize("transport", ["tcp", "grpc"])
@pytest.mark.parametrize("closes", [False, True], ids=["in the background", "at close"])
def test_one_round_leases_a_prompt_and_all_replicas_are_refreshed_later(
    cluster, monkeypatch, transport, closes
):
    """Method: `stat` reports the nearest replica, so the zones' clients together see all."""

    def idle_s():
        return max(block.idle_s for client in observers for block in client.stat(tokens))

    monkeypatch.setattr(LookupPlan, "add_leases", None)  # only a further round calls it
    if closes:
        monkeypatch.setattr(lookup, "FOLLOW_UP_DELAY_S", 3_600)
    tokens = draw(8, f"refresh {transport} {closes}")
    with ExitStack() as stack:
        observers = [stack.enter_context(open_client(cluster, zone)) for zone in "abc"]
        client = stack.enter_context(open_client(cluster, transport=transport))
        assert client.store(tokens, [b"x"] * 8 * SEGMENT)
        eventually(lambda: all(len(one.zones) == 2 for one in client.stat(tokens)), "two copies")
        time.sleep(0.5)
        before = time.monotonic() - 0.25
        hit = client.lookup(tokens, budget_s=TIMEOUT_S, lease_s=60)
        assert (hit.tokens, bool(hit.leases)) == (len(tokens), True)
        if closes:
            client.close()
        eventually(lambda: idle_s() < time.monotonic() - before, "every replica is refreshed")


def test_a_budget_that_ends_in_the_client_is_a_timeout_and_warns_once(cluster, caplog):
    with open_client(cluster) as client, caplog.at_level(logging.WARNING, "kvorum"):
        reasons = {client.lookup(draw(8, "late"), budget_s=1e-6).reason for _ in range(10)}
        assert reasons == {MissReason.TIMEOUT}
        assert client.stats.breaker_opens == 0
    assert ["lookup_budget_s" in record.message for record in caplog.records] == [True]


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("transport", ["auto", "tcp", "grpc"])
@pytest.mark.parametrize("segments", [1, 8])
def test_a_fetch_releases_its_destination_without_the_collector(cluster, transport, segments):
    """Short deadlines cancel the fetch at different stages."""
    tokens, buffers = draw(segments, "gc"), weakref.WeakValueDictionary()
    with open_client(cluster, transport=transport) as client:
        assert client.store(tokens, [b"x"] * segments * SEGMENT)
        hit = client.lookup(tokens, budget_s=TIMEOUT_S, lease_s=0)
        for deadline_s in (TIMEOUT_S, *np.geomspace(1e-2, 1e-5, 12).tolist()):
            into = buffers[deadline_s] = np.empty(segments * SEGMENT, np.uint8)
            fetched = client.fetch(hit, into=into, deadline_s=deadline_s).tokens
            assert fetched == len(tokens) or deadline_s < TIMEOUT_S
            del into
        eventually(lambda: list(buffers), "every destination is freed", holds=lambda kept: not kept)


def test_a_local_fetch_may_exceed_the_limit_on_open_views():
    """Blocks of different sizes that fill most of the arena; views may hold a fraction of it."""
    tokens, blocks = draw(7, "views"), [bytes([at]) * (500_000 + at) for at in range(7 * SEGMENT)]
    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=ARENA_BYTES)) as single,
        open_client(single) as client,
    ):
        assert client.store(tokens, blocks)
        fetched = client.fetch(client.lookup(tokens, budget_s=TIMEOUT_S))
        assert [bytes(block) for block in fetched.blocks] == blocks
        assert "OverloadedError" not in client.stats.errors


def test_full_arenas_hold_reachable_blocks(cluster):
    """Stores documents of 16k tokens that are twice the capacity."""
    prompts, blocks = [draw(8, f"doc {at}") for at in range(24)], [bytes(128 << 10)] * 8 * SEGMENT
    with open_client(cluster) as client:
        for tokens in prompts:
            client.store(tokens, blocks)
        held, _ = eventually(
            lambda: held_and_reachable(client, prompts),
            "tails are pruned",
            holds=lambda counts: counts[1] >= 0.95 * counts[0],
        )
    assert 4 * len(blocks) < held < len(prompts) * len(blocks)


def test_a_prompt_larger_than_the_arena_keeps_its_beginning(caplog):
    tokens, blocks = draw(16, "large"), [bytes([at]) * (1 << 20) for at in range(16 * SEGMENT)]
    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=ARENA_BYTES)) as single,
        open_client(single) as client,
    ):
        result = client.store(tokens, blocks)
        fetched = client.fetch(client.lookup(tokens, budget_s=TIMEOUT_S))
    assert [bytes(block) for block in fetched.blocks] == blocks[:16]
    assert {type(block.error) for block in result.blocks[16:]} == {ArenaFullError}
    assert "store incomplete: refused=48 blocks=64 first_refused=16" in caplog.text


def test_pipelined_local_stores_leave_no_gap_in_a_full_arena():
    """The last, small commit of each store must not overtake the large one before it."""
    blocks, settings = [bytes(1 << 20)] * 2 * SEGMENT, LocalSettings(zones=1, memory_bytes=32 << 20)
    with LocalCluster(settings) as single, open_client(single) as client:
        for number in range(8):
            tokens = draw(2, f"pipelined {number}")
            assert client.store(tokens, blocks)
            assert held_and_reachable(client, [tokens]) == (len(blocks), len(blocks))
