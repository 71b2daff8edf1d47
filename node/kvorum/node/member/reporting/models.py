"""Selects what operators see of the models: their names, their engines and their accounts."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from kvorum.consensus.machines.control.audit import NamespaceAudit
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.models import ModelEntry
from kvorum.consensus.machines.control.namespaces import ON_HOSTS
from kvorum.core.audit.ledger import ACTIVE_S, EngineState
from kvorum.node.control.cluster.group import Group
from kvorum.node.member.groups.audit import decode_ledger, is_running
from kvorum.node.member.groups.buffer_reasons import BufferReasons
from kvorum.node.member.groups.refusals import EngineRefusals
from kvorum.v1.model_status import REFUSED, SERVING, STOPPED
from kvorum.v1.usage_pb2 import ModelStatus

STATUS_MODELS_MAX: Final = 256
"""Models in a node's status, so that it fits in a message."""
_ENGINE_NAMES_MAX: Final = 16


async def model_statuses(
    control: Group[ControlMachine] | None,
    refusals: EngineRefusals,
    buffer_reasons: BufferReasons,
    now_ms: int,
    only_tenant: str | None = None,
) -> list[ModelStatus]:
    """Return the namespaces that have had a report; first those with engines, or recent use."""
    if control is None:
        return []
    machine, statuses = control.machine, []
    audited = {(tenant, name) for tenant, names in machine.audit.tenants.items() for name in names}
    for tenant, name in sorted(audited | machine.models.entries.keys()):
        audit, namespace = machine.audit.find(tenant, name), machine.namespaces.find(tenant, name)
        if audit is None or namespace is None or only_tenant not in (None, tenant):
            continue
        entry = machine.models.find(tenant, name)
        engines = _running_engines(entry, audit, refusals, now_ms)
        by_urgency = sorted(engines, key=lambda engine: engines[engine] == SERVING)
        status = ModelStatus(
            tenant=tenant,
            namespace=name,
            names=entry.names,
            key_layout=entry.key_layout,
            idle_s=max(now_ms - entry.used_ms, 0) / 1000 if entry.used_ms else None,
            engines=Counter(engines.values()),
            engine_names=[audit.engines[one].name for one in by_urgency[:_ENGINE_NAMES_MAX]],
            totals=entry.totals,
            recent=entry.recent(now_ms),
            is_on_hosts=namespace.policy.at_writer >= ON_HOSTS,
        )
        for engine in engines:
            if reason := buffer_reasons.find(
                tenant, name, engine, now_ms, machine.billing.is_recorded
            ):
                status.buffer_reasons[audit.engines[engine].name] = reason
        statuses.append(status)
        await asyncio.sleep(0)  # thousands of engines would stall the loop
    statuses.sort(key=lambda one: (not one.engines, not one.HasField("idle_s"), one.idle_s))
    return statuses[:STATUS_MODELS_MAX]


def _running_engines(
    entry: ModelEntry, audit: NamespaceAudit, refusals: EngineRefusals, now_ms: int
) -> dict[int, str]:
    """Return the state of each running engine, by id. Every engine reports to the audit ledger."""
    records = decode_ledger(audit.ledger).engines
    audited_out = {one.engine for one in records if one.state is not EngineState.SERVING}
    stopped, states = set(entry.stopped), {}
    for engine, known in audit.engines.items():
        refused_ms = refusals.latest_ms(entry.namespace, engine)
        if refused_ms > max(known.reported_ms, now_ms - ACTIVE_S * 1000):
            states[engine] = REFUSED
        elif is_running(known, now_ms) and engine not in stopped:
            states[engine] = STOPPED if engine in audited_out else SERVING
    return states
