"""What a lookup has learned of the blocks after its hit."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.status.account import Cause

RECORDED: Final = {
    MissReason.EVICTED: Cause.EVICTED,
    MissReason.CHECKSUM: Cause.REMOVED,
    MissReason.EXPIRED: Cause.REMOVED,
    MissReason.INVALIDATED: Cause.REMOVED,
}
"""The reasons that a node gives for blocks which it has had."""


class Loss(NamedTuple):
    """The `blocks` after a hit were stored once, or may still be, but miss for `cause`.

    Attributes:
        recent_blocks: the leading ones that hosts of twice the size would still have.
    """

    cause: Cause
    blocks: int
    recent_blocks: int = 0


def failure_of(reason: MissReason | None) -> Cause | None:
    """Return why a lookup cannot tell whether the rest of its prompt is stored; None if it can."""
    if reason is None or reason is MissReason.NEVER_STORED or reason in RECORDED:
        return None
    return Cause.TOO_SLOW if reason is MissReason.TIMEOUT else Cause.UNREACHABLE
