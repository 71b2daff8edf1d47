"""Two linearizability checks for one key, modelled as a versioned register.

`decide` is the general search of Wing and Gong ("Testing and verifying concurrent objects", 1993),
with the memoization and just-in-time linearization of Lowe ("Testing for linearizability", 2017).
Four rules prune it:
- An observation that matches and does not determine a version is linearized immediately.
- The set of configurations is carried from one completion to the next, so none is visited twice.
- Of equivalent operations with unknown outcome, only one is tried, and a configuration that used
  fewer of them subsumes others in the same state.
- Writes with known versions take effect in version order.

`find_zone_conflict` takes O(n log n) for unconditional writes of unique values (Gibbons and Korach,
"Testing shared memories", SIAM Journal on Computing 26(4), 1997). A write and the reads of its
value form a cluster, with first completion f and last invocation s. The interval between them is
its zone (unrelated to availability zones). The history is linearizable if no read ends before its
write begins, zones with f < s do not overlap, and no zone with s <= f lies inside one of those.
"""

from __future__ import annotations

import enum
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush
from itertools import pairwise
from typing import Final, NamedTuple

from kvorum.client.history.operation import Kind, Operation, Outcome

ABSENT: Final = None
STEPS_MAX: Final = 2_000_000
"""Default limit on state transitions per key."""


_AT_VERSION: Final = (Kind.PUT_IF_VERSION, Kind.DELETE_IF_VERSION)
FUTURE = "read before its write began"
STALE = "stale read, or order of two values that no moment explains"
VERSIONS = "versions contradict the order of operations"


class State(NamedTuple):
    """State of the register.

    Attributes:
        digest: identifies the value; None if absent.
        version: None if no client has learned it.
        floor: the highest version known to have been assigned.
    """

    digest: str | None
    version: int | None
    floor: int


INITIAL: Final = State(ABSENT, 0, 0)


def is_observation(operation: Operation) -> bool:
    """Return whether an operation leaves the key unchanged: a read or a failed condition."""
    return not operation.writes or operation.outcome is Outcome.FAIL


def step(state: State, operation: Operation) -> State | None:
    """Return the state after an operation; None if it is impossible in `state`.

    An observation changes the state only by determining an unknown version.
    """
    if is_observation(operation):
        return _observed(state, operation)
    allowed = _allowed(state, operation)
    if allowed is None:
        return None
    if operation.version is not None and operation.version <= allowed.floor:
        return None
    floor = allowed.floor if operation.version is None else operation.version
    if operation.op in (Kind.DELETE, Kind.DELETE_IF_VERSION):
        return State(ABSENT, 0, floor)
    return State(operation.digest, operation.version, floor)


def _observed(state: State, operation: Operation) -> State | None:
    if operation.outcome is Outcome.FAIL:
        return _refused(state, operation)
    if state.digest != operation.digest:
        return None
    if operation.version is None or state.digest is ABSENT:
        return state
    return _at_version(state, operation.version)


def _allowed(state: State, operation: Operation) -> State | None:
    if operation.op is Kind.PUT_IF_ABSENT:
        return state if state.digest is ABSENT else None
    if operation.op in (Kind.PUT_IF_VERSION, Kind.DELETE_IF_VERSION):
        return _at_version(state, operation.if_version or 0)
    return state


def _refused(state: State, operation: Operation) -> State | None:
    """Apply a failed condition, whose reported version must differ from the required one."""
    actual = operation.version or 0
    expected = 0 if operation.op is Kind.PUT_IF_ABSENT else operation.if_version or 0
    return None if actual == expected else _at_version(state, actual)


def _at_version(state: State, version: int) -> State | None:
    """Return the state if the key can have `version`, where 0 means absent."""
    if state.digest is ABSENT:
        return state if version == 0 else None
    if state.version is None:
        return State(state.digest, version, version) if version > state.floor else None
    return state if state.version == version else None


class Verdict(enum.Enum):
    """Result of a search."""

    HOLDS = "holds"
    VIOLATED = "violated"
    GAVE_UP = "gave up"


