"""Classifies errors: as miss reasons for reads, and as definite or unknown outcomes for writes."""

from __future__ import annotations

from typing import Final

import grpc
import grpc.aio

from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    ErrorCode,
    FingerprintError,
    KvorumError,
    MapMismatchError,
    NamespaceConflictError,
    NamespaceNotFoundError,
    NotOwnerError,
    OutcomeUnknownError,
    OverloadedError,
    PermissionDeniedError,
    UnauthenticatedError,
)
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.v1.status import DETAILS_KEY

_REASONS: Final = (
    (PermissionDeniedError | UnauthenticatedError, MissReason.DENIED),
    (FingerprintError | NamespaceConflictError, MissReason.FINGERPRINT),
    (NamespaceNotFoundError, MissReason.NEVER_STORED),
    (MapMismatchError | NotOwnerError, MissReason.STALE_EPOCH),
    (DeadlineError | OverloadedError, MissReason.TIMEOUT),
    (ChecksumError, MissReason.CHECKSUM),
)
_KNOWN: Final = {int(reason): reason for reason in MissReason}
_INDEFINITE: Final = frozenset({ErrorCode.DEADLINE, ErrorCode.INTERNAL, ErrorCode.OUTCOME_UNKNOWN})
"""Errors that a node may return after its handler was interrupted mid-write."""
_NOT_CONNECTED: Final = ("failed to connect", "connection refused", "name resolution")


def miss_reason_of(error: KvorumError) -> MissReason:
    """Return the miss reason that corresponds to an error."""
    for kinds, reason in _REASONS:
        if isinstance(error, kinds):
            return reason
    return MissReason.NODE_DOWN


def parse_miss_reason(number: int) -> MissReason | None:
    """Parse a wire miss reason: None for 0, and `NODE_DOWN` for one from a newer version."""
    return _KNOWN.get(number, MissReason.NODE_DOWN) if number else None


def grpc_write_error(error: KvorumError, cause: BaseException | None, node: str) -> KvorumError:
    """Return `error` if the write certainly had no effect, else an `OutcomeUnknownError`."""
    if had_no_effect(error, cause):
        return error
    if isinstance(error, OutcomeUnknownError):
        return error
    return OutcomeUnknownError(f"write outcome at {node} is unknown: {error}")


def bulk_write_error(error: KvorumError, node: str, *, is_node_error: bool) -> KvorumError:
    """Like `grpc_write_error`, for a bulk write that was already sent."""
    if isinstance(error, OutcomeUnknownError) or (is_node_error and error.code not in _INDEFINITE):
        return error
    return OutcomeUnknownError(f"write outcome at {node} is unknown: {error}")


def had_no_effect(error: KvorumError, cause: BaseException | None) -> bool:
    """Return whether a gRPC write that failed with `cause` certainly had no effect."""
    if not isinstance(cause, grpc.aio.AioRpcError):
        return False
    if any(key == DETAILS_KEY for key, _ in cause.trailing_metadata() or ()):
        return error.code not in _INDEFINITE
    details = (cause.details() or "").lower()
    is_unavailable = cause.code() is grpc.StatusCode.UNAVAILABLE
    return is_unavailable and any(text in details for text in _NOT_CONNECTED)
