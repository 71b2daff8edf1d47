"""ShardMachine: conditions, ownership, generations, and the collection of orphans."""

from __future__ import annotations

from typing import cast

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.encoding import Writer
from kvorum.consensus.machines.shard.commands import (
    Condition,
    ConfirmItem,
    DeleteItem,
    NamedDelete,
    NamedPut,
    encode_commit,
    slot_bits,
)
from kvorum.consensus.machines.shard.machine import (
    BLOCKS_TABLE,
    GENERATION_DELETED,
    ShardMachine,
)
from kvorum.consensus.machines.shard.manifests import TOMBSTONE_MS
from tests.unit.consensus.machines.proposing import (
    NAMESPACE,
    SOON_MS,
    block,
    key_of,
    restored,
)
from tests.unit.consensus.machines.sharding import Shard


@pytest.fixture
def shard() -> Shard:
    shard = Shard(ShardMachine())
    assert shard.own().outcome is Outcome.OK
    return shard


# ---------------------------------------------------------------- blocks


def test_second_writer_of_a_block_gets_already_stored(shard: Shard) -> None:
    (first,) = shard.commit(block(write=1, zones=0b101))
    (second,) = shard.commit(block(write=2, zones=0b011))
    assert first.outcome is Outcome.OK
    assert second == (Outcome.ALREADY_STORED, first.version, 0b101)
    assert shard.find() == 1


def test_an_overwrite_and_a_compare_and_set_give_later_versions(shard: Shard) -> None:
    (first,) = shard.commit(block(write=1))
    (second,) = shard.commit(block(write=2, condition=Condition.OVERWRITE))
    stale = block(write=3, condition=Condition.IF_VERSION, if_version=first.version)
    assert shard.commit(stale)[0][:2] == (Outcome.CONDITION, second.version)
    fresh = block(write=4, condition=Condition.IF_VERSION, if_version=second.version)
    (third,) = shard.commit(fresh)
    assert first.version < second.version < third.version
    assert shard.find() == 4


def test_version_is_not_reused_after_a_delete(shard: Shard) -> None:
    (first,) = shard.commit(block(write=1))
    ((outcome, deleted),) = shard.delete(DeleteItem(NAMESPACE, key_of(1), 5))
    assert outcome is Outcome.OK
    assert shard.find() == 0
    again = block(write=2, condition=Condition.IF_VERSION, if_version=first.version)
    assert shard.commit(again)[0].outcome is Outcome.CONDITION
    (second,) = shard.commit(block(write=2))
    assert first.version < deleted < second.version


def test_a_delete_may_have_a_condition(shard: Shard) -> None:
    (first,) = shard.commit(block())
    item = DeleteItem(NAMESPACE, key_of(1), 5, Condition.IF_VERSION, first.version + 1)
    assert shard.delete(item) == [(Outcome.CONDITION, first.version)]
    gone = DeleteItem(NAMESPACE, key_of(2), 5)
    assert shard.delete(gone) == [(Outcome.NOT_FOUND, 0)]


def test_items_of_a_batch_have_their_own_outcomes(shard: Shard) -> None:
    shard.commit(block(1))
    outcomes = [
        one.outcome
        for one in shard.commit(block(1), block(2), block(3, zones=0b1), block(2, write=9))
    ]
    assert outcomes == [
        Outcome.ALREADY_STORED, Outcome.OK, Outcome.FORBIDDEN, Outcome.ALREADY_STORED,
    ]  # fmt: skip


def test_a_payload_that_too_few_zones_hold_is_not_committed(shard: Shard) -> None:
    assert shard.commit(block(zones=0b100))[0].outcome is Outcome.FORBIDDEN
    assert shard.find() == 0


def test_a_commit_needs_a_deadline(shard: Shard) -> None:
    result = shard.run(Kind.COMMIT, encode_commit(1, [block()]))
    assert result.outcome is Outcome.MALFORMED


def test_inflight_writes_continue_while_other_slots_move(shard: Shard) -> None:
    """Goal: a new epoch refuses only writes to slots acquired after the write began."""
    shard.own(epoch=2, slots=slot_bits({5, 6}))
    shard.own(epoch=3, slots=slot_bits({5, 7}))
    for machine in (shard.machine, cast("ShardMachine", restored(shard.machine))):
        log = Shard(machine)
        moved = [block(number, slot=slot) for number, slot in ((1, 5), (2, 6), (3, 7))]
        outcomes = [one.outcome for one in log.commit(*moved, epoch=2)]
        assert outcomes == [Outcome.OK, Outcome.NOT_OWNER, Outcome.STALE_EPOCH]
        assert log.commit(moved[2], epoch=3)[0].outcome is Outcome.OK
        assert log.commit(block(4, slot=7), epoch=4)[0].outcome is Outcome.OK
        gone = DeleteItem(NAMESPACE, key_of(3), 7)
        assert log.delete(gone, epoch=2) == [(Outcome.STALE_EPOCH, 0)]
        assert log.delete(gone, epoch=3)[0][0] is Outcome.OK


