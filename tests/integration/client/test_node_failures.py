"""Lookups and fetches under faults: they fail over in time, or return a miss reason."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from kvorum.client import ClientSettings, MissReason
from kvorum.core.errors import (
    InternalError,
    KvorumError,
    MapMismatchError,
    OverloadedError,
)
from kvorum.v1 import common_pb2
from kvorum.v1.frames import Frame
from tests.integration.client.conftest import LONG_TIMEOUTS, Case, Connect
from tests.integration.client.faulty_cluster import FaultyCluster, faulty_cluster
from tests.integration.client.faulty_node import CHUNK_BYTES, HANG, Message
from tests.integration.support.values import draw_bytes

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

QUICK = ClientSettings(
    lookup_budget_s=20.0,
    fetch_deadline_s=10.0,
    store_deadline_s=10.0,
    call_deadline_s=2.0,
    stall_s=0.6,
    probe_timeout_s=0.2,
)


def name_of(error: KvorumError) -> str:
    return type(error).__name__


@pytest.mark.parametrize("hung", [["Get"], ["Get", "Lookup", "GetTopology"]], ids=["get", "node"])
async def test_fetch_fails_over_from_a_hung_node(
    cluster: FaultyCluster, connect: Connect, hung: list[str]
) -> None:
    client, case = await connect(cluster, settings=QUICK), Case(6)
    await case.store(client)
    cluster.copy(cluster.node("a"), cluster.node("b"), cluster.node("c"))
    hit = await case.find(client)
    cluster.node("a").faults.hung.update(hung)
    fetched = await client.fetch(hit)
    assert case.is_prefix(fetched, 6)


async def test_node_that_stalled_once_is_tried_last(
    cluster: FaultyCluster, connect: Connect
) -> None:
    """A second fetch, a lookup and a store lose no time with it, though it is not known dead."""
    settings = replace(QUICK, probe_timeout_s=20.0, hedge_budget=0.0, hedge_burst=0)
    client, case = await connect(cluster, settings=settings), Case(4)
    await case.store(client)
    cluster.copy(cluster.node("a"), cluster.node("b"), cluster.node("c"))
    hit = await case.find(client)
    node = cluster.node("a")
    node.faults.hung.update({"Get", "Lookup", "Put", "GetTopology"})
    assert case.is_prefix(await client.fetch(hit), 4)
    before = node.calls["Get"] + node.calls["Lookup"] + node.calls["Put"]
    assert case.is_prefix(await client.fetch(hit), 4)
    assert (await client.lookup(case.tokens)).tokens == 64
    new = Case(2, seed=9)
    assert (await client.store(new.tokens, new.data)).stored == 2
    assert node.calls["Get"] + node.calls["Lookup"] + node.calls["Put"] == before
    assert client.stats.breaker_opens == 0


async def test_stalled_stream_continues_from_another_zone(
    cluster: FaultyCluster, connect: Connect
) -> None:
    """What had arrived is kept; only the rest comes from another zone."""
    settings = replace(QUICK, hedge_budget=0.0, hedge_burst=0)  # a hedge would bring the rest, too
    client, case = await connect(cluster, settings=settings), Case(6)
    await case.store(client)
    cluster.copy(cluster.node("a"), cluster.node("b"), cluster.node("c"))
    hit = await case.find(client)

    def stall(messages: list[Message], bad: int) -> list[Message | bytes]:
        kept = [m for m in messages if m.head.chunks[0].item < bad]
        return [*kept, HANG]

    cluster.node("a").faults.lie, cluster.node("a").faults.victim = stall, hit.blocks[4].key
    fetched = await client.fetch(hit)
    assert case.is_prefix(fetched, 6)
    others = sum(fetched.bytes_by_zone.get(zone, 0) for zone in "bc")
    assert others == sum(len(data) for data in case.data[4:])


async def test_hedged_response_does_not_overwrite_a_delivered_block(
    cluster: FaultyCluster, connect: Connect
) -> None:
    """A hedge starts a block, the first node completes it, then the hedge sends bad bytes.

    The first node holds the second block back until then, so that the fetch still runs.
    """
    # A hedged lookup could make another zone the first choice of the fetch.
    settings = ClientSettings(lookup_budget_s=20, stall_s=10, hedge_lookup_s=20, hedge_max_s=20)
    client, case = await connect(cluster, settings=settings), Case(2)
    case.data = [draw_bytes(3 * CHUNK_BYTES, at) for at in range(2)]
    await case.store(client)
    cluster.copy(cluster.node("a"), cluster.node("b"), cluster.node("c"))
    hit = await case.find(client)
    hedged = asyncio.Event()

    def slow(messages, _):
        return [hedged, 0.1, *messages[:3], 0.4, *messages[3:]]

    def spoil(messages, _):
        hedged.set()
        rotten = Frame(messages[1].head, memoryview(bytes(CHUNK_BYTES)))
        return [messages[0], 0.3, rotten, HANG]

    cluster.every(lambda faults: setattr(faults, "victim", hit.blocks[0].key))
    cluster.node("a").faults.lie = slow
    for zone in "bc":
        cluster.node(zone).faults.lie = spoil
    fetched = await client.fetch(hit, into=bytearray(6 * CHUNK_BYTES), deadline_s=2)
    assert client.stats.hedges == 1
    assert case.is_prefix(fetched, fetched.tokens // 16)


async def test_deadline_ends_a_fetch_with_the_blocks_received(
    cluster: FaultyCluster, connect: Connect
) -> None:
    settings = replace(
        LONG_TIMEOUTS, fetch_deadline_s=600.0, stall_s=300.0
    )  # beyond the test's timeout
    client, case = await connect(cluster, settings=settings), Case(6)
    await case.store(client)
    hit = await case.find(client)

    def stall(messages: list[Message], bad: int) -> list[Message | bytes]:
        kept = [m for m in messages if m.head.chunks[0].item < bad]
        return [*kept, messages[len(kept)], HANG]

    node = cluster.node("a")
    node.faults.lie, node.faults.victim = stall, hit.blocks[4].key
    for deadline_s in (0.2, 2.0, 20.0):  # on a busy machine, a short one ends before the stall
        into = bytearray(b"\xee" * sum(map(len, case.data)))
        fetched = await client.fetch(hit, into=into, deadline_s=deadline_s)
        assert fetched.reason is MissReason.TIMEOUT
        if len(fetched.blocks) >= 4:
            break
    assert case.is_prefix(fetched, 4)
    assert not any(into[sum(len(data) for data in case.data[:4]) :])


@pytest.mark.parametrize("error", [OverloadedError("busy"), InternalError("defect")], ids=name_of)
async def test_a_fetch_that_one_zone_refuses_is_served_by_another(
    cluster: FaultyCluster, connect: Connect, error: KvorumError
) -> None:
    client, case = await connect(cluster), Case(3)
    await case.store(client)
    cluster.copy(cluster.node("a"), cluster.node("b"), cluster.node("c"))
    hit = await case.find(client)
    cluster.node("a").faults.errors["Get"] = error
    assert case.is_prefix(await client.fetch(hit), 3)
    assert client.stats.failovers == 1


async def test_a_block_that_was_evicted_meanwhile_comes_from_another_zone(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client, case = await connect(cluster), Case(3)
    await case.store(client)
    cluster.copy(cluster.node("a"), cluster.node("b"))
    hit = await case.find(client)
    del cluster.node("a").blocks[hit.blocks[1].key]
    fetched = await client.fetch(hit)
    assert case.is_prefix(fetched, 3)
    del cluster.node("b").blocks[hit.blocks[1].key]
    short = await client.fetch(hit)
    assert case.is_prefix(short, 1)
    assert short.reason is MissReason.EVICTED


async def test_response_with_the_wrong_node_name_is_ignored(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client, case = await connect(cluster), Case(2)
    await case.store(client)
    cluster.copy(cluster.node("a"), cluster.node("b"), cluster.node("c"))
    cluster.node("a").faults.name = "n-b-0"
    hit = await client.lookup(case.tokens)
    assert hit.tokens == 32
    assert all("n-a-0" not in block.nodes for block in hit.blocks)


async def test_response_from_an_earlier_incarnation_is_ignored(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client, case = await connect(cluster), Case(2)
    await case.store(client)
    cluster.copy(cluster.node("a"), cluster.node("b"), cluster.node("c"))
    await case.find(client)
    cluster.node("a").incarnation -= 1
    hit = await client.lookup(case.tokens)
    assert hit.tokens == 32
    assert all("n-a-0" not in block.nodes for block in hit.blocks)


async def test_miss_reason_prefers_invalidated_to_evicted(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client, case = await connect(cluster), Case(3)
    await case.store(client)
    hit = await case.find(client)
    key = hit.blocks[1].key
    for node in cluster.nodes.values():
        node.blocks.pop(key, None)
        node.missing[key] = common_pb2.MISS_REASON_EVICTED
    cluster.node("c").missing[key] = common_pb2.MISS_REASON_INVALIDATED
    short = await client.lookup(case.tokens)
    assert short.tokens == 16
    assert short.reason is MissReason.INVALIDATED
    assert client.stats.missing_blocks["INVALIDATED"] == 2


async def test_unanimous_miss_does_not_wait_for_the_budget(
    cluster: FaultyCluster, connect: Connect
) -> None:
    """The budget exceeds the test's timeout; a miss that all replicas agree on does not wait."""
    client = await connect(cluster, settings=replace(LONG_TIMEOUTS, lookup_budget_s=600.0))
    hit = await client.lookup(Case(2).tokens)
    assert hit.reason is MissReason.NEVER_STORED


