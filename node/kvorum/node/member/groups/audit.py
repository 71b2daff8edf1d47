"""Applies the audit rules to the engines' reports, commits the result, and wakes its watchers."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, NoReturn, TypeAlias

from kvorum.consensus.interface import Event
from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.audit import (
    EngineEntry,
    NamespaceAudit,
    Update,
    encode_bodies,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core import limits
from kvorum.core.audit import rules
from kvorum.core.audit.generation import NO_GENERATION, Generation
from kvorum.core.audit.ledger import ACTIVE_S, HEARTBEAT_S, EngineState, Ledger, Report
from kvorum.core.errors import (
    InternalError,
    KvorumError,
    NamespaceNotFoundError,
    QuotaError,
    UnavailableError,
)
from kvorum.node.control.cluster.group import Group, require_control
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.reports import QueuedReport, ReportQueue
from kvorum.node.runtime.clock import Clock
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import audit_pb2
from kvorum.v1.audit_messages import ledger_message, ledger_of

_LOG: Final = logging.getLogger(__name__)

REFRESH_S: Final = HEARTBEAT_S / 2
"""Age of an engine's entry from which a report that changes nothing is committed too."""

_PROPOSAL_S: Final = 3.0
_ATTEMPTS_MAX: Final = 8
"""Attempts at one batch. A member that wins a conflict pauses, so the others win the next ones."""

_Queued: TypeAlias = QueuedReport[tuple[NamespaceId, Report]]
_Batch: TypeAlias = Mapping[NamespaceId, Sequence[_Queued]]


def find_audit(machine: ControlMachine, name: NamespaceId) -> NamespaceAudit:
    """Return a namespace's audit state, or raise `NamespaceNotFoundError`."""
    audit = machine.audit.find(name.tenant, name.name)
    if audit is None:
        raise NamespaceNotFoundError(
            f"tenant {name.tenant} has no namespace {name.name}", field="namespace"
        )
    return audit


def decode_ledger(data: bytes) -> Ledger:
    """Decode a `NamespaceAudit.ledger`."""
    return ledger_of(audit_pb2.AuditLedger.FromString(data))


def is_running(entry: EngineEntry, now_ms: int) -> bool:
    """Return whether an engine has reported recently."""
    return now_ms - entry.reported_ms <= ACTIVE_S * 1000


class AuditRecorder:
    """Submits this node's audit commands."""

    def __init__(self, groups: Groups, clock: Clock) -> None:
        self._groups = groups
        self.clock = clock
        self._queue = ReportQueue("audit", self._propose)

    async def record(self, name: NamespaceId, report: Report) -> NamespaceAudit:
        """Return the state after a valid report. After a `KvorumError` it may be sent again."""
        control = require_control(self._groups.control)
        await self._queue.put(name.tenant, (name, report))
        return find_audit(control.machine, name)

    async def run(self) -> NoReturn:
        """Propose the waiting reports until cancelled."""
        await self._queue.run()

    async def _propose(self, batch: Sequence[_Queued]) -> None:
        by_namespace = defaultdict(list)
        for queued in batch:
            name, _ = queued.report
            by_namespace[name].append(queued)
        pending: _Batch = by_namespace
        for _attempt in range(_ATTEMPTS_MAX):
            pending = await self._commit(pending, await self._updates(pending))
            if not pending:
                return
        raise UnavailableError(f"other members changed the ledger in {_ATTEMPTS_MAX} attempts")

    async def _updates(self, batch: _Batch) -> dict[NamespaceId, Update]:
        """Return the updates of a batch, and finish the reports that need none."""
        machine = await self._groups.read_control(_PROPOSAL_S)
        updates = {}
        for name, waiting in batch.items():
            # A sender that has timed out is already trying another member.
            reports = [report for _, (_, report), done in waiting if not done.cancelled()]
            try:
                audit = find_audit(machine, name)
                update = await _derive_update(name, audit, reports, self.clock.unix_ms())
            except NamespaceNotFoundError as error:
                _finish(waiting, error)
            except Exception:  # noqa: BLE001  # a bug fails the reports, not the node
                _LOG.exception("audit rules failed: tenant=%s namespace=%s", name.tenant, name.name)
                _finish(waiting, InternalError("internal error; see the node's log"))
            else:
                if update.ledger is None and not update.engines:
                    _finish(waiting)
                else:
                    updates[name] = update
        return updates

    async def _commit(self, batch: _Batch, updates: Mapping[NamespaceId, Update]) -> _Batch:
        """Submit updates, and return the reports whose namespace has changed meanwhile."""
        control = require_control(self._groups.control)
        outcomes = b""
        for body in encode_bodies(updates.values()):
            outcomes += (await control.submit(Kind.RECORD_AUDIT, body, _PROPOSAL_S)).body
        conflicts = {}
        for name, outcome in zip(updates, outcomes, strict=True):
            if outcome == Outcome.OK:
                _finish(batch[name])
            elif outcome == Outcome.CAPACITY:
                _finish(batch[name], _no_room(name))
            else:
                conflicts[name] = batch[name]
        return conflicts


