"""A second opinion: the client library's own checker, which sees the history and nothing else."""

from __future__ import annotations

from kvorum.client import history
from kvorum.client.history import Kind
from tests.sim.clients import NS, Operation, Outcome
from tests.sim.oracle import Oracle
from tests.sim.requests import Op


def check_histories(oracle: Oracle, histories: list[list[Operation]]) -> int:
    """Report every non-linearizable key to the oracle; return the number of undecided keys.

    An undecided key is neither a pass nor a violation.
    """
    by_key: dict[str, list[history.Operation]] = {}
    for operation in (operation for one in histories for operation in one):
        by_key.setdefault(f"key-{operation.request.key}", []).append(recorded(operation))
    report = history.check(by_key)
    for violation in report.violations:
        text = f"{violation.key}: {violation.kind}: {violation.operations[-1:]}"
        oracle.broken("history", text)
    return len(report.gave_up)


def recorded(operation: Operation) -> history.Operation:
    """Return an operation as a client's recorder would have written it."""
    request, answer = operation.request, operation.answer
    outcome = history.Outcome(operation.outcome.value)
    if operation.outcome is Outcome.UNKNOWN and operation.over and not operation.maybe:
        outcome = history.Outcome.FAIL  # every attempt was refused
    is_read = request.op is Op.READ
    kinds = {Op.READ: Kind.GET, Op.PUT: Kind.PUT, Op.DELETE: Kind.DELETE}
    kind = kinds.get(request.op)
    if kind is None:
        kind = Kind.PUT_IF_VERSION if request.expected else Kind.PUT_IF_ABSENT
    digest: str | None = None if request.op is Op.DELETE else str(request.value)
    version: int | None = None
    if answer is not None:
        absent = answer.version == 0
        version = None if request.op is Op.DELETE else answer.version
        if is_read:
            digest = None if absent else str(answer.value)
            version = None if absent else answer.version
    elif is_read:
        digest = None
    ended = operation.complete_s is not None
    return history.Operation(
        op=kind,
        key=f"key-{request.key}",
        invoke_ns=int(operation.invoke_s * NS),
        complete_ns=int((operation.complete_s or 0.0) * NS) if ended else None,
        outcome=outcome,
        client=f"client-{request.client}",
        digest=digest,
        version=version,
        if_version=request.expected if request.op is Op.CAS else None,
    )
