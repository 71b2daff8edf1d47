"""Convenient forms of bulk frames, for tests that play a client or a node."""

from __future__ import annotations

from typing import NamedTuple

from kvorum.core.lookups.block_states import STATE
from kvorum.wire.frames.header import Header, Octets, check_length, pack_plain
from kvorum.wire.frames.lookups import FOUND, split_found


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


def pack_frame(
    opcode: int,
    request_id: int,
    body: Octets = b"",
    *,
    flags: int = 0,
    epoch: int = 0,
    incarnation: int = 0,
    handle: int = 0,
    count: int = 0,
    deadline_ms: int = 0,
    payload_bytes: int = 0,
) -> bytes:
    """Return header and body of a frame, to be sent before its payload; see `Header`."""
    return pack_plain(
        opcode,
        flags,
        request_id,
        epoch,
        incarnation,
        handle,
        count,
        deadline_ms,
        payload_bytes,
        body,
    )


def pack_found(found: LookupResult) -> bytes:
    """Pack a LOOKUP response; with states, the frame needs DESCRIBE and `count`."""
    head = FOUND.pack(found.present, found.lease_ms, found.lease_expires_unix_ms)
    return b"".join([head, *[STATE.pack(*state) for state in found.states]])


def parse_found(header: Header, body: Octets) -> LookupResult:
    """Parse a LOOKUP response; raises as `split_found` does."""
    present, lease_ms, expires, packed, places = split_found(header, body)
    states = [BlockState(*state) for state in STATE.iter_unpack(packed)]
    return LookupResult(present, lease_ms, expires, states, places)


def parse_verdicts(header: Header, body: Octets) -> list[bool]:
    """Parse a REPORT response.

    Raises:
        InvalidArgumentError: wrong length.
    """
    check_length(body, header.count)
    return [bool(octet) for octet in body]
