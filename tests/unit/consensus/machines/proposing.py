"""Shared by the state machine tests: a log that applies commands one at a time."""

from __future__ import annotations

from collections.abc import Iterable

from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.command import Kind, Outcome, Proposal, Result
from kvorum.consensus.machines.shard.commands import (
    CommitItem,
    Condition,
    ItemResult,
    NamedPut,
    Ownership,
    decode_item_results,
    encode_commit,
    slot_bits,
)

CLIENT = b"client-number-01"
NAMESPACE = 7
ALL_SLOTS = slot_bits(range(16_384))
SOON_MS = 1_000


class Log:
    """Applies commands to a machine at rising indexes, and keeps them."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.commands: list[tuple[int, bytes]] = []

    def apply(self, command: bytes, gap: int = 1) -> Result:
        index = self.machine.applied + gap
        self.commands.append((index, command))
        return Result.decode(self.machine.apply(index, command))

    def run(self, kind: Kind, body: bytes = b"", **proposal: int | bytes) -> Result:
        return self.apply(Proposal(**proposal).command(kind, body))  # type: ignore[arg-type]

    def tick(self, stamp_ms: int) -> None:
        assert self.run(Kind.TICK, stamp_ms=stamp_ms).outcome is Outcome.OK

    def own(
        self, epoch: int = 1, slots: bytes = ALL_SLOTS, zones: tuple[int, int] = (2, 3)
    ) -> Result:
        return self.run(Kind.OWN, Ownership(epoch, *zones, slots).encode())

    def commit(
        self, *items: CommitItem, epoch: int = 1, **proposal: int | bytes
    ) -> list[ItemResult]:
        result = self.commit_result(items, epoch=epoch, **proposal)
        assert result.outcome is Outcome.OK, result
        return decode_item_results(result.body)

    def commit_result(
        self, items: Iterable[CommitItem], epoch: int = 1, **proposal: int | bytes
    ) -> Result:
        proposal.setdefault("deadline_ms", self.machine.clock_ms + SOON_MS)
        return self.run(Kind.COMMIT, encode_commit(epoch, list(items)), **proposal)

    def put(self, name: str, data: bytes, **more: int) -> tuple[Outcome, int]:
        put = NamedPut(1, NAMESPACE, 1, 5, name, data, **more)
        return versioned(self.run(Kind.PUT_NAMED, put.encode()))


def versioned(result: Result) -> tuple[Outcome, int]:
    return result.outcome, int.from_bytes(result.body[:8], "little")


def key_of(number: int) -> bytes:
    return number.to_bytes(6, "big") * 10 + bytes(4)


def block(
    number: int = 1,
    *,
    condition: int = Condition.IF_ABSENT,
    if_version: int = 0,
    size_bytes: int = 100,
    zones: int = 0b011,
    slot: int = 5,
    generation: int = 1,
    write: int = 1,
) -> CommitItem:
    """A block whose payload was staged under the write id number `write`."""
    return CommitItem(
        NAMESPACE, key_of(number), condition, if_version, write.to_bytes(32, "big"), size_bytes,
        1, zones, slot, generation, 9, write.to_bytes(16, "big"),
    )  # fmt: skip


def replayed(machine: Machine, commands: Iterable[tuple[int, bytes]]) -> list[bytes]:
    """The results of a log at another replica."""
    return [machine.apply(index, command) for index, command in commands]


def restored(source: Machine, chunks: Iterable[bytes] | None = None) -> Machine:
    """Return a replica restored from a snapshot."""
    target = type(source)()
    restoration = target.restore()
    for chunk in source.snapshot() if chunks is None else chunks:
        restoration.feed(chunk)
    restoration.finish()
    return target
