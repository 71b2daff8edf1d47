"""ControlMachine: the slot map, nodes, leaders and leases."""

from __future__ import annotations

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control.commands import Bootstrap, LeaseGuard
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.nodes import NodeState
from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap, SlotRun
from kvorum.placement.topology import Member
from tests.unit.consensus.machines.controlling import (
    MEMBERS,
    SLOTS,
    Control,
    numbered,
    remove,
)
from tests.unit.consensus.machines.manual_commands import (
    move_slots,
    set_slots,
)


@pytest.fixture
def control() -> Control:
    return Control(ControlMachine())


# ---------------------------------------------------------------- the map


def test_cluster_is_bootstrapped_once(control: Control) -> None:
    assert control.machine.cluster_map() is None
    control.bootstrap()
    initial = control.machine.cluster_map()
    assert initial is not None
    assert (initial.cluster, initial.epoch, initial.slots) == ("kvorum", 1, SLOTS)
    assert set(initial.members) == set(MEMBERS)
    same = Bootstrap("kvorum", 9, SlotMap.even(1), MEMBERS).encode()
    assert numbered(control.run(Kind.BOOTSTRAP, same)) == (Outcome.ALREADY_STORED, 1)
    other = Bootstrap("other", 1, SLOTS, MEMBERS).encode()
    assert control.run(Kind.BOOTSTRAP, other).outcome is Outcome.CONFLICT


@pytest.mark.parametrize(
    "command",
    [
        Bootstrap("kvorum", 0, SLOTS, MEMBERS),
        Bootstrap("kvorum", 1, SlotMap.even(3), MEMBERS),  # a shard without a member
        Bootstrap("kvorum", 1, SLOTS, (*MEMBERS, MEMBERS[0])),
        Bootstrap("No Name", 1, SLOTS, MEMBERS),
        Bootstrap("kvorum", 1, SLOTS, ()),
    ],
)
def test_inconsistent_bootstrap_is_malformed(control: Control, command: Bootstrap) -> None:
    assert control.run(Kind.BOOTSTRAP, command.encode()).outcome is Outcome.MALFORMED
    assert control.machine.cluster_map() is None


def test_slots_change_by_compare_and_set_on_the_epoch(control: Control) -> None:
    control.bootstrap()
    moved = control.run(Kind.MOVE_SLOTS, move_slots(1, [Move(0, 0, 1), Move(1, 0, 1)]))
    assert numbered(moved) == (Outcome.OK, 2)
    assert control.machine.slots is not None
    assert control.machine.slots.owners[:3] == (1, 1, 0)
    stale = control.run(Kind.MOVE_SLOTS, move_slots(1, [Move(2, 0, 1)]))
    assert numbered(stale) == (Outcome.STALE_EPOCH, 2)
    wrong = control.run(Kind.MOVE_SLOTS, move_slots(2, [Move(2, 0, 1), Move(0, 0, 1)]))
    assert numbered(wrong) == (Outcome.CONDITION, 2)
    assert control.machine.slots.owners[2] == 0  # all moves or none
    whole = SlotMap.from_runs([SlotRun(16_384, 1)])
    assert numbered(control.run(Kind.SET_SLOTS, set_slots(2, whole))) == (Outcome.OK, 3)
    unstaffed = control.run(Kind.SET_SLOTS, set_slots(3, SlotMap.even(3)))
    assert numbered(unstaffed) == (Outcome.FORBIDDEN, 3)


def test_commands_before_bootstrap_return_not_found(control: Control) -> None:
    for kind, body in (
        (Kind.SET_SLOTS, set_slots(0, SLOTS)),
        (Kind.MOVE_SLOTS, move_slots(0, [])),
        (Kind.JOIN_NODE, commands.join_node(MEMBERS[0], 1)),
        (Kind.SET_LEADER, commands.set_leader(0, "k-a-0", 1)),
    ):
        assert control.run(kind, body).outcome is Outcome.NOT_FOUND


# ---------------------------------------------------------------- nodes


def test_node_joins_only_with_its_latest_incarnation(control: Control) -> None:
    control.bootstrap()
    assert control.join(5) is Outcome.OK
    assert control.join(5) is Outcome.OK  # the same again
    assert control.join(4) is Outcome.STALE_INCARNATION
    assert control.join(0) is Outcome.STALE_INCARNATION
    assert control.machine.epoch == 1
    moved = Member("k-a-0", "a", 0, "127.0.0.1:9999")
    assert control.join(5, moved) is Outcome.CONFLICT  # one address per incarnation
    assert control.join(6, moved) is Outcome.OK
    assert control.machine.epoch == 2  # clients find nodes by the map


def test_join_with_a_conflicting_position_zone_or_address_is_refused(control: Control) -> None:
    control.bootstrap()
    for member in (
        Member("k-a-0", "b", 0, "127.0.0.1:9999"),
        Member("other", "a", 0, "127.0.0.1:9999"),
        Member("other", "d", 7, MEMBERS[1].address),
    ):
        assert control.join(9, member) is Outcome.CONFLICT
    assert control.join(9, Member("other", "a", 7, "127.0.0.1:9999")) is Outcome.OK
    assert control.machine.epoch == 2
    assert control.machine.cluster_map() is not None


