"""CALL: a gRPC method's messages, carried over a bulk connection; see docs/reference/wire.md."""

from __future__ import annotations

import enum
import struct
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, ProtocolVersionError
from kvorum.wire.frames.header import Octets

WINDOW: Final = 2
"""Messages of a call that the node may not have acknowledged."""
MESSAGE_BYTES_MAX: Final = limits.MESSAGE_BYTES_MAX + (64 << 10)
"""The same limit as on gRPC."""
CALLS_FIELD: Final = "bulk.calls_max"
"""The field of the error for a call that was not started, and that gRPC may serve instead."""

_METHOD: Final = struct.Struct("<H")
_AUTHORIZATION_BYTES_MAX: Final = 1_024


class Method(enum.IntEnum):
    """The gRPC methods that the bulk plane carries."""

    PUT = 1
    GET = 2
    REPLICATE = 3
    STAGE = 4
    FETCH = 5
    LOOKUP_REMOTE = 6
    TOUCH = 7


PATHS: Final = {
    Method.PUT: "/kvorum.v1.CacheService/Put",
    Method.GET: "/kvorum.v1.CacheService/Get",
    Method.REPLICATE: "/kvorum.v1.ReplicationService/Replicate",
    Method.STAGE: "/kvorum.v1.StrongService/Stage",
    Method.FETCH: "/kvorum.v1.StrongService/Fetch",
    Method.LOOKUP_REMOTE: "/kvorum.v1.HostService/LookupRemote",
    Method.TOUCH: "/kvorum.v1.CacheService/Touch",
}
PEER_METHODS: Final = frozenset({Method.REPLICATE, Method.STAGE, Method.FETCH})
"""Methods for members. The others are for tenants."""
HOST_METHODS: Final = frozenset({Method.LOOKUP_REMOTE, Method.TOUCH})
"""Methods that host nodes serve. Members serve the others."""


class CallOpen(NamedTuple):
    """The body of a call's first frame. `authorization` is the gRPC header's value, or empty."""

    method: Method
    authorization: str


def pack_call(method: Method, authorization: str) -> bytes:
    """Return the body of a call's first frame."""
    return _METHOD.pack(method) + authorization.encode("ascii")


def parse_call(body: Octets) -> CallOpen:
    """Parse the body of a call's first frame.

    Raises:
        InvalidArgumentError: it is malformed.
        ProtocolVersionError: the method is unknown.
    """
    authorization = bytes(body[_METHOD.size :])
    if len(body) < _METHOD.size or len(authorization) > _AUTHORIZATION_BYTES_MAX:
        raise InvalidArgumentError(
            f"the body has {len(body)} bytes",
            field="body",
            limit=f"{_METHOD.size} to {_METHOD.size + _AUTHORIZATION_BYTES_MAX} bytes",
        )
    if not authorization.isascii():
        raise InvalidArgumentError("the authorization is not ASCII", field="authorization")
    (number,) = _METHOD.unpack_from(body)
    if number not in PATHS:
        raise ProtocolVersionError(
            f"unsupported method {number}", field="method", limit=f"1 to {len(Method)}"
        )
    return CallOpen(Method(number), authorization.decode("ascii"))
