"""Exports and imports the control state that a backup's catalog lacks.

That is the policies, the billing state and the audit ledgers. An import only adds what the cluster
lacks, so it can be repeated.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Final

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.audit import Update, encode_bodies
from kvorum.consensus.machines.control.billing import encode_import
from kvorum.consensus.machines.control.commands import set_policy
from kvorum.consensus.machines.control.credentials import is_credential
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.errors import InvalidArgumentError, TooLargeError, shown
from kvorum.node.control.cluster.group import Group
from kvorum.node.control.cluster.incarnation import CLUSTER_POLICY
from kvorum.node.member.groups.member_changes import RETIRED_POLICY
from kvorum.placement.edges import EDGES_POLICY
from kvorum.v1.autoscaler_state import STATE_POLICY
from kvorum.v1.backup_pb2 import ControlRecord, SavedLedger, SavedPolicy

_NODE_POLICIES: Final = frozenset({CLUSTER_POLICY, RETIRED_POLICY, EDGES_POLICY, STATE_POLICY})
"""These describe one cluster's nodes. Every other policy is backed up, including future ones."""
_RESTORED_PREFIX: Final = "cluster/restored/"
"""With an incarnation, the name of a policy that exists once that cluster's backup is restored."""
_BILLING_CHUNK_BYTES: Final = 32 << 10
"""Small, because a member applies a whole chunk without a pause."""


def export_records(machine: ControlMachine) -> Iterator[ControlRecord]:
    """Return the state at the time of the call. The billing state is encoded as it is read."""
    records = [
        ControlRecord(policy=SavedPolicy(name=name.decode(), value=entry.value))
        for name, entry in machine.values.policies.items()
        if _is_backed_up(name.decode())
    ]
    records += [
        ControlRecord(ledger=SavedLedger(tenant=tenant, namespace=name, ledger=audit.ledger))
        for tenant, audits in machine.audit.tenants.items()
        for name, audit in audits.items()
        if audit.ledger
    ]
    chunks = machine.billing.encoded(_BILLING_CHUNK_BYTES)
    return itertools.chain(records, (ControlRecord(billing=chunk) for chunk in chunks))


def restored_incarnations(machine: ControlMachine) -> list[int]:
    """Return the clusters whose backups this one continues."""
    names = (name.decode() for name, _ in machine.values.policies.items())
    numbers = (x.removeprefix(_RESTORED_PREFIX) for x in names if x.startswith(_RESTORED_PREFIX))
    return [int(number) for number in numbers if number.isdecimal()]


def _is_backed_up(policy: str) -> bool:
    """The catalog has the tenants' credentials, and the others come from the cluster file."""
    return policy not in _NODE_POLICIES and not is_credential(policy.encode())


class ControlImport:
    """One `ImportControl` call.

    Args:
        control: this node's replica.
        source: the incarnation of the cluster that was backed up.
        own: that of this cluster.
        deadline_s: the time for each proposal.
    """

    def __init__(
        self, control: Group[ControlMachine], source: int, own: int, deadline_s: float
    ) -> None:
        self._control = control
        self._source = source
        self._own = own
        self._deadline_s = deadline_s

    async def add(self, record: ControlRecord) -> None:
        """Add what the cluster lacks of a record.

        Raises:
            InvalidArgumentError: the record is invalid.
            TooLargeError: the cluster has no room for it.
        """
        match record.WhichOneof("item"):
            case "policy":
                await self._add_policy(record.policy.name, record.policy.value)
            case "billing":
                body = encode_import(self._source, self._own, record.billing)
                result = await self._control.submit(Kind.IMPORT_BILLING, body, self._deadline_s)
                _check(result.outcome, "price lists or hot prefixes")
            case "ledger":
                await self._add_ledger(record.ledger)
            case _:
                raise InvalidArgumentError("unknown kind of control state", field="record")

    async def complete(self) -> None:
        """Record that the whole backup is restored."""
        if self._source != self._own:
            await self._add_policy(f"{_RESTORED_PREFIX}{self._source}", b"1")

    async def _add_policy(self, name: str, value: bytes) -> None:
        if not _is_backed_up(name):
            raise InvalidArgumentError(f"a backup cannot set policy {shown(name)}", field="record")
        body = set_policy(name, value, if_revision=0)
        result = await self._control.submit(Kind.SET_POLICY, body, self._deadline_s)
        _check(result.outcome, f"policy {shown(name)}")

    async def _add_ledger(self, saved: SavedLedger) -> None:
        await self._control.barrier(self._deadline_s)
        audit = self._control.machine.audit.find(saved.tenant, saved.namespace)
        if audit is None or audit.ledger:
            return
        update = Update(saved.tenant, saved.namespace, audit.version, saved.ledger, ())
        (body,) = encode_bodies([update])
        result = await self._control.submit(Kind.RECORD_AUDIT, body, self._deadline_s)
        outcome = Outcome(result.body[0]) if result.outcome is Outcome.OK else result.outcome
        _check(outcome, f"audit ledger of {shown(saved.namespace)}")


def _check(outcome: Outcome, what: str) -> None:
    """Raise unless the cluster now has the record, or has a value of its own in that place."""
    if outcome is Outcome.CAPACITY:
        raise TooLargeError(
            f"the cluster has no room for the backup's {what}",
            hint="remove some of the cluster's own, and repeat the restore",
        )
    if outcome not in (Outcome.OK, Outcome.CONDITION):
        raise InvalidArgumentError(
            f"the control group rejected the backup's {what}: {outcome.name}", field="record"
        )
