"""Selects what operators see of the audit ledgers.

A ledger changes only with a report, and keeps faulty engines for good, so it is aged here.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum.consensus.machines.control.audit import NamespaceAudit
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.node.control.cluster.group import Group
from kvorum.node.member.groups.audit import is_running
from kvorum.v1.audit_pb2 import (
    AUDIT_ENGINE_STATE_PAUSED,
    AUDIT_ENGINE_STATE_SERVING,
    AuditEngineStatus,
    AuditLedger,
    AuditStatus,
)

SHOWN_MS: Final = 86_400_000
"""How long a finding, or a stopped engine that has left, is shown."""
STATUS_NAMESPACES_MAX: Final = 32
"""Namespaces whose audits a node's status has, so that it fits in a message."""


async def audit_statuses(
    control: Group[ControlMachine] | None, now_ms: int, only_tenant: str | None = None
) -> list[AuditStatus]:
    """Return the namespaces with something to show; first those whose stopped engines still run."""
    if control is None:
        return []
    audits = [
        (tenant, name, audit)
        for tenant, of_tenant in control.machine.audit.tenants.items()
        for name, audit in of_tenant.items()
        if audit.ledger and only_tenant in (None, tenant)
    ]
    statuses = []
    for tenant, name, audit in audits:
        status = _status(tenant, name, audit, now_ms)
        if status.findings or status.engines:
            statuses.append(status)
        await asyncio.sleep(0)  # many full ledgers would stall the loop
    return sorted(statuses, key=_namespace_urgency, reverse=True)


def _status(tenant: str, name: str, audit: NamespaceAudit, now_ms: int) -> AuditStatus:
    ledger, since_ms = AuditLedger.FromString(audit.ledger), now_ms - SHOWN_MS
    findings = [finding for finding in ledger.findings if finding.changed_ms > since_ms]
    named = {
        engine
        for finding in findings
        for engine in (finding.writer, finding.reader, *finding.differing, *finding.after_load)
    }
    engines = []
    for record in ledger.engines:
        engine = AuditEngineStatus(record=record)
        if (entry := audit.engines.get(record.engine)) is not None:
            engine.is_running = is_running(entry, now_ms)
            engine.deleted_blocks = entry.deleted_blocks
        is_current = engine.is_running or record.changed_ms > since_ms
        if record.engine in named or (_is_stopped(engine) and is_current):
            engines.append(engine)
    return AuditStatus(
        tenant=tenant,
        namespace=name,
        unix_ms=now_ms,
        findings=sorted(findings, key=lambda finding: finding.changed_ms, reverse=True),
        engines=sorted(engines, key=_engine_urgency, reverse=True),
        deleted_blocks=audit.deleted_blocks,
    )


def _is_stopped(engine: AuditEngineStatus) -> bool:
    return engine.record.state != AUDIT_ENGINE_STATE_SERVING


def _engine_urgency(engine: AuditEngineStatus) -> tuple[bool, bool, bool, int]:
    is_paused = engine.record.state == AUDIT_ENGINE_STATE_PAUSED
    return _is_stopped(engine), not is_paused, engine.is_running, engine.record.changed_ms


def _namespace_urgency(status: AuditStatus) -> tuple[bool, int]:
    needs_action = any(_is_stopped(engine) and engine.is_running for engine in status.engines)
    return needs_action, status.findings[0].changed_ms if status.findings else 0
