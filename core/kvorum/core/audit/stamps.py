"""The stamp in a block's group, which tells every lookup who stored the block, and when.

An engine puts its stamp into the writer name of its stores. The node then builds the group as:

    marker 8 bits | epoch 16 bits | engine 24 bits | hash of the key, writer and checksums 16 bits

The short hash only has to tell apart what one engine computed for the same tokens.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from kvorum.core.owners import split_writer

if TYPE_CHECKING:  # the control process does not load NumPy
    import numpy as np
    import numpy.typing as npt

    _Column: TypeAlias = npt.NDArray[np.uint64]

UNKNOWN_ENGINE: Final = 0
ENGINE_MAX: Final = (1 << 24) - 1
EPOCH_MAX: Final = (1 << 16) - 1
HASH_MASK: Final = (1 << 16) - 1

_MARKER: Final = 0x6B
_WRITER: Final = re.compile(r"kvorum-stamp-([0-9a-f]{4})-([0-9a-f]{6})")


class Stamp(NamedTuple):
    """An engine, and the epoch of the audit ledger in which it computed a block."""

    engine: int
    epoch: int

    @property
    def writer(self) -> str:
        """The writer name that gives a store this stamp."""
        return f"kvorum-stamp-{self.epoch:04x}-{self.engine:06x}"


def stamp_bits(writer: str) -> int:
    """Return the bits of a group above `HASH_MASK`; 0 if the writer name is no stamp."""
    if (match := _WRITER.fullmatch(split_writer(writer)[0])) is None:
        return 0
    return _MARKER << 56 | int(match[1], 16) << 40 | int(match[2], 16) << 16


def stamps_of(groups: _Column, epoch_max: int) -> tuple[_Column, _Column]:
    """Return the engine and the epoch of each group; zeros if it has no stamp.

    A plain hash can begin with the marker, but rarely has a possible epoch too.
    """
    engines = groups >> 16 & ENGINE_MAX
    epochs = groups >> 40 & EPOCH_MAX
    has_stamp = (groups >> 56 == _MARKER) & (epochs <= epoch_max)
    return engines * has_stamp, epochs * has_stamp
