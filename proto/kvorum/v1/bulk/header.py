"""The 64 bytes before every frame of the bulk plane; `docs/wire.md` has them as a table."""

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

Octets: TypeAlias = "bytes | bytearray | memoryview"

MAGIC: Final = b"KVB1"
VERSION: Final = 1
HEADER_BYTES: Final = limits.BULK_HEADER_BYTES
PAYLOAD_BYTES_MAX: Final = limits.BATCH_ITEMS_MAX * limits.PART_BYTES_MAX

_HEAD: Final = struct.Struct("<4sBBHQQQIIIIQI")  # all but the header's own checksum
_WHOLE: Final = struct.Struct("<4sBBHQQQIIIIQII")
_CRC: Final = struct.Struct("<I")
_PACK_HEAD: Final = _HEAD.pack
_PACK_CRC: Final = _CRC.pack


class Opcode(enum.IntEnum):
    """What a frame is about; an answer has the opcode of its request, or ERROR."""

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


class Flag(enum.IntFlag):
    """Bits of the header's flags; the others are 0 and are not looked at.

    Attributes:
        REPLY: the frame is an answer.
        LAST: the answer ends with this frame. ERROR frames have it, too.
        DESCRIBE: in LOOKUP: describe every block; in its answer: states follow.
        FATAL: in ERROR: the connection is closed behind this frame.
        FDS: file descriptors come with this frame, as ancillary data of its first byte.
        LOCATE: in LOOKUP with DESCRIBE: say where in shared memory the blocks lie, if that can be
            said; in its answer: places follow the states.
        TRAILER: in PUT of one whole block: its checksums follow its bytes, as the payload's end;
            in the answer to AUTH: the node takes such stores.
        MODE: in LOOKUP: two bits, the `LookupMode`; in the answer to AUTH: both are set if the node
            supports modes and QUIET.
        QUIET: in LOOKUP with a mode: send no answer.
    """

    REPLY = 1
    LAST = 2
    DESCRIBE = 4
    FATAL = 8
    FDS = 16
    LOCATE = 32
    TRAILER = 64
    MODE = 128 | 256
    QUIET = 512


REPLY: Final = int(Flag.REPLY)
LAST: Final = int(Flag.LAST)
DESCRIBE: Final = int(Flag.DESCRIBE)
FATAL: Final = int(Flag.FATAL)
FDS: Final = int(Flag.FDS)
LOCATE: Final = int(Flag.LOCATE)
TRAILER: Final = int(Flag.TRAILER)
MODE: Final = int(Flag.MODE)
MODE_SHIFT: Final = 7
QUIET: Final = int(Flag.QUIET)


class Header(NamedTuple):
    """A frame's header.

    Attributes:
        opcode: an `Opcode`, or a number that this version does not know.
        flags: `Flag` bits.
        request_id: the caller's number for the request; an answer repeats it.
        epoch: first 8 bytes, little-endian, of the digest of the sender's cluster map; 0 for any.
        incarnation: birth number of the node meant, or that answers; 0 for any.
        handle: namespace, as OPEN answered it; 0 for none.
        count: items in the body.
        body_bytes: bytes of the body, which follows the header.
        deadline_ms: milliseconds that the request may take from its arrival; 0 for the node's own
            limit. In the answer to LOOKUP, by which the node may lag behind other replicas; in
            other answers 0.
        payload_bytes: bytes of the payload, which follows the body.
        body_crc32c: CRC-32C of the body.
    """

    opcode: int
    flags: int
    request_id: int
    epoch: int
    incarnation: int
    handle: int
    count: int  # type: ignore[assignment]  # nobody counts in a header
    body_bytes: int
    deadline_ms: int
    payload_bytes: int
    body_crc32c: int


_NEW: Final = tuple.__new__  # what `_make` calls, without its check of a length that is sure


def pack_frame(  # noqa: PLR0913  # the header's fields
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


def pack_plain(  # noqa: PLR0913, PLR0917  # the header's fields; by name they cost half as much again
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
    """Return header and body of a frame, as `pack_frame`, for who sends one with every call."""
    head = _PACK_HEAD(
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
    return b"".join((head, _PACK_CRC(crc32c(head)), body))


def parse_header(data: Octets) -> Header:
    """Return the header that the first 64 bytes of `data` are.

    Raises:
        InvalidArgumentError: fewer bytes, or another magic: not this protocol.
        ChecksumError: the header's CRC-32C differs.
        ProtocolVersionError: another version of the protocol.
        TooLargeError: more items, or a larger body or payload, than any frame may have.
    """
    if len(data) < HEADER_BYTES:
        raise InvalidArgumentError(
            f"a header has {len(data)} bytes", field="header", limit=f"{HEADER_BYTES} bytes"
        )
    whole = _WHOLE.unpack_from(data)
    if whole[0] != MAGIC:
        raise InvalidArgumentError(
            f"a frame begins with {whole[0]!r}", field="header.magic", limit=repr(MAGIC)
        )
    if whole[1] != VERSION:
        raise ProtocolVersionError(
            f"the frame is of version {whole[1]}", field="header.version", limit=str(VERSION)
        )
    if crc32c(data[: HEADER_BYTES - 4]) != whole[-1]:
        raise ChecksumError("the header has another CRC-32C", field="header.crc32c")
    header = _NEW(Header, whole[2:-1])
    if (
        header.body_bytes > limits.BULK_BODY_BYTES_MAX
        or header.count > limits.LOOKUP_BLOCKS_MAX
        or header.payload_bytes > PAYLOAD_BYTES_MAX
    ):
        raise _too_large(header)
    return header


def check_body(header: Header, body: Octets) -> None:
    """Check that `body` is what the header announced.

    Raises:
        InvalidArgumentError: it has another length.
        ChecksumError: its CRC-32C differs.
    """
    if len(body) != header.body_bytes:
        raise InvalidArgumentError(
            f"the body has {len(body)} bytes", field="body", limit=f"{header.body_bytes} bytes"
        )
    if crc32c(body) != header.body_crc32c:
        raise ChecksumError("the body has another CRC-32C", field="header.body_crc32c")


def check_length(body: Octets, wanted: int) -> None:
    """Check that a body is as long as its items make it.

    Raises:
        InvalidArgumentError: it is not.
    """
    if len(body) != wanted:
        raise InvalidArgumentError(
            f"the body has {len(body)} bytes", field="body", limit=f"{wanted} bytes"
        )


def check_payload(header: Header, wanted: int) -> None:
    """Check that the payload announced is as long as the items make it.

    Raises:
        InvalidArgumentError: it is not.
    """
    if header.payload_bytes != wanted:
        raise InvalidArgumentError(
            f"the payload has {header.payload_bytes} bytes",
            field="header.payload_bytes",
            limit=f"{wanted} bytes, as the items say",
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
