"""Insertion and removal under random stores, replicas, restores, reads, pins and cold copies."""

from __future__ import annotations

import pytest

from kvorum.node.engine.events import tiers
from kvorum.node.engine.events.blocks import ApplyNamespace, EndRead, SetQuota, Tick, Touch
from kvorum.node.engine.events.cluster import ListBlocks, MergePins, PinMark
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, key_of, record, slot, words
from tests.unit.node.engine.workload import SPACE, Workload


@pytest.mark.parametrize("seed", range(6))
def test_batch_has_the_same_result_as_its_blocks_one_by_one(seed: int) -> None:
    batched = Workload(seed, pages=400)
    single = Workload(seed, pages=400, is_batched=False)
    for _ in range(60):
        step = batched.step()
        single.step()
        assert batched.describe() == single.describe(), step
    check_invariants(batched.engine)


@pytest.mark.parametrize("seed", range(8))
def test_full_arena_keeps_the_invariants_and_leaks_nothing(seed: int) -> None:
    workload = Workload(seed, pages=12)
    if seed % 2:
        workload.apply(SetQuota("t", 10 * PAGE))
        workload.apply(tiers.SetColdCapacity(32 * PAGE * workload.parts))
    for _ in range(100):
        workload.step()
        check_invariants(workload.engine)
    workload.apply(ApplyNamespace(record("chat", revision=2, deleted=True)))
    workload.apply(Tick())
    for grant_id in workload.reads:
        workload.apply(EndRead(grant_id))
    status = workload.engine.status()
    assert (status.used_bytes, status.index_bytes, workload.disk) == (0, 0, {})


@pytest.mark.parametrize("source", ["store", "replicate", "restore"])
def test_block_from_any_source_gets_its_waiting_pin(source: str) -> None:
    workload = Workload(0, pages=64)
    mark = PinMark(key_of("aa"), slot("aa"), 1, True, PAGE, 0)
    workload.apply(MergePins(SPACE, record("chat").created, (mark,)))
    for name in reversed(words("aa")):
        getattr(workload, source)([name])
    assert blocks_of(workload.engine, SPACE)[key_of("aa")].pinned
    check_invariants(workload.engine)


def test_disk_and_migration_agree_on_the_cold_blocks_in_use() -> None:
    workload = Workload(0, pages=64)
    for name in ("a", "aa", "aaa", "b", "c"):
        workload.restore([name])
    workload.pin(["aa"])
    workload.apply(Touch(SPACE, workload.digest, (key_of("b"),), 0))
    kept = {
        workload.disk[handle] for handle in workload.apply(tiers.ListInUse(0, list(workload.disk)))
    }
    page = workload.apply(ListBlocks(SPACE, tuple(map(slot, "abc")), 0, in_use_only=True))
    assert kept == {block.key for block in page.blocks} == set(map(key_of, ["a", "aa", "b"]))


def test_only_pinned_blocks_stay_in_use_after_their_last_hit() -> None:
    workload = Workload(0, pages=64)
    for name in ("a", "b"):
        workload.restore([name])
    workload.pin(["a"])
    workload.apply(Touch(SPACE, workload.digest, (key_of("b"),), 0))
    workload.now_ms += 1
    handles = workload.apply(tiers.ListInUse(None, list(workload.disk)))
    assert [workload.disk[handle] for handle in handles] == [key_of("a")]
