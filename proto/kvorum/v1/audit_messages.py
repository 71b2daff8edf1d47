"""Converts audit reports and ledgers to and from their messages, whose fields have equal names."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final, TypeVar

from kvorum.core import limits
from kvorum.core.audit.ledger import (
    OPINIONS_MAX,
    Comparison,
    EngineRecord,
    EngineState,
    Finding,
    FindingState,
    Ledger,
    Opinion,
    Report,
)
from kvorum.core.audit.stamps import ENGINE_MAX
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.validation import check_count, check_range
from kvorum.v1 import audit_pb2

E = TypeVar("E", bound=StrEnum)


def _by_number(members: type[E], prefix: str) -> Mapping[int, E]:
    return {getattr(audit_pb2, f"{prefix}_{member.name}"): member for member in members}


_COMPARISONS: Final = _by_number(Comparison, "AUDIT_COMPARISON")
_FINDING_STATES: Final = _by_number(FindingState, "AUDIT_FINDING_STATE")
_ENGINE_STATES: Final = _by_number(EngineState, "AUDIT_ENGINE_STATE")


def _fields(kind: type[Any], source: object, **converted: object) -> dict[str, Any]:
    """Return the fields of the dataclass `kind`, read from an instance or from its message."""
    return {name: getattr(source, name) for name in kind.__dataclass_fields__} | converted


def report_message(report: Report) -> audit_pb2.AuditReport:
    """Return a report's message. The name is made valid, so that it cannot silence its engine.

    Raises:
        InvalidArgumentError: a number does not fit its field.
    """
    printable = "".join(char if char.isprintable() else "?" for char in report.name)
    name = printable.encode()[: limits.AUDIT_NAME_BYTES_MAX].decode(errors="ignore")
    opinions = [
        _fields(Opinion, opinion, comparison=f"AUDIT_COMPARISON_{opinion.comparison.name}")
        for opinion in report.opinions
    ]
    try:
        return audit_pb2.AuditReport(**_fields(Report, report, name=name, opinions=opinions))
    except ValueError as error:
        raise InvalidArgumentError(f"invalid audit report: {error}", field="report") from error


def report_of(message: audit_pb2.AuditReport) -> Report:
    """Return the report in an untrusted message, or raise `InvalidArgumentError`."""
    check_range(message.engine, 1, ENGINE_MAX, "report.engine")
    if len(message.name.encode()) > limits.AUDIT_NAME_BYTES_MAX or not message.name.isprintable():
        raise InvalidArgumentError(
            f"report.name is {shown(message.name)}",
            field="report.name",
            limit=f"{limits.AUDIT_NAME_BYTES_MAX} bytes of printable characters",
        )
    check_count(message.opinions, OPINIONS_MAX, "report.opinions", low=0)
    return Report(**_fields(Report, message, opinions=tuple(map(_opinion_of, message.opinions))))


def _opinion_of(message: audit_pb2.AuditOpinion) -> Opinion:
    check_range(message.comparison, 1, max(_COMPARISONS), "report.opinions.comparison")
    check_range(message.writer, 0, ENGINE_MAX, "report.opinions.writer")
    return Opinion(**_fields(Opinion, message, comparison=_COMPARISONS[message.comparison]))


def ledger_message(ledger: Ledger) -> audit_pb2.AuditLedger:
    """Return a ledger's message."""
    findings = [
        _fields(Finding, finding, state=f"AUDIT_FINDING_STATE_{finding.state.name}")
        for finding in ledger.findings
    ]
    engines = [
        _fields(EngineRecord, record, state=f"AUDIT_ENGINE_STATE_{record.state.name}")
        for record in ledger.engines
    ]
    return audit_pb2.AuditLedger(**_fields(Ledger, ledger, findings=findings, engines=engines))


def ledger_of(message: audit_pb2.AuditLedger) -> Ledger:
    """Return the ledger in a message. A state of a later release reads as one that loads no KV."""
    findings = tuple(map(finding_of, message.findings))
    engines = tuple(map(record_of, message.engines))
    return Ledger(**_fields(Ledger, message, findings=findings, engines=engines))


def finding_of(message: audit_pb2.AuditFinding) -> Finding:
    """Return the finding in a message."""
    fields = _fields(
        Finding,
        message,
        state=_FINDING_STATES.get(message.state, FindingState.DISPUTED),
        after_load=tuple(message.after_load),
        differing=tuple(message.differing),
        matching=tuple(message.matching),
    )
    return Finding(**fields)


def record_of(message: audit_pb2.AuditEngine) -> EngineRecord:
    """Return the engine's record in a message."""
    state = _ENGINE_STATES.get(message.state, EngineState.PAUSED)
    return EngineRecord(**_fields(EngineRecord, message, state=state))
