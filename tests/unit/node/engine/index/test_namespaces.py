"""Namespaces: members converge, in whatever order they receive the records."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core import limits
from kvorum.core.errors import (
    FingerprintError,
    InvalidArgumentError,
    NamespaceNotFoundError,
    TooLargeError,
)
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.index.namespaces import Namespaces
from tests.unit.node.engine.prompts import fingerprint, record

RECORDS = st.builds(
    lambda revision, replicas, deleted, model: record(
        "chat",
        policy=Policy(replicas),
        revision=revision,
        deleted=deleted,
        model=model,
    ),
    st.integers(1, 3),
    st.integers(1, 3),
    st.booleans(),
    st.sampled_from("mn"),
)


@given(st.lists(RECORDS, min_size=1, max_size=6), st.data())
def test_namespace_records_converge_in_any_order(
    records: list[NamespaceRecord], data: st.DataObject
) -> None:
    results = set()
    for order in (records, data.draw(st.permutations(records))):
        namespaces = Namespaces()
        for one in order:
            namespaces.apply(one)
        results.add(namespaces.record(NamespaceId("t", "chat")))
    assert len(results) == 1


@given(st.lists(RECORDS, min_size=1, max_size=6))
def test_reapplying_a_record_changes_nothing(records: list[NamespaceRecord]) -> None:
    namespaces = Namespaces()
    for one in records:
        namespaces.apply(one)
    assert all(namespaces.apply(one) == (False, None) for one in records)


def test_policy_change_keeps_blocks_and_fingerprint_change_drops_them() -> None:
    namespaces = Namespaces()
    name = NamespaceId("t", "chat")
    namespaces.apply(record("chat"))
    first = namespaces.get(name)
    assert namespaces.apply(record("chat", revision=2, policy=Policy(3))) == (True, None)
    assert namespaces.get(name) is first
    assert first.record.policy.replicas == 3
    assert namespaces.apply(record("chat", revision=3, model="n")) == (True, first)
    assert first.deleted


def test_recreated_namespace_drops_old_blocks_even_if_the_delete_was_missed() -> None:
    """Goal: a member that missed the delete keeps no block from before it."""
    namespaces = Namespaces()
    namespaces.apply(record("chat"))
    name = NamespaceId("t", "chat")
    first = namespaces.get(name)
    again = replace(record("chat", revision=3), created=3)
    assert namespaces.apply(again) == (True, first)
    assert first.deleted
    assert namespaces.apply(replace(again, revision=4, policy=Policy(3))) == (True, None)
    assert namespaces.get(name) is not first
    assert namespaces.get(name).tag != first.tag


def test_later_creation_wins_over_any_revision_of_an_earlier_one() -> None:
    """Goal: a member that was unreachable cannot resurrect an earlier namespace."""
    namespaces = Namespaces()
    old = replace(record("chat", revision=5), created=10)
    namespaces.apply(old)
    later = replace(record("chat"), created=11)
    assert namespaces.apply(later)[0]
    assert namespaces.apply(replace(old, revision=9)) == (False, None)
    assert namespaces.apply(replace(old, revision=9, deleted=True)) == (False, None)
    assert namespaces.record(NamespaceId("t", "chat")) == later


def test_deleted_namespace_keeps_a_tombstone_and_can_be_recreated() -> None:
    namespaces = Namespaces()
    name = NamespaceId("t", "chat")
    namespaces.apply(record("chat"))
    namespaces.apply(record("chat", revision=2, deleted=True))
    assert namespaces.find(name) is None
    assert namespaces.records() == (record("chat", revision=2, deleted=True),)
    assert namespaces.apply(record("chat", revision=2)) == (False, None)
    assert namespaces.apply(record("chat", revision=3)) == (True, None)
    assert namespaces.records() == (record("chat", revision=3),)


def test_namespace_count_is_limited_and_a_delete_makes_room() -> None:
    namespaces = Namespaces()
    for number in range(limits.NAMESPACES_MAX):
        namespaces.apply(record(f"n{number}"))
    with pytest.raises(TooLargeError):
        namespaces.apply(record("more"))
    namespaces.apply(record("n0", revision=2, deleted=True))
    assert namespaces.apply(record("more")) == (True, None)
    assert namespaces.apply(record("n1", revision=2, policy=Policy(3))) == (True, None)


def test_tombstones_of_namespaces_are_bounded() -> None:
    namespaces = Namespaces()
    for number in range(5 * limits.NAMESPACES_MAX):
        namespaces.apply(record(f"n{number}", revision=2, deleted=True))
    assert len(namespaces.records()) == 4 * limits.NAMESPACES_MAX
    assert namespaces.record(NamespaceId("t", "n0")) is None


def test_writing_requires_an_existing_namespace_and_its_fingerprint() -> None:
    namespaces = Namespaces()
    namespaces.apply(record("chat"))
    name = NamespaceId("t", "chat")
    assert namespaces.for_writing(name, fingerprint().digest()) is namespaces.get(name)
    with pytest.raises(FingerprintError):
        namespaces.for_writing(name, fingerprint(model="n").digest())
    with pytest.raises(NamespaceNotFoundError):
        namespaces.for_writing(NamespaceId("other", "chat"), fingerprint().digest())


def test_engine_refuses_block_access_in_a_strong_tier_namespace() -> None:
    namespaces = Namespaces()
    strong = record("chat", policy=Policy(2, tier=2))
    namespaces.apply(strong)
    assert namespaces.record(strong.id) == strong
    with pytest.raises(InvalidArgumentError) as refused:
        namespaces.get(strong.id)
    assert refused.value.hint == "access it over gRPC"
    with pytest.raises(InvalidArgumentError):
        namespaces.for_writing(strong.id, strong.fingerprint.digest())
