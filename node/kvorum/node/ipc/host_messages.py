"""Requests to the data processes of host nodes, and of the members that they follow."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.node.engine.events.base import Event, Replicate
from kvorum.placement.hosts.changes import HostChange, Position

HOST_POLL_S: Final = 2.0
"""How long a member holds a poll that finds no change."""


class SavedProgress(NamedTuple):
    """What a host's drives reflect: a position, the cursors of 0.5.0 by member, or neither."""

    position: Position | None
    cursors: dict[str, int]


@dataclass(frozen=True, slots=True)
class LoadProgress(Event[SavedProgress]):
    """Host: read the saved state. It comes before any change."""


@dataclass(frozen=True, slots=True)
class ApplyHostChanges(Event[None]):
    """Host: apply changes, and save the position after them once the drives reflect it.

    An erasure only starts. Each needs a `WaitErasure`.
    """

    changes: list[HostChange]
    position: Position


@dataclass(frozen=True, slots=True)
class WaitErasure(Event[int]):
    """Host: return how many blocks the erasure with this number has removed, once it has ended."""

    number: int


@dataclass(frozen=True, slots=True)
class DiscardMissed(Event[None]):
    """Host: restore no block that is older than these watermarks; with None, no block at all."""

    watermarks: bytes | None


@dataclass(frozen=True, slots=True)
class ReadUnlogged(Event[list[HostChange]]):
    """Return this node's oldest changes that are not in the hosts' logs yet.

    They have numbers of this node, and those up to `logged` are dropped first. With `may_wait`, it
    waits for one.
    """

    logged: int
    may_wait: bool


class LocationChanges(NamedTuple):
    """Location ids, and clients' overwrites. With `has_overflowed`, some ids are missing."""

    added: list[int]
    removed: list[int]
    overwrites: list[Replicate]
    has_overflowed: bool


@dataclass(frozen=True, slots=True)
class TakeLocations(Event[LocationChanges]):
    """Host: return what has changed since the last request, once anything has."""


class LocationPage(NamedTuple):
    """Location ids; `following` is the next `start`, or None after the last page."""

    ids: list[int]
    following: int | None


@dataclass(frozen=True, slots=True)
class ListLocations(Event[LocationPage]):
    """Host: list its blocks. One that changes meanwhile is in `TakeLocations` too."""

    start: int


@dataclass(frozen=True, slots=True)
class WaitHeldChange(Event[None]):
    """Member: return once the reply to `GetHeldSlots` may have changed since the last request."""


LONG_POLLS: Final = (ReadUnlogged, TakeLocations, WaitErasure, WaitHeldChange)
"""Requests that wait for an event, and so have no timeout."""


# For the migration of drives in `host/drive_migration.py`


class OwnChanges(NamedTuple):
    """See `kvorum.v1.PollChangesResponse`."""

    records: tuple[bytes, ...]
    positions: tuple[int, ...]
    more: bool
    missed: bytes


@dataclass(frozen=True, slots=True)
class ReadOwnChanges(Event[OwnChanges]):
    """Member: read its own logs from `positions`, or without any from the time `since_ms`."""

    positions: tuple[int, ...]
    since_ms: int
    complete_ms: int


@dataclass(frozen=True, slots=True)
class ApplyUnpins(Event[None]):
    """Host: apply a page of a member's unpins."""

    records: bytes
