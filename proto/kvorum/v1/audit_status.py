"""A namespace's audits in the JSON form of `kvorum status` and the status page."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvorum.core.audit.ledger import Finding
from kvorum.v1 import audit_pb2
from kvorum.v1.audit_messages import finding_of, record_of


def describe_audit(status: audit_pb2.AuditStatus) -> dict[str, Any]:
    """Return a status with ages in seconds, and engine ids as six hexadecimal digits."""
    return {
        "tenant": status.tenant,
        "namespace": status.namespace,
        "deleted_blocks": status.deleted_blocks,
        "engines": [_engine(engine, status.unix_ms) for engine in status.engines],
        "findings": [_finding(finding_of(finding), status.unix_ms) for finding in status.findings],
    }


def _engine(status: audit_pb2.AuditEngineStatus, now_ms: int) -> dict[str, Any]:
    record = record_of(status.record)
    return {
        "id": _id(record.engine),
        "name": record.name,
        "state": record.state.value,
        "age_s": _age_s(record.changed_ms, now_ms) if record.changed_ms else None,
        "running": status.is_running,
        "deleted_blocks": status.deleted_blocks,
    }


def _finding(finding: Finding, now_ms: int) -> dict[str, Any]:
    return {
        "block": f"{finding.block:016x}",
        "state": finding.state.value,
        "age_s": _age_s(finding.changed_ms, now_ms),
        "first_token": finding.first_token,
        "tokens": finding.tokens,
        "writer": _id(finding.writer) if finding.writer else None,
        "readers": _ids((finding.reader, *finding.differing, *finding.after_load)),
        "matching": _ids(finding.matching),
    }


def _id(engine: int) -> str:
    return f"{engine:06x}"


def _ids(engines: Iterable[int]) -> list[str]:
    return [_id(engine) for engine in dict.fromkeys(engines)]


def _age_s(changed_ms: int, now_ms: int) -> float:
    return max(now_ms - changed_ms, 0) / 1000
