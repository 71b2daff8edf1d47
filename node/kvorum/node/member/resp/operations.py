"""The operations that commands are translated into, and their results. Pure."""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from kvorum.core.errors import KvorumError
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.resp.protocol import Chunks

KEY_BYTES_MAX: Final = 4 << 10
"""A Redis key."""
BATCH_OPERATIONS_MAX: Final = 128
"""Keys of one RESP connection that are in progress at once."""

DATABASES_MAX: Final = 16
"""Redis databases per tenant."""

NO_EXPIRY: Final = -1
ABSENT: Final = -2
"""The `ttl_ms` of a SET with GET that found no key. Peers expect it."""
CURSOR_BITS: Final = 48
"""Width of a node's part of a SCAN cursor."""


class Action(enum.IntEnum):
    """What an operation does; numbers equal `kvorum.v1.KeyAction`, which describes them."""

    STAT = 1
    GET = 2
    SET = 3
    DELETE = 4
    EXPIRE = 5
    LIST = 6
    COUNT = 7


WRITES: Final = frozenset({Action.SET, Action.DELETE, Action.EXPIRE})


class Option(enum.IntFlag):
    """The options of SET and EXPIRE, with the meaning that each command gives them in Redis."""

    NONE = 0
    NX = 1
    XX = 2
    GT = 4
    LT = 8
    KEEPTTL = 16
    GET = 32


class Operation(NamedTuple):
    """See `kvorum.v1.KeyOperation`."""

    action: Action
    key: bytes
    slot: int
    options: Option = Option.NONE
    ttl_ms: int | None = None
    cursor: int = 0
    value: Chunks = ()
    expires_ms: int | None = None

    @property
    def reads_value(self) -> bool:
        """Whether its result has a value. If that is too large, the operation has no effect."""
        return self.action is Action.GET or (self.options != 0 and Option.GET in self.options)

    @property
    def deletes(self) -> bool:
        """Whether it removes its key."""
        if self.action is Action.EXPIRE:
            return self.ttl_ms is not None and self.ttl_ms <= 0
        return self.action is Action.DELETE


class Result(NamedTuple):
    """See `kvorum.v1.KeyResult`."""

    ok: bool = False
    size: int = 0
    ttl_ms: int = NO_EXPIRY
    version: int = 0
    value: Chunks | None = None
    keys: Sequence[bytes] = ()
    cursor: int = 0
    error: KvorumError | None = None

    def lacks_value(self, operation: Operation) -> bool:
        """Return whether the operation must be repeated, because its value was too large."""
        return self.value is None and self.size > 0 and operation.reads_value


class Batch(NamedTuple):
    """Operations for one member; see `kvorum.v1.ForwardRequest`."""

    namespace: NamespaceId
    created: int
    operations: Sequence[Operation]
    inline_bytes: int
    last_resort: bool


class DatabaseLocks(NamedTuple):
    """See `kvorum.v1.DatabaseLocks`."""

    namespace: NamespaceId
    created: int
    read_slots: Collection[int]
    written_slots: Collection[int]
    is_whole: bool
    largest_bytes: int


def block_key(key: bytes) -> bytes:
    """Return the key of the block that holds a Redis key."""
    # The prefix is not UTF-8, so that no named value has the same block.
    return hashlib.sha3_512(b"\xffresp\0" + key).digest()
