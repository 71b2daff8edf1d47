"""Result types and client counters are consistent."""

from __future__ import annotations

import pickle
from dataclasses import FrozenInstanceError, fields, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import native
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.types.results import (
    FetchOutcome,
    Hit,
    LocatedBlock,
    NodeLease,
    StoredBlock,
    StoreOutcome,
    StoreResult,
    full_hit,
)
from kvorum.core.errors import ArenaFullError, ErrorCode, QuotaError
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.v1 import cache_pb2, common_pb2
from tests.native.test_keys import in_c


def located(index: int) -> LocatedBlock:
    return LocatedBlock(index, bytes(64), 3, 9, 10, 1, ("n-a-0", "n-b-0"))


def test_enum_values_match_the_wire_enums() -> None:
    wire = common_pb2.MissReason.items()
    assert {(f"MISS_REASON_{r.name}", r.value) for r in MissReason} == {
        (name, number) for name, number in wire if number
    }
    outcomes = cache_pb2.PutOutcome.items()
    assert {(f"PUT_OUTCOME_{o.name}", o.value) for o in StoreOutcome} == {
        (name, number) for name, number in outcomes if number
    }


def test_hit_can_be_pickled() -> None:
    hit = Hit(32, (located(0), located(1)), None, 5.0, "n", b"d", (NodeLease("n-a-0", 1, 2, 3),))
    assert pickle.loads(pickle.dumps(hit)) == hit  # noqa: S301  # our own bytes
    assert hit
    assert not Hit(0)


def test_full_hit_equals_a_normally_constructed_hit() -> None:
    """Goal: it is equal in every field, frozen and picklable."""
    leases = (NodeLease("n-a-0", 1, 2, 3),)
    args = 16, (located(0),), 5.0, "n", b"d", leases, ("shm",), None
    made = in_c(full_hit, *args) if native.ENABLED else full_hit(*args)
    hit = Hit(16, (located(0),), None, 5.0, "n", b"d", leases, ("shm",))
    assert type(made) is Hit
    assert replace(made, tokens=0).billed is made.billed is not full_hit(*args).billed
    assert (made, hash(made), repr(made)) == (hit, hash(hit), repr(hit))
    assert all(getattr(made, one.name) == getattr(hit, one.name) for one in fields(Hit))
    assert pickle.loads(pickle.dumps(made)) == hit  # noqa: S301  # our own bytes
    with pytest.raises(FrozenInstanceError):
        made.tokens = 0  # type: ignore[misc]  # that is the point


def test_store_result_counts_outcomes_and_deduplicates_errors() -> None:
    full = ArenaFullError("full")
    blocks = (
        StoredBlock(0, StoreOutcome.STORED, zones=("b",)),
        StoredBlock(1, StoreOutcome.ALREADY_STORED, zones=("a",)),
        StoredBlock(2, StoreOutcome.STAGED),
        StoredBlock(3, StoreOutcome.REFUSED, full),
        StoredBlock(4, StoreOutcome.REFUSED, ArenaFullError("full")),
        StoredBlock(5, StoreOutcome.REFUSED, QuotaError("full")),
    )
    result = StoreResult(blocks)
    assert not result
    assert (result.stored, result.already_stored, result.staged, result.refused) == (1, 1, 1, 3)
    assert [error.code for error in result.errors] == [ErrorCode.ARENA_FULL, ErrorCode.QUOTA]
    assert result.zones == ("a", "b")
    assert StoreResult(blocks[:3])


REASONS = st.none() | st.sampled_from(MissReason)


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5), REASONS)))
def test_hit_and_miss_counters_add_up_to_the_totals(
    lookups: list[tuple[int, int, MissReason | None]],
) -> None:
    stats = ClientStats()
    for blocks, held, reason in lookups:
        found = min(blocks, held)
        why = (reason or MissReason.TIMEOUT) if found < blocks else None
        hit = Hit(found * 16, tuple(map(located, range(found))), why)
        stats.count_lookup(hit, blocks * 16 + 3, blocks)
        if found:
            stats.count_fetch(found, FetchOutcome(found // 2, why or MissReason.TIMEOUT, {"a": 7}))
    assert stats.lookups == len(lookups) == stats.hits + sum(stats.misses.values())
    assert stats.lookup_blocks == stats.found_blocks + sum(stats.missing_blocks.values())
    assert stats.fetch_blocks == stats.fetched_blocks + sum(stats.unfetched_blocks.values())
    assert stats.fetched_bytes_by_zone["a"] == 7 * stats.fetches
    assert stats.hit_tokens == 16 * stats.found_blocks


def test_stats_snapshot_is_unaffected_by_later_counts() -> None:
    stats = ClientStats()
    before = stats.snapshot()
    stats.count_lookup(Hit(0, reason=MissReason.EVICTED), 16, 1)
    assert before.lookups == 0
    assert before.misses == {}
    assert stats.misses == {"EVICTED": 1}
