"""Bodies of LOOKUP frames and of their responses."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.lookups.block_states import STATE, STATE_BYTES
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
"""The start of a response: the first three fields of `LookupResult`."""
MODE_FLAGS: Final = {
    **{mode: mode << MODE_SHIFT for mode in LookupMode},
    LookupMode.RELEASE: LookupMode.PEEK << MODE_SHIFT | UNLEASE,
}
"""The header flags of each mode. `MODE` has room for four, so `RELEASE` has a flag of its own."""

_LOOKUP: Final = struct.Struct("<II")


class BlockState(NamedTuple):
    """Whether and how a block is present; numbers equal `kvorum.v1.BlockState`."""

    miss: int
    shard: int
    parts: int
    size_bytes: int
    group: int


class LookupResult(NamedTuple):
    """A LOOKUP response.

    Attributes:
        present: length of the gap-free prefix, in blocks.
        lease_ms: lease duration for all present blocks, from the response on; 0 for none.
        lease_expires_unix_ms: the lease's end, by the node's clock.
        states: every block's state if the request had DESCRIBE, otherwise empty.
        places: input for `parse_places` if the request had LOCATE and locations are available.
    """

    present: int
    lease_ms: int
    lease_expires_unix_ms: int
    states: list[BlockState]
    places: bytes = b""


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
    """Return the fields of `LookupResult` from a LOOKUP response, with the states still packed.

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


def pack_found(found: LookupResult) -> bytes:
    """Pack a LOOKUP response; with states, the frame needs DESCRIBE and `count`."""
    head = FOUND.pack(found.present, found.lease_ms, found.lease_expires_unix_ms)
    return b"".join([head, *[STATE.pack(*state) for state in found.states]])


def parse_found(header: Header, body: Octets) -> LookupResult:
    """Parse a LOOKUP response; raises as `split_found` does."""
    present, lease_ms, expires, packed, places = split_found(header, body)
    states = [BlockState(*state) for state in STATE.iter_unpack(packed)]
    return LookupResult(present, lease_ms, expires, states, places)
