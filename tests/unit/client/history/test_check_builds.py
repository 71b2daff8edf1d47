"""The checker against builds with injected bugs.

Goal: a correct build passes; each broken one is caught within a few seeds.

Method: clients put, compare-and-set, delete and read named values of a real shard machine in
simulated time. `Recorder` records the results, which are checked as by `kvorum check`.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from kvorum.client.history import Kind, Recorder, check, read_histories
from kvorum.client.history import Outcome as RecordedOutcome
from kvorum.client.history.operation import Operation
from kvorum.consensus.machines.command import Kind as Command
from kvorum.consensus.machines.command import Outcome, Proposal, Result
from kvorum.consensus.machines.shard.commands import (
    Condition,
    NamedDelete,
    NamedPut,
    Ownership,
    slot_bits,
)
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.named_values import NamedValue, named_key

pytestmark = pytest.mark.slow

SEEDS = 20
OPERATIONS = 150
CLIENTS = 4
CONDITIONS = {
    Kind.PUT: Condition.OVERWRITE,
    Kind.PUT_IF_ABSENT: Condition.IF_ABSENT,
    Kind.PUT_IF_VERSION: Condition.IF_VERSION,
    Kind.DELETE: Condition.OVERWRITE,
    Kind.DELETE_IF_VERSION: Condition.IF_VERSION,
}


class Build:
    """A shard's leader and a lagging replica; `broken` names the injected bug."""

    def __init__(self, rng: random.Random, broken: str, path: Path) -> None:
        self.rng = rng
        self.broken = broken
        self.now_ns = 0
        self.recorders = [
            Recorder(path, f"c{number}", clock_ns=self.clock) for number in range(CLIENTS)
        ]
        self.leader, self.behind = ShardMachine(), ShardMachine()
        self.index = 0
        self.log: list[tuple[int, bytes]] = []
        self.later: list[bytes] = []
        own = Ownership(1, 1, 3, slot_bits(range(16_384)))
        self.apply(Proposal().command(Command.OWN, own.encode()))
        for number in range(CLIENTS):
            opening = Proposal(client=self.client(number), deadline_ms=1_000)
            self.apply(opening.command(Command.OPEN_SESSION))

    def clock(self) -> int:
        self.now_ns += self.rng.randrange(1, 5)
        return self.now_ns

    def client(self, number: int) -> bytes:
        return bytes([number + 1]) * 16

    def apply(self, command: bytes) -> Result:
        self.index += 1
        self.log.append((self.index, command))
        while len(self.log) > 5:
            self.behind.apply(*self.log.pop(0))
        return Result.decode(self.leader.apply(self.index, command))

    def find(self, key: str) -> NamedValue | None:
        stale = self.broken == "stale reads" and self.rng.random() < 0.3
        machine = self.behind if stale else self.leader
        return machine.named.find(named_key(1, key), machine.clock_ms)

    def run(self, number: int, sequence: int) -> None:
        """One operation of one client; others of other clients may be open meanwhile."""
        op = self.rng.choice([Kind.GET, Kind.GET, *CONDITIONS])
        key = self.rng.choice("ab")
        found = self.leader.named.find(named_key(1, key), 0)
        version = found.version if found is not None else 0
        if_version = self.rng.choice([version, version, 1]) if "if_version" in op else None
        digest = f"{number}-{sequence}" if "put" in op else None
        recorder = self.recorders[number]
        begun = recorder.begin(op, key, digest=digest, if_version=if_version)
        if op is Kind.GET:
            seen = self.find(key)
            observed = (None, 0) if seen is None else (seen.data.decode(), seen.version)
            recorder.end(begun, RecordedOutcome.OK, digest=observed[0], version=observed[1])
        else:
            self.write(recorder, begun, number, sequence)

    def write(self, recorder: Recorder, begun: Operation, number: int, sequence: int) -> None:
        condition, at = CONDITIONS[begun.op], begun.if_version or 0
        put = NamedPut(1, 1, 1, 5, begun.key, (begun.digest or "").encode(), condition, at)
        delete = NamedDelete(1, 1, 5, begun.key, condition, at)
        kind, body = (
            (Command.PUT_NAMED, put.encode())
            if begun.digest
            else (Command.DELETE_NAMED, delete.encode())
        )
        session = Proposal(client=self.client(number), sequence=sequence + 1)
        command = session.command(kind, body)
        if self.broken == "lost writes" and self.rng.random() < 0.1:
            recorder.end(begun, RecordedOutcome.OK)
            return
        lost = self.rng.random() < 0.1
        if lost:
            self.later.append(command)  # applied later, or never
            recorder.end(begun, RecordedOutcome.UNKNOWN)
            return
        result = self.apply(command)
        if self.rng.random() < 0.3:  # retried after a slow response
            self.later.append(command if self.broken != "no sessions" else unsessioned(command))
        refused = result.outcome in (Outcome.CONDITION, Outcome.NOT_FOUND)
        version = int.from_bytes(result.body[:8], "little")
        if self.broken == "condition ignored" and result.outcome is Outcome.CONDITION:
            refused = False
            version = 0
        recorder.end(
            begun, RecordedOutcome.FAIL if refused else RecordedOutcome.OK, version=version or None
        )

    def deliver(self) -> None:
        if self.later and self.rng.random() < 0.5:
            self.apply(self.later.pop(self.rng.randrange(len(self.later))))


def unsessioned(command: bytes) -> bytes:
    return command[:4] + bytes(16) + command[20:]


def violations(broken: str, seed: int, path: Path) -> int:
    build = Build(random.Random(seed), broken, path)
    for sequence in range(OPERATIONS):
        for number in range(CLIENTS):
            build.run(number, sequence)
            build.deliver()
    for recorder in build.recorders:
        recorder.close()
    report = check(read_histories([path]).by_key)
    assert not report.gave_up
    return report.violated


def test_correct_build_passes_the_check(tmp_path: Path) -> None:
    found = [violations("", seed, tmp_path / f"{seed}") for seed in range(SEEDS)]
    assert found == [0] * SEEDS


@pytest.mark.parametrize(
    "broken", ["stale reads", "lost writes", "no sessions", "condition ignored"]
)
def test_build_with_an_injected_bug_fails_the_check(broken: str, tmp_path: Path) -> None:
    found = [violations(broken, seed, tmp_path / f"{seed}") for seed in range(SEEDS)]
    assert sum(map(bool, found)) >= SEEDS // 2, found
