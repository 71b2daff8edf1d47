"""Checks a history for linearizability in linear time, using the log as the witness.

A store whose operations each take effect at one index of one log is linearizable if (a) each
response follows from the commands up to its index, and (b) the indexes respect real time: an
operation that completed before another began precedes it. Both are checked for all keys together,
which is stronger than for each key alone.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field

from tests.sim.clients import Operation, Outcome
from tests.sim.model import POISON
from tests.sim.oracle import Oracle
from tests.sim.requests import Op
from tests.sim.subjects import Subject

Name = tuple[int, int]


@dataclass
class Effect:
    """The first index of a client's write in the log, and its result."""

    index: int
    result: bytes
    successes: set[bytes] = field(default_factory=set)


def judge(oracle: Oracle, histories: list[list[Operation]], subject: Subject) -> None:
    """Report to the oracle every operation whose response contradicts the log."""
    operations = [operation for history in histories for operation in history]
    completed = [operation for operation in operations if operation.answer is not None]
    reads: dict[int, list[Operation]] = {}
    for operation in completed:
        if operation.request.op is Op.READ:
            reads.setdefault(_at(operation), []).append(operation)
    effects = _replay(oracle, reads, subject)
    for operation in completed:
        if operation.request.op is not Op.READ:
            _check_write(oracle, operation, effects.get(_name(operation)), subject)
    _check_order(oracle, completed, effects)
    _check_refusals(oracle, operations, effects)


def _at(operation: Operation) -> int:
    assert operation.answer is not None
    return operation.answer.at


def _name(operation: Operation) -> Name:
    return operation.request.client, operation.request.sequence


def _replay(
    oracle: Oracle, reads: dict[int, list[Operation]], subject: Subject
) -> dict[Name, Effect]:
    """Replay the log; compare each read with what is there at its index."""
    machine = subject.machine()
    effects: dict[Name, Effect] = {}
    for index in [0, *sorted(oracle.log)]:
        if index and oracle.log[index][0] != POISON:
            command = oracle.log[index][0]
            _take_effect(effects, index, command, machine.apply(index, command), subject)
        for operation in reads.pop(index, []):
            truth = subject.read(machine, operation.request.key)
            if operation.answer != truth:
                oracle.broken("not-linearizable", f"{operation}, the log says {truth}")
    for operation in (operation for left in reads.values() for operation in left):
        oracle.broken("not-linearizable", f"read at an index that no replica applied: {operation}")
    for name, effect in effects.items():
        if len(effect.successes) > 1:
            oracle.broken("applied-twice", f"{name}: {effect.successes}")
    return effects


def _take_effect(
    effects: dict[Name, Effect], index: int, command: bytes, result: bytes, subject: Subject
) -> None:
    name = subject.name_of(command)
    if name is not None:
        effect = effects.setdefault(name, Effect(index, result))
        if subject.is_success(result):
            effect.successes.add(result)


def _check_write(
    oracle: Oracle, operation: Operation, effect: Effect | None, subject: Subject
) -> None:
    if effect is None:
        oracle.broken("lost-write", f"acknowledged, and in no log: {operation}")
        return
    answer = operation.answer
    assert answer is not None
    truth = subject.answer(operation.request, answer.at, effect.result)
    if answer != truth:
        oracle.broken("wrong-answer", f"{operation}, the log says {truth}")


def _check_order(oracle: Oracle, completed: list[Operation], effects: dict[Name, Effect]) -> None:
    """An operation that completed before another began must precede it in the log."""
    ending: list[tuple[float, int, int]] = []
    newest, newest_operation = 0, None
    ordered = sorted(completed, key=lambda operation: operation.invoke_s)
    for number, operation in enumerate(ordered):
        while ending and ending[0][0] < operation.invoke_s:
            _, point, which = heapq.heappop(ending)
            if point > newest:
                newest, newest_operation = point, ordered[which]
        is_read = operation.request.op is Op.READ
        effect = None if is_read else effects.get(_name(operation))
        point = _at(operation) if effect is None else effect.index
        if newest_operation is not None and (point < newest or (point == newest and not is_read)):
            oracle.broken("not-linearizable", f"{operation} is older than {newest_operation}")
        assert operation.complete_s is not None
        heapq.heappush(ending, (operation.complete_s, point, number))


def _check_refusals(
    oracle: Oracle, operations: list[Operation], effects: dict[Name, Effect]
) -> None:
    """A write whose attempts were all definitely refused must not be in the log."""
    for operation in operations:
        refused = operation.answer is None and operation.over and not operation.maybe
        if refused and _name(operation) in effects:
            oracle.broken("refused-but-applied", f"{operation}")


def acknowledged(histories: list[list[Operation]]) -> tuple[int, int]:
    """How many writes and how many reads were answered."""
    done = [op for history in histories for op in history if op.outcome is not Outcome.UNKNOWN]
    reads = sum(op.request.op is Op.READ for op in done)
    return len(done) - reads, reads
