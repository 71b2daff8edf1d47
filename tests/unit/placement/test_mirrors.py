"""The plan of mirrors, for the loads that clients following the previous plan would cause."""

from collections import Counter

import numpy as np
import pytest

from kvorum.placement.mirrors import MIRRORED_MAX, ReadLoad, SlotLoad, mirror_shards, plan_mirrors
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member


def cluster(shards, zones="a"):
    members = tuple(
        Member(f"{zone}-{shard}", zone, shard, f"{zone}-{shard}:1")
        for zone in zones
        for shard in range(shards)
    )
    return ClusterMap("test", 1, members, SlotMap.even(shards))


def loads_of(cluster_map, plan, reads, *, base=0, blocks=4, zone="a"):
    served = {shard: Counter() for shard in cluster_map.shards}
    for slot, count in reads.items():
        shards = (cluster_map.shard_of(slot), *mirror_shards(cluster_map, plan, zone, slot))
        for shard in shards:
            served[shard][slot] = count // len(shards)
    return {
        f"{zone}-{shard}": ReadLoad(
            base + slots.total(), tuple(SlotLoad(*one, blocks) for one in slots.most_common(32))
        )
        for shard, slots in served.items()
    }


def adapted(cluster_map, plan, reads, **options):
    return plan_mirrors(cluster_map, loads_of(cluster_map, plan, reads, **options), plan)


def test_mirrors_follow_the_load_up_and_down():
    cluster_map, plan, counts = cluster(10), {}, []
    for reads in (100, 1_000, 90_000, 90_000, 1_000, 50):
        plan = adapted(cluster_map, plan, {0: reads}, base=1_000)
        counts.append(len(mirror_shards(cluster_map, plan, "a", 0)))
    assert counts == [0, 3, 8, 8, 4, 0]


def test_zipf_load_is_balanced_and_the_plan_then_stays():
    cluster_map, rng = cluster(170), np.random.default_rng(1)
    rates = np.arange(1, 20_001) ** -0.9 * 1e6
    reads = dict(
        enumerate(np.bincount(rng.integers(16_384, size=20_000), rates).astype(int).tolist())
    )
    plan = {}
    for _ in range(4):
        plan = adapted(cluster_map, plan, reads)
    totals = [load.reads for load in loads_of(cluster_map, plan, reads).values()]
    assert max(totals) <= 1.21 * np.mean(totals)
    assert max(Counter(s for shards in plan.values() for s in shards[1:]).values()) <= MIRRORED_MAX
    assert adapted(cluster_map, plan, reads) == plan


@pytest.mark.parametrize(("reads", "blocks"), [(1_000, 128), (100_000, 0)])
def test_blocks_that_are_read_only_a_few_times_get_no_mirror(reads, blocks):
    assert not adapted(cluster(3), {}, {0: reads}, blocks=blocks)


def test_each_zone_is_balanced_independently():
    cluster_map = cluster(2, "ab")
    loads = loads_of(cluster_map, {}, {0: 9_000})
    loads |= loads_of(cluster_map, {}, {16_383: 9_000}, zone="b")
    assert plan_mirrors(cluster_map, loads, {}) == {("a", 0): (0, 1), ("b", 16_383): (1, 0)}


@pytest.mark.parametrize(("silent", "shards"), [("a-0", (0, 1, 2)), ("a-1", (0, 2))])
def test_a_member_without_a_report_mirrors_nothing(silent, shards):
    cluster_map, plan = cluster(3), {("a", 0): (0, 1, 2)}
    loads = loads_of(cluster_map, plan, {0: 9_000})
    del loads[silent]
    assert plan_mirrors(cluster_map, loads, plan) == {("a", 0): shards}


def test_mirror_entry_is_ignored_after_its_slot_moves():
    assert mirror_shards(cluster(3), {("a", 0): (1, 2)}, "a", 0) == ()
