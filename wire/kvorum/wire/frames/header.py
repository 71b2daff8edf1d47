"""The 64-byte header of every bulk-plane frame; see docs/reference/wire.md."""

from __future__ import annotations

import enum
import struct
from typing import Final, NamedTuple, TypeAlias

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ChecksumError,
    InvalidArgumentError,
    ProtocolVersionError,
    TooLargeError,
)
from kvorum.native import accelerated

Octets: TypeAlias = "bytes | bytearray | memoryview"

MAGIC: Final = b"KVB1"
VERSION: Final = 1
HEADER_BYTES: Final = limits.BULK_HEADER_BYTES
PAYLOAD_BYTES_MAX: Final = limits.BATCH_ITEMS_MAX * limits.PART_BYTES_MAX

_HEAD: Final = struct.Struct("<4sBBHQQQIIIIQI")  # all but the header's own checksum
_WHOLE: Final = struct.Struct("<4sBBHQQQIIIIQII")
_CRC: Final = struct.Struct("<I")


class Opcode(enum.IntEnum):
    """A frame's operation; a response has its request's opcode, or ERROR."""

    AUTH = 1
    OPEN = 2
    LOOKUP = 3
    GET = 4
    PUT = 5
    VIEW = 6
    RELEASE = 7
    STAGE = 8
    COMMIT = 9
    REPORT = 10
    ERROR = 11
    PING = 12
    CANCEL = 13
    CALL = 14
    PULL = 15
    PULL_FILE = 16
    TALLY = 17


# Header flags; other bits are sent as 0 and ignored. They are no enum, whose members are slow.
REPLY: Final = 1
"""The frame is a response."""
LAST: Final = 2
"""The response ends with this frame. Also set in ERROR frames. In a CALL request: the caller sends
no more messages."""
DESCRIBE: Final = 4
"""In LOOKUP: describe every block. In its response: block states follow."""
FATAL: Final = 8
"""In ERROR: the connection closes after this frame."""
FDS: Final = 16
"""File descriptors are attached to the frame's first byte as ancillary data."""
LOCATE: Final = 32
"""In LOOKUP with DESCRIBE: return shared-memory locations if possible. In its response: locations
follow the states. In PULL: return locations for one-sided reads if possible. In its response: the
body has them, and there is no payload."""
TRAILER: Final = 64
"""In a PUT: the checksums are at the end of the payload. In the AUTH response: the node supports
this for one whole block."""
MODE: Final = 128 | 256
"""In LOOKUP: two bits for the `LookupMode`. In the AUTH response: both are set if the node supports
modes and QUIET."""
MODE_SHIFT: Final = 7
QUIET: Final = 512
"""In LOOKUP with a mode, and in TALLY: send no response. In CALL: defer the acknowledgement."""
CALLS: Final = 1024
"""In the AUTH response: the node supports CALL."""
STRIPES: Final = 2048
"""In the AUTH response: the node has room for connections that only speed up a transfer."""
STRONG_PUTS: Final = 4096
"""In the AUTH response: the node accepts PUT for a strong namespace."""
BATCH_TRAILERS: Final = 8192
"""In the AUTH response: TRAILER is allowed for a window of any items."""
TALLIES: Final = 16384
"""In AUTH: the caller sends its results in TALLY, so its requests count as no hit, miss or restored
byte. In the response: the node supports this."""
SUPPLY: Final = DESCRIBE
"""In TALLY: the body ends with an engine's tokens. In the AUTH response: the node supports this."""
REPEATED: Final = TALLIES
"""In LOOKUP: another replica was sent these blocks for the same prompt."""
UNLEASE: Final = 32768
"""In LOOKUP with the mode `PEEK`: the mode is `RELEASE` instead."""
NODE_CHECKSUMS: Final = UNLEASE
"""In COMMIT of the eventual tier: the node computes the checksums as it copies. In the AUTH
response: the node supports this."""
MULTIPLE: Final = UNLEASE
"""In STAGE: the node may grant a multiple of the size."""
EACH_PART: Final = TRAILER
"""In LOOKUP with LOCATE: locate each part of the present prefix, for copies only. In its response:
the locations have that form."""

NODE_FEATURES: Final = TRAILER | BATCH_TRAILERS | MODE | TALLIES | SUPPLY | NODE_CHECKSUMS
"""The flags in every node's AUTH response. A node that lacks one is too old."""


class Header(NamedTuple):
    """A parsed frame header.

    Attributes:
        opcode: an `Opcode`, or an unknown number.
        flags: bits such as `REPLY`.
        request_id: chosen by the caller and echoed in the response.
        epoch: the first 8 bytes, little-endian, of the sender's cluster map digest; 0 for any.
        incarnation: of the addressed or responding node; 0 for any.
        handle: the namespace handle returned by OPEN; 0 for none.
        count: items in the body.
        body_bytes: size of the body, which follows the header.
        deadline_ms: in a request, the time allowed from its arrival; 0 for the node's limit. In a
            LOOKUP response, the node's possible lag behind other replicas. Otherwise 0.
        payload_bytes: size of the payload, which follows the body.
        body_crc32c: CRC-32C of the body.
    """

    opcode: int
    flags: int
    request_id: int
    epoch: int
    incarnation: int
    handle: int
    count: int  # type: ignore[assignment]  # shadows tuple.count
    body_bytes: int
    deadline_ms: int
    payload_bytes: int
    body_crc32c: int