class Decision(NamedTuple):
    """A verdict and, for a violation, the operation that cannot be linearized."""

    verdict: Verdict
    operation: Operation | None = None


class _Config(NamedTuple):
    """One possible linearization so far: the state and the pending operations applied to it."""

    state: State
    done: int  # bit set of operations with a known outcome
    unknown: int  # bit set of operations with an unknown outcome


class _OutOfStepsError(Exception):
    pass


class _MinimalConfigs:
    """A set of configurations without subsumed ones."""

    def __init__(self) -> None:
        self._unknown: dict[tuple[State, int], list[int]] = {}

    def add(self, config: _Config) -> bool:
        """Add a configuration unless it is subsumed. Add those with fewer bits first."""
        least = self._unknown.setdefault((config.state, config.done), [])
        if any(not one & ~config.unknown for one in least):
            return False
        least.append(config.unknown)
        return True

    def configs(self) -> set[_Config]:
        return {
            _Config(state, done, bits)
            for (state, done), least in self._unknown.items()
            for bits in least
        }


class _BitAllocator:
    """Assigns reusable bits to pending operations."""

    def __init__(self) -> None:
        self._free: list[int] = []
        self._next = 1

    def acquire(self) -> int:
        if self._free:
            return self._free.pop()
        self._next <<= 1
        return self._next >> 1

    def release(self, bit: int) -> None:
        self._free.append(bit)


class _Search:
    def __init__(self, operations: Iterable[Operation], steps_max: int) -> None:
        self._steps_left = steps_max
        self._versions = sorted(
            one.version
            for one in operations
            if one.version is not None and one.outcome is Outcome.OK and one.writes
        )
        self._known_versions = frozenset(self._versions)
        self._versioned: dict[int, int] = {}  # bits of pending writes by version
        self._bits = _BitAllocator()
        self._writes: dict[int, Operation] = {}  # pending, by bit; certain to take effect
        self._observations: dict[int, Operation] = {}  # pending, by bit
        self._unknown_bits = _BitAllocator()
        self._unknown: dict[tuple[object, ...], tuple[Operation, list[int]]] = {}  # by effect
        self._configs: set[_Config] = {_Config(INITIAL, 0, 0)}

    def call(self, operation: Operation) -> int:
        """Process an invocation; return its bit for `end`, or 0 if it never completes."""
        if operation.outcome is Outcome.UNKNOWN:
            effect = (operation.op, operation.digest, operation.version, operation.if_version)
            self._unknown.setdefault(effect, (operation, []))[1].append(
                self._unknown_bits.acquire()
            )
            return 0
        bit = self._bits.acquire()
        if is_observation(operation):
            self._observations[bit] = operation
            self._configs = {self._observed(config, bit, operation) for config in self._configs}
        else:
            self._writes[bit] = operation
            if operation.version is not None:
                self._versioned[operation.version] = bit
        return bit

    def end(self, bit: int) -> bool:
        """Process a completion; return whether any configuration remains."""
        found = _MinimalConfigs()
        seen = _MinimalConfigs()
        work: list[tuple[int, int, _Config]] = []
        for config in sorted(self._configs, key=lambda one: one.unknown.bit_count()):
            seen.add(config)
            heappush(work, (config.unknown.bit_count(), len(work), config))
        pushed = len(work)
        while work:
            _, _, config = heappop(work)  # fewest unknown operations first, to subsume others
            if config.done & bit:
                found.add(config._replace(done=config.done & ~bit))
                continue
            for other in self._next(config):
                if seen.add(other):
                    heappush(work, (other.unknown.bit_count(), pushed, other))
                    pushed += 1
        write = self._writes.pop(bit, None)
        if write is not None and write.version is not None:
            self._versioned.pop(write.version, None)
        self._observations.pop(bit, None)
        self._bits.release(bit)
        self._configs = found.configs()
        self._drop_obsolete()
        return bool(self._configs)

    def _drop_obsolete(self) -> None:
        """Drop conditional operations whose version is superseded in every configuration."""
        floor = min((config.state.floor for config in self._configs), default=0)
        for effect, (operation, bits) in list(self._unknown.items()):
            if operation.op in _AT_VERSION and 0 < (operation.if_version or 0) < floor:
                del self._unknown[effect]
                mask = sum(bits)
                self._configs = {
                    config._replace(unknown=config.unknown & ~mask) for config in self._configs
                }
                for bit in bits:
                    self._unknown_bits.release(bit)

    def _next(self, config: _Config) -> Iterator[_Config]:
        for bit in self._candidates(config):
            state = self._step(config.state, self._writes[bit])
            if state is not None:
                yield self._all_observed(_Config(state, config.done | bit, config.unknown))
        for bit, operation in self._observations.items():
            if not config.done & bit:  # still pending only if it would determine a version
                state = self._step(config.state, operation)
                if state is not None:
                    yield self._all_observed(_Config(state, config.done | bit, config.unknown))
        for operation, bits in self._unknown.values():
            bit = next((bit for bit in bits if not config.unknown & bit), 0)
            if bit:
                state = self._step(config.state, operation)
                if state is not None and state != config.state:
                    yield self._all_observed(_Config(state, config.done, config.unknown | bit))

    def _candidates(self, config: _Config) -> Iterator[int]:
        """Yield the possible next writes, including at most one with a known version."""
        for bit, operation in self._writes.items():
            if operation.version is None and not config.done & bit:
                yield bit
        at = bisect_right(self._versions, config.state.floor)
        if at < len(self._versions):
            bit = self._versioned.get(self._versions[at], 0)
            if bit and not config.done & bit:
                yield bit

    def _step(self, state: State, operation: Operation) -> State | None:
        self._steps_left -= 1
        if self._steps_left < 0:
            raise _OutOfStepsError
        if state.version is None and _expected_version(operation) in self._known_versions:
            return None  # that version belongs to another value
        return step(state, operation)

    def _all_observed(self, config: _Config) -> _Config:
        for bit, operation in self._observations.items():
            config = self._observed(config, bit, operation)
        return config

    def _observed(self, config: _Config, bit: int, operation: Operation) -> _Config:
        if config.done & bit or self._step(config.state, operation) != config.state:
            return config
        return config._replace(done=config.done | bit)


