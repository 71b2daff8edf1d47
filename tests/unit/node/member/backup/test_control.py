"""A backup has all state of both machines that a new cluster cannot derive.

New state fails the first test. Add it to the backup and to the restore test in
`tests/integration/cli/test_backup_rebuilt.py`, or list it here with the reason why it is left out.
"""

import asyncio
import dataclasses
from decimal import Decimal

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control.audit import NamespaceAudit, Update, encode_bodies
from kvorum.consensus.machines.control.billing import HotPrefix, Prices, Report, Totals, encode_body
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.namespaces import NamespaceEntry, NamespacePolicy
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.manifests import Manifest
from kvorum.consensus.machines.shard.named_values import NamedValue
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.core.pricing import PriceList
from kvorum.node.member.backup.control import ControlImport, export_records, restored_incarnations
from kvorum.v1.backup_pb2 import ControlRecord, SavedPolicy
from tests.unit.consensus.machines.proposing import Log, restored

BACKED_UP = {
    "the catalog": """
        control.cluster control.protocol_level control.namespaces.table control.host_leases
        control.values.quotas control.host_logs.roster
        namespace.tenant namespace.name namespace.fingerprint namespace.policy
    """,
    "the control state": """
        control.values.policies control.billing.prices control.billing.hot control.billing.days
        control.billing.restored_days control.billing._reporters control.audit.tenants audit.ledger
        control.billing._starts
    """,
    "the pages": """
        shard.manifests._records shard.named._records block.parts block.slot
        value.expires_ms value.slot value.is_reference value.data
    """,
}
LEFT_OUT = {
    "it belongs to one log": """
        control.applied control.clock_ms control.revision control.sessions control.feed
        control._handlers control._garbage
        shard.applied shard.clock_ms shard.revision shard.protocol_level shard.sessions shard.feed
        shard._handlers shard._garbage
    """,
    "it describes the nodes": """
        control.epoch control.slots control.registry control.leases control.moves
        shard.slot_ownership shard.manifests.zones_target block.zones
    """,
    "a restore assigns it anew": """
        control.namespaces.numbers control.namespaces.forgotten audit.version
        namespace.number namespace.revision namespace.created namespace.generation
        block.version block.generation block.group block.write_id block.changed_ms
        value.version value.generation value.changed_ms
    """,
    "it is computed from other state": """
        control.audit._namespaces control.host_logs._exists shard.quotas shard.removals
        shard.manifests.floors shard.manifests._usage block.digest block.size_bytes
        shard.named.floors shard.named._order shard.named._bytes shard.named._usage
    """,
    "what was deleted is not exported": "namespace.deleted block.deleted",
    "hosts discard their blocks when they join a new cluster": """
        control.host_logs.end control.host_logs._logs control.host_logs._unpins
        control.host_logs._epochs
    """,
    "it describes the engines of one cluster": "control.models",
    "engines report it again": "audit.engines audit.deleted_blocks",
}
ONE = Totals(1, 16, 0, Decimal("0.2"), Decimal("0.1"))


def attributes(path, holder, listed):
    """Yield an object's attributes, and in place of one with listed parts, those parts."""
    for name, value in vars(holder).items():
        own = f"{path}.{name}"
        if any(one.startswith(f"{own}.") for one in listed):
            yield from attributes(own, value, listed)
        else:
            yield own


def test_all_state_is_backed_up_or_left_out_for_a_reason():
    listed = " ".join([*BACKED_UP.values(), *LEFT_OUT.values()]).split()
    found = [
        *attributes("control", ControlMachine(), listed),
        *attributes("shard", ShardMachine(), listed),
        *(f"namespace.{name}" for name in NamespaceEntry._fields),
        *(f"block.{name}" for name in Manifest._fields),
        *(f"value.{name}" for name in NamedValue._fields),
        *(f"audit.{field.name}" for field in dataclasses.fields(NamespaceAudit)),
    ]
    assert sorted(found) == sorted(listed)


