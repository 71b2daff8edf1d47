"""Requests to the data processes of host nodes, and of the members that they follow."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.node.engine.events import Event, Replicate

HOST_LEASE_S: Final = 10.0
"""How long a host serves after it last confirmed that it has all changes."""
HOST_POLL_S: Final = 2.0
"""How long a member holds a poll that finds no change."""


class HostChanges(NamedTuple):
    """See `kvorum.v1.PollChangesResponse`. `log_ms` is the time on the logs' clock."""

    records: tuple[bytes, ...]
    positions: tuple[int, ...]
    more: bool
    missed: bytes
    log_ms: int
    cluster_ms: int


@dataclass(frozen=True, slots=True)
class ReadHostChanges(Event[HostChanges]):
    """Member: read the logs from `positions`, or without any from the time `since_ms`."""

    positions: tuple[int, ...]
    since_ms: int
    complete_ms: int


@dataclass(frozen=True, slots=True)
class ApplyUnpins(Event[None]):
    """Host: apply a page of a member's unpins."""

    records: bytes


@dataclass(frozen=True, slots=True)
class DiscardMissed(Event[None]):
    """Host: restore no block that is older than these watermarks; with None, no block at all."""

    watermarks: bytes | None


class LocationChanges(NamedTuple):
    """Location ids, and clients' overwrites. With `has_overflowed`, some ids are missing."""

    added: list[int]
    removed: list[int]
    overwrites: list[Replicate]
    has_overflowed: bool


@dataclass(frozen=True, slots=True)
class TakeLocations(Event[LocationChanges]):
    """Host: return what has changed since the last request; wait up to `HOST_POLL_S` for it."""


class LocationPage(NamedTuple):
    """Location ids; `following` is the next `start`, or None after the last page."""

    ids: list[int]
    following: int | None


@dataclass(frozen=True, slots=True)
class ListLocations(Event[LocationPage]):
    """Host: return a page of all blocks. One that is present throughout is never skipped."""

    start: int
