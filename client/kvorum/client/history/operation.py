"""One recorded operation on one key.

Times are nanoseconds of a clock that all clients of a history share, such as `time.monotonic_ns` on
one machine. An operation takes effect, if at all, between its invocation and completion.
"""

from __future__ import annotations

import enum
from typing import Final

import msgspec

STRONG: Final = "strong"
EVENTUAL: Final = "eventual"


class Kind(enum.StrEnum):
    """What an operation does to its key."""

    GET = "get"
    PUT = "put"
    PUT_IF_ABSENT = "put_if_absent"
    PUT_IF_VERSION = "put_if_version"
    DELETE = "delete"
    DELETE_IF_VERSION = "delete_if_version"
    TRUNCATED = "truncated"
    """Marker: recording stopped here, but the client continued."""


class Outcome(enum.StrEnum):
    """The outcome that the client observed."""

    OK = "ok"
    FAIL = "fail"
    """It had no effect and never will."""
    UNKNOWN = "unknown"
    """It may have taken effect, or may still do so at any later time."""


class Operation(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """One line of a history.

    Attributes:
        op: the kind of operation.
        key: the key.
        digest: identifies the value written or read; None if the key was absent.
        version: the version written or read. After a failed condition, the actual version, 0 for
            absent. None if not reported.
        if_version: the version that a conditional operation required; 0 for an absent key.
        invoke_ns: invocation time.
        complete_ns: completion time; None if the outcome is unknown.
        outcome: the outcome that the client observed.
        client: name of the client; its operations may overlap.
        id: per-client id. A later line with the same id replaces this one; 0 is never replaced.
        tier: tier of the namespace: "strong" or "eventual".
    """

    op: Kind
    key: str
    invoke_ns: int
    complete_ns: int | None
    outcome: Outcome
    client: str
    digest: str | None = None
    version: int | None = None
    if_version: int | None = None
    id: int = 0
    tier: str = STRONG

    @property
    def writes(self) -> bool:
        """Whether it changes the key if it takes effect."""
        return self.op is not Kind.GET
