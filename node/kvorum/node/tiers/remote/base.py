"""The `ColdStore` interface of remote stores."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import NamedTuple, Protocol

from kvorum.core.errors import KvorumError
from kvorum.node.engine.events.base import NamespaceId, ReplicaBlock

Lifetime = Callable[[ReplicaBlock], int]
"""Returns the milliseconds until a block expires; 0 if it does not."""


class ColdName(NamedTuple):
    """Name of a block in a store, or with `mark` of the empty value that files it under a tag."""

    namespace: NamespaceId
    key: bytes
    mark: str = ""


class ColdValue(NamedTuple):
    """A whole block: its metadata and one buffer per part."""

    block: ReplicaBlock
    parts: Sequence[memoryview]

    @property
    def name(self) -> ColdName:
        """The name that it is stored under."""
        return ColdName(self.block.namespace, self.block.key)


class ColdStore(Protocol):
    """Stores whole blocks by name; the last write wins.

    Calls end within `timeout_s` and return one result per block instead of raising.
    `ColdStoreError` means the store is unavailable and `ChecksumError` that the value is corrupt.
    """

    async def put(self, values: Sequence[ColdValue], timeout_s: float) -> list[KvorumError | None]:
        """Store blocks; None means success."""
        ...

    async def get(
        self, names: Sequence[ColdName], timeout_s: float
    ) -> list[ColdValue | KvorumError | None]:
        """Return verified blocks; None for one that is absent."""
        ...

    async def delete(self, names: Sequence[ColdName], timeout_s: float) -> list[KvorumError | None]:
        """Delete blocks; deleting an absent block succeeds."""
        ...

    def names(self, namespace: NamespaceId) -> AsyncIterator[ColdName]:
        """Yield a namespace's blocks and marks in any order; may raise `ColdStoreError`."""
        ...

    def marks(self, namespace: NamespaceId, tag: int) -> AsyncIterator[ColdName]:
        """Yield the marks of the blocks that the erasure of a tag covers; raises likewise."""
        ...

    async def close(self) -> None:
        """Close connections and files."""
        ...
