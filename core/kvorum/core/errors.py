"""Kvorum's exception classes.

KvorumError
├── InvalidArgumentError          the request cannot succeed unchanged
│   ├── TooLargeError             a size or count is over its limit
│   ├── FingerprintError          a fingerprint field is missing or differs from the namespace's
│   └── ChecksumError             received bytes do not match their checksum or format
├── UnauthenticatedError          no valid credentials
├── PermissionDeniedError         valid credentials of another tenant
├── NamespaceNotFoundError
├── NamespaceConflictError        the name exists with another definition
├── ProtocolVersionError          client and server use different protocol versions
├── MapMismatchError              client and server hold different cluster maps
├── NotOwnerError                 this shard does not own the block's slot
├── IncarnationError              the node restarted since the caller last contacted it
├── LeaseExpiredError             a shared-memory view or an autoscaler outlived its lease
├── OutcomeUnknownError           a write may or may not have been applied
├── OverloadedError       (retry) a bounded queue is full
│   ├── ArenaFullError    (retry) eviction cannot free enough memory
│   ├── QuotaError        (retry) the namespace or its tenant is at its quota
│   └── DrainingError     (retry) the node accepts no new work
├── DeadlineError         (retry) the caller's deadline passed
├── UnavailableError      (retry) no connection, or the connection broke
│   ├── NotLeaderError    (retry) this replica is not the leader; nothing was proposed
│   └── ReplicaStoppedError (retry) this replica is closed or has failed; nothing was proposed
└── InternalError                 a bug in Kvorum

`retryable` says whether the same request may succeed later or on another replica. Each class has
one `code`, which only `kvorum.v1.status` maps to a gRPC status.
"""

from __future__ import annotations

import enum
from typing import ClassVar, Final

_SHOWN_CHARS_MAX: Final = 100
_SHOWN_BITS_MAX: Final = 64


class ErrorCode(enum.IntEnum):
    """Stable numbers, equal to `kvorum.v1.ErrorCode` on the wire."""

    INTERNAL = 1
    INVALID_ARGUMENT = 2
    TOO_LARGE = 3
    FINGERPRINT = 4
    CHECKSUM = 5
    UNAUTHENTICATED = 6
    PERMISSION_DENIED = 7
    NAMESPACE_NOT_FOUND = 8
    NAMESPACE_CONFLICT = 9
    PROTOCOL_VERSION = 10
    MAP_MISMATCH = 11
    NOT_OWNER = 12
    INCARNATION = 13
    OVERLOADED = 14
    ARENA_FULL = 15
    QUOTA = 16
    DRAINING = 17
    DEADLINE = 18
    UNAVAILABLE = 19
    LEASE_EXPIRED = 20
    OUTCOME_UNKNOWN = 21
    NOT_LEADER = 22
    REPLICA_STOPPED = 23


