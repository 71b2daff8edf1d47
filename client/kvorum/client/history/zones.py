"""O(n log n) linearizability check for a register with unconditional writes of unique values.

Gibbons and Korach, "Testing shared memories", SIAM Journal on Computing 26(4), 1997. A write and
the reads of its value form a cluster, with first completion f and last invocation s. The interval
between f and s is its zone (unrelated to availability zones). The history is linearizable if no
read ends before its write begins, zones with f < s do not overlap, and no zone with s <= f lies
inside one of those.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from kvorum.client.history.operation import Kind, Operation, Outcome

FUTURE = "read before its write began"
STALE = "stale read, or order of two values that no moment explains"
VERSIONS = "versions contradict the order of operations"


class Conflict(NamedTuple):
    """A violation and the operations that demonstrate it."""

    kind: str
    operations: tuple[Operation, ...]


class _Cluster:
    __slots__ = ("first_end", "first_ending", "last_begin", "last_beginning", "version", "write")

    def __init__(self, write: Operation | None) -> None:
        self.write = write
        self.version: int | None = None if write is not None else 0
        self.first_end: float = -math.inf if write is None else math.inf
        self.last_begin: float = -math.inf
        self.first_ending: Operation | None = None
        self.last_beginning: Operation | None = None

    def add(self, operation: Operation) -> None:
        end = _end(operation)
        if end < self.first_end:
            self.first_end, self.first_ending = end, operation
        if operation.invoke_ns > self.last_begin:
            self.last_begin, self.last_beginning = operation.invoke_ns, operation
        if self.version is None and operation.version:
            self.version = operation.version

    def shown(self) -> list[Operation]:
        members = (self.write, self.first_ending, self.last_beginning)
        return list(dict.fromkeys(one for one in members if one is not None))


def applies(operations: Iterable[Operation]) -> bool:
    """Return whether the operations are only reads and unconditional writes of unique values."""
    written: set[str | None] = set()
    for operation in operations:
        if operation.op is Kind.PUT:
            if operation.digest in written or operation.digest is None:
                return False
            written.add(operation.digest)
        elif operation.op is not Kind.GET:
            return False
    return True


def conflict(operations: Sequence[Operation]) -> Conflict | None:
    """Return a violation of linearizability, if there is one.

    The key starts absent. `operations` must exclude failures and reads of unknown outcome, and
    every value read must have been written.
    """
    clusters: dict[str | None, _Cluster] = {None: _Cluster(None)}
    for operation in operations:
        if operation.writes:
            clusters[operation.digest] = _Cluster(operation)
            clusters[operation.digest].add(operation)
    for operation in operations:
        if not operation.writes:
            cluster = clusters[operation.digest]
            write = cluster.write
            if write is not None and _end(operation) < write.invoke_ns:
                return Conflict(FUTURE, (write, operation))
            cluster.add(operation)
    return _zone_conflict(list(clusters.values())) or _version_conflict(
        clusters.values(), operations
    )


def _zone_conflict(clusters: list[_Cluster]) -> Conflict | None:
    forward = sorted(
        (one for one in clusters if one.first_end < one.last_begin), key=lambda one: one.first_end
    )
    for one, other in pairwise(forward):
        if other.first_end < one.last_begin:
            return Conflict(STALE, (*one.shown(), *other.shown()))
    ends = [one.first_end for one in forward]
    for other in clusters:
        at = bisect_left(ends, other.last_begin) - 1
        around = forward[at] if at >= 0 else other
        if around is not other and other.first_end < around.last_begin:
            return Conflict(STALE, (*around.shown(), *other.shown()))
    return None


def _version_conflict(
    clusters: Iterable[_Cluster], operations: Iterable[Operation]
) -> Conflict | None:
    """Check that versions map one-to-one to values and increase in real-time order."""
    known: dict[int, Operation] = {}
    for operation in operations:
        if operation.version and operation.digest is not None:
            first = known.setdefault(operation.version, operation)
            if first.digest != operation.digest:
                return Conflict(VERSIONS, (first, operation))
    by_value: dict[str | None, Operation] = {}
    for operation in known.values():
        first = by_value.setdefault(operation.digest, operation)
        if first is not operation:
            return Conflict(VERSIONS, (first, operation))
    later: _Cluster | None = None
    versioned = [one for one in clusters if one.version is not None]
    for one in sorted(versioned, key=lambda one: -(one.version or 0)):
        if later is not None and later.first_end < one.last_begin:
            return Conflict(VERSIONS, (*later.shown(), *one.shown()))
        if later is None or one.first_end < later.first_end:
            later = one
    return None


def _end(operation: Operation) -> float:
    if operation.outcome is Outcome.UNKNOWN or operation.complete_ns is None:
        return math.inf
    return operation.complete_ns
