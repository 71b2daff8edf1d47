"""Whether some order of operations explains what every client of one key was told.

Wing and Gong ("Testing and verifying concurrent objects", 1993) search for it; Lowe ("Testing for
linearizability", 2017) remembers configurations, and lets an operation take effect only when some
operation that has ended needs it. Four things keep the search small. An observation that fits and
settles nothing is taken at once: waiting cannot help. Configurations are a set that is
carried from one end of an operation to the next, so that none is looked at twice. Of operations
without known outcome that would do the same, only one is tried; and of two configurations in the
same state, the one that used fewer of them replaces the other: what it did not use it may still
use, or never. Writes that were told their versions can take effect in no other order than that.

What one key does, one operation after the other: the model that histories are compared with.

The state is a value, its version, and the last version that is known to have been given: versions
grow. A write whose outcome its client never learnt has a version that nobody may know.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Final, NamedTuple

from kvorum.client.history.operation import Kind, Operation, Outcome

ABSENT: Final = None
STEPS_MAX: Final = 2_000_000
"""Transitions that one key may take to decide, unless told otherwise."""


_AT_VERSION: Final = (Kind.PUT_IF_VERSION, Kind.DELETE_IF_VERSION)


class State(NamedTuple):
    """A key at one moment.

    Attributes:
        digest: names its value; None if it is absent.
        version: of the value; None if nobody was told.
        floor: the highest version known to have been given.
    """

    digest: str | None
    version: int | None
    floor: int


INITIAL: Final = State(ABSENT, 0, 0)


def is_observation(operation: Operation) -> bool:
    """Whether it leaves the key as it is: a read, or a condition that did not hold."""
    return not operation.writes or operation.outcome is Outcome.FAIL


def step(state: State, operation: Operation) -> State | None:
    """Return the state after an operation; None if it cannot happen in this state.

    Who names the version of a value whose version nobody was told settles it: an observation may
    change the state in this way alone.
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
    """A conditional write was told the version that is there, and it is not the one asked for."""
    there = operation.version or 0
    asked = 0 if operation.op is Kind.PUT_IF_ABSENT else operation.if_version or 0
    return None if there == asked else _at_version(state, there)


def _at_version(state: State, version: int) -> State | None:
    """Return the state if the key has this version, 0 for absent, or can have had it."""
    if state.digest is ABSENT:
        return state if version == 0 else None
    if state.version is None:
        return State(state.digest, version, version) if version > state.floor else None
    return state if state.version == version else None


class Verdict(enum.Enum):
    """How a search ended."""

    HOLDS = "holds"
    VIOLATED = "violated"
    GAVE_UP = "gave up"


class Decision(NamedTuple):
    """How a search ended, and the operation whose end nothing explains."""

    verdict: Verdict
    operation: Operation | None = None


class _Config(NamedTuple):
    """One way in which things may have gone: the state, and which pending operations are in it."""

    state: State
    done: int  # bits of those that have ended or will end
    open: int  # bits of those whose outcome nobody knows


class _OutOfStepsError(Exception):
    pass


class _Least:
    """Configurations, without those that another one makes superfluous."""

    def __init__(self) -> None:
        self._opens: dict[tuple[State, int], list[int]] = {}

    def add(self, config: _Config) -> bool:
        """Add one; return whether it was news. Those with fewer bits must come first."""
        least = self._opens.setdefault((config.state, config.done), [])
        if any(not one & ~config.open for one in least):
            return False
        least.append(config.open)
        return True

    def configs(self) -> set[_Config]:
        """Return them."""
        return {
            _Config(state, done, bits)
            for (state, done), least in self._opens.items()
            for bits in least
        }


class _Bits:
    """Numbers of pending operations, as bits that are used again."""

    def __init__(self) -> None:
        self._free: list[int] = []
        self._next = 1

    def take(self) -> int:
        if self._free:
            return self._free.pop()
        self._next <<= 1
        return self._next >> 1

    def give(self, bit: int) -> None:
        self._free.append(bit)


