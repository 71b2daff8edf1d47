"""The locks on a primary's keys, which isolate transactions from all other commands."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Mapping
from typing import Final, TypeAlias

from kvorum.core.errors import DeadlineError
from kvorum.node.engine.events.base import NamespaceId

DATABASE: Final = -1
"""In place of a slot: the whole database. Whatever locks one of its slots also shares this."""

Resource: TypeAlias = tuple[NamespaceId, int]


class Ticket:
    """A request for locks, which is granted once it has all of them.

    Attributes:
        wanted: whether each resource is needed exclusively.
        missing: the number of locks that it still waits for.
    """

    __slots__ = ("_granted", "missing", "wanted")

    def __init__(self, wanted: Mapping[Resource, bool]) -> None:
        self.wanted = wanted
        self.missing = 0
        self._granted: asyncio.Event | None = None

    async def wait(self, timeout_s: float) -> None:
        """Wait for all locks.

        Raises:
            DeadlineError: others have kept one for `timeout_s`.
        """
        if not self.missing:
            return
        self._granted = asyncio.Event()
        try:
            async with asyncio.timeout(timeout_s):
                await self._granted.wait()
        except TimeoutError:
            raise DeadlineError("timed out waiting for another command on the key") from None

    def grant(self) -> None:
        """Count a lock that it has waited for."""
        self.missing -= 1
        if not self.missing and self._granted is not None:
            self._granted.set()


class _Lock:
    """Invariant: `holders` is not empty, and the first of `waiters` conflicts with them."""

    __slots__ = ("holders", "is_exclusive", "waiters")

    def __init__(self, *, is_exclusive: bool) -> None:
        self.holders = 1
        self.is_exclusive = is_exclusive
        self.waiters: OrderedDict[Ticket, bool] = OrderedDict()

    def admit_waiters(self) -> None:
        while self.waiters:
            ticket, is_exclusive = next(iter(self.waiters.items()))
            if self.holders and (is_exclusive or self.is_exclusive):
                return
            del self.waiters[ticket]
            self.holders += 1
            self.is_exclusive = is_exclusive
            ticket.grant()


class LockTable:
    """Shared and exclusive locks, granted in the order of the requests.

    A ticket joins all of its queues at once, so it waits only for earlier tickets: there is neither
    deadlock nor starvation.
    """

    def __init__(self) -> None:
        self._locks: dict[Resource, _Lock] = {}

    def is_free(self, resource: Resource, is_exclusive: bool) -> bool:  # as stored
        """Return whether a request for a lock would be granted at once."""
        lock = self._locks.get(resource)
        return lock is None or not (is_exclusive or lock.is_exclusive or lock.waiters)

    def request(self, wanted: Mapping[Resource, bool]) -> Ticket:
        """Queue for locks. Call `release` once, whether or not they were granted."""
        ticket = Ticket(wanted)
        for resource, is_exclusive in wanted.items():
            lock = self._locks.get(resource)
            if lock is None:
                self._locks[resource] = _Lock(is_exclusive=is_exclusive)
            elif not self.is_free(resource, is_exclusive):
                lock.waiters[ticket] = is_exclusive
                ticket.missing += 1
            else:
                lock.holders += 1
        return ticket

    def release(self, ticket: Ticket) -> None:
        """Release a ticket's locks, and its places in the queues."""
        for resource in ticket.wanted:
            lock = self._locks[resource]
            if lock.waiters.pop(ticket, None) is None:
                lock.holders -= 1
            lock.admit_waiters()
            if not lock.holders:
                del self._locks[resource]
