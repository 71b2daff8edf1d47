"""IPC requests with which a node with a disk learns of the deletes and overwrites that it missed.

A *cursor* is a Unix time on one member's clock, up to which this node has that member's changes.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import NamedTuple

from kvorum.node.engine.events.base import Event, NamespaceId
from kvorum.node.engine.events.blocks import ErasedPage


class ChangeKind(enum.IntEnum):
    """Selects a log; the numbers are those of `kvorum.v1.ChangeKind`."""

    DELETE = 1
    OVERWRITE = 2


class ChangePage(NamedTuple):
    """Records of a `TombstoneLog`; `following` is the next position, or 0 after the last page."""

    records: bytes
    following: int
    has_watermarks: bool = False


@dataclass(frozen=True, slots=True)
class BeginCatchUp(Event[dict[str, int]]):
    """Report that the namespaces are current. Reply: the saved cursors, by member."""


@dataclass(frozen=True, slots=True)
class ReadChanges(Event[ChangePage]):
    """Read a page of this node's changes since a time; `position` is 0 for the first."""

    kind: ChangeKind
    since_ms: int
    position: int


@dataclass(frozen=True, slots=True)
class ApplyChanges(Event[None]):
    """Apply a page of a peer's changes.

    Attributes:
        lag_ms: this run has applied all changes up to so long ago; None if that is unknown.
        has_missed: whether it lacks some later ones, so that the page's watermarks apply.
    """

    kind: ChangeKind
    records: bytes
    lag_ms: int | None = None
    has_missed: bool = False


@dataclass(frozen=True, slots=True)
class SetIsolated(Event[None]):
    """Report whether this member is in a minority of its shard; sent after each poll."""

    is_isolated: bool


@dataclass(frozen=True, slots=True)
class SetCursor(Event[None]):
    """Set a peer's cursor."""

    peer: str
    time_ms: int


@dataclass(frozen=True, slots=True)
class BeginRestore(Event[None]):
    """Restore the drives' blocks: the node knows what has changed while it was away."""


@dataclass(frozen=True, slots=True)
class EraseOwner(Event[ErasedPage]):
    """Member: erase a tag's blocks, and reply with the totals once that is durable.

    With a `clock` it repeats an erasure from the hosts' log, for blocks that were copied meanwhile.
    The reply has one page of the pinned blocks from `first_key` on, and the block after that.
    """

    namespace: NamespaceId
    tag: int
    clock: int = 0
    first_key: bytes = b""