def decide(operations: Sequence[Operation], steps_max: int = STEPS_MAX) -> Decision:
    """Search for a linearization of one key that starts absent, within `steps_max` transitions.

    `operations` must exclude reads of unknown outcome and failures that report no version.
    """
    search = _Search(operations, steps_max)
    bits = [0] * len(operations)
    try:
        for _, is_end, number in sorted(_events(operations)):
            operation = operations[number]
            if not is_end:
                bits[number] = search.call(operation)
            elif not search.end(bits[number]):
                return Decision(Verdict.VIOLATED, operation)
    except _OutOfStepsError:
        return Decision(Verdict.GAVE_UP)
    return Decision(Verdict.HOLDS)


def _events(operations: Sequence[Operation]) -> Iterable[tuple[int, bool, int]]:
    """Yield invocation and completion events; on ties, invocations sort first."""
    for number, operation in enumerate(operations):
        yield operation.invoke_ns, False, number
        if operation.outcome is not Outcome.UNKNOWN and operation.complete_ns is not None:
            yield operation.complete_ns, True, number


def _expected_version(operation: Operation) -> int | None:
    """Return the version that an operation implies immediately before it."""
    if is_observation(operation):
        return operation.version
    return operation.if_version if operation.op in _AT_VERSION else None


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


def zones_apply(operations: Iterable[Operation]) -> bool:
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


def find_zone_conflict(operations: Sequence[Operation]) -> Conflict | None:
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
    return _overlap_conflict(list(clusters.values())) or _version_conflict(
        clusters.values(), operations
    )


def _overlap_conflict(clusters: list[_Cluster]) -> Conflict | None:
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
