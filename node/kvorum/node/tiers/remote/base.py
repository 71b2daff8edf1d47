"""ColdStore: what every store of cold blocks can do, wherever it keeps them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple, Protocol

from kvorum.core.errors import KvorumError
from kvorum.node.engine.events import NamespaceId, ReplicaBlock


class ColdName(NamedTuple):
    """Name of a block in a store."""

    namespace: NamespaceId
    key: bytes


class ColdValue(NamedTuple):
    """A whole block: what it is, and one run of bytes a part."""

    block: ReplicaBlock
    parts: Sequence[memoryview]

    @property
    def name(self) -> ColdName:
        """The name that it is stored under."""
        return ColdName(self.block.namespace, self.block.key)


class ColdStore(Protocol):
    """Keeps whole blocks by name; the last one put under a name is the one that is got.

    No call takes longer than its `timeout_s` and none raises for a block: each block has an
    answer of its own. A `ColdStoreError` says that the store cannot be used at present, a
    `ChecksumError` that what it holds is damaged; both mean a miss to who wanted the block.
    """

    async def put(self, values: Sequence[ColdValue], timeout_s: float) -> list[KvorumError | None]:
        """Store blocks; None says that the block is as durable as the store makes things."""
        ...

    async def get(
        self, names: Sequence[ColdName], timeout_s: float
    ) -> list[ColdValue | KvorumError | None]:
        """Return blocks, each checked against its checksums; None for one that is not there."""
        ...

    async def delete(self, names: Sequence[ColdName], timeout_s: float) -> list[KvorumError | None]:
        """Delete blocks; one that is not there counts as deleted."""
        ...

    def names(self, namespace: NamespaceId) -> AsyncIterator[ColdName]:
        """Yield the names of a namespace's blocks, in no order.

        Raises:
            ColdStoreError: the store cannot be used at present.
        """
        ...

    async def close(self) -> None:
        """Let go of connections and files."""
        ...
