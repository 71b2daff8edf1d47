"""The body of TALLY; see docs/reference/wire.md."""

from __future__ import annotations

import struct
from itertools import starmap
from typing import Final

from kvorum.core.status.supply import SUPPLY_COUNTS
from kvorum.core.status.tally import Tally
from kvorum.wire.frames.header import SUPPLY, Header, Octets, check_length

_COUNTS: Final = struct.Struct("<5Q")
_MISSES: Final = struct.Struct("<QQ")
_SUPPLY: Final = struct.Struct(f"<{len(SUPPLY_COUNTS)}Q")


def pack_tally(tally: Tally) -> bytes:
    """Return the body of TALLY; `count` of the header is the number of miss reasons.

    The header needs the flag SUPPLY if the tally has any `supply`.
    """
    misses = starmap(_MISSES.pack, tally.missed_blocks.items())
    body = b"".join((_COUNTS.pack(*tally.counts()), *misses))
    if tally.supply:
        body += _SUPPLY.pack(*(tally.supply.get(name, 0) for name in SUPPLY_COUNTS))
    return body


def parse_tally(header: Header, body: Octets) -> Tally:
    """Parse the body of TALLY; raise `InvalidArgumentError` if it is malformed."""
    end, has_supply = _COUNTS.size + header.count * _MISSES.size, header.flags & SUPPLY
    check_length(body, end + _SUPPLY.size if has_supply else end)
    tally = Tally(*_COUNTS.unpack_from(body))
    for reason, blocks in _MISSES.iter_unpack(body[_COUNTS.size : end]):
        tally.add_misses(reason, blocks)
    if has_supply:
        tally.add_supply(zip(SUPPLY_COUNTS, _SUPPLY.unpack_from(body, end), strict=True))
    tally.validate()
    return tally