async def test_fetch_retries_an_overloaded_node(cluster: FaultyCluster, connect: Connect) -> None:
    client, case = await connect(cluster), Case(3)
    await case.store(client)
    hit = await case.find(client)
    node = cluster.node("a")
    entered = node.enter

    async def busy_once(method: str, context: object) -> None:
        if node.calls["Get"] == 1:
            node.faults.errors.clear()
        await entered(method, context)

    node.faults.errors["Get"] = OverloadedError("busy", retry_after_s=0.01)
    node.enter = busy_once  # type: ignore[method-assign]  # heals itself
    assert case.is_prefix(await client.fetch(hit), 3)
    assert 2 <= node.calls["Get"] <= 4  # each of the three blocks may be retried on its own


async def test_blocks_fetched_before_a_map_change_are_kept(connect: Connect) -> None:
    """One of two shards responds; the other reports a map mismatch that no refresh resolves."""
    async with faulty_cluster(zones="a", shards=2) as cluster:
        client = await connect(cluster, settings=QUICK)
        case = Case(128 * 4)
        case.data = [bytes([at % 256]) for at in range(128 * 4)]
        await case.store(client)
        hit = await client.lookup(case.tokens, budget_s=20)
        shards = [cluster.map.shard_of(block.slot) for block in hit.blocks]
        assert len(set(shards)) == 2, "the seed puts segments on both shards"
        kept = next(at for at, shard in enumerate(shards) if shard != shards[0])
        cluster.node("a", 1 - shards[0]).faults.errors["Get"] = MapMismatchError("other map")
        fetched = await client.fetch(hit)
        assert case.is_prefix(fetched, kept)
        assert fetched.reason is MissReason.STALE_EPOCH