class _Search:
    def __init__(self, operations: Iterable[Operation], steps_max: int) -> None:
        self._left = steps_max
        self._versions = sorted(
            one.version
            for one in operations
            if one.version is not None and one.outcome is Outcome.OK and one.writes
        )
        self._given = frozenset(self._versions)
        self._versioned: dict[int, int] = {}  # bits of pending writes by version
        self._bits = _Bits()
        self._writes: dict[int, Operation] = {}  # pending, by bit; certain to take effect
        self._observations: dict[int, Operation] = {}  # pending, by bit
        self._open_bits = _Bits()
        self._opens: dict[tuple[object, ...], tuple[Operation, list[int]]] = {}  # by what they do
        self._configs: set[_Config] = {_Config(INITIAL, 0, 0)}

    def call(self, operation: Operation) -> int:
        """An operation begins; return its bit for `end`, 0 if it has no end."""
        if operation.outcome is Outcome.UNKNOWN:
            alike = (operation.op, operation.digest, operation.version, operation.if_version)
            self._opens.setdefault(alike, (operation, []))[1].append(self._open_bits.take())
            return 0
        bit = self._bits.take()
        if is_observation(operation):
            self._observations[bit] = operation
            self._configs = {self._observed(config, bit, operation) for config in self._configs}
        else:
            self._writes[bit] = operation
            if operation.version is not None:
                self._versioned[operation.version] = bit
        return bit

    def end(self, bit: int) -> bool:
        """An operation ends; return whether any configuration explains it."""
        found = _Least()
        seen = _Least()
        work: list[tuple[int, int, _Config]] = []
        for config in sorted(self._configs, key=lambda one: one.open.bit_count()):
            seen.add(config)
            heappush(work, (config.open.bit_count(), len(work), config))
        pushed = len(work)
        while work:
            _, _, config = heappop(work)  # those that used the fewest first: they replace others
            if config.done & bit:
                found.add(config._replace(done=config.done & ~bit))
                continue
            for other in self._next(config):
                if seen.add(other):
                    heappush(work, (other.open.bit_count(), pushed, other))
                    pushed += 1
        write = self._writes.pop(bit, None)
        if write is not None and write.version is not None:
            self._versioned.pop(write.version, None)
        self._observations.pop(bit, None)
        self._bits.give(bit)
        self._configs = found.configs()
        self._drop_past()
        return bool(self._configs)

    def _drop_past(self) -> None:
        """Forget conditional operations whose version has been replaced whatever happened."""
        floor = min((config.state.floor for config in self._configs), default=0)
        for alike, (operation, bits) in list(self._opens.items()):
            if operation.op in _AT_VERSION and 0 < (operation.if_version or 0) < floor:
                del self._opens[alike]
                mask = sum(bits)
                self._configs = {
                    config._replace(open=config.open & ~mask) for config in self._configs
                }
                for bit in bits:
                    self._open_bits.give(bit)

    def _next(self, config: _Config) -> Iterator[_Config]:
        for bit in self._candidates(config):
            state = self._step(config.state, self._writes[bit])
            if state is not None:
                yield self._all_observed(_Config(state, config.done | bit, config.open))
        for bit, operation in self._observations.items():
            if not config.done & bit:  # it would settle a version, else it were done
                state = self._step(config.state, operation)
                if state is not None:
                    yield self._all_observed(_Config(state, config.done | bit, config.open))
        for operation, bits in self._opens.values():
            bit = next((bit for bit in bits if not config.open & bit), 0)
            if bit:
                state = self._step(config.state, operation)
                if state is not None and state != config.state:
                    yield self._all_observed(_Config(state, config.done, config.open | bit))

    def _candidates(self, config: _Config) -> Iterator[int]:
        """Yield the writes that may be next: of those that were told their version, one at most."""
        for bit, operation in self._writes.items():
            if operation.version is None and not config.done & bit:
                yield bit
        at = bisect_right(self._versions, config.state.floor)
        if at < len(self._versions):
            bit = self._versioned.get(self._versions[at], 0)
            if bit and not config.done & bit:
                yield bit

    def _step(self, state: State, operation: Operation) -> State | None:
        self._left -= 1
        if self._left < 0:
            raise _OutOfStepsError
        if state.version is None and _asked_version(operation) in self._given:
            return None  # that version is another value's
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
    """Search for an order that explains the operations of one key, absent at first.

    Args:
        operations: without reads of unknown outcome, and without failed ones that say nothing.
        steps_max: transitions that the search may look at before it gives up.
    """
    search = _Search(operations, steps_max)
    bits = [0] * len(operations)
    try:
        for _, is_end, number in sorted(_moments(operations)):
            operation = operations[number]
            if not is_end:
                bits[number] = search.call(operation)
            elif not search.end(bits[number]):
                return Decision(Verdict.VIOLATED, operation)
    except _OutOfStepsError:
        return Decision(Verdict.GAVE_UP)
    return Decision(Verdict.HOLDS)


def _moments(operations: Sequence[Operation]) -> Iterable[tuple[int, bool, int]]:
    """Yield when each operation begins and ends; of one moment, beginnings come first."""
    for number, operation in enumerate(operations):
        yield operation.invoke_ns, False, number
        if operation.outcome is not Outcome.UNKNOWN and operation.complete_ns is not None:
            yield operation.complete_ns, True, number


def _asked_version(operation: Operation) -> int | None:
    """Return the version that an operation says is there before it."""
    if is_observation(operation):
        return operation.version
    return operation.if_version if operation.op in _AT_VERSION else None
