"""The body of TALLY; see docs/reference/wire.md."""

from __future__ import annotations

import struct
from itertools import starmap
from typing import Final

from kvorum.core.tally import Tally
from kvorum.v1.bulk.header import Header, Octets, check_length

_COUNTS: Final = struct.Struct("<5Q")
_MISSES: Final = struct.Struct("<QQ")


def pack_tally(tally: Tally) -> bytes:
    """Return the body of TALLY; `count` of the header is the number of miss reasons."""
    misses = starmap(_MISSES.pack, tally.missed_blocks.items())
    return b"".join((_COUNTS.pack(*tally.counts()), *misses))


def parse_tally(header: Header, body: Octets) -> Tally:
    """Parse the body of TALLY; raise `InvalidArgumentError` if it is malformed."""
    check_length(body, _COUNTS.size + header.count * _MISSES.size)
    tally = Tally(*_COUNTS.unpack_from(body))
    for reason, blocks in _MISSES.iter_unpack(body[_COUNTS.size :]):
        tally.add_misses(reason, blocks)
    tally.validate()
    return tally
