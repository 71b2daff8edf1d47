"""The changes that host nodes apply, and a host's position and lease; see docs/design/hosts.md.

A host calls `Follower.poll`, and sends the result to a member of the control group. It passes the
member's page to `receive`, applies the changes that this returns, and then calls `advance`.
Several polls may be in flight, but their pages are handled one at a time.
"""

from __future__ import annotations

import contextlib
import enum
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

from kvorum.core import limits
from kvorum.core.structures.fair_record import FairRecord, HighWaterMarks

CLOCK_RATE_MIN: Final = 0.99
"""A lease is shortened to this share, in case the host's monotonic clock is slow."""
NAMED_MAX: Final = 65_536
"""Recently changed blocks that a host remembers by key."""

Name: TypeAlias = tuple[str, str]
"""A tenant and a namespace."""


class Action(enum.IntEnum):
    """What a change does; see `kvorum.v1.HostAction`. The numbers are stored."""

    DELETE = 1
    OVERWRITE = 2
    UNPIN = 3
    EXPIRE = 4
    DISCARD = 5
    ERASE = 6


def key_of_tag(tag: int) -> bytes:
    """Return the key that stands for an erasure's tag in a log."""
    return tag.to_bytes(limits.KEY_BYTES, "little")


def tag_of_key(key: bytes) -> int:
    """Return the argument of `key_of_tag`."""
    return int.from_bytes(key[:8], "little")


class HostChange(NamedTuple):
    """An entry of a namespace's log; see `kvorum.v1.HostChange`."""

    tenant: str
    namespace: str
    action: Action
    slot: int = 0
    clock: int = 0
    keys: bytes = b""
    number: int = 0

    @property
    def name(self) -> Name:
        """Its namespace."""
        return self.tenant, self.namespace

    @property
    def tag(self) -> int:
        """What an erasure names; see `kvorum.core.owners`."""
        return tag_of_key(self.keys)

    def split_keys(self) -> list[bytes]:
        """Return the keys of the blocks that it names."""
        size = limits.KEY_BYTES
        return [self.keys[at : at + size] for at in range(0, len(self.keys), size)]

    def removes(self, clock: int, *, is_overwrite: bool) -> bool:
        """Return whether it removes a version of a block that it names."""
        if self.action is Action.OVERWRITE:
            return not is_overwrite or clock < self.clock
        return self.action is Action.DELETE


class Position(NamedTuple):
    """A place in the logs: after the change `number`, in the history that has `epoch`.

    Attributes:
        pending: after a page that more follow, the end of the logs at that time; otherwise 0. The
            changes up to it may have replaced some before `number`, which the host has not seen.
    """

    epoch: int
    number: int
    pending: int = 0

    @property
    def needs(self) -> int:
        """The last change that a replica must have, to continue from here."""
        return max(self.number, self.pending)


class Poll(NamedTuple):
    """A request for the changes after `position`. `sent_s` is on the host's monotonic clock."""

    position: Position | None
    has_lapsed: bool
    sent_s: float = 0.0


class Page(NamedTuple):
    """The response to a poll; see `kvorum.v1.LogPage`."""

    changes: Sequence[HostChange]
    position: Position
    barrier_s: float = 0.0

    @property
    def more(self) -> bool:
        """Whether more changes follow, so that this page does not renew the lease."""
        return bool(self.position.pending)


def lease_s(policy_ms: int = 0) -> float:
    """Return how long a namespace's lease lasts on a host's clock. 0 selects the default."""
    return CLOCK_RATE_MIN * (policy_ms / 1000 or limits.HOST_LEASE_S_DEFAULT)


@dataclass(slots=True, eq=False)
class RunningCopy:
    """A copy from another node, which must not be stored once it is outdated.

    Attributes:
        keys: of its blocks and their ancestors.
        after_change: the change that its holder must have applied.
        is_outdated: whether a change has named one of the keys since it began.
    """

    name: Name
    keys: frozenset[bytes]
    after_change: int
    is_outdated: bool = False


