"""Requests to the data processes of mirrors and of the core nodes that they follow."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.node.engine.events.base import Event, NamespaceId
from kvorum.node.engine.events.cluster import Block, SetMirroredSlots
from kvorum.placement.mirrors import STALE_S_MAX

LEASE_S: Final = STALE_S_MAX
"""How long a mirror serves after it last confirmed that it has all changes."""
POLL_S: Final = 1.0
"""Interval at which a mirror renews each of its leases."""


class Invalidations(NamedTuple):
    """Blocks up to `position` of a node's log.

    Earlier ones are missing: in the namespaces `lost`, or with `reset` in all.
    """

    blocks: tuple[Block, ...]
    position: int
    reset: bool
    lost: tuple[NamespaceId, ...] = ()


@dataclass(frozen=True, slots=True)
class ReadInvalidations(Event[Invalidations]):
    """Core: wait up to `POLL_S` for deletes and overwrites after `position`; None for a reset.

    If there are `slots`, all others are left out.
    """

    position: int | None
    slots: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class ServedAtEdge(Event[None]):
    """Core: if memory is scarce, move these blocks to the cold tier."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class SetLease(Event[None]):
    """Mirror: serve copies until `until_s` of `time.monotonic`, which both processes share.

    An edge serves all slots, and a core node those in `slots`.
    """

    until_s: float
    slots: tuple[int, ...] = ()

    def for_engine(self, now_ms: int) -> SetMirroredSlots:
        """Convert to the engine's clock."""
        return SetMirroredSlots(self.slots, now_ms + int((self.until_s - time.monotonic()) * 1000))


class UsedBlocks(NamedTuple):
    """Blocks, parents first, and the keys of the pinned ones."""

    blocks: tuple[Block, ...]
    pinned: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class ListUsed(Event[UsedBlocks]):
    """Edge: return the blocks that are pinned, or were read or filled since the last request."""