class KvorumError(Exception):
    """Base class of Kvorum's errors.

    Attributes:
        field: the request field or setting at fault, in dotted form; may be empty.
        limit: the allowed range or values, with the unit; may be empty.
        hint: advice on how to fix the error; may be empty.
        retry_after_s: when a retry may succeed, if known.
    """

    code: ClassVar[ErrorCode] = ErrorCode.INTERNAL
    retryable: ClassVar[bool] = False

    def __init__(
        self,
        message: str,
        *,
        field: str = "",
        limit: str = "",
        hint: str = "",
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.field = field
        self.limit = limit
        self.hint = hint
        self.retry_after_s = retry_after_s

    def __str__(self) -> str:
        parts = [self.message]
        if self.field:
            parts.append(f"field: {self.field}")
        if self.limit:
            parts.append(f"limit: {self.limit}")
        if self.hint:
            parts.append(f"hint: {self.hint}")
        return "; ".join(parts)


class InvalidArgumentError(KvorumError):
    """The request is invalid and cannot succeed unchanged."""

    code = ErrorCode.INVALID_ARGUMENT


class TooLargeError(InvalidArgumentError):
    """A size or a count is over its limit."""

    code = ErrorCode.TOO_LARGE


class FingerprintError(InvalidArgumentError):
    """A fingerprint field is missing, or differs from the namespace's."""

    code = ErrorCode.FINGERPRINT


class ChecksumError(InvalidArgumentError):
    """The received bytes do not match their checksum or their declared format."""

    code = ErrorCode.CHECKSUM


class UnauthenticatedError(KvorumError):
    """The credentials are missing or invalid."""

    code = ErrorCode.UNAUTHENTICATED


class PermissionDeniedError(KvorumError):
    """The caller's tenant may not access the resource."""

    code = ErrorCode.PERMISSION_DENIED


class NamespaceNotFoundError(KvorumError):
    """No namespace has that name in the caller's tenant."""

    code = ErrorCode.NAMESPACE_NOT_FOUND


class NamespaceConflictError(KvorumError):
    """The namespace exists with another definition."""

    code = ErrorCode.NAMESPACE_CONFLICT


class ProtocolVersionError(KvorumError):
    """Client and server use different protocol versions."""

    code = ErrorCode.PROTOCOL_VERSION


class MapMismatchError(KvorumError):
    """Client and server have different cluster maps."""

    code = ErrorCode.MAP_MISMATCH


class NotOwnerError(KvorumError):
    """The shard does not own the block's slot."""

    code = ErrorCode.NOT_OWNER


class IncarnationError(KvorumError):
    """The node restarted since the caller last contacted it."""

    code = ErrorCode.INCARNATION


class LeaseExpiredError(KvorumError):
    """A lease has ended.

    Bytes read from a shared-memory view since then may be wrong. An autoscaler has been replaced.
    """

    code = ErrorCode.LEASE_EXPIRED


class OutcomeUnknownError(KvorumError):
    """A write may or may not have been applied, and may still be applied later.

    Not `retryable`, because a blind retry may apply it twice. A retry with the same session and
    sequence number returns the outcome of the first attempt, if there was one.
    """

    code = ErrorCode.OUTCOME_UNKNOWN


class OverloadedError(KvorumError):
    """A bounded queue is full. Returned at once, so that the caller can try another replica."""

    code = ErrorCode.OVERLOADED
    retryable = True


class ArenaFullError(OverloadedError):
    """Evicting every block that is not pinned, leased or in use would not free enough memory."""

    code = ErrorCode.ARENA_FULL


class QuotaError(OverloadedError):
    """The namespace or its tenant is at its quota and has no evictable blocks."""

    code = ErrorCode.QUOTA


class DrainingError(OverloadedError):
    """The node is draining and accepts no new work."""

    code = ErrorCode.DRAINING


class DeadlineError(KvorumError):
    """The deadline expired before the response was complete."""

    code = ErrorCode.DEADLINE
    retryable = True


class UnavailableError(KvorumError):
    """No connection to the node, or the connection broke."""

    code = ErrorCode.UNAVAILABLE
    retryable = True


class NotLeaderError(UnavailableError):
    """This replica is not its group's leader; nothing was proposed.

    Attributes:
        leader: the current leader, if known. Not sent on the wire, where the message names it.
    """

    code = ErrorCode.NOT_LEADER

    def __init__(
        self,
        message: str,
        *,
        field: str = "",
        limit: str = "",
        hint: str = "",
        retry_after_s: float | None = None,
        leader: str | None = None,
    ) -> None:
        super().__init__(message, field=field, limit=limit, hint=hint, retry_after_s=retry_after_s)
        self.leader = leader


class ReplicaStoppedError(UnavailableError):
    """This replica is closed or has failed; nothing was proposed."""

    code = ErrorCode.REPLICA_STOPPED


class InternalError(KvorumError):
    """A bug in Kvorum."""


def _tree(root: type[KvorumError]) -> list[type[KvorumError]]:
    return [root, *(leaf for child in root.__subclasses__() for leaf in _tree(child))]


ERROR_BY_CODE: dict[ErrorCode, type[KvorumError]] = {
    cls.code: cls for cls in _tree(KvorumError) if cls is not KvorumError
}
"""Every error class by its code; `InternalError` stands for the base class."""


def shown(value: object) -> str:
    """Internal: format an untrusted value for an error message, with bounded length."""
    if isinstance(value, int) and value.bit_length() > _SHOWN_BITS_MAX:
        return f"an integer of {value.bit_length()} bits"
    if isinstance(value, str) and len(value) > _SHOWN_CHARS_MAX:
        return f"{value[:_SHOWN_CHARS_MAX]!r}..."
    if value is None or isinstance(value, int | float | str):
        return repr(value)
    return f"a {type(value).__name__}"


def install_hint(extra: str) -> str:
    """Internal: return how to install the packages of an optional dependency group.

    It names them instead of `kvorum[extra]`: Kvorum is not on PyPI, so in another environment
    that command could install an unrelated package.
    """
    from importlib.metadata import requires  # noqa: PLC0415  # slow, and only an error needs it

    packages = []
    for requirement in requires("kvorum") or ():
        package, _, marker = requirement.partition(";")
        if f"extra == '{extra}'" in marker:
            packages.append(f"'{package}'")
    return f"run `pip install {' '.join(packages)}` in Kvorum's environment"
