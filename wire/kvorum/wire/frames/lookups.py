"""Bodies of LOOKUP frames and of their responses."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from kvorum.core import limits
from kvorum.core.lookups.block_states import STATE_BYTES
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.validation import check_number, check_range
from kvorum.native import accelerated
from kvorum.wire.frames.header import (
    DESCRIBE,
    LOCATE,
    MODE,
    MODE_SHIFT,
    UNLEASE,
    Header,
    Octets,
    check_length,
)
from kvorum.wire.frames.reads import LEASE_MS_MAX

FOUND: Final = struct.Struct("<IIQ")
"""The start of a response: the first three values of `split_found`."""
MODE_FLAGS: Final = {
    **{mode: mode << MODE_SHIFT for mode in LookupMode},
    LookupMode.RELEASE: LookupMode.PEEK << MODE_SHIFT | UNLEASE,
}
"""The header flags of each mode. `MODE` has room for four, so `RELEASE` has a flag of its own."""

_LOOKUP: Final = struct.Struct("<II")


@accelerated()
def pack_lookup(keys: Sequence[bytes], lease_ms: int = 0) -> bytes:
    """Return the body of LOOKUP; `count` of the header is the number of keys."""
    return _LOOKUP.pack(lease_ms, 0) + b"".join(keys)


@accelerated()
def parse_lookup(header: Header, body: Octets) -> tuple[tuple[bytes, ...], int]:
    """Return keys and `lease_ms` of a LOOKUP; keys beyond `header.count` are successors.

    Raises:
        InvalidArgumentError: no keys, another length, or a lease that is too long.
        TooLargeError: too many keys.
    """
    count, size = header.count, limits.KEY_BYTES
    check_number(count, limits.LOOKUP_BLOCKS_MAX, "keys")
    if header.flags & MODE:
        count = min(max(count, (len(body) - _LOOKUP.size) // size), 2 * count)
    check_length(body, _LOOKUP.size + count * size)
    lease_ms: int = _LOOKUP.unpack_from(body)[0]
    check_range(lease_ms, 0, LEASE_MS_MAX, "lease_ms")
    data = bytes(body)
    return tuple([data[at : at + size] for at in range(_LOOKUP.size, len(data), size)]), lease_ms


@accelerated()
def split_found(header: Header, body: Octets) -> tuple[int, int, int, bytes, bytes]:
    """Parse a LOOKUP response.

    Returns:
        The length of the gap-free prefix, in blocks. The lease of those blocks in milliseconds from
        the response on, or 0, and its end by the node's clock. Each block's packed `STATE`, if the
        request had DESCRIBE. The input for `parse_places`, if it had LOCATE and there are any.

    Raises:
        InvalidArgumentError: wrong length, or more blocks present than described.
    """
    count = header.count if header.flags & DESCRIBE else 0
    end = FOUND.size + count * STATE_BYTES
    places = bytes(body[end:]) if count and header.flags & LOCATE else b""
    check_length(body, end + len(places))
    present, lease_ms, expires = FOUND.unpack_from(body)
    check_range(present, 0, count or limits.LOOKUP_BLOCKS_MAX, "present_blocks")
    return present, lease_ms, expires, bytes(body[FOUND.size : end]), places
