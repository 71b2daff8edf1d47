"""ControlMachine: namespaces, policies, quotas and the change feed."""

from __future__ import annotations

import pytest

from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control import machine as kinds
from kvorum.consensus.machines.control.commands import decode_slots
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.namespaces import (
    NamespaceEntry,
    NamespacePolicy,
    fingerprint_of,
)
from kvorum.consensus.machines.control.nodes import LeaseEntry, NodeEntry, NodeState
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.placement.plan import Move
from tests.unit.consensus.machines.controlling import (
    CANONICAL,
    FINGERPRINT,
    POLICY,
    Control,
    numbered,
    remove,
)
from tests.unit.consensus.machines.manual_commands import (
    move_slots,
)
from tests.unit.consensus.machines.proposing import restored


@pytest.fixture
def control() -> Control:
    return Control(ControlMachine())


# ---------------------------------------------------------------- namespaces


def test_recreating_a_namespace_is_idempotent_or_a_conflict(
    control: Control,
) -> None:
    first = control.create()
    assert (first.outcome, first.number, first.revision, first.created, first.generation) == (
        Outcome.OK, 1, 1, 1, 1,
    )  # fmt: skip
    again = control.create()
    assert (again.outcome, again.number, again.revision) == (Outcome.ALREADY_STORED, 1, 1)
    other = control.create(policy=POLICY._replace(replicas=3))
    assert (other.outcome, other.number) == (Outcome.CONFLICT, 1)


def test_namespace_policy_change_is_conditional_on_revision(control: Control) -> None:
    control.create()
    policy = NamespacePolicy(3, 9, 5, 7, 2, 1, 2)
    for if_revision, outcome in ((2, Outcome.CONDITION), (1, Outcome.OK), (0, Outcome.OK)):
        body = commands.change_namespace("t", "n", policy, if_revision)
        assert control.run(Kind.CHANGE_NAMESPACE, body).outcome is outcome
    entry = control.machine.namespaces.find("t", "n")
    assert entry is not None
    assert (entry.policy, entry.revision, entry.created) == (policy, 3, 1)
    body = commands.change_namespace("t", "none", policy)
    assert control.run(Kind.CHANGE_NAMESPACE, body).outcome is Outcome.NOT_FOUND


@pytest.mark.parametrize(
    "policy",
    [
        POLICY._replace(replicas=0),
        POLICY._replace(replicas=4),
        POLICY._replace(codec=0),
        POLICY._replace(tier=0),
        POLICY._replace(tier=3),
        POLICY._replace(adaptive_ttl=1),
        POLICY._replace(adaptive_ttl=1, ttl_ms=5, idle_ttl_ms=6),
        POLICY._replace(adaptive_ttl=2, ttl_ms=6, idle_ttl_ms=6),
    ],
)
def test_a_policy_out_of_range_is_malformed(control: Control, policy: NamespacePolicy) -> None:
    assert control.create(policy=policy).outcome is Outcome.MALFORMED


def test_recreated_namespace_gets_a_new_number_and_a_higher_revision(control: Control) -> None:
    control.create()
    gone = control.delete()
    assert (gone.outcome, gone.revision) == (Outcome.OK, 2)
    assert control.machine.namespaces.find("t", "n") is None
    assert control.delete().outcome is Outcome.NOT_FOUND
    again = control.create()
    assert (again.number, again.revision, again.created, again.generation) == (2, 3, 3, 1)


