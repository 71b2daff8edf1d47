"""Bodies of the AUTH, OPEN, STAGE and RELEASE frames."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import FingerprintError, InvalidArgumentError
from kvorum.core.fingerprint import ELEMENT_TYPES
from kvorum.core.validation import check_name, check_number
from kvorum.wire.frames.header import Header, Octets, check_length

DIGEST_BYTES: Final = 32
ARENA_HEAD_BYTES: Final = 512
"""Padding before the arena in its memory file; offsets count from its end.

It keeps blocks off page boundaries. NumPy arrays start 16 bytes into a page, and on many CPUs `rep
movsb` runs at a fifth of its speed when the destination's page offset is slightly above the
source's. 512 bytes is also the alignment that direct disk I/O needs.
"""

_AUTH: Final = struct.Struct(f"<{limits.SESSION_TOKEN_BYTES}s{DIGEST_BYTES}s")
_WELCOME: Final = struct.Struct("<IIIIQQIHH")
_OPEN: Final = struct.Struct(f"<{limits.KEY_BYTES}sHH")
_STAGE: Final = struct.Struct("<Q")
_LEASE: Final = struct.Struct("<II")


class Auth(NamedTuple):
    """The 32-byte session token, and the 32-byte cluster map digest or b""."""

    token: bytes
    map_digest: bytes


class AuthResult(NamedTuple):
    """The AUTH response: the connection's limits.

    Attributes:
        session_ms: time until the session expires, unless `Hello` renews it.
        requests_max: most concurrent requests.
        handles_max: most open namespaces.
        board_slots: slots on the lease board; 0 without shared memory.
        arena_bytes: size of the arena; 0 without shared memory.
        stage_bytes_max: largest staging area; 0 without shared memory.
        part_bytes_max: largest part that can be stored.
        node: the node's name.
        zone: the node's zone.
    """

    session_ms: int
    requests_max: int
    handles_max: int
    board_slots: int
    arena_bytes: int
    stage_bytes_max: int
    part_bytes_max: int
    node: str
    zone: str


class OpenArgs(NamedTuple):
    """An OPEN request: a namespace's 64-byte fingerprint digest and its name."""

    fingerprint_digest: bytes
    name: str


class ViewLease(NamedTuple):
    """A slot of the lease board with the generation that makes a view valid."""

    slot: int
    generation: int


def pack_auth(token: bytes, map_digest: bytes = b"") -> bytes:
    """Return the body of AUTH; an empty digest for a caller without a map."""
    return _AUTH.pack(token, map_digest)


def parse_auth(body: Octets) -> Auth:
    """Return the body of AUTH.

    Raises:
        InvalidArgumentError: another length.
    """
    check_length(body, _AUTH.size)
    token, digest = _AUTH.unpack(body)
    return Auth(token, digest if any(digest) else b"")


def pack_welcome(welcome: AuthResult) -> bytes:
    """Pack the AUTH response."""
    node, zone = welcome.node.encode(), welcome.zone.encode()
    return b"".join((_WELCOME.pack(*welcome[:-2], len(node), len(zone)), node, zone))


def parse_welcome(body: Octets) -> AuthResult:
    """Parse the AUTH response.

    Raises:
        InvalidArgumentError: it is malformed.
    """
    if len(body) < _WELCOME.size:
        check_length(body, _WELCOME.size)
    *numbers, node_bytes, zone_bytes = _WELCOME.unpack_from(body)
    check_length(body, _WELCOME.size + node_bytes + zone_bytes)
    texts = bytes(body[_WELCOME.size :])
    node, zone = _text(texts[:node_bytes]), _text(texts[node_bytes:])
    return AuthResult._make((*numbers, check_name(node, "node"), check_name(zone, "zone")))


def pack_open(fingerprint_digest: bytes, name: str, element_type: str = "") -> bytes:
    """Pack an OPEN. Its response has no body; the handle is in the header."""
    text, type_number = name.encode(), ELEMENT_TYPES.index(element_type)
    return b"".join((_OPEN.pack(fingerprint_digest, len(text), type_number), text))


def parse_element_type(body: Octets) -> str:
    """Return the element type of a valid OPEN; "" if it has none, or one of a later release."""
    _, _, type_number = _OPEN.unpack_from(body)
    return ELEMENT_TYPES[type_number] if type_number < len(ELEMENT_TYPES) else ""


def parse_open(body: Octets) -> OpenArgs:
    """Return the body of OPEN.

    Raises:
        InvalidArgumentError: it is malformed, or the name is.
        FingerprintError: there is no digest.
    """
    if len(body) < _OPEN.size:
        check_length(body, _OPEN.size)
    digest, size, _ = _OPEN.unpack_from(body)
    check_length(body, _OPEN.size + size)
    if not any(digest):
        raise FingerprintError(
            "the digest of the fingerprint is missing",
            field="namespace.fingerprint_digest",
            limit=f"{limits.KEY_BYTES} bytes",
        )
    return OpenArgs(digest, check_name(_text(bytes(body[_OPEN.size :])), "namespace.name"))


def pack_stage(size_bytes: int) -> bytes:
    """Pack a STAGE or its response: the requested or granted size."""
    return _STAGE.pack(size_bytes)


def parse_stage(body: Octets) -> int:
    """Return the size in a STAGE or its response.

    Raises:
        InvalidArgumentError: wrong length, or a size of 0.
    """
    check_length(body, _STAGE.size)
    size: int = _STAGE.unpack(body)[0]
    if not size:
        raise InvalidArgumentError("staging size is 0", field="stage", limit="1 byte or more")
    return size


def pack_release(leases: Sequence[ViewLease]) -> bytes:
    """Return the body of RELEASE; `count` of the header is the number of leases."""
    if len(leases) == 1:
        return _LEASE.pack(*leases[0])
    return b"".join([_LEASE.pack(*lease) for lease in leases])


def parse_release(header: Header, body: Octets) -> list[ViewLease]:
    """Return the body of RELEASE.

    Raises:
        InvalidArgumentError: none, or another length.
        TooLargeError: too many.
    """
    check_number(header.count, limits.BATCH_ITEMS_MAX, "leases")
    check_length(body, header.count * _LEASE.size)
    return list(map(ViewLease._make, _LEASE.iter_unpack(body)))


def _text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise InvalidArgumentError("a name is not UTF-8", field="name", limit="UTF-8") from None
