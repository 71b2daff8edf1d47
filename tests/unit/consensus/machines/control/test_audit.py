"""The audit state: compare-and-set, limits, snapshots and the life of its namespace."""

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control.audit import EngineEntry, Update, encode_bodies
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core import limits
from tests.unit.consensus.machines.controlling import CANONICAL, POLICY, Control
from tests.unit.consensus.machines.proposing import restored


@pytest.fixture
def control():
    control = Control(ControlMachine())
    for tenant, name in ("tn", "tm", "un"):
        body = commands.create_namespace(tenant, name, CANONICAL, POLICY)
        control.run(Kind.CREATE_NAMESPACE, body)
    return control


def entry(engine, reported_ms=0, deleted_blocks=0, name="pod"):
    return EngineEntry(engine, name, reported_ms, deleted_blocks, is_advisory=False)


def record(control, *engines, scope="tn", version=0, ledger=None):
    (body,) = encode_bodies([Update(*scope, version, ledger, engines)])
    return Outcome(*control.run(Kind.RECORD_AUDIT, body).body)


def test_only_a_ledger_needs_and_changes_the_version(control):
    revision = control.machine.revision
    assert record(control, entry(1), ledger=b"a") is Outcome.OK
    assert record(control, entry(2), ledger=b"b") is Outcome.CONDITION
    assert record(control, entry(3)) is Outcome.OK
    audit = control.machine.audit.find("t", "n")
    assert (audit.version, audit.ledger, list(audit.engines)) == (1, b"a", [1, 3])
    assert control.machine.revision == revision, "older releases follow the change feed"


def test_the_state_ends_with_its_namespace_and_the_version_still_grows(control):
    record(control, entry(1), ledger=b"a")
    control.bump()
    assert control.delete(if_revision=99).outcome is Outcome.CONDITION
    assert control.machine.audit.find("t", "n").ledger == b"a"
    control.delete()
    assert record(control, entry(1)) is Outcome.NOT_FOUND
    assert list(control.machine.audit.encoded(1_000)) == []
    control.create()
    assert record(control, ledger=b"late") is Outcome.CONDITION
    assert control.machine.audit.find("t", "n").version > 1


def test_deleted_blocks_count_once_in_any_order(control):
    record(control, *(entry(1, deleted_blocks=count) for count in (5, 5, 3, 7)))
    record(control, entry(2, deleted_blocks=1))
    assert control.machine.audit.find("t", "n").deleted_blocks == 8


def test_a_tenant_displaces_only_its_own_least_recent_engines(control, monkeypatch):
    monkeypatch.setattr(limits, "AUDIT_ENGINES_MAX", 3)
    record(control, entry(9), scope="un")
    record(control, entry(1, 10), entry(2, 20), entry(1, 30))
    record(control, entry(3, 40), entry(4, 50), scope="tm")
    kept = [list(control.machine.audit.find(*scope).engines) for scope in ("tn", "tm", "un")]
    assert kept == [[1], [3, 4], [9]]


def test_ledgers_are_limited_per_namespace_and_tenant(control, monkeypatch):
    assert record(control, ledger=bytes(limits.AUDIT_LEDGER_BYTES_MAX + 1)) is Outcome.CAPACITY
    monkeypatch.setattr(limits, "AUDIT_TENANT_BYTES_MAX", 10)
    assert record(control, ledger=bytes(8)) is Outcome.OK
    assert record(control, ledger=bytes(3), scope="tm") is Outcome.CAPACITY
    assert record(control, ledger=bytes(10), version=1) is Outcome.OK
    assert record(control, ledger=bytes(10), scope="un") is Outcome.OK


def test_a_snapshot_holds_the_largest_updates_and_ignores_later_ones(control):
    ledger, name = bytes(limits.AUDIT_LEDGER_BYTES_MAX), '"' * limits.AUDIT_NAME_BYTES_MAX
    for version in range(32):
        engines = (entry(2**24 - 128 * version - at, 2**41, 2**64 - 1, name) for at in range(128))
        assert record(control, *engines, version=version, ledger=ledger) is Outcome.OK
    digest, chunks = control.machine.digest(), control.machine.snapshot()
    record(control, entry(1), version=32, ledger=b"later")
    replica = Control(restored(control.machine, chunks))
    assert replica.machine.digest() == digest
    record(replica, entry(1), version=32, ledger=b"later")
    assert replica.machine.digest() == control.machine.digest()


@pytest.mark.parametrize(
    "line",
    [b"{", b"\xff", b'["t","n",-1,null,[]]', b'["t","n",0,null,[[1,"",0,%d,false]]]' % 2**64],
)
def test_a_malformed_line_changes_nothing(control, line):
    (valid,) = encode_bodies([Update("t", "n", 0, b"a", ())])
    assert control.run(Kind.RECORD_AUDIT, valid + line).outcome is Outcome.MALFORMED
    assert control.machine.audit.tenants == {}
