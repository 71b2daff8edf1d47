"""Role: who this node is in its cluster, as far as the bulk plane has to know.

Replies: frames that answer, with what all of them say about this node.
"""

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
from kvorum.node.driver import not_synced
from kvorum.v1 import bulk

_EPOCH_BYTES = 8
_STALENESS_MAX = 2**32 - 1


@dataclass(slots=True)
class Role:
    """Who this node is; whoever learns of a change sets the attribute.

    Attributes:
        name: name of the node.
        zone: its zone.
        shard: its shard.
        incarnation: its birth number.
        map_digest: digest of the cluster map, 32 bytes; empty without one. It never changes.
        shards: the shard that owns each of the 16,384 slots.
        informed: whether this node has heard which namespaces there are.
        draining: whether new blocks are refused.
        behind_since_ms: since when this replica lags behind others, Unix milliseconds; 0 if not.
        epoch: what stands for the map in every frame's header: the digest's first 8 bytes; 0 for
            none.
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
                f"{len(self.shards)} slots have a shard",
                field="role.shards",
                limit=f"{limits.SLOTS} slots",
            )
        self.epoch = epoch_of(self.map_digest)

    def staleness_ms(self, now_ms: int) -> int:
        """Return the milliseconds by which this replica may lag behind others."""
        since_ms = self.behind_since_ms
        return min(max(now_ms - since_ms, 0), _STALENESS_MAX) if since_ms else 0

    def owns(self, slot: int) -> bool:
        """Return whether this node's shard owns a slot."""
        return self.shards[slot] == self.shard

    def check(self, epoch: int, incarnation: int) -> None:
        """Check that a caller means this cluster map and this life of the node; 0 means any.

        Raises:
            MapMismatchError: another map.
            IncarnationError: an earlier or later life.
        """
        if epoch and epoch != self.epoch:
            raise MapMismatchError(
                "the caller holds another cluster map",
                field="header.epoch",
                limit=self.map_digest.hex(),
            )
        if incarnation and incarnation != self.incarnation:
            raise IncarnationError(
                f"this node has the incarnation {self.incarnation}",
                field="header.incarnation",
                limit=str(self.incarnation),
            )

    def told(self, error: KvorumError) -> KvorumError:
        """Return what a caller is told: a node just born does not know what there is."""
        if self.informed or not isinstance(error, NamespaceNotFoundError):
            return error
        return not_synced(error)

    def drained(self) -> DrainingError:
        """Return the error of a store that comes while the node drains."""
        return DrainingError(
            f"{self.name} is draining", field="node", limit="another replica takes stores"
        )

    def not_owned(self, field: str) -> NotOwnerError:
        """Return the error of a block whose slot is another shard's."""
        return NotOwnerError(
            "another shard owns the slot", field=field, limit=f"a slot of shard {self.shard}"
        )


@lru_cache(maxsize=64)
def epoch_of(map_digest: bytes) -> int:
    """Return the 8 bytes of a map's digest that travel in every header, as a number."""
    return int.from_bytes(map_digest[:_EPOCH_BYTES], "little")


def shards_of(owners: Iterable[int]) -> array[int]:
    """Return the shards of all slots, in the order of the slots, as `Role` keeps them."""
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
    staleness_ms: int = 0,
) -> bytes:
    """Return header and body of an answer."""
    return bulk.pack_frame(
        opcode,
        request_id,
        body,
        flags=flags | (bulk.REPLY | bulk.LAST if is_last else bulk.REPLY),
        epoch=role.epoch,
        incarnation=role.incarnation,
        handle=handle,
        count=count,
        payload_bytes=payload_bytes,
        deadline_ms=staleness_ms,  # answers have no deadline, and lookups say this in its place
    )


def refusal(role: Role, request_id: int, error: KvorumError, *, is_fatal: bool = False) -> bytes:
    """Return the frame that ends a request, or with `is_fatal` the connection, with an error."""
    flags = bulk.FATAL if is_fatal else 0
    return reply(
        role, bulk.Opcode.ERROR, request_id, bulk.pack_error(role.told(error)), flags=flags
    )
