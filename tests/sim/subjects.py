"""The state machine of a run: a small model that tests the engine, or the real shard machine.

A subject turns requests into commands and results into answers, and makes machines: one for each
replica, and one more for the judge, who replays the log.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from kvorum.consensus.interface import Restoration, StateMachine
from kvorum.consensus.machines.command import (
    NO_CLIENT,
    Kind,
    Outcome,
    Proposal,
    Result,
    header_of,
    restamped,
)
from kvorum.consensus.machines.shard.commands import (
    Condition,
    NamedDelete,
    NamedPut,
    Ownership,
    slot_bits,
)
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.named_values import named_key
from kvorum.core import limits
from tests.sim.model import Model
from tests.sim.oracle import Oracle
from tests.sim.process import Process
from tests.sim.requests import Answer, Op, Request, Verdict

NAMESPACE = 1
SESSION_DEADLINE_MS = 60_000


class Subject(Protocol):
    """A kind of state machine, as clients and the judge use it.

    Attributes:
        bears_poison: whether it raises for `POISON`; otherwise a replica stops at it for good,
            and the proposer must filter it out.
    """

    bears_poison: bool

    def machine(self) -> StateMachine:
        """A new one."""

    def setup(self, clients: int) -> list[bytes]:
        """Commands that come before all requests."""

    def command(self, request: Request, stamp_ms: int) -> bytes:
        """The command of a write, stamped with `stamp_ms` of the log's clock."""

    def clock_ms(self, machine: StateMachine) -> int:
        """The log's clock, as a machine has it."""

    def name_of(self, command: bytes) -> tuple[int, int] | None:
        """Client and sequence of a write; None for what belongs to no client."""

    def answer(self, request: Request, index: int, result: bytes) -> Answer:
        """Decode a result into a response."""

    def read(self, machine: StateMachine, key: int) -> Answer:
        """What a machine holds under a key, and at which index it is."""

    def digest(self, machine: StateMachine) -> bytes:
        """Of all that a machine holds."""

    def is_success(self, result: bytes) -> bool:
        """Whether a command took effect, as its result says."""


class ModelSubject:
    """The small model."""

    bears_poison = True

    def machine(self) -> StateMachine:
        return Model()

    def setup(self, clients: int) -> list[bytes]:
        del clients
        return []

    def command(self, request: Request, stamp_ms: int) -> bytes:
        del stamp_ms
        return request.encode()

    def clock_ms(self, machine: StateMachine) -> int:
        del machine
        return 0

    def name_of(self, command: bytes) -> tuple[int, int] | None:
        request = Request.decode(command)
        return request.client, request.sequence

    def answer(self, request: Request, index: int, result: bytes) -> Answer:
        del request, index
        return Answer.decode(result)

    def read(self, machine: StateMachine, key: int) -> Answer:
        assert isinstance(machine, Model)
        return machine.read(key)

    def digest(self, machine: StateMachine) -> bytes:
        assert isinstance(machine, Model)
        return machine.digest()

    def is_success(self, result: bytes) -> bool:
        return Answer.decode(result).ok