def test_reacquired_slot_refuses_writes_from_an_earlier_epoch(shard: Shard) -> None:
    shard.own(epoch=2, slots=slot_bits({6}))
    shard.own(epoch=3)
    assert shard.commit(block(), epoch=2)[0].outcome is Outcome.STALE_EPOCH
    assert shard.commit(block(2, slot=6), epoch=1)[0].outcome is Outcome.OK
    put = NamedPut(2, NAMESPACE, 1, 5, "name", b"value")
    assert shard.run(Kind.PUT_NAMED, put.encode()).outcome is Outcome.STALE_EPOCH
    delete = NamedDelete(2, NAMESPACE, 5, "name")
    assert shard.run(Kind.DELETE_NAMED, delete.encode()).outcome is Outcome.STALE_EPOCH
    assert shard.run(Kind.PUT_NAMED, put._replace(epoch=3).encode()).outcome is Outcome.OK


def test_writes_to_unowned_slots_return_not_owner(shard: Shard) -> None:
    shard.own(epoch=2, slots=slot_bits({5, 16_383}))
    outcomes = [one.outcome for one in shard.commit(block(1), block(2, slot=6), epoch=2)]
    assert outcomes == [Outcome.OK, Outcome.NOT_OWNER]
    assert shard.commit(block(3, slot=16_383), epoch=2)[0].outcome is Outcome.OK
    assert shard.delete(DeleteItem(NAMESPACE, key_of(1), 6), epoch=2) == [(Outcome.NOT_OWNER, 0)]


def test_ownership_epoch_only_advances_and_zone_count_is_fixed(shard: Shard) -> None:
    assert shard.own(epoch=1).outcome is Outcome.OK  # the same again
    assert shard.own(epoch=1, slots=slot_bits({1})).outcome is Outcome.STALE_EPOCH
    assert shard.own(epoch=2, zones=(2, 2)).outcome is Outcome.FORBIDDEN
    assert shard.own(epoch=2, zones=(3, 2)).outcome is Outcome.MALFORMED


def test_confirm_updates_zones_only_for_the_matching_version(shard: Shard) -> None:
    (first,) = shard.commit(block())
    assert shard.machine.manifests.under_replicated == 1
    gained = ConfirmItem(NAMESPACE, key_of(1), first.version, 0b100)
    assert shard.confirm(gained) == [(Outcome.OK, 0b111)]
    assert shard.machine.manifests.under_replicated == 0
    lost = gained._replace(gained=0, lost=0b001)
    assert shard.confirm(lost) == [(Outcome.OK, 0b110)]
    (second,) = shard.commit(block(write=2, condition=Condition.OVERWRITE))
    assert shard.confirm(gained) == [(Outcome.CONDITION, 0b011)]
    assert second.version > first.version


# ---------------------------------------------------------------- generations and quotas


def test_a_new_generation_makes_every_older_block_unreadable_at_once(shard: Shard) -> None:
    shard.commit(block(1), block(2, generation=2))
    shard.put("name", b"old")
    assert shard.namespace(2) is Outcome.OK
    assert (shard.find(1), shard.find(2)) == (0, 1)
    assert shard.value("name") is None
    assert shard.machine.manifests.usage(NAMESPACE).blocks == 1
    assert shard.commit(block(3))[0].outcome is Outcome.STALE_GENERATION
    assert shard.put("name", b"x")[0] is Outcome.STALE_GENERATION
    assert shard.namespace(1) is Outcome.STALE_GENERATION
    assert shard.commit(block(1, write=7, generation=2))[0].outcome is Outcome.OK  # as if absent


def test_deleted_namespace_refuses_commits(shard: Shard) -> None:
    shard.commit(block(1))
    shard.namespace(GENERATION_DELETED)
    assert shard.find(1) == 0
    for generation in (1, GENERATION_DELETED):
        (one,) = shard.commit(block(2, generation=generation))
        assert one.outcome is Outcome.STALE_GENERATION


