"""Checks histories key by key, with the fastest algorithm that applies."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from kvorum.client.history import linearizability
from kvorum.client.history.files import History
from kvorum.client.history.linearizability import STEPS_MAX, Verdict, is_observation
from kvorum.client.history.operation import STRONG, Kind, Operation, Outcome

NEVER_WRITTEN: Final = "value that nobody wrote"
UNEXPLAINED: Final = "no order of operations explains this answer"
_UNREAD: Final = "\0unread"
_SHOWN_MAX: Final = 6
_VIOLATIONS_MAX: Final = 1_000
_CONDITIONAL: Final = (Kind.PUT_IF_ABSENT, Kind.PUT_IF_VERSION, Kind.DELETE_IF_VERSION)
_DELETES: Final = (Kind.DELETE, Kind.DELETE_IF_VERSION)


@dataclass(frozen=True, slots=True)
class Violation:
    """A key whose history violates its tier's guarantee.

    Attributes:
        key: the key.
        kind: description of the violation.
        operations: up to six operations that demonstrate it.
    """

    key: str
    kind: str
    operations: tuple[Operation, ...]

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        shown = [msgspec.to_builtins(operation) for operation in self.operations]
        return {"key": self.key, "kind": self.kind, "operations": shown}


@dataclass(slots=True)
class Report:
    """Result of a check.

    Attributes:
        keys: number of keys checked.
        operations: number of operations on them.
        violations: the first 1,000 violations.
        violated: total number of keys with a violation.
        gave_up: undecided keys, which do not count as passed.
    """

    keys: int = 0
    operations: int = 0
    violations: list[Violation] = field(default_factory=list)
    violated: int = 0
    gave_up: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Whether every key was decided and has no violation."""
        return not self.violated and not self.gave_up

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        return {
            "keys": self.keys,
            "operations": self.operations,
            "ok": self.ok,
            "violations": [violation.as_json() for violation in self.violations],
            "violated": self.violated,
            "gave_up": self.gave_up,
        }


def check(
    by_key: Mapping[str, Sequence[Operation]],
    *,
    undecided: Iterable[str] = (),
    steps_max: int = STEPS_MAX,
) -> Report:
    """Check every key.

    A strong-tier key must be linearizable, starting absent. An eventual-tier read may be stale or
    miss, but must not return a value that was never written, such as a mix of two writes.

    Args:
        by_key: the operations on each key, in any order.
        undecided: keys with an incomplete history, which are reported as undecided.
        steps_max: state transitions that the search may try per key before it gives up.
    """
    report = Report(gave_up=sorted(set(undecided)))
    for key, operations in by_key.items():
        report.keys += 1
        report.operations += len(operations)
        verdict = _check_key(key, operations, steps_max)
        if isinstance(verdict, Violation):
            report.violated += 1
            if len(report.violations) < _VIOLATIONS_MAX:
                report.violations.append(verdict)
        elif verdict is Verdict.GAVE_UP and key not in report.gave_up:
            report.gave_up.append(key)
    return report


def _check_key(key: str, operations: Sequence[Operation], steps_max: int) -> Violation | Verdict:
    informative = [operation for operation in operations if _is_informative(operation)]
    phantom = _never_written(informative)
    if phantom is not None:
        return Violation(key, NEVER_WRITTEN, (phantom,))
    if any(operation.tier != STRONG for operation in informative):
        return Verdict.HOLDS
    resolved = _drop_unread_writes(_resolve_writes(informative))
    if linearizability.zones_apply(resolved):
        found = linearizability.find_zone_conflict(resolved)
        return Verdict.HOLDS if found is None else _violation(key, found.kind, found.operations)
    decision = linearizability.decide(resolved, steps_max)
    if decision.verdict is Verdict.VIOLATED and decision.operation is not None:
        shown = _context_of(informative, decision.operation)
        return _violation(key, UNEXPLAINED, shown)
    return decision.verdict


def _is_informative(operation: Operation) -> bool:
    """Return whether an operation took effect, may have, or observed the key."""
    if operation.outcome is Outcome.FAIL:
        return operation.op in _CONDITIONAL and operation.version is not None
    return operation.writes or operation.outcome is Outcome.OK


def _never_written(operations: Sequence[Operation]) -> Operation | None:
    begun: dict[str | None, int] = {}
    for operation in operations:
        if not is_observation(operation):
            first = begun.get(operation.digest, operation.invoke_ns)
            begun[operation.digest] = min(first, operation.invoke_ns)
    for operation in operations:
        if operation.op is Kind.GET and operation.digest is not None:
            first_ns = begun.get(operation.digest)
            end_ns = operation.complete_ns
            if first_ns is None or (end_ns is not None and end_ns < first_ns):
                return operation
    return None


def _resolve_writes(operations: Sequence[Operation]) -> list[Operation]:
    """Complete writes from the reads of their values; unread unknown writes share one digest."""
    puts = Counter(
        one.digest for one in operations if not is_observation(one) and one.op not in _DELETES
    )
    shown: dict[str, Operation] = {}
    for operation in operations:
        if operation.op is Kind.GET and operation.digest is not None:
            first = shown.setdefault(operation.digest, operation)
            if (operation.complete_ns or 0) < (first.complete_ns or 0) or first.version is None:
                shown[operation.digest] = _merged(operation, first)
    return [_resolve(operation, puts, shown) for operation in operations]


def _merged(one: Operation, other: Operation) -> Operation:
    """Return a read with the earlier end of both, and a version if either has one."""
    end_ns = min(one.complete_ns or 0, other.complete_ns or 0)
    version = other.version if one.version is None else one.version
    return msgspec.structs.replace(one, complete_ns=end_ns, version=version)


def _resolve(
    operation: Operation, puts: Counter[str | None], shown: Mapping[str, Operation]
) -> Operation:
    if is_observation(operation) or operation.op in _DELETES or operation.digest is None:
        return operation
    read = shown.get(operation.digest)
    unknown = operation.outcome is Outcome.UNKNOWN
    if read is None:
        return msgspec.structs.replace(operation, digest=_UNREAD) if unknown else operation
    if puts[operation.digest] != 1:
        return operation
    version = read.version if operation.version is None else operation.version
    if not unknown:
        return msgspec.structs.replace(operation, version=version)
    # Only this write can have produced the value, so it took effect before the read ended.
    return msgspec.structs.replace(
        operation, outcome=Outcome.OK, complete_ns=read.complete_ns, version=version
    )


def _drop_unread_writes(operations: list[Operation]) -> list[Operation]:
    """Drop unread writes of unknown outcome, unless a conditional operation may depend on them."""
    certain = [operation for operation in operations if operation.digest != _UNREAD]
    conditional = any(operation.op in _CONDITIONAL for operation in certain)
    return operations if conditional else certain


def _context_of(operations: Sequence[Operation], last: Operation) -> tuple[Operation, ...]:
    """Return `last` and the operations that started most recently before it ended."""
    end_ns = last.complete_ns or 0
    begun = [one for one in operations if one.invoke_ns <= end_ns and one is not last]
    begun.sort(key=lambda one: one.invoke_ns)
    return (*begun[-(_SHOWN_MAX - 1) :], last)


def _violation(key: str, kind: str, operations: Sequence[Operation]) -> Violation:
    return Violation(key, kind, tuple(operations[:_SHOWN_MAX]))


def judge(history: History, steps: int) -> Report:
    """Check a history; one that is incomplete or empty leaves the result undecided."""
    return check(history.by_key, undecided=history.gaps(), steps_max=steps)
