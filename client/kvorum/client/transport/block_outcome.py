"""How a request for one block of a fetch ended."""

from __future__ import annotations

import enum
from typing import Final, TypeAlias

from kvorum.core.lookups.miss_reason import MissReason


class Delivery(enum.Enum):
    """The outcomes that are not a miss."""

    RECEIVED = enum.auto()
    """The block is verified and in its destination."""
    YIELDED = enum.auto()
    """Another request has claimed the destination, so this one discarded the block."""


# Read once per block, and an enum's attributes are slower than globals.
RECEIVED: Final = Delivery.RECEIVED
YIELDED: Final = Delivery.YIELDED

BlockOutcome: TypeAlias = Delivery | MissReason