@pytest.mark.parametrize("is_complete", [True, False])
async def test_request_that_loses_to_its_hedge_is_cancelled(
    cluster: FaultyCluster, connect: Connect, *, is_complete: bool
) -> None:
    """The hedge holds its last block back until the first node's call has ended.

    If it lacks that block, the first node is the only one that has it.
    """
    settings = ClientSettings(lookup_budget_s=20, stall_s=10, hedge_lookup_s=20, hedge_max_s=20)
    client, case = await connect(cluster, settings=settings), Case(2)
    await case.store(client)
    first, others = cluster.node("a"), [cluster.node("b"), cluster.node("c")]
    cluster.copy(first, *others)
    hit = await case.find(client)
    cancelled, entered = asyncio.Event(), first.enter

    async def hang_once(method: str, context: object) -> None:
        if method == "Get" and not cancelled.is_set():
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()
        await entered(method, context)

    first.enter = hang_once  # type: ignore[method-assign]  # to observe the cancellation
    for node in others:
        node.faults.victim = hit.blocks[0].key
        node.faults.lie = lambda messages, _: [*messages[:-1], cancelled, messages[-1]]
        if not is_complete:
            del node.blocks[hit.blocks[1].key]
    fetched = await client.fetch(hit, deadline_s=5)
    assert client.stats.hedges >= 1
    assert case.is_prefix(fetched, 2)
