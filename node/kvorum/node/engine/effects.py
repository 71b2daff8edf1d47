"""What the engine asks its driver to carry out; see `events`, which exports these names too."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from kvorum.node.engine.values import NamespaceId


class Replicate(NamedTuple):
    """Carry this block, as it is now, to the other replicas of its slot."""

    namespace: NamespaceId
    key: bytes
    slot: int
    replicas: int
    clock: int
    size_bytes: int
    overwrite: bool


class ReplicateTombstone(NamedTuple):
    """Tell the other replicas of the slot that this block was deleted, and remember it."""

    namespace: NamespaceId
    key: bytes
    slot: int
    replicas: int
    clock: int


class KeepTombstone(NamedTuple):
    """Remember across restarts that a peer deleted this block, as with `ReplicateTombstone`."""

    namespace: NamespaceId
    key: bytes
    slot: int
    clock: int


class Refetch(NamedTuple):
    """Fetch this block from another member of the shard.

    This node lost it to damage, or `is_extra`: it need not hold it, but readers ask for it here.
    """

    namespace: NamespaceId
    key: bytes
    slot: int
    replicas: int
    size_bytes: int
    is_extra: bool = False


class SegmentEvicted(NamedTuple):
    """The last block of a segment was evicted; prune its successors if no replica has it."""

    namespace: NamespaceId
    key: bytes
    successors: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class DropCold:
    """Nothing needs the cold copy `handle` any more: its block is gone for ever, or replaced."""

    handle: int


Effect: TypeAlias = (
    Replicate | ReplicateTombstone | KeepTombstone | Refetch | DropCold | SegmentEvicted
)