def test_tombstones_are_bounded_and_revisions_stay_monotonic(
    control: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.consensus.machines.control.namespaces.TOMBSTONES_MAX", 2)
    for name in ("a", "b", "c"):
        control.create(name)
        control.delete(name)
    assert len(control.machine.namespaces.table) == 2
    back = control.create("a")
    assert (back.revision, back.number) == (3, 4)  # above the evicted tombstone's


def test_namespaces_are_bounded(control: Control, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.core.limits.NAMESPACES_MAX", 1)
    control.create("a")
    assert control.create("b").outcome is Outcome.CAPACITY
    control.delete("a")
    assert control.create("b").outcome is Outcome.OK


def test_conditional_invalidation_applies_once_per_generation(control: Control) -> None:
    control.create()
    first = control.bump(if_generation=1)
    assert (first.outcome, first.generation, first.revision) == (Outcome.OK, 2, 2)
    assert control.bump(if_generation=1).outcome is Outcome.CONDITION
    assert control.bump().generation == 3
    assert Control(ControlMachine()).bump().outcome is Outcome.NOT_FOUND


def test_fingerprint_is_decoded_from_its_canonical_bytes() -> None:
    assert fingerprint_of(CANONICAL) == FINGERPRINT
    for wrong in (CANONICAL[1:], CANONICAL[:-1], CANONICAL + b"x"):
        with pytest.raises(MalformedError):
            fingerprint_of(wrong)


# ---------------------------------------------------------------- policies and quotas


def test_policies_and_quotas_have_revisions(control: Control) -> None:
    assert control.run(Kind.SET_POLICY, commands.set_policy("price", b"1", 0)).outcome is Outcome.OK
    taken = control.run(Kind.SET_POLICY, commands.set_policy("price", b"2", 0))
    outcome, revision = numbered(taken)
    assert outcome is Outcome.CONDITION
    newer = control.run(Kind.SET_POLICY, commands.set_policy("price", b"2", revision))
    assert numbered(newer)[1] > revision
    control.run(Kind.SET_QUOTA, commands.set_quota("t", 1 << 40))
    assert control.machine.values.quota_bytes("t") == 1 << 40
    assert control.run(Kind.SET_QUOTA, commands.set_quota("t", 0)).outcome is Outcome.OK
    assert control.machine.values.quota_bytes("t") is None
    gone = control.run(Kind.SET_QUOTA, commands.set_quota("t", 0))
    assert gone.outcome is Outcome.NOT_FOUND


# ---------------------------------------------------------------- watching and snapshots


def followed(state: dict[tuple[int, bytes], bytes], changes: list[Change]) -> None:
    for one in changes:
        if one.value:
            state[one.kind, one.name] = one.value
        else:
            state.pop((one.kind, one.name), None)


def busy(control: Control) -> None:
    control.bootstrap().create()
    control.create("other", POLICY._replace(tier=2))
    control.bump()
    control.delete("other")
    control.join(5)
    control.mark(NodeState.SUSPECT)
    control.run(Kind.SET_LEADER, commands.set_leader(1, "k-a-1", 3))
    control.run(Kind.MOVE_SLOTS, move_slots(1, [Move(0, 0, 1)]))
    control.run(Kind.SET_POLICY, commands.set_policy("price", b"1"))
    control.run(Kind.SET_QUOTA, commands.set_quota("t", 5))
    control.acquire("one")
    remove(control, "k-c-1", 0)


def test_replaying_the_change_feed_yields_the_full_state(control: Control) -> None:
    busy(control)
    state: dict[tuple[int, bytes], bytes] = {}
    after = 0
    while changes := control.machine.feed.since(after, 3):
        followed(state, changes)
        after = changes[-1].revision
    everything: dict[tuple[int, bytes], bytes] = {}
    followed(everything, control.machine.everything())
    assert state == everything
    assert after == control.machine.revision
    assert decode_slots(state[kinds.SLOTS, b""])[0] == control.machine.epoch
    namespace = NamespaceEntry.decode(state[kinds.NAMESPACE, b"t\0n"])
    assert namespace.generation == 2
    assert NodeEntry.decode(state[kinds.NODE, b"k-a-0"]).state is NodeState.SUSPECT
    assert LeaseEntry.decode(state[kinds.LEASE, b"scale"]).holder == "one"
    assert (kinds.NODE, b"k-c-1") not in state


def test_snapshot_restores_the_whole_state(control: Control) -> None:
    busy(control)
    copy = restored(control.machine)
    assert copy.digest() == control.machine.digest()
    assert isinstance(copy, ControlMachine)
    assert copy.cluster_map() == control.machine.cluster_map()
    twin = Control(copy)
    assert twin.create("later").number == control.create("later").number == 3
    assert twin.acquire("one") == control.acquire("one")
    assert copy.digest() == control.machine.digest()
    assert copy.feed.since(0, 9) is None
