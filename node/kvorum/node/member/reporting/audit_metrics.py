"""The metrics of the audit ledgers, which the members of shard 0 export."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, TypeAlias

from kvorum.core.audit.ledger import EngineState, FindingState
from kvorum.system.exposition import Metric, Series

RECENT_S: Final = 900
"""How long a finding, or a faulty writer that has left, has a series."""
SERIES_MAX: Final = 16
"""Series of one metric for one namespace."""

_Audit: TypeAlias = Mapping[str, Any]
"""A result of `describe_audit`."""


def _metric(
    name: str, text: str, labels: str, read: Callable[[_Audit], Series]
) -> Metric[Sequence[_Audit]]:
    """Declare a metric of each namespace. `read` returns its most important series first."""

    def read_all(audits: Sequence[_Audit]) -> Series:
        return {
            (audit["tenant"], audit["namespace"], *values): value
            for audit in audits
            for values, value in list(read(audit).items())[:SERIES_MAX]
        }

    kind: Literal["counter", "gauge"] = "counter" if name.endswith("_total") else "gauge"
    names = ("tenant", "cache_namespace", *labels.split())
    return Metric(f"kvorum_audit_{name}", kind, text, names, read_all)


def _stopped_engines(audit: _Audit) -> Series:
    series: dict[tuple[str, ...], float] = {}
    for engine in audit["engines"]:
        state = engine["state"]
        is_new_writer = state == EngineState.FAULTY_WRITER and engine["age_s"] < RECENT_S
        if state != EngineState.SERVING and (engine["running"] or is_new_writer):
            series[engine["id"], engine["name"], state] = 1
    return series


def _recent(audit: _Audit, amount: Callable[[Mapping[str, Any]], int]) -> Series:
    names = {engine["id"]: engine["name"] for engine in audit["engines"]}
    series: Counter[tuple[str, ...]] = Counter()
    for finding in sorted(audit["findings"], key=lambda x: x["state"] != FindingState.REMOVED):
        if finding["age_s"] < RECENT_S:
            writer = finding["writer"] or "unknown"
            series[writer, names.get(writer, ""), finding["state"]] += amount(finding)
    return series


METRICS: Final = (
    _metric(
        "engine_stopped",
        "1 for a running engine that is paused, a faulty_reader or a faulty_writer. "
        "A faulty writer has it for at least 15 minutes, even if it has left.",
        "engine engine_name state",
        _stopped_engines,
    ),
    _metric(
        "recent_findings",
        "Differing blocks that were reported, disputed, dismissed or removed "
        "in the last 15 minutes.",
        "writer writer_name state",
        lambda audit: _recent(audit, lambda _: 1),
    ),
    _metric(
        "recent_finding_tokens",
        "Stored tokens of the audited prompts, from those blocks on.",
        "writer writer_name state",
        lambda audit: _recent(audit, lambda finding: finding["tokens"]),
    ),
    _metric(
        "deleted_blocks_total",
        "Blocks that engines deleted because of audits. It continues across restarts.",
        "",
        lambda audit: {(): audit["deleted_blocks"]},
    ),
)
