"""Tells apart the times between a namespace's creations and invalidations."""

from __future__ import annotations

from typing import Final, NamedTuple


class Generation(NamedTuple):
    """A later one compares as greater, and has none of an earlier one's blocks.

    Attributes:
        created: the namespace's creation number.
        number: one more than its invalidations since then.
    """

    created: int
    number: int


NO_GENERATION: Final = Generation(0, 0)
