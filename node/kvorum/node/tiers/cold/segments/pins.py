"""Tells a store which of its records are pinned, so that it gives up none of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Pins:
    """The pins of a node. A pinned record may be the only copy of its block.

    Attributes:
        exist: whether any block is pinned, or may be.
        are_unknown: whether pins from before the restart wait to be restored. Until then, every
            record counts as pinned.
        among: returns those of some handles whose block is pinned, or is the prefix of one that is.
    """

    exist: Callable[[], bool]
    are_unknown: Callable[[], bool]
    among: Callable[[Sequence[int]], Sequence[int]]


NO_PINS: Final = Pins(exist=lambda: False, are_unknown=lambda: False, among=lambda _: ())