class ShardSubject:
    """The machine of a shard: requests are named values, in sessions."""

    bears_poison = False

    def machine(self) -> StateMachine:
        return ShardMachine()

    def setup(self, clients: int) -> list[bytes]:
        own = Ownership(1, 2, 3, slot_bits(range(limits.SLOTS)))
        commands = [Proposal(stamp_ms=0).command(Kind.OWN, own.encode())]
        for client in range(clients):
            opening = Proposal(
                client=_client(client),
                stamp_ms=0,
                deadline_ms=SESSION_DEADLINE_MS,
            )
            commands.append(opening.command(Kind.OPEN_SESSION))
        return commands

    def command(self, request: Request, stamp_ms: int) -> bytes:
        proposal = Proposal(
            client=_client(request.client), sequence=request.sequence, lowest=request.sequence
        )
        name = f"key-{request.key}"
        if request.op is Op.DELETE:
            body = NamedDelete(1, NAMESPACE, request.key, name).encode()
            command = proposal.command(Kind.DELETE_NAMED, body)
        else:
            condition = Condition.OVERWRITE
            if request.op is Op.CAS:
                condition = Condition.IF_VERSION if request.expected else Condition.IF_ABSENT
            value = request.value.to_bytes(8, "little")
            put = NamedPut(1, NAMESPACE, 0, request.key, name, value, condition, request.expected)
            command = proposal.command(Kind.PUT_NAMED, put.encode())
        return restamped(command, stamp_ms)

    def clock_ms(self, machine: StateMachine) -> int:
        assert isinstance(machine, ShardMachine)
        return machine.clock_ms

    def name_of(self, command: bytes) -> tuple[int, int] | None:
        header = header_of(command)
        if header.client == NO_CLIENT or header.kind == Kind.OPEN_SESSION:
            return None
        return int.from_bytes(header.client, "little") - 1, header.sequence

    def answer(self, request: Request, index: int, result: bytes) -> Answer:
        decoded = Result.decode(result)
        version = int.from_bytes(decoded.body[:8], "little")
        if decoded.outcome is Outcome.OK:
            deleted = request.op is Op.DELETE
            return Answer(
                Verdict.DONE,
                index,
                True,
                0 if deleted else version,
                0 if deleted else request.value,
            )
        if decoded.outcome is Outcome.NOT_FOUND:
            return Answer(Verdict.DONE, index, True)
        if decoded.outcome is Outcome.CONDITION:
            return Answer(Verdict.DONE, index, False, version)
        if decoded.outcome is Outcome.SEQUENCE_OLD:  # a late attempt at what the client gave up
            return Answer(Verdict.UNKNOWN)
        raise AssertionError(f"{request} was answered {decoded.outcome.name}")

    def read(self, machine: StateMachine, key: int) -> Answer:
        assert isinstance(machine, ShardMachine)
        found = machine.named.find(named_key(NAMESPACE, f"key-{key}"), machine.clock_ms)
        if found is None:
            return Answer(Verdict.DONE, machine.applied, True)
        value = int.from_bytes(found.data, "little")
        return Answer(Verdict.DONE, machine.applied, True, found.version, value)

    def digest(self, machine: StateMachine) -> bytes:
        assert isinstance(machine, ShardMachine)
        return machine.digest()

    def is_success(self, result: bytes) -> bool:
        return result[0] == Outcome.OK


def _client(number: int) -> bytes:
    return (number + 1).to_bytes(16, "little")


class Watched:
    """A state machine whose every step the oracle sees, and at every step of which it can die."""

    def __init__(self, inner: StateMachine, process: Process, oracle: Oracle) -> None:
        self.inner = inner
        self.process, self.oracle = process, oracle
        self.index = 0

    def apply(self, index: int, command: bytes) -> bytes:
        self.process.point(f"apply {index}")
        self.oracle.applied(self.process.name, index, command)
        result = self.inner.apply(index, command)
        self.oracle.answered(self.process.name, index, result)
        self.index = index
        return result

    def snapshot(self) -> Iterator[bytes]:
        self.process.point("snapshot")
        return self.inner.snapshot()

    def restore(self) -> Restoration:
        return WatchedRestoration(self, self.inner.restore())


class WatchedRestoration:
    """A snapshot that is being restored into a watched machine."""

    def __init__(self, watched: Watched, inner: Restoration) -> None:
        self._watched = watched
        self._inner = inner

    def feed(self, chunk: bytes) -> None:
        self._watched.process.point("restore a chunk")
        self._inner.feed(chunk)

    def finish(self) -> None:
        self._inner.finish()
        watched = self._watched
        index = watched.inner.index if isinstance(watched.inner, Model) else _applied(watched)
        watched.process.world.note(watched.process.name, f"restores {index}, had {watched.index}")
        if index < watched.index:
            text = f"{watched.process.name} went back from {watched.index} to {index}"
            watched.oracle.broken("snapshot-backwards", text)
        watched.index = index
        watched.oracle.restored(watched.process.name, index)


def _applied(watched: Watched) -> int:
    assert isinstance(watched.inner, ShardMachine)
    return watched.inner.applied
