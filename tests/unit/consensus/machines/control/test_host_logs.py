"""The hosts' logs: limits, epochs, snapshots and the life of their namespace."""

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control import commands, host_logs
from kvorum.consensus.machines.control.host_logs import Append, Enroll, Forget, RosterEntry
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.placement.hosts.changes import Action, HostChange, Position
from tests.unit.consensus.machines.controlling import CANONICAL, POLICY, Control
from tests.unit.consensus.machines.proposing import restored

START = Position(1, 0)


@pytest.fixture
def control():
    control = Control(ControlMachine())
    for name in "nm":
        control.run(Kind.CREATE_NAMESPACE, commands.create_namespace("t", name, CANONICAL, POLICY))
    return control


def delete(number, namespace="n", **fields):
    change = HostChange("t", namespace, Action.DELETE, keys=bytes([number]) * 64)
    return Append(change._replace(**fields))


def record(control, *operations, run=1):
    return control.run(Kind.RECORD_HOSTS, host_logs.encode_body(run, operations)).outcome


def logged(control, position=START):
    page = control.machine.host_logs.read(position)
    return [(one.number, one.namespace, one.action.name) for one in page.changes]


def test_a_repeated_delete_replaces_the_earlier_one(control):
    revision = control.machine.revision
    record(control, delete(1), delete(1, "m"), delete(1, "unknown"), delete(1))
    assert logged(control) == [(2, "m", "DELETE"), (3, "n", "DELETE")]
    assert control.machine.revision == revision, "older releases follow the change feed"


@pytest.mark.parametrize(("limit", "size"), [("LOG_BYTES_MAX", 600), ("ALL_LOGS_BYTES_MAX", 900)])
def test_only_the_largest_log_is_cut_and_it_states_where(control, monkeypatch, limit, size):
    monkeypatch.setattr(host_logs, limit, size)
    record(control, delete(0, "m"), *map(delete, range(9)))
    assert logged(control) == [(1, "m", "DELETE"), (9, "n", "DISCARD"), (10, "n", "DELETE")]
    assert logged(control, Position(1, 9)) == [(10, "n", "DELETE")]


def test_a_discard_has_the_timestamp_of_the_dropped_overwrites(control, monkeypatch):
    monkeypatch.setattr(host_logs, "LOG_BYTES_MAX", 600)
    overwrite = delete(0, action=Action.OVERWRITE, clock=5)
    record(control, overwrite, *[delete(number, clock=9) for number in range(1, 9)])
    assert control.machine.host_logs.read(START).changes[0].clock == 5


def unpin(number, **fields):
    return delete(number, action=Action.UNPIN, **fields)


def test_unpins_displace_only_unpins_and_repeated_ones_go_first(control, monkeypatch):
    for limit in ("LOG_BYTES_MAX", "UNPINS_BYTES_MAX"):
        monkeypatch.setattr(host_logs, limit, 1_000)
    record(control, delete(0), unpin(1, clock=7), *[unpin(2, clock=at) for at in (9, 8, 8)])
    assert logged(control) == [(1, "n", "DELETE"), (2, "n", "UNPIN"), (5, "n", "UNPIN")]
    record(control, unpin(3), unpin(4))
    kept, release, *rest = control.machine.host_logs.read(START).changes
    assert (kept.number, [one.number for one in rest]) == (1, [6, 7])
    assert release == HostChange("t", "n", Action.UNPIN, clock=9, number=5)

    record(control, *map(delete, range(1, 9)), unpin(5))
    copy = restored(control.machine, control.machine.snapshot())
    assert copy.host_logs.read(START) == control.machine.host_logs.read(START)


def test_a_position_from_before_a_return_to_a_snapshot_is_not_in_the_new_history(control):
    record(control, delete(1))
    record(control, delete(2), delete(3), run=2)
    logs = control.machine.host_logs
    assert logs.read(Position(1, 1)).position == Position(2, 3)
    assert logs.read(Position(1, 2)) is logs.read(Position(3, 0)) is None


def test_a_restarted_host_is_not_forgotten_for_its_earlier_run(control):
    first, second = RosterEntry("gpu", 1, False), RosterEntry("gpu", 2, True)
    record(control, Enroll(first), Enroll(second), Forget(first))
    assert control.machine.host_logs.roster == {"gpu": second}


def test_a_snapshot_has_the_state_at_its_start(control):
    largest = delete(2, keys=bytes(64 * 1_024), clock=2**64 - 1)
    record(control, delete(1), largest, Enroll(RosterEntry("gpu", 1, True)))
    record(control, delete(3, "m"), run=2**63 - 1)
    page, digest = control.machine.host_logs.read(START), control.machine.digest()
    chunks = control.machine.snapshot()
    record(control, delete(1), run=3)
    copy = restored(control.machine, chunks)
    assert (copy.host_logs.read(START), copy.digest()) == (page, digest)
    assert list(copy.host_logs.roster) == ["gpu"]


def test_a_log_ends_with_its_namespace(control):
    record(control, delete(1), delete(1, "m"))
    control.run(Kind.DELETE_NAMESPACE, commands.delete_namespace("t", "n"))
    assert logged(control) == [(2, "m", "DELETE")]


@pytest.mark.parametrize(
    "fields",
    [{"keys": b"x"}, {"keys": bytes(64 * 1_025)}, {"slot": 16_384}, {"clock": -1}, {"action": 9}],
)
def test_a_command_with_an_invalid_change_has_no_effect(control, fields):
    assert record(control, delete(1), delete(2, **fields)) is Outcome.MALFORMED
    assert not control.machine.host_logs.is_in_use
