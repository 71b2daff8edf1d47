"""This node's identity and slot ownership, and the response headers that carry them."""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache

from kvorum.core import limits
from kvorum.core.errors import (
    DrainingError,
    IncarnationError,
    InvalidArgumentError,
    KvorumError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
)
from kvorum.node.runtime.driver import not_synced
from kvorum.wire.frames.errors import pack_error
from kvorum.wire.frames.header import FATAL, LAST, REPLY, Opcode, pack_plain

_EPOCH_BYTES = 8
_STALENESS_MAX = 2**32 - 1


@dataclass(slots=True)
class Role:
    """This node's place in the cluster; updated in place when it changes.

    Attributes:
        incarnation: identifies this start of the node.
        map_digest: the constant 32-byte digest of the cluster map; empty without one.
        shards: the owning shard of each of the 16,384 slots.
        informed: whether the namespaces have been synchronised since startup.
        draining: whether writes are rejected.
        behind_since_ms: Unix time since which this replica lags; 0 if it does not.
        epoch: the first 8 bytes of `map_digest`, sent in every header; 0 for none.
    """

    name: str
    zone: str
    shard: int
    incarnation: int
    map_digest: bytes
    shards: array[int]
    informed: bool = True
    draining: bool = False
    behind_since_ms: int = 0
    epoch: int = field(init=False)

    def __post_init__(self) -> None:
        if len(self.shards) != limits.SLOTS:
            raise InvalidArgumentError(
                f"slot map has {len(self.shards)} entries",
                field="role.shards",
                limit=f"{limits.SLOTS} slots",
            )
        self.epoch = epoch_of(self.map_digest)

    def staleness_ms(self, now_ms: int) -> int:
        """Return how far this replica may lag, in milliseconds."""
        since_ms = self.behind_since_ms
        return min(max(now_ms - since_ms, 0), _STALENESS_MAX) if since_ms else 0

    def owns(self, slot: int) -> bool:
        """Return whether this node's shard owns a slot."""
        return self.shards[slot] == self.shard

    def check(self, epoch: int, incarnation: int) -> None:
        """Check a request's epoch and incarnation; 0 matches any.

        Raises:
            MapMismatchError: the epoch differs.
            IncarnationError: the incarnation differs.
        """
        if epoch and epoch != self.epoch:
            raise MapMismatchError(
                f"cluster map mismatch: expected epoch {self.epoch:#x}, got {epoch:#x}",
                field="header.epoch",
                limit=self.map_digest.hex(),
            )
        if incarnation and incarnation != self.incarnation:
            raise IncarnationError(
                f"incarnation mismatch: expected {self.incarnation}, got {incarnation}",
                field="header.incarnation",
                limit=str(self.incarnation),
            )

    def client_error(self, error: KvorumError) -> KvorumError:
        """Return the error to send; "namespace not found" is not final before the first sync."""
        if self.informed or not isinstance(error, NamespaceNotFoundError):
            return error
        return not_synced(error)

    def drained(self) -> DrainingError:
        """Return the error for a write while the node is draining."""
        return DrainingError(
            f"{self.name} is draining", field="node", hint="write to another replica"
        )

    def not_owned(self, field: str) -> NotOwnerError:
        """Return the error for a slot owned by another shard."""
        return NotOwnerError(
            "slot is owned by another shard", field=field, limit=f"a slot of shard {self.shard}"
        )


@lru_cache(maxsize=64)
def epoch_of(map_digest: bytes) -> int:
    """Return the first 8 bytes of a map digest as the header's epoch."""
    return int.from_bytes(map_digest[:_EPOCH_BYTES], "little")


def shards_of(owners: Iterable[int]) -> array[int]:
    """Pack the owning shard of each slot for `Role.shards`."""
    return array("H", owners)


def reply(  # noqa: PLR0913  # the header's fields
    role: Role,
    opcode: int,
    request_id: int,
    body: bytes = b"",
    *,
    is_last: bool = True,
    flags: int = 0,
    handle: int = 0,
    count: int = 0,
    payload_bytes: int = 0,
) -> bytes:
    """Return the header and body of a response."""
    return pack_plain(
        opcode,
        flags | (REPLY | LAST if is_last else REPLY),
        request_id,
        role.epoch,
        role.incarnation,
        handle,
        count,
        0,  # no staleness, in place of the deadline
        payload_bytes,
        body,
    )


def error_frame(
    role: Role, request_id: int, error: KvorumError, *, is_fatal: bool = False
) -> bytes:
    """Return an error frame; `is_fatal` ends the connection instead of one request."""
    flags = FATAL if is_fatal else 0
    return reply(role, Opcode.ERROR, request_id, pack_error(role.client_error(error)), flags=flags)
