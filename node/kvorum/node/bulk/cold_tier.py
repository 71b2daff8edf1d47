"""What the bulk plane needs of the cold and warm tiers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol

from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.tiers import Purpose


class Promoter(Protocol):
    """Makes cold and compressed blocks readable; see `kvorum.node.tiers.cold.promotion`."""

    async def promote(
        self,
        namespace: NamespaceId,
        keys: Sequence[bytes],
        purpose: Purpose,
        following: Sequence[bytes],
        /,
    ) -> None:
        """Make blocks readable, except those that are corrupt or take too long.

        It does not wait for those of `following`, but may read some with them.
        """

    def read_ahead(
        self, namespace: NamespaceId, keys: Sequence[bytes], purpose: Purpose, /
    ) -> None:
        """Start to read those of the blocks that need it."""


class ColdTier(Promoter, Protocol):
    """Implemented by `kvorum.node.tiers.tiers.Tiers`."""

    def next_round(self) -> asyncio.Future[bool] | None:
        """Return a future that tells whether more blocks got a copy; None if none will."""