def _finish(waiting: Sequence[_Queued], error: KvorumError | None = None) -> None:
    for queued in waiting:
        queued.finish(error)


def _no_room(name: NamespaceId) -> QuotaError:
    return QuotaError(
        f"tenant {name.tenant} has no room for the audit ledger of {name.name}",
        limit=f"{limits.AUDIT_LEDGER_BYTES_MAX} bytes per namespace and "
        f"{limits.AUDIT_TENANT_BYTES_MAX} per tenant",
        hint="delete namespaces that are no longer used",
    )


async def _derive_update(
    name: NamespaceId, audit: NamespaceAudit, reports: Sequence[Report], now_ms: int
) -> Update:
    """Apply the rules to reports. `audit` is read before the first `await`, which may change it."""
    version, before = audit.version, decode_ledger(audit.ledger)
    # An entry from after an engine was stopped shows which others have run beside it.
    stopped_ms = {
        x.engine: x.changed_ms for x in before.engines if x.state is EngineState.FAULTY_WRITER
    }
    due = tuple(
        EngineEntry(report.engine, report.name, now_ms, report.deleted_blocks, report.is_advisory)
        for report in reports
        if _is_due(
            audit.engines.get(report.engine), report, now_ms, stopped_ms.get(report.engine, 0)
        )
    )
    engines = audit.engines | {entry.engine: entry for entry in due}
    names = {engine: entry.name for engine, entry in engines.items()}
    active = {
        engine
        for engine, entry in engines.items()
        if is_running(entry, now_ms) and not entry.is_advisory
    }
    ledger = before
    for report in _relevant(reports, before):
        ledger = rules.apply(ledger, report, names=names, active=active, now_ms=now_ms)
        await asyncio.sleep(0)  # a batch on a full ledger would stall the loop
    encoded = None if ledger == before else ledger_message(ledger).SerializeToString()
    return Update(name.tenant, name.name, version, encoded, due)


def _relevant(reports: Sequence[Report], ledger: Ledger) -> list[Report]:
    """Return the reports that the rules must see. Each takes milliseconds on a full ledger.

    The heartbeat of an engine that the ledger does not mention only makes the changes that need
    time. Any other report makes those too.
    """
    mentioned = {record.engine for record in ledger.engines}
    mentioned.update(report.engine for report in reports if report.opinions)
    for finding in ledger.findings:
        mentioned.update(finding.after_load, finding.differing, finding.matching)
    return [report for report in reports if report.engine in mentioned] or list(reports[:1])


def _is_due(known: EngineEntry | None, report: Report, now_ms: int, stopped_ms: int) -> bool:
    """Return whether an engine's entry is missing, outdated, or dated by a clock that was ahead."""
    return (
        known is None
        or known.reported_ms < stopped_ms
        or abs(now_ms - known.reported_ms) >= REFRESH_S * 1000
        or report.deleted_blocks > known.deleted_blocks
        or (report.name, report.is_advisory) != (known.name, known.is_advisory)
    )


class LedgerWatches:
    """Wakes the watchers of a ledger when it or its namespace's generation changes.

    Those of one namespace share an event.
    """

    def __init__(self, control: Group[ControlMachine]) -> None:
        self._machine = control.machine
        self._watched: dict[NamespaceId, tuple[tuple[int, Generation], asyncio.Event]] = {}
        control.subscribe(self._on_event)

    def generation(self, name: NamespaceId) -> Generation:
        """Return the local replica's generation of a namespace."""
        entry = self._machine.namespaces.find(name.tenant, name.name)
        return NO_GENERATION if entry is None else Generation(entry.created, entry.generation)

    async def wait_newer(
        self, name: NamespaceId, version: int, wait_s: float, known: Generation = NO_GENERATION
    ) -> NamespaceAudit:
        """Return the local state once it is later than `version` or `known`, or after `wait_s`.

        Raises:
            NamespaceNotFoundError: the namespace does not exist, or was deleted meanwhile.
        """
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + wait_s
        while True:
            audit = find_audit(self._machine, name)
            generation = self.generation(name)
            is_newer = audit.version > version or NO_GENERATION < known < generation
            if is_newer or loop.time() >= ends_s:
                return audit
            seen = audit.version, generation
            _, changed = self._watched.setdefault(name, (seen, asyncio.Event()))
            if not await wait_for_event(changed, ends_s - loop.time()):
                return find_audit(self._machine, name)

    def _on_event(self, _: Event) -> None:
        for name, (seen, changed) in list(self._watched.items()):
            audit = self._machine.audit.find(name.tenant, name.name)
            if audit is None or (audit.version, self.generation(name)) != seen:
                del self._watched[name]
                changed.set()
