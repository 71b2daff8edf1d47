"""What the bulk plane needs of the cold and warm tiers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeAlias

from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.tiers import Purpose

Promote: TypeAlias = "Callable[[NamespaceId, Sequence[bytes]], Awaitable[None]]"
"""Reads cold blocks back into the arena, skipping any that are corrupt or do not fit."""


class Promoter(Protocol):
    """Makes cold and compressed blocks readable; see `kvorum.node.tiers.cold.promotion`."""

    async def promote(
        self, namespace: NamespaceId, keys: Sequence[bytes], purpose: Purpose, /
    ) -> None:
        """Make blocks readable, except those that are corrupt or take too long."""

    def read_ahead(
        self, namespace: NamespaceId, keys: Sequence[bytes], purpose: Purpose, /
    ) -> None:
        """Start to read those of the blocks that need it."""


class ColdTier(Promoter, Protocol):
    """Implemented by `kvorum.node.tiers.tiers.Tiers`."""

    def next_round(self) -> asyncio.Future[bool] | None:
        """Return a future that tells whether more blocks got a copy; None if none will."""


class OnDemandTier:
    """A `ColdTier` made of a `Promote` function, which neither reads ahead nor writes."""

    def __init__(self, promote: Promote) -> None:
        self._promote = promote

    async def promote(self, namespace: NamespaceId, keys: Sequence[bytes], _: Purpose) -> None:
        """See `ColdTier`."""
        await self._promote(namespace, keys)

    def read_ahead(self, *_: object) -> None:
        """See `ColdTier`."""

    def next_round(self) -> None:
        """See `ColdTier`."""
