"""Stores under faults: blocks fail over to another replica in time, or report the error."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace

import pytest

from kvorum.client import ClientSettings, NamespacePolicy, StoreOutcome
from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    DrainingError,
    ErrorCode,
    FingerprintError,
    InternalError,
    KvorumError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
    OverloadedError,
    PermissionDeniedError,
    QuotaError,
    UnavailableError,
)
from kvorum.core.keys import chain, slot_of
from tests.integration.client.conftest import LONG_TIMEOUTS, Case, Connect
from tests.integration.client.faulty_cluster import FaultyCluster, faulty_cluster, restart, stop
from tests.integration.client.faulty_node import SALT
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

QUICK = ClientSettings(
    lookup_budget_s=0.2,
    fetch_deadline_s=10.0,
    store_deadline_s=10.0,
    call_deadline_s=2.0,
    stall_s=0.6,
    probe_timeout_s=0.2,
)
"""Far more than the failovers here take, and less than any deadline that would be waited for."""

ELSEWHERE: list[KvorumError] = [
    OverloadedError("busy"),
    ArenaFullError("full"),
    QuotaError("quota"),
    DrainingError("draining"),
    UnavailableError("broken"),
    InternalError("defect"),
    ChecksumError("flipped"),
    NotOwnerError("moved"),
    MapMismatchError("other map"),
]


def name_of(error: KvorumError) -> str:
    return type(error).__name__


@pytest.mark.smoke
@pytest.mark.parametrize("error", ELSEWHERE, ids=name_of)
async def test_a_store_goes_to_another_zone_when_one_refuses_it(
    cluster: FaultyCluster, connect: Connect, error: KvorumError
) -> None:
    client, case = await connect(cluster), Case(4)
    cluster.node("a").faults.errors["Put"] = error
    result = await client.store(case.tokens, case.data)
    assert result.stored == 4
    assert result.zones != ("a",)
    assert len(result.zones) == 1


@pytest.mark.smoke
@pytest.mark.parametrize("error", ELSEWHERE[:3], ids=name_of)
async def test_only_the_blocks_that_were_refused_are_sent_again(
    cluster: FaultyCluster, connect: Connect, error: KvorumError
) -> None:
    client, case = await connect(cluster), Case(4)
    cluster.node("a").faults.refuse = {1: error, 3: error}
    result = await client.store(case.tokens, case.data)
    assert result.stored == 4
    assert [block.zones == ("a",) for block in result.blocks] == [True, False, True, False]
    other = next(n for z in "bc" if (n := cluster.node(z)).openings)
    assert [item.index for item in other.openings[0].items] == [1, 3]


@pytest.mark.smoke
@pytest.mark.parametrize(
    "error", [FingerprintError("other model"), PermissionDeniedError("not yours")], ids=name_of
)
async def test_non_retryable_refusal_does_not_fail_over(
    cluster: FaultyCluster, connect: Connect, error: KvorumError
) -> None:
    client, case = await connect(cluster), Case(2)
    cluster.node("a").faults.refuse = {0: error}
    result = await client.store(case.tokens, case.data)
    assert [block.outcome for block in result.blocks] == [
        StoreOutcome.REFUSED,
        StoreOutcome.STORED,
    ]
    assert [e.code for e in result.errors] == [error.code]
    assert cluster.node("b").calls["Put"] == cluster.node("c").calls["Put"] == 0


@pytest.mark.smoke
async def test_each_block_reports_arena_full_when_every_zone_is_full(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client, case = await connect(cluster), Case(3)
    cluster.every(lambda f: f.errors.update(Put=ArenaFullError("full", limit="64 MiB")))
    result = await client.store(case.tokens, case.data)
    assert (result.stored, result.refused) == (0, 3)
    assert [error.code for error in result.errors] == [ErrorCode.ARENA_FULL]
    assert not result


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("error", "refusals"),
    [
        (NamespaceNotFoundError("there is none", field="namespace.name"), 3),
        (UnavailableError("as far as is known here", field="namespace.name"), 3),
        (UnavailableError("the shard does not know yet what it owns", retry_after_s=0.5), 4),
        (UnavailableError("the connection broke"), 2),
    ],
    ids=str,
)
async def test_part_is_retried_at_the_same_node_after_a_transient_error(
    cluster: FaultyCluster, connect: Connect, error: KvorumError, refusals: int
) -> None:
    """Another rank may have been a moment later: parts at two nodes never make a whole block."""
    client = await connect(cluster, replace(OPAQUE, tp_size=2), part=0, writer="engine")
    case = Case(1)
    slot = slot_of(chain(client.fingerprint, SALT, case.tokens).keys[0])
    first, *others = (cluster.node(m.zone) for m in cluster.map.replicas(slot, 3))
    entered = first.enter

    async def hear_in_the_end(method: str, context: object) -> None:
        if first.calls["Put"] == refusals:
            first.faults.errors.clear()
        await entered(method, context)

    first.faults.errors["Put"] = error
    first.enter = hear_in_the_end  # type: ignore[method-assign]  # heals itself
    assert (await client.store(case.tokens, case.data)).stored == 1
    assert first.calls["Put"] == refusals + 1
    assert not any(node.calls["Put"] for node in others)


@pytest.mark.smoke
async def test_part_fails_over_if_a_node_never_learns_the_namespace(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client = await connect(cluster, replace(OPAQUE, tp_size=2), part=0, writer="engine")
    case = Case(1)
    slot = slot_of(chain(client.fingerprint, SALT, case.tokens).keys[0])
    first = cluster.node(cluster.map.replicas(slot, 3)[0].zone)
    first.faults.errors["Put"] = NamespaceNotFoundError("there is none", field="namespace.name")
    assert (await client.store(case.tokens, case.data)).stored == 1


@pytest.mark.smoke
async def test_a_draining_node_is_tried_last_for_a_while(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client = await connect(cluster)
    cluster.node("a").faults.errors["Put"] = DrainingError("draining")
    for seed in range(4):
        case = Case(1, seed)
        assert (await client.store(case.tokens, case.data)).stored == 1
    assert cluster.node("a").calls["Put"] == 1


@pytest.mark.smoke
async def test_store_fails_over_from_a_node_that_stops_reading(
    cluster: FaultyCluster, connect: Connect
) -> None:
    """A hung node's buffers fill, and it never responds."""
    client, case = await connect(cluster, settings=QUICK), Case(2)
    case.data = [bytes(8 << 20)] * 2
    cluster.node("a").faults.hung.add("Put")
    result = await client.store(case.tokens, case.data)
    assert result.stored == 2
    assert result.zones != ("a",)


