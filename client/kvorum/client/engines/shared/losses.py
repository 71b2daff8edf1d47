"""Converts what a lookup has learned of missing blocks to positions in the prompt."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.client import Hit
from kvorum.core import limits
from kvorum.core.lookups.loss import failure_of
from kvorum.core.status.account import Cause


class LostTokens(NamedTuple):
    """The tokens from a hit's end to `end` miss for `cause`.

    Hosts of twice the size would still have those up to `recent_end`.
    """

    cause: Cause
    end: int
    recent_end: int = 0


NOTHING_LOST: Final = LostTokens(Cause.NEW, 0)


def lost_tokens(hit: Hit, ends: Sequence[int], pieces: int = 1) -> LostTokens:
    """Return the loss after a hit. `ends` are those of the missing values, of `pieces` blocks."""
    if failure := failure_of(hit.reason):
        return LostTokens(failure, limits.PROMPT_TOKENS_MAX)
    if hit.loss is None or not hit.loss.blocks or not ends:
        return NOTHING_LOST

    def end_of(blocks: int) -> int:
        return ends[min(-(-blocks // pieces), len(ends)) - 1] if blocks else 0

    cause, blocks, recent_blocks = hit.loss
    return LostTokens(cause, end_of(blocks), end_of(recent_blocks))