def test_sweep_removes_only_unreadable_entries(shard: Shard) -> None:
    shard.commit(*(block(number) for number in range(1, 9)))
    shard.commit(block(20, generation=2))
    shard.delete(DeleteItem(NAMESPACE, key_of(1), 5))
    assert shard.sweep(BLOCKS_TABLE, 1_024) == 0
    assert not shard.machine.manifests.has_dead(0, shard.machine.clock_ms)
    shard.namespace(2)
    assert shard.machine.manifests.has_dead(0, shard.machine.clock_ms)  # all are in part 0
    assert shard.sweep(BLOCKS_TABLE, 1_024) == 7
    assert len(shard.machine.manifests) == 2  # including the tombstone
    shard.tick(TOMBSTONE_MS)
    assert shard.sweep(BLOCKS_TABLE, 1_024) == 1
    assert shard.find(20) == 1


def test_a_quota_bounds_a_namespace_and_an_invalidation_frees_it(shard: Shard) -> None:
    shard.namespace(1, quota_bytes=250)
    assert [one.outcome for one in shard.commit(block(1), block(2), block(3))] == [
        Outcome.OK, Outcome.OK, Outcome.QUOTA,
    ]  # fmt: skip
    smaller = block(1, size_bytes=10, condition=Condition.OVERWRITE)
    assert shard.commit(smaller, block(3))[1].outcome is Outcome.OK
    shard.namespace(2, quota_bytes=250)
    assert shard.commit(block(4, generation=2, size_bytes=250))[0].outcome is Outcome.OK
    shard.namespace(2)
    assert shard.commit(block(5, generation=2))[0].outcome is Outcome.OK


def test_tables_are_bounded(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.consensus.machines.shard.manifests.MANIFESTS_MAX", 1)
    monkeypatch.setattr("kvorum.consensus.machines.shard.named_values.NAMED_MAX", 1)
    monkeypatch.setattr("kvorum.consensus.machines.shard.machine.INVALIDATIONS_MAX", 1)
    outcomes = [one.outcome for one in shard.commit(block(1), block(2))]
    assert outcomes == [Outcome.OK, Outcome.CAPACITY]
    assert shard.put("a", b"")[0] is Outcome.OK
    assert shard.put("b", b"") == (Outcome.CAPACITY, 0)
    assert shard.put("a", b"more")[0] is Outcome.OK
    shard.namespace(1)
    other = Writer().u32(NAMESPACE + 1).u32(1).u64(0).finish()
    assert shard.run(Kind.SET_NAMESPACE, other).outcome is Outcome.CAPACITY


# ---------------------------------------------------------------- orphans


def may_collect(shard: Shard, write: int, deadline_ms: int = SOON_MS) -> bool:
    return shard.machine.may_collect(NAMESPACE, key_of(1), write.to_bytes(16, "big"), deadline_ms)


def test_nothing_is_collected_before_its_deadline_has_passed_in_the_log(shard: Shard) -> None:
    shard.tick(SOON_MS)
    assert not may_collect(shard, 1)
    (one,) = shard.commit(block(write=1), deadline_ms=SOON_MS)  # the last possible commit
    assert one.outcome is Outcome.OK
    shard.tick(SOON_MS + 1)
    assert not may_collect(shard, 1)
    assert may_collect(shard, 2)


def test_collectable_payload_cannot_be_committed(shard: Shard) -> None:
    shard.tick(SOON_MS + 1)
    assert may_collect(shard, 1)
    assert shard.commit_result([block(write=1)], deadline_ms=SOON_MS).outcome is Outcome.LATE
    assert may_collect(shard, 1)


def test_replaced_or_invalidated_payloads_are_collectable(shard: Shard) -> None:
    shard.commit(block(write=1))
    shard.commit(block(write=2, condition=Condition.OVERWRITE))
    shard.tick(2 * SOON_MS)
    assert may_collect(shard, 1)
    assert not may_collect(shard, 2)
    shard.namespace(2)
    assert may_collect(shard, 2)


def test_a_named_payload_is_collected_by_the_same_rule(shard: Shard) -> None:
    def may(write: int) -> bool:
        write_id = write.to_bytes(16, "big")
        return shard.machine.may_collect_named(NAMESPACE, "big", write_id, SOON_MS)

    assert not may(1)
    assert shard.put_reference("big", 1) is Outcome.OK
    shard.tick(SOON_MS + 1)
    assert not may(1)
    assert may(2)
    assert shard.put_reference("big", 2, deadline_ms=SOON_MS) is Outcome.LATE
    assert shard.put("big", b"small now")[0] is Outcome.OK
    assert may(1)