@accelerated()
def pack_plain(  # noqa: PLR0913, PLR0917  # the header's fields
    opcode: int,
    flags: int,
    request_id: int,
    epoch: int,
    incarnation: int,
    handle: int,
    count: int,
    deadline_ms: int,
    payload_bytes: int,
    body: Octets,
) -> bytes:
    """Return header and body of a frame, to be sent before its payload; see `Header`."""
    head = _HEAD.pack(
        MAGIC,
        VERSION,
        opcode,
        flags,
        request_id,
        epoch,
        incarnation,
        handle,
        count,
        len(body),
        deadline_ms,
        payload_bytes,
        crc32c(body),
    )
    return b"".join((head, _CRC.pack(crc32c(head)), body))


@accelerated(Header)
def parse_header(data: Octets) -> Header:
    """Parse the first 64 bytes of `data`.

    Raises:
        InvalidArgumentError: too few bytes, or the wrong magic.
        ChecksumError: the header's CRC-32C is wrong.
        ProtocolVersionError: the version is unsupported.
        TooLargeError: the item count, body or payload exceeds its limit.
    """
    if len(data) < HEADER_BYTES:
        raise InvalidArgumentError(
            f"a header has {len(data)} bytes", field="header", limit=f"{HEADER_BYTES} bytes"
        )
    whole = _WHOLE.unpack_from(data)
    if whole[0] != MAGIC:
        raise InvalidArgumentError(
            f"invalid frame magic {whole[0]!r}", field="header.magic", limit=repr(MAGIC)
        )
    if whole[1] != VERSION:
        raise ProtocolVersionError(
            f"unsupported frame version {whole[1]}", field="header.version", limit=str(VERSION)
        )
    if crc32c(data[: HEADER_BYTES - 4]) != whole[-1]:
        raise ChecksumError(
            f"header CRC-32C mismatch: expected {whole[-1]:#010x}, got "
            f"{crc32c(data[: HEADER_BYTES - 4]):#010x}",
            field="header.crc32c",
        )
    header = Header(*whole[2:-1])
    if (
        header.body_bytes > limits.BULK_BODY_BYTES_MAX
        or header.count > limits.LOOKUP_BLOCKS_MAX
        or header.payload_bytes > PAYLOAD_BYTES_MAX
    ):
        raise _too_large(header)
    return header


@accelerated()
def check_body(header: Header, body: Octets) -> None:
    """Check `body` against its header.

    Raises:
        InvalidArgumentError: the length differs.
        ChecksumError: the CRC-32C differs.
    """
    if len(body) != header.body_bytes:
        raise InvalidArgumentError(
            f"the body has {len(body)} bytes", field="body", limit=f"{header.body_bytes} bytes"
        )
    if crc32c(body) != header.body_crc32c:
        raise ChecksumError(
            f"body CRC-32C mismatch: expected {header.body_crc32c:#010x}, got {crc32c(body):#010x}",
            field="header.body_crc32c",
        )


@accelerated(Header)
def parse_frame(head: Octets, body: Octets) -> Header:
    """Parse a header and check its body; raises as `parse_header` and `check_body` do."""
    header = parse_header(head)
    check_body(header, body)
    return header


def check_length(body: Octets, wanted: int) -> None:
    """Raise `InvalidArgumentError` unless the body has `wanted` bytes."""
    if len(body) != wanted:
        raise InvalidArgumentError(
            f"the body has {len(body)} bytes", field="body", limit=f"{wanted} bytes"
        )


def check_payload(header: Header, wanted: int) -> None:
    """Raise `InvalidArgumentError` unless the header declares `wanted` payload bytes."""
    if header.payload_bytes != wanted:
        raise InvalidArgumentError(
            f"the payload has {header.payload_bytes} bytes",
            field="header.payload_bytes",
            limit=f"{wanted} bytes, the sum of the items",
        )


def _too_large(header: Header) -> TooLargeError:
    for name, limit, unit in (
        ("body_bytes", limits.BULK_BODY_BYTES_MAX, "bytes"),
        ("count", limits.LOOKUP_BLOCKS_MAX, "items"),
    ):
        if getattr(header, name) > limit:
            return TooLargeError(
                f"{name} is {getattr(header, name)}",
                field=f"header.{name}",
                limit=f"{limit} {unit}",
            )
    return TooLargeError(
        f"payload_bytes is {header.payload_bytes}",
        field="header.payload_bytes",
        limit=f"{PAYLOAD_BYTES_MAX} bytes",
    )
