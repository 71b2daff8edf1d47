"""The logs of changes that host nodes follow, and the roster of hosts; see docs/design/hosts.md.

None of this is in the change feed, and it has no snapshot chunk until the first host has enrolled.
The limits decide what a log still has, but not its numbers, so each replica's logs are valid even
if another release trims its own differently.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec

from kvorum.consensus.machines.command import Header, Outcome, Result
from kvorum.consensus.machines.encoding import (
    MalformedError,
    Reader,
    Writer,
    decode_record,
    pack_chunks,
)
from kvorum.core import limits
from kvorum.placement.hosts.changes import Action, HostChange, Name, Page, Poll, Position

LOG_BYTES_MAX: Final = 16 << 20
ALL_LOGS_BYTES_MAX: Final = 64 << 20
UNPINS_BYTES_MAX: Final = 4 << 20
"""Unpins have their own limits, so that they never displace a delete."""
ALL_UNPINS_BYTES_MAX: Final = 16 << 20
PAGE_BYTES: Final = 128 << 10
"""A page ends once it has this size. A host applies it in a few milliseconds."""
ROSTER_MAX: Final = 16_384
EPOCHS_MAX: Final = 1_024
_CHANGE_BYTES: Final = 256
"""What a change counts besides its keys. Its encoding takes at most 1.25 times as much."""
_SLOT_END: Final = limits.SLOTS + 2
_NUMBER: Final = attrgetter("number")

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class RosterEntry(NamedTuple):
    """The last run of a host that may hold blocks."""

    name: Annotated[str, msgspec.Meta(max_length=limits.NAME_CHARS_MAX)]
    incarnation: _Count
    has_drives: bool


class Append(msgspec.Struct, frozen=True, array_like=True, tag="append"):
    """Adds a change to its namespace's log."""

    change: HostChange


class Enroll(msgspec.Struct, frozen=True, array_like=True, tag="enroll"):
    """Adds a host to the roster, or replaces its earlier run."""

    host: RosterEntry


class Forget(msgspec.Struct, frozen=True, array_like=True, tag="forget"):
    """Removes a host from the roster, unless it has started again."""

    host: RosterEntry


class _History(msgspec.Struct, frozen=True, array_like=True, tag="history"):
    ends: list[tuple[_Count, _Count]]


Operation: TypeAlias = Append | Enroll | Forget
_Row: TypeAlias = Append | Enroll | _History
_COMMAND: Final = msgspec.msgpack.Decoder(tuple[_Count, list[Operation]])
_ROW: Final[msgspec.msgpack.Decoder[_Row]] = msgspec.msgpack.Decoder(_Row)


def encode_body(run: int, operations: Sequence[Operation]) -> bytes:
    """Return the body of a `RECORD_HOSTS`. `run` is random, and new at each start of a member."""
    return msgspec.msgpack.encode((run, operations))


def size_bytes(change: HostChange) -> int:
    """Return what a change counts toward the limits."""
    return _CHANGE_BYTES + len(change.keys)


def is_valid(change: HostChange) -> bool:
    """Return whether a change's fields are in range."""
    count, rest = divmod(len(change.keys), limits.KEY_BYTES)
    slots = (
        range(limits.SLOTS, _SLOT_END) if change.action is Action.EXPIRE else range(limits.SLOTS)
    )
    are_keys_valid = not rest and count <= limits.BATCH_ITEMS_MAX
    is_name_valid = all(len(part.encode()) <= limits.NAME_CHARS_MAX for part in change.name)
    return is_name_valid and are_keys_valid and change.slot in slots and change.clock >= 0


