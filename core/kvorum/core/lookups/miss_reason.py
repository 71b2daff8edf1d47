"""Miss reasons, shared by the node's engine and the client."""

from __future__ import annotations

import enum


class WireEnum(enum.IntEnum):
    """An enum that has the numbers of its `kvorum.v1` counterpart and formats as its name."""

    def __str__(self) -> str:
        return self.name

    def __format__(self, spec: str) -> str:
        return format(self.name, spec)


class MissReason(WireEnum):
    """Why a block is unavailable; numbers equal `kvorum.v1.MissReason`."""

    NEVER_STORED = 1
    """The node has no record of the block or of its removal, or Bloom filters ruled it out."""
    EVICTED = 2
    """Evicted to free capacity."""
    EXPIRED = 3
    """Older than the namespace's TTL."""
    INVALIDATED = 4
    """Deleted."""
    NODE_DOWN = 5
    """No replica was reachable."""
    CHECKSUM = 6
    """Corrupted on the node or in transit."""
    FINGERPRINT = 7
    """Stored under another fingerprint, or without the requested part."""
    STALE_EPOCH = 8
    """The slot moved, or an earlier incarnation of the node granted the lease."""
    TIMEOUT = 9
    """The lookup budget or the deadline expired."""
    DENIED = 10
    """The credentials do not grant access to the namespace."""
    OFFLOADED = 11
    """Held by an edge node."""