class Follower:
    """One run of a host.

    Invariant: the host reflects all changes that were committed before `confirmed_s`, and, unless
    more are pending, all up to `position`.

    Attributes:
        position: None if the host has no blocks, and may start at the end of the logs.
        confirmed_s: the time from which its leases run.
        erasing: the numbers of the erasures that it has begun, and not ended.
    """

    def __init__(self) -> None:
        self.confirmed_s = -math.inf
        self.erasing: set[int] = set()
        self._copies: list[RunningCopy] = []
        self.start_at(None)

    def start_at(self, position: Position | None) -> None:
        """Set the position that the drives reflect, before any page is applied."""
        self.position = position
        self._named = FairRecord[Name, bytes, int](NAMED_MAX)
        self._complete = -1  # the last number at which none was pending
        # A change up to a namespace's mark may have named any of its blocks.
        self._unknown = HighWaterMarks[Name](0 if position is None else position.number)

    def has_lapsed(self, now_s: float) -> bool:
        """Return whether the default lease has ended, or not begun."""
        return now_s >= self.confirmed_s + lease_s()

    def end_lease(self) -> None:
        """End the leases of all namespaces. The next complete page starts new ones."""
        self.confirmed_s = -math.inf

    def poll(self, now_s: float) -> Poll:
        """Return the next request."""
        return Poll(self.position, self.has_lapsed(now_s), now_s)

    def receive(self, poll: Poll, page: Page) -> list[HostChange] | None:
        """Return the changes to apply; None if the page is useless, and must be requested again."""
        if self.position is None:
            if poll.position is not None:
                return None
            self._unknown.floor = page.position.number
            return []
        if poll.position is None:  # it skips the changes since another poll's start
            return None
        # The member has checked only the poll's position against its history.
        if poll.position != self.position and page.position.epoch != self.position.epoch:
            return None
        if page.position.needs < self.position.pending:
            return None
        changes = [change for change in page.changes if change.number > self.position.number]
        for change in changes:
            self._remember(change)
        return changes

    def is_before(self, position: Position) -> bool:
        """Return whether the position of a page that it has received is new."""
        if self.position is None:
            return True
        return position != self.position and position.number >= self.position.number

    def advance(self, poll: Poll, page: Page) -> None:
        """Record that the changes of a page are applied."""
        if self.is_before(page.position):
            self.position = page.position
        if not page.more:
            self._complete = max(self._complete, page.position.number)
            self.confirmed_s = max(self.confirmed_s, poll.sent_s + page.barrier_s)

    # Copies between hosts

    def last_change(self, name: Name, keys: Iterable[bytes]) -> int:
        """Return the change that a holder must have applied before this host copies its blocks."""
        numbers = (self._named.get(name, key) or 0 for key in keys)
        return max([self._unknown.get(name), *numbers])

    def has_named(self, name: Name, keys: Iterable[bytes]) -> bool:
        """Return whether a recent delete or overwrite has named any of the blocks."""
        return any(self._named.get(name, key) for key in keys)

    def has_applied(self, number: int) -> bool:
        """Return whether this host may send blocks to one whose `last_change` is `number`."""
        return self._complete >= number and all(later > number for later in self.erasing)

    @contextlib.contextmanager
    def copying(self, name: Name, keys: Iterable[bytes]) -> Iterator[RunningCopy]:
        """Compare the changes that arrive during a copy with its keys."""
        keys = frozenset(keys)
        copy = RunningCopy(name, keys, self.last_change(name, keys))
        self._copies.append(copy)
        try:
            yield copy
        finally:
            self._copies.remove(copy)

    def _remember(self, change: HostChange) -> None:
        # An erasure may cover any block of a copy, so the copy must start after it.
        is_discard = change.action in (Action.DISCARD, Action.ERASE)
        if not is_discard and change.action not in (Action.DELETE, Action.OVERWRITE):
            return
        name, keys = change.name, change.split_keys()
        for copy in self._copies:
            if copy.name == name and (is_discard or not copy.keys.isdisjoint(keys)):
                copy.is_outdated = True
        if is_discard:
            self._unknown.raise_to(name, change.number)
            return
        for key in keys:
            if displaced := self._named.put(name, key, change.number):
                other, _, number = displaced
                self._unknown.raise_to(other, number)