class _Log:
    """One namespace's changes other than unpins, in the order of their numbers.

    Invariant: they have the effect of all that were ever added, on a host at any position.
    """

    def __init__(self) -> None:
        self.changes: list[HostChange] = []
        self.size_bytes = 0
        self._deletes: dict[bytes, int] = {}  # numbers by keys

    def add(self, change: HostChange) -> None:
        """Append a change, and drop those that it makes redundant."""
        if change.action is Action.DISCARD:
            self.drop_until(change.number)
        elif change.action is Action.DELETE:
            # A client sends its delete to several members, and each logs it.
            if (number := self._deletes.get(change.keys)) is not None:
                at = bisect_left(self.changes, number, key=_NUMBER)
                self._drop(at, at + 1)
            self._deletes[change.keys] = change.number
        self.changes.append(change)
        self.size_bytes += size_bytes(change)

    def trim(self) -> None:
        """Make room. The log then begins with a discard."""
        self._replace_oldest(Action.DISCARD)

    def after(self, number: int) -> Iterator[HostChange]:
        """Yield the changes after a number."""
        for at in range(bisect_right(self.changes, number, key=_NUMBER), len(self.changes)):
            yield self.changes[at]

    def drop_until(self, number: int) -> None:
        """Drop the changes up to a number."""
        self._drop(0, bisect_right(self.changes, number, key=_NUMBER))

    def _replace_oldest(self, action: Action) -> None:
        """Replace the oldest 64th of the changes with one that has no keys.

        Its timestamp leaves out deletes and erasures, which members also get in other ways.
        """
        oldest = self.changes[: len(self.changes) // 64 + 2]
        clocks = (one.clock for one in oldest if one.action not in (Action.DELETE, Action.ERASE))
        clock, last = max(clocks, default=0), oldest[-1]
        self.drop_until(last.number)
        self.changes.insert(0, HostChange(*last.name, action, clock=clock, number=last.number))
        self.size_bytes += _CHANGE_BYTES

    def _drop(self, start: int, end: int) -> None:
        for change in self.changes[start:end]:
            self.size_bytes -= size_bytes(change)
            if change.action is Action.DELETE:
                del self._deletes[change.keys]
        del self.changes[start:end]


class _UnpinLog(_Log):
    """One namespace's unpins."""

    def trim(self) -> None:
        """Drop repeated unpins. If that frees little, the log then begins with a release."""
        latest: dict[bytes, HostChange] = {}
        for change in self.changes:
            clock = max(change.clock, latest.pop(change.keys, change).clock)
            latest[change.keys] = change if clock == change.clock else change._replace(clock=clock)
        before_bytes = self.size_bytes
        self.changes = list(latest.values())
        self.size_bytes = sum(map(size_bytes, self.changes))
        if self.size_bytes > before_bytes * 63 // 64:
            self._replace_oldest(Action.UNPIN)


def _over_limit(logs: dict[Name, _Log], bytes_max: int, total_bytes_max: int) -> Iterator[Name]:
    """Yield the largest log for as long as a limit is exceeded."""
    while logs:
        largest_bytes, name = max((log.size_bytes, name) for name, log in logs.items())
        total_bytes = sum(log.size_bytes for log in logs.values())
        if largest_bytes <= bytes_max and total_bytes <= total_bytes_max:
            return
        yield name


class HostLogs:
    """The logs of all namespaces. `exists` tells whether a tenant has a namespace.

    Attributes:
        end: the position after the last change.
        roster: by name, least recently started first.
    """

    def __init__(self, exists: Callable[[str, str], object]) -> None:
        self.end = Position(0, 0)
        self.roster: dict[str, RosterEntry] = {}
        self._exists = exists
        self._logs: dict[Name, _Log] = {}
        self._unpins: dict[Name, _Log] = {}
        self._epochs: dict[int, int] = {}  # the last number of each, oldest first

    @property
    def is_in_use(self) -> bool:
        """Whether a host has ever enrolled."""
        return bool(self._epochs)

    def needs_barrier(self, poll: Poll) -> bool:
        """Return whether a poll needs a read barrier that starts after its arrival.

        A replica that is behind may lack the host's position. And a host without a lease may have
        confirmed a later change before it restarted, or may have been forgotten.
        """
        return poll.has_lapsed or not self._has(poll.position)

    def _has(self, position: Position | None) -> bool:
        return position is None or position.needs <= self._epochs.get(position.epoch, -1)

    def read(self, position: Position | None, barrier_s: float = 0.0) -> Page | None:
        """Return the next changes after a position; None if that is not in this history."""
        if not self._has(position):
            return None
        if position is None or position.number == self.end.number:
            return Page((), self.end, barrier_s)
        changes: list[HostChange] = []
        page_bytes = 0
        logs = [*self._logs.values(), *self._unpins.values()]
        logs = [log for log in logs if log.changes[-1].number > position.number]
        for change in heapq.merge(*(log.after(position.number) for log in logs), key=_NUMBER):
            if page_bytes >= PAGE_BYTES:
                return Page(changes, Position(self.end.epoch, changes[-1].number, self.end.number))
            changes.append(change)
            page_bytes += size_bytes(change)
        return Page(changes, self.end, barrier_s)

    def remove(self, tenant: str, namespace: str) -> None:
        """Remove the log of a deleted namespace."""
        self._logs.pop((tenant, namespace), None)
        self._unpins.pop((tenant, namespace), None)

    def record_hosts(self, _header: Header, body: bytes) -> Result:
        """Apply a `RECORD_HOSTS`. The result is the number of the last change."""
        run, operations = decode_record(_COMMAND.decode, body)
        if not all(is_valid(one.change) for one in operations if isinstance(one, Append)):
            raise MalformedError("a change is out of range")
        if run not in self._epochs:
            self.end = Position(run, self.end.number)
        for operation in operations:
            self._apply(operation)
        self._epochs[self.end.epoch] = self.end.number
        self._enforce_limits()
        return Result(Outcome.OK, Writer().u64(self.end.number).finish())

    def _apply(self, operation: Operation) -> None:
        if isinstance(operation, Enroll):
            self.roster.pop(operation.host.name, None)
            self.roster[operation.host.name] = operation.host
        elif isinstance(operation, Forget):
            if self.roster.get(operation.host.name) == operation.host:
                del self.roster[operation.host.name]
        elif self._exists(*operation.change.name):
            self.end = Position(self.end.epoch, self.end.number + 1)
            self._add(operation.change._replace(number=self.end.number))

    def _add(self, change: HostChange) -> None:
        is_unpin = change.action is Action.UNPIN
        logs = self._unpins if is_unpin else self._logs
        if change.name not in logs:
            logs[change.name] = _UnpinLog() if is_unpin else _Log()
        logs[change.name].add(change)
        if change.action is Action.DISCARD:
            self._drop_unpins(change)

    def _drop_unpins(self, discard: HostChange) -> None:
        """A discard ends all pins, so the unpins before it are redundant."""
        if (log := self._unpins.get(discard.name)) is not None:
            log.drop_until(discard.number)
            if not log.changes:
                del self._unpins[discard.name]

    def _enforce_limits(self) -> None:
        while len(self._epochs) > EPOCHS_MAX:
            del self._epochs[next(iter(self._epochs))]
        while len(self.roster) > ROSTER_MAX:
            del self.roster[next(iter(self.roster))]
        for name in _over_limit(self._logs, LOG_BYTES_MAX, ALL_LOGS_BYTES_MAX):
            self._logs[name].trim()
            self._drop_unpins(self._logs[name].changes[0])
        for name in _over_limit(self._unpins, UNPINS_BYTES_MAX, ALL_UNPINS_BYTES_MAX):
            self._unpins[name].trim()

    def encoded(self, chunk_bytes: int) -> Iterator[bytes]:
        """Return the current state as snapshot chunks, which are encoded as they are read."""
        if not self.is_in_use:
            return iter(())
        history = _History(list(self._epochs.items()))
        hosts = list(self.roster.values())
        by_name: dict[Name, list[HostChange]] = {}
        for name, log in (*self._logs.items(), *self._unpins.items()):
            by_name.setdefault(name, []).extend(log.changes)

        def rows() -> Iterator[_Row]:
            yield history
            yield from map(Enroll, hosts)
            for name in sorted(by_name):
                yield from map(Append, sorted(by_name[name], key=_NUMBER))

        records = (Writer().data(msgspec.msgpack.encode(row)).finish() for row in rows())
        return pack_chunks(records, chunk_bytes)

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        reader = Reader(data)
        while reader.left:
            row = decode_record(_ROW.decode, reader.data(len(data)))
            if isinstance(row, _History):
                for epoch, number in row.ends:
                    self._epochs[epoch] = number
                    self.end = Position(epoch, number)
            elif isinstance(row, Append):
                self._add(row.change)
            else:
                self._apply(row)