class Cluster:
    """A control group of one replica, with the namespace t/n."""

    def __init__(self, incarnation):
        self.incarnation = incarnation
        self.machine = ControlMachine()
        self.log = Log(self.machine)
        create = commands.create_namespace("t", "n", b"model", NamespacePolicy(replicas=1))
        self.log.run(Kind.CREATE_NAMESPACE, create)

    async def barrier(self, _deadline_s):
        pass

    async def submit(self, kind, body, _deadline_s):
        return self.log.run(kind, body)

    def use(self, day=1, reporter=None, sequence=None):
        reporter = (reporter or self.incarnation).to_bytes(16)
        report = Report("t", "n", day, reporter, sequence or self.machine.applied, ONE)
        self.log.run(Kind.RECORD_USAGE, encode_body([report]))

    def requests(self, day=1):
        return self.machine.billing.usage_on(day, "t")["n"].requests

    def configure(self, value):
        self.log.run(Kind.SET_POLICY, commands.set_policy("a later setting", b"%d" % value))
        self.log.run(Kind.SET_BILLING, encode_body(Prices("t", "", PriceList(Decimal(value)))))
        self.log.run(Kind.SET_BILLING, encode_body(HotPrefix("t", "n", "p", value, bytes(16))))
        (body,) = encode_bodies([Update("t", "n", 0, b"%d" % value, ())])
        assert self.log.run(Kind.RECORD_AUDIT, body).body == bytes([Outcome.OK])

    def settings(self):
        machine = self.machine
        policy = machine.values.policies.get(b"a later setting").value
        ledger = machine.audit.find("t", "n").ledger
        return policy, ledger, dict(machine.billing.prices), dict(machine.billing.hot)

    def backup(self):
        return self.incarnation, list(export_records(self.machine))

    def restore(self, backup):
        source, records = backup

        async def run():
            importing = ControlImport(self, source, self.incarnation, 1.0)
            for record in records:
                await importing.add(record)
            await importing.complete()

        asyncio.run(run())
        assert restored(self.machine).digest() == self.machine.digest()


def test_settings_are_restored_unless_the_cluster_has_its_own():
    old, empty, configured = Cluster(1), Cluster(2), Cluster(3)
    old.configure(5)
    configured.configure(7)
    own = configured.settings()
    empty.restore(old.backup())
    configured.restore(old.backup())
    assert empty.settings() == old.settings()
    assert configured.settings() == own


def test_usage_counts_once_in_any_order_of_restores():
    first, second, third = Cluster(1), Cluster(2), Cluster(3)
    first.use()
    monday = first.backup()
    first.use()
    tuesday = first.backup()
    second.use()
    for backup in (tuesday, tuesday, monday, second.backup()):
        second.restore(backup)
        assert second.requests() == 3
    for backup in (monday, second.backup(), tuesday):
        third.restore(backup)
    assert third.requests() == 3
    assert sorted(restored_incarnations(third.machine)) == [1, 2]
    first.use()
    first.restore(third.backup())
    assert first.requests() == 4


def test_a_report_that_is_resent_after_a_restore_counts_once():
    old, new = Cluster(1), Cluster(2)
    old.use(reporter=9, sequence=1)
    new.restore(old.backup())
    new.use(reporter=9, sequence=1)
    assert new.requests() == 1


def test_restored_days_expire_first_and_displace_no_later_ones(monkeypatch):
    monkeypatch.setattr(limits, "USAGE_DAYS_MAX", 2)
    old, new = Cluster(1), Cluster(2)
    old.use(day=1)
    old.use(day=2)
    new.use(day=3)
    new.restore(old.backup())
    new.restore(old.backup())
    assert sorted(new.machine.billing.days) == [2, 3]
    new.use(day=4)
    assert (sorted(new.machine.billing.days), new.machine.billing.restored_days) == ([3, 4], {})


def test_a_price_list_without_room_fails_the_restore(monkeypatch):
    old = Cluster(1)
    old.configure(5)
    monkeypatch.setattr(limits, "PRICE_LISTS_MAX", 0)
    with pytest.raises(TooLargeError, match="no room"):
        Cluster(2).restore(old.backup())


@pytest.mark.parametrize("name", ["host-credential", "credential/0", "cluster/incarnation"])
def test_credentials_and_the_identity_are_neither_exported_nor_imported(name):
    old = Cluster(1)
    old.log.run(Kind.SET_POLICY, commands.set_policy(name, b"1"))
    assert old.backup() == (1, [])
    with pytest.raises(InvalidArgumentError, match="cannot set policy"):
        Cluster(2).restore((1, [ControlRecord(policy=SavedPolicy(name=name, value=b"1"))]))


@pytest.mark.parametrize("line", [b"[]", b'["row","t","n",1,[1,1,0,"NaN","1"]]'])
def test_invalid_billing_state_changes_nothing(line):
    new = Cluster(2)
    valid = b'["row","t","n",1,[1,1,0,"1","1"]]\n'
    with pytest.raises(InvalidArgumentError, match="MALFORMED"):
        new.restore((1, [ControlRecord(billing=valid + line)]))
    assert new.machine.billing.days == {}
