"""Runs the operations of a transaction on the primaries that have locked its keys.

This is two-phase locking. `Keyspace.begin` takes a *lease* on the keys of each primary, in the
order of the members' names, so transactions cannot deadlock. Only then does anything run. An
operation runs under its lease or not at all, so none is ever repeated on another member.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from kvorum.core.errors import KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.resp.operations import (
    WRITES,
    Action,
    Batch,
    DatabaseLocks,
    Operation,
    Result,
)


class Lease(Protocol):
    """The locks of one transaction on one member."""

    async def lock(self, locks: Sequence[DatabaseLocks], *, last_resort: bool) -> None:
        """Wait for the locks; see `KeyStore.lock`."""

    async def execute(self, batch: Batch, *, unlock: bool) -> list[Result]:
        """Execute a batch. With `unlock`, end the lease unless a large value is still to be read.

        Raises:
            KvorumError: the lease is lost.
        """

    def close(self) -> None:
        """End the lease if it has not ended."""


@dataclass(slots=True)
class Access:
    """What a transaction does in one database.

    Attributes:
        slots: whether it writes to each slot that it uses.
        actions: those of its operations.
        is_whole: whether it lists, counts or flushes the database.
        largest_bytes: the largest key and value that it stores.
    """

    slots: dict[int, bool] = field(default_factory=dict)
    actions: set[Action] = field(default_factory=set)
    is_whole: bool = False
    largest_bytes: int = 0


class Footprint:
    """All that a transaction reads and writes. Commands name their keys, so it is known ahead."""

    def __init__(self) -> None:
        self.databases: defaultdict[NamespaceId, Access] = defaultdict(Access)
        self.has_writes = False
        self._operations = 0

    @property
    def needs_locks(self) -> bool:
        """False for a single operation, which is atomic by itself."""
        return self._operations > 1 or any(one.is_whole for one in self.databases.values())

    def add(self, name: NamespaceId, operation: Operation) -> None:
        """Include an operation on a key."""
        access, is_write = self.databases[name], operation.action in WRITES
        access.slots[operation.slot] = is_write or access.slots.get(operation.slot, False)
        access.actions.add(operation.action)
        if operation.action is Action.SET:
            size = len(operation.key) + sum(map(len, operation.value))
            access.largest_bytes = max(access.largest_bytes, size)
        self.has_writes |= is_write
        self._operations += 1

    def add_database(self, name: NamespaceId, *, is_write: bool) -> None:
        """Include all keys of a database."""
        self.databases[name].is_whole = True
        self.has_writes |= is_write


class Transaction:
    """A footprint and the leases on it.

    Attributes:
        created: the creation number of each database. The footprint's others do not exist.
        primaries: the name of the member that has locked each slot.
        leases: by the member's name.
        last_resort: see `Batch`.
        error: why it has failed. Every further operation gets this as its result.
        has_results: whether it has returned a result, after which it cannot start again.
    """

    def __init__(self, footprint: Footprint) -> None:
        self.footprint = footprint
        self.created: dict[NamespaceId, int] = {}
        self.primaries: dict[int, str] = {}
        self.leases: dict[str, Lease] = {}
        self.last_resort = False
        self.error: KvorumError | None = None
        self.has_results = False

    async def execute(
        self, name: NamespaceId, operations: Sequence[Operation], inline_bytes: int, *, unlock: bool
    ) -> list[Result]:
        """Execute operations, in order for each key. With `unlock`, they are the last ones."""
        results = [Result()] * len(operations)
        groups: dict[str, list[int]] = {member: [] for member in self.leases if unlock}
        for at, operation in enumerate(operations if name in self.created else ()):
            if (member := self.primaries.get(operation.slot)) is None:
                self.fail("slots have migrated")
            else:
                groups.setdefault(member, []).append(at)
        if self.error is not None:
            return [Result(error=self.error)] * len(operations)

        async def run(member: str, positions: list[int]) -> None:
            own = [operations[at] for at in positions]
            batch = Batch(name, self.created.get(name, 0), own, inline_bytes, self.last_resort)
            try:
                found = await self.leases[member].execute(batch, unlock=unlock)
            except KvorumError as error:
                found = [Result(error=error)] * len(own)
            for at, result in zip(positions, found, strict=True):
                results[at] = Result(error=self.fail(str(result.error))) if result.error else result

        calls = [run(member, positions) for member, positions in groups.items()]
        await (calls[0] if len(calls) == 1 else asyncio.gather(*calls))
        return results

    def fail(self, reason: str) -> KvorumError:
        """Stop the transaction, and return the error for its client."""
        if self.error is not None:
            return self.error
        if self.footprint.has_writes:
            self.error = OutcomeUnknownError(f"the writes may have been applied in part: {reason}")
        else:
            self.error = UnavailableError(f"the reads were interrupted: {reason}")
        return self.error

    def close(self) -> None:
        """Release all locks."""
        while self.leases:
            self.leases.popitem()[1].close()
