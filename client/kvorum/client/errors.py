"""Miss reasons: from numbers that arrived, and from errors.

Outcomes: whether a write on the strong tier that failed is sure to have taken no effect.
"""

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
from kvorum.core.miss_reason import MissReason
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
_OPEN: Final = frozenset({ErrorCode.DEADLINE, ErrorCode.INTERNAL, ErrorCode.OUTCOME_UNKNOWN})
"""What a node says where its handler may have been interrupted."""
_NOT_CONNECTED: Final = ("failed to connect", "connection refused", "name resolution")


def reason_of(error: KvorumError) -> MissReason:
    """Return the miss reason that an error of a node, or of the whole cluster, stands for."""
    for kinds, reason in _REASONS:
        if isinstance(error, kinds):
            return reason
    return MissReason.NODE_DOWN


def miss_of(number: int) -> MissReason | None:
    """Return a miss reason that arrived; one from a later version means that nobody knows."""
    return _KNOWN.get(number, MissReason.NODE_DOWN) if number else None


def write_error(error: KvorumError, cause: BaseException | None, node: str) -> KvorumError:
    """Return the error of a write on the strong tier: unless it is definite, nobody knows.

    Args:
        error: what the call came to.
        cause: gRPC's error, if there was one.
        node: name of the node that was asked.
    """
    if _is_definite(error, cause):
        return error
    if isinstance(error, OutcomeUnknownError):
        return error
    return OutcomeUnknownError(f"{node} did not say what became of the write: {error}")


def answered_error(error: KvorumError, node: str, *, is_answer: bool) -> KvorumError:
    """Return the error of a write that a node had heard of, over the bulk plane; as `write_error`.

    Args:
        error: what the exchange came to.
        node: name of the node that was asked.
        is_answer: whether the node itself said so.
    """
    if isinstance(error, OutcomeUnknownError) or (is_answer and error.code not in _OPEN):
        return error
    return OutcomeUnknownError(f"{node} did not say what became of the write: {error}")


def _is_definite(error: KvorumError, cause: BaseException | None) -> bool:
    if not isinstance(cause, grpc.aio.AioRpcError):
        return False
    if any(key == DETAILS_KEY for key, _ in cause.trailing_metadata() or ()):
        return error.code not in _OPEN
    told = (cause.details() or "").lower()
    is_away = cause.code() is grpc.StatusCode.UNAVAILABLE
    return is_away and any(text in told for text in _NOT_CONNECTED)
