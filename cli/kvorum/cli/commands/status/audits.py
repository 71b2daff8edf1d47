"""The engines' audits in `kvorum status`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from kvorum.client import NodeStatus
from kvorum.core.audit.ledger import EngineState, FindingState
from kvorum.tools.text import Table, format_count, format_uptime

ROWS_MAX: Final = 12

_READERS_MAX: Final = 2
_LEFT: Final = frozenset(
    {"audits of", "namespace", "engine", "name", "state", "finding", "writer", "readers"}
)
_Json: TypeAlias = Mapping[str, Any]


def audit_reports(nodes: Iterable[NodeStatus]) -> list[_Json]:
    """Return the audits according to the control group's most advanced replica."""
    by_index = {
        replica.applied_index: node.audits
        for node in nodes
        for replica in node.groups
        if replica.group == "control"
    }
    return list(by_index[max(by_index)]) if by_index else []


def audit_headline(audits: Iterable[_Json]) -> str:
    """Return the summary line's note on running engines that may not use the cache."""
    stopped = sum(
        engine["running"] and engine["state"] != EngineState.SERVING
        for audit in audits
        for engine in audit["engines"]
    )
    return f", {format_count(stopped, 'engine')} stopped by audits" if stopped else ""


def audit_tables(audits: Sequence[_Json]) -> tuple[Table, Table, Table]:
    """Return the tables of the namespaces, of their engines and of their findings."""
    engines = [(audit, engine) for audit in audits for engine in audit["engines"]]
    engines.sort(key=lambda pair: pair[1]["state"] == EngineState.SERVING)
    findings = [(audit, finding) for audit in audits for finding in audit["findings"]]
    findings.sort(key=lambda pair: pair[1]["age_s"])
    return (
        _table(
            "Audits that differed in the last day",
            ("audits of", *(state.value for state in FindingState), "blocks deleted"),
            [_namespace_row(audit) for audit in audits],
        ),
        _table(
            "Their engines",
            ("namespace", "engine", "name", "state", "for"),
            [_engine_row(*pair) for pair in engines],
        ),
        _table(
            "Their findings",
            ("namespace", "finding", "ago", "tokens", "writer", "readers"),
            [_finding_row(*pair) for pair in findings],
        ),
    )


def _table(title: str, columns: tuple[str, ...], rows: list[tuple[str, ...]]) -> Table:
    shown = rows[:ROWS_MAX]
    if omitted := len(rows) - len(shown):
        shown.append((f"{omitted} more in --json", *[""] * (len(columns) - 1)))
    return Table(title, columns, shown, _LEFT)


def _namespace(audit: _Json) -> str:
    return f"{audit['tenant']}/{audit['namespace']}"


def _namespace_row(audit: _Json) -> tuple[str, ...]:
    states = Counter(finding["state"] for finding in audit["findings"])
    counts = (str(states[state]) for state in FindingState)
    return _namespace(audit), *counts, str(audit["deleted_blocks"])


def _engine_row(audit: _Json, engine: _Json) -> tuple[str, ...]:
    state = engine["state"].replace("_", " ")
    if not engine["running"]:
        state = "gone" if state == EngineState.SERVING else f"{state}, gone"
    age = "-" if engine["age_s"] is None else format_uptime(engine["age_s"])
    return _namespace(audit), engine["id"], engine["name"] or "unknown", state, age


def _finding_row(audit: _Json, finding: _Json) -> tuple[str, ...]:
    first, readers = finding["first_token"], finding["readers"]
    if len(readers) > _READERS_MAX:
        readers = [*readers[:_READERS_MAX], f"+{len(readers) - _READERS_MAX}"]
    return (
        _namespace(audit),
        finding["state"],
        format_uptime(finding["age_s"]),
        f"{first}-{first + finding['tokens'] - 1}",
        finding["writer"] or "unknown",
        " ".join(readers),
    )