def test_a_node_is_suspected_before_it_is_down(control: Control) -> None:
    control.bootstrap()
    control.join(5)
    assert control.mark(NodeState.DOWN) is Outcome.FORBIDDEN
    assert control.mark(NodeState.SUSPECT, incarnation=4) is Outcome.STALE_INCARNATION
    assert control.mark(NodeState.SUSPECT, incarnation=6) is Outcome.FORBIDDEN
    assert control.mark(NodeState.SUSPECT) is Outcome.OK
    assert control.mark(NodeState.DOWN) is Outcome.OK
    assert control.mark(NodeState.DOWN) is Outcome.OK
    assert control.join(6) is Outcome.OK
    entry = control.machine.registry.nodes.get(b"k-a-0")
    assert entry is not None
    assert (entry.state, entry.incarnation) == (NodeState.UP, 6)
    assert control.mark(NodeState.UP, name="none") is Outcome.NOT_FOUND


def test_removal_refuses_a_live_node_and_the_last_replica_of_a_slot(control: Control) -> None:
    control.bootstrap()
    control.join(5)
    assert remove(control, "k-a-0", 5) is Outcome.FORBIDDEN
    control.mark(NodeState.DRAINING)
    control.mark(NodeState.DRAINED)
    assert remove(control, "k-a-0", 4) is Outcome.STALE_INCARNATION
    assert remove(control, "k-a-0", 5) is Outcome.OK
    assert control.machine.epoch == 2
    assert remove(control, "k-b-0", 0) is Outcome.OK
    assert remove(control, "k-c-0", 0) is Outcome.FORBIDDEN
    assert control.machine.cluster_map() is not None


def test_shard_leader_changes_only_with_a_higher_term(control: Control) -> None:
    def lead(shard: int, node: str, term: int) -> tuple[Outcome, int]:
        return numbered(control.run(Kind.SET_LEADER, commands.set_leader(shard, node, term)))

    control.bootstrap()
    assert lead(1, "k-a-1", 3) == (Outcome.OK, 3)
    assert lead(1, "k-a-1", 3) == (Outcome.ALREADY_STORED, 3)
    assert lead(1, "k-b-1", 3) == (Outcome.CONDITION, 3)
    assert lead(1, "k-b-1", 2) == (Outcome.CONDITION, 3)
    assert lead(1, "k-b-1", 4) == (Outcome.OK, 4)
    assert lead(9, "k-b-1", 4) == (Outcome.NOT_FOUND, 0)


# ---------------------------------------------------------------- leases


def test_lease_has_one_holder_and_its_token_fences_earlier_ones(control: Control) -> None:
    outcome, first = control.acquire("one")
    assert outcome is Outcome.OK
    assert control.acquire("two") == (Outcome.LEASE_HELD, first)
    outcome, second = control.acquire("one")  # a restart fences the earlier token
    assert outcome is Outcome.OK
    assert second > first
    assert control.renew(first) is Outcome.STALE_TOKEN
    control.tick(99)
    assert control.renew(second) is Outcome.OK
    control.tick(198)
    assert control.acquire("two")[0] is Outcome.LEASE_HELD
    control.tick(199)
    assert control.renew(second) is Outcome.STALE_TOKEN  # expired
    outcome, third = control.acquire("two")
    assert outcome is Outcome.OK
    assert third > second
    release = control.run(Kind.RELEASE_LEASE, commands.release_lease("scale", second))
    assert release.outcome is Outcome.STALE_TOKEN
    release = control.run(Kind.RELEASE_LEASE, commands.release_lease("scale", third))
    assert release.outcome is Outcome.OK
    assert control.acquire("one")[1] > third


def test_guarded_commands_are_refused_after_the_lease_expires(control: Control) -> None:
    control.bootstrap()
    _, token = control.acquire("one")
    guard = LeaseGuard("scale", token)
    done = control.run(Kind.MOVE_SLOTS, move_slots(1, [Move(0, 0, 1)], guard))
    assert numbered(done) == (Outcome.OK, 2)
    control.tick(100)
    late = control.run(Kind.MOVE_SLOTS, move_slots(2, [Move(1, 0, 1)], guard))
    assert late.outcome is Outcome.STALE_TOKEN
    slots = control.run(Kind.SET_SLOTS, set_slots(2, SLOTS, guard))
    assert slots.outcome is Outcome.STALE_TOKEN
    assert remove(control, "k-a-0", 0, guard) is Outcome.STALE_TOKEN
    assert control.machine.epoch == 2


def test_leases_are_bounded(control: Control, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.consensus.machines.control.nodes.LEASES_MAX", 1)
    control.acquire("one", lease="a")
    assert control.acquire("one", lease="b")[0] is Outcome.CAPACITY
    control.tick(100)
    assert control.acquire("one", lease="b")[0] is Outcome.OK
    assert control.acquire("one", ttl_ms=0)[0] is Outcome.MALFORMED
    assert control.acquire("one", ttl_ms=3_600_001)[0] is Outcome.MALFORMED