@pytest.mark.smoke
async def test_store_fails_over_from_a_node_that_never_responds(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client, case = await connect(cluster, settings=QUICK), Case(2)
    cluster.node("a").faults.hung.add("Put")
    result = await client.store(case.tokens, case.data)
    assert (result.stored, result.zones) == (2, ("b",)) or result.zones == ("c",)


@pytest.mark.smoke
async def test_early_response_to_a_store_is_accepted(
    cluster: FaultyCluster, connect: Connect
) -> None:
    """A node that has all blocks already need not read them again."""
    client, case = await connect(cluster), Case(1)
    case.data = [bytes(6 << 20)]
    assert (await client.store(case.tokens, case.data)).stored == 1
    cluster.node("a").faults.stop_reading_after = 1
    result = await client.store(case.tokens, case.data)
    assert result.already_stored == 1
    assert result


@pytest.mark.smoke
async def test_map_mismatch_refreshes_the_map_and_retries(
    cluster: FaultyCluster, connect: Connect
) -> None:
    """All nodes refuse the old digest; the client fetches the new map, and the store succeeds."""
    client, case = await connect(cluster), Case(2)
    refreshes = client.stats.topology_refreshes
    refusals = 0
    for node in cluster.nodes.values():
        node.faults.errors["Put"] = MapMismatchError("other map", field="context.map_digest")
    node = cluster.node("a")
    entered = node.enter

    async def heal(method: str, context: object) -> None:
        nonlocal refusals
        if method == "GetTopology" and refusals == 0:
            refusals += 1
            cluster.every(lambda faults: faults.errors.clear())
        await entered(method, context)

    node.enter = heal  # type: ignore[method-assign]  # the nodes agree again when they are asked
    assert (await client.store(case.tokens, case.data)).stored == 2
    assert client.stats.topology_refreshes > refreshes


@pytest.mark.smoke
async def test_lost_namespace_is_recreated(cluster: FaultyCluster, connect: Connect) -> None:
    client, case = await connect(cluster), Case(2)
    gone = NamespaceNotFoundError("there is none")
    cluster.every(lambda faults: faults.errors.update(Put=gone))
    cluster.namespaces.clear()
    node = cluster.node("a")
    entered = node.enter

    async def heal(method: str, context: object) -> None:
        if method == "CreateNamespace":
            cluster.every(lambda faults: faults.errors.clear())
        await entered(method, context)

    for node in cluster.nodes.values():
        node.enter = heal  # type: ignore[method-assign]  # whichever node is asked to make it
    assert (await client.store(case.tokens, case.data)).stored == 2
    assert "n" in cluster.namespaces


@pytest.mark.smoke
async def test_restarted_node_is_used_again(cluster: FaultyCluster, connect: Connect) -> None:
    """Stop one, wait for its breaker, start it again on its address: stores go there again."""
    client = await connect(cluster, settings=QUICK)
    node = cluster.node("a")
    await stop(node)
    for seed in range(5):
        case = Case(1, seed)
        assert (await client.store(case.tokens, case.data)).zones != ("a",)
    assert client.stats.breaker_opens == 1
    assert (await client.status())[0].error is not None
    await restart(node)
    end = time.monotonic() + 20
    zones: tuple[str, ...] = ()
    seed = 100
    while zones != ("a",):
        assert time.monotonic() < end
        seed += 1
        case = Case(1, seed)
        zones = (await client.store(case.tokens, case.data)).zones


@pytest.mark.smoke
async def test_store_retries_an_overloaded_cluster(
    connect: Connect,
) -> None:
    """The only replica refuses twice, and takes the blocks at the third attempt."""
    async with faulty_cluster(zones="a") as cluster:
        client, case = await connect(cluster), Case(3)
        node = cluster.node("a")
        entered = node.enter

        async def busy_twice(method: str, context: object) -> None:
            if node.calls["Put"] == 2:
                node.faults.errors.clear()
            await entered(method, context)

        node.faults.errors["Put"] = OverloadedError("busy", retry_after_s=0.01)
        node.enter = busy_twice  # type: ignore[method-assign]  # heals itself
        assert (await client.store(case.tokens, case.data)).stored == 3
        assert node.calls["Put"] == 3


@pytest.mark.smoke
async def test_attempts_of_a_store_are_bounded(cluster: FaultyCluster, connect: Connect) -> None:
    client, case = await connect(cluster), Case(1)
    cluster.every(lambda f: f.errors.update(Put=OverloadedError("busy", retry_after_s=0.01)))
    assert (await client.store(case.tokens, case.data)).refused == 1
    assert cluster.calls("Put") == LONG_TIMEOUTS.attempts_max


@pytest.mark.smoke
async def test_blocks_stored_before_a_map_change_are_reported_as_stored(connect: Connect) -> None:
    """One shard of two takes its blocks, the other has another map and keeps it."""
    async with faulty_cluster(zones="a", shards=2) as cluster:
        client, case = await connect(cluster), Case(128 * 4)
        case.data = [bytes([at % 256]) for at in range(128 * 4)]
        cluster.node("a", 1).faults.errors["Put"] = MapMismatchError("other map")
        result = await client.store(case.tokens, case.data, deadline_s=60)
        assert result.stored == len(cluster.node("a", 0).blocks) > 0
        assert result.refused == len(case.data) - result.stored > 0
        assert [error.code for error in result.errors] == [ErrorCode.MAP_MISMATCH]


@pytest.mark.parametrize("ending", ["wakes", "deadline", "closed"])
async def test_store_keeps_retrying_the_only_live_replica_while_it_hangs(
    cluster: FaultyCluster, connect: Connect, ending: str
) -> None:
    """Method: it hangs until its breaker is open and more attempts were made than refusals get."""
    client, case = await connect(cluster, settings=replace(QUICK, stall_s=0.05)), Case(1)
    for zone in "bc":
        await stop(cluster.node(zone))
    node = cluster.node("a")
    node.faults.hung.update(("Put", "GetTopology"))
    deadline_s = 0.5 if ending == "deadline" else 60.0
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        storing = tasks.create_task(client.store(case.tokens, case.data, deadline_s=deadline_s))
        while not storing.done() and (
            node.calls["Put"] <= QUICK.attempts_max or not client.stats.breaker_opens
        ):
            await asyncio.sleep(0.01)
        if ending == "wakes":
            node.faults.hung.clear()
        elif ending == "closed":
            await client.close()
    # An attempt that timed out may have arrived; the next then reports ALREADY_STORED.
    assert storing.result().refused == (ending != "wakes")


@pytest.mark.smoke
@pytest.mark.parametrize("error", [OverloadedError("busy"), NotOwnerError("moved")], ids=name_of)
async def test_hung_replica_does_not_prevent_retries_at_other_replicas(
    cluster: FaultyCluster, connect: Connect, error: KvorumError
) -> None:
    """Goal: overloaded replicas are retried while the store waits; a moved slot ends the wait."""
    client, case = await connect(cluster, settings=replace(QUICK, stall_s=0.1)), Case(1)
    cluster.node("a").faults.hung.add("Put")
    others = [cluster.node(zone) for zone in "bc"]
    for node in others:
        node.faults.errors["Put"] = error
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        storing = tasks.create_task(client.store(case.tokens, case.data, deadline_s=60.0))
        if isinstance(error, OverloadedError):
            while sum(node.calls["Put"] for node in others) <= QUICK.attempts_max:
                await asyncio.sleep(0.01)
            cluster.every(lambda faults: faults.errors.clear())
    assert storing.result().stored == isinstance(error, OverloadedError)


async def test_a_strong_store_stays_with_a_node_that_makes_progress(cluster, connect):
    """All batches together take longer than one replica's share of the deadline."""
    settings = ClientSettings(put_batch_bytes=1 << 20, stall_s=10, hedge_max_s=10)
    client = await connect(cluster, settings=settings, policy=NamespacePolicy(tier="strong"))
    cluster.node("a").faults.delays_s["Put"] = 0.7
    result = await client.store(Case(8).tokens, [bytes(1 << 20)] * 8, deadline_s=15)
    assert (result.stored, result.zones) == (8, ("a",))
