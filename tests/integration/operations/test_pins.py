"""Pinned prefixes outlive migrations and restarts, and unpinned ones become evictable.

Method: real node processes. After each operation the arenas are overwritten, and the prefixes read.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest

from kvorum.client import Client, NamespacePolicy
from kvorum.core.errors import InvalidArgumentError, OverloadedError, UnavailableError
from kvorum.tools.health import passes, wait_for
from tests.integration.operations.test_membership import administer, started
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FINGERPRINT = replace(TENSORS, block_tokens=128)
BLOCKS = 20
"""More than one segment, so that a prompt is in two slots."""
BLOCK_BYTES = 32 << 10
DISK_BYTES = 18 << 20
"""Pins may take half, which holds 256 blocks with their headers."""
SEEDS = count(1_000)


def connect(cluster, replicas=2, **policy):
    return Client(
        cluster.endpoints,
        namespace="pins",
        fingerprint=FINGERPRINT,
        policy=NamespacePolicy(replicas=replicas, **policy),
        settings=NO_HEDGING,
    )


def pinned_prompts(client, seeds):
    prompts = [Prompt.draw(BLOCKS, seed, fingerprint=FINGERPRINT) for seed in seeds]
    for prompt in prompts:
        store(client, prompt)
        assert client.pin(prompt.tokens) == BLOCKS
    return prompts


def wait_pinned(cluster, copies):
    """Wait until the nodes together pin exactly so many copies of prompts."""
    eventually(
        lambda: [one.pinned_bytes for one in administer(cluster, lambda it: it.status())],
        f"{copies} pinned copies",
        holds=lambda sizes: sum(sizes) == copies * BLOCKS * BLOCK_BYTES,
    )


def wait_healthy(cluster):
    assert passes(administer(cluster, lambda it: wait_for(it, (), ["ready"], 90)), ["ready"])


def store_others(client, count):
    """Store new prompts, and return their tokens."""
    prompts = [Prompt.draw(BLOCKS, next(SEEDS), fingerprint=FINGERPRINT) for _ in range(count)]
    for prompt in prompts:
        client.store(prompt.tokens, prompt.kv, deadline_s=TIMEOUT_S)
    return [prompt.tokens for prompt in prompts]


def check_under_pressure(client, kept, lost):
    """Store other prompts until `lost` have been evicted; `kept` must then be whole.

    Returns the tokens of those others.
    """
    others = []
    for _ in range(40):
        others += store_others(client, 20)
        if all(any(stat.reason for stat in client.stat(one.tokens)) for one in lost):
            break
    else:
        pytest.fail("the unpinned prompts were not evicted")
    for prompt in kept:
        fetched = load(client, prompt.tokens)
        assert fetched.tokens == len(prompt.tokens)
        assert same_kv(fetched, prompt)
    return others


def moves(cluster):
    return administer(cluster, lambda it: it.shards.moves())


def wait_moved(cluster):
    eventually(lambda: moves(cluster), "the move", holds=lambda it: it.is_over, deadline_s=240)


@pytest.mark.parametrize("replicas", [1, 2])
def test_pins_outlive_a_rolling_restart(tmp_path, replicas):
    with started(tmp_path) as cluster, connect(cluster, replicas) as client:
        *kept, unpinned = pinned_prompts(client, range(5))
        wait_pinned(cluster, 5 * replicas)
        check_under_pressure(client, kept, [stored(client)])
        client.unpin(unpinned.tokens)
        for member in cluster.members:
            cluster.move(member.name, member.address)
            wait_healthy(cluster)
        wait_pinned(cluster, 4 * replicas)
        check_under_pressure(client, kept, [unpinned, stored(client)])


@pytest.mark.parametrize("zones", [1, 3])
def test_pins_with_a_cold_tier_outlive_a_kill_of_all_nodes(tmp_path, zones):
    """With three nodes, the last misses the unpin and returns with its pin."""
    with (
        started(tmp_path, zones=zones, disk_bytes=32 << 20) as cluster,
        connect(cluster, zones) as client,
    ):
        *kept, unpinned = pinned_prompts(client, range(3))
        wait_pinned(cluster, 3 * zones)
        for prompt in (*kept, unpinned):  # a replica may have got the first pin from its peer
            client.pin(prompt.tokens)
        eventually(
            lambda: administer(cluster, lambda it: it.status()),
            "all blocks on disk",
            holds=lambda nodes: not any(one.counters.get("cold_unwritten_blocks") for one in nodes),
        )
        first, *others = names = [member.name for member in cluster.members]
        for name in others[1:]:
            cluster.kill(name)
        client.unpin(unpinned.tokens)
        for name in names[:2]:
            cluster.kill(name)
        with ThreadPoolExecutor() as pool:
            list(pool.map(cluster.restart, names))
        wait_healthy(cluster)
        wait_pinned(cluster, 2 * zones)
        store_others(client, 100)
        check_under_pressure(client, kept, [])
        wait_pinned(cluster, 2 * zones)
        for name in (first, others[0]) if others else ():
            cluster.kill(name)
        assert not any(stat.pinned for stat in client.stat(unpinned.tokens))
        assert all(stat.pinned for prompt in kept for stat in client.stat(prompt.tokens))


def stored(client):
    prompt = Prompt.draw(BLOCKS, next(SEEDS), fingerprint=FINGERPRINT)
    store(client, prompt)
    return prompt


def test_a_replica_that_was_paused_gets_the_pins_and_unpins_that_it_missed(tmp_path):
    with started(tmp_path) as cluster, connect(cluster, 3) as client:
        (unpinned,) = pinned_prompts(client, [0])
        wait_pinned(cluster, 3)
        name = cluster.members[-1].name
        cluster.pause(name)
        try:
            kept = pinned_prompts(client, [1, 2])
            client.unpin(unpinned.tokens)
        finally:
            cluster.resume(name)
        wait_pinned(cluster, 6)
        check_under_pressure(client, kept, [unpinned])


@pytest.mark.usefixtures("short_timers")
def test_pins_move_to_a_new_shard_and_back_with_the_changes_made_meanwhile(tmp_path):
    with started(tmp_path, zones=2) as cluster, connect(cluster) as client:
        kept = pinned_prompts(client, range(6))
        shard = cluster.add_shard()
        for plan in ({"add": [shard]}, {"remove": [shard]}):
            late = [stored(client) for _ in range(3)]
            administer(
                cluster, lambda it, plan=plan: it.shards.rebalance(**plan, bytes_per_s=250_000)
            )
            eventually(
                lambda: {batch.step for batch in moves(cluster).batches},
                "copying",
                holds=lambda steps: "copy" in steps,
            )
            unpinned, kept = kept[:3], [*kept[3:], *late]
            for old, new in zip(unpinned, late, strict=True):
                client.unpin(old.tokens)
                assert client.pin(new.tokens) == BLOCKS
            others = store_others(client, 60)  # the move ends in full arenas
            administer(cluster, lambda it: it.shards.throttle(1 << 30))
            wait_moved(cluster)
            wait_pinned(cluster, 2 * len(kept))
            nodes = administer(cluster, lambda it: it.status())
            assert sum(one.pinned_bytes > 0 for one in nodes) == (4 if "add" in plan else 2)
            others += check_under_pressure(client, kept, unpinned)
            # A full arena may evict any unpinned prompt, including the next round's `late` ones.
            for tokens in others:
                client.delete(tokens)


def remove(cluster, **options):
    return administer(cluster, lambda it: it.shards.rebalance(remove=[1], **options))


def pin_until(client, blocks):
    """Pin new prompts, as far as their members have room, and return them."""
    prompts = []
    while len(prompts) * BLOCKS < blocks:
        prompt = Prompt.draw(BLOCKS, next(SEEDS), fingerprint=FINGERPRINT)
        client.store(prompt.tokens, prompt.kv, deadline_s=TIMEOUT_S)  # pins may fill a quota
        with suppress(OverloadedError):
            if client.pin(prompt.tokens) == BLOCKS:
                prompts.append(prompt)
                continue
        client.unpin(prompt.tokens)
    return prompts


def are_pinned(client, prompts):
    return all(stat.pinned for prompt in prompts for stat in client.stat(prompt.tokens))


@pytest.mark.usefixtures("short_timers")
@pytest.mark.parametrize(
    ("policy", "blocks", "limit"),
    [
        ({}, 300, "its room for pins is [78].. MiB"),
        ({"quota_bytes": 4 << 20}, 160, "the quota of namespace default/pins is 4.0 MiB"),
    ],
)
def test_a_removal_is_refused_until_the_pins_fit_and_then_keeps_them_all(
    tmp_path, policy, blocks, limit
):
    with (
        started(tmp_path, zones=1, shards=2, disk_bytes=DISK_BYTES) as cluster,
        connect(cluster, 1, **policy) as client,
    ):
        prompts = pin_until(client, blocks)
        with pytest.raises(InvalidArgumentError, match=f"kvorum-a-0 would hold .* but {limit}"):
            remove(cluster)
        unpinned, kept = prompts[:3], prompts[3:]
        for prompt in unpinned:
            client.unpin(prompt.tokens)
        store_others(client, 60)  # the pins arrive in a full arena
        remove(cluster)
        wait_moved(cluster)
        assert not moves(cluster).cancelled
        assert are_pinned(client, kept)
        check_under_pressure(client, kept, unpinned)


@pytest.mark.usefixtures("short_timers")
def test_pins_that_outgrow_the_room_during_a_removal_are_kept(tmp_path):
    with (
        started(tmp_path, zones=1, shards=2, disk_bytes=DISK_BYTES) as cluster,
        connect(cluster, 1) as client,
    ):
        prompts = pin_until(client, 200)
        remove(cluster, bytes_per_s=250_000)
        prompts += pin_until(client, 140)
        administer(cluster, lambda it: it.shards.throttle(1 << 30))
        wait_moved(cluster)
        assert moves(cluster).cancelled
        assert are_pinned(client, prompts)
        check_under_pressure(client, prompts, [stored(client)])


@pytest.mark.usefixtures("short_timers")
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_dead_member_delays_a_removal_only_if_it_may_have_the_only_copy(tmp_path, replicas):
    with started(tmp_path, shards=2) as cluster, connect(cluster, replicas) as client:
        prompts = pin_until(client, 120)
        wait_pinned(cluster, replicas * len(prompts))
        cluster.kill("kvorum-b-1")
        if replicas == 1:
            with pytest.raises(UnavailableError, match="no response from kvorum-b-1"):
                remove(cluster)
            cluster.restart("kvorum-b-1")
            wait_healthy(cluster)
        remove(cluster)
        wait_moved(cluster)
        assert not moves(cluster).cancelled
        assert replicas == 1 or are_pinned(client, prompts)
