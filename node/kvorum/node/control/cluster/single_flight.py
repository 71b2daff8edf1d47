"""Lets concurrent requests for the same blocks share one copy from another node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Hashable, Iterator
from typing import Generic, TypeVar

KeyT = TypeVar("KeyT", bound=Hashable)


class SingleFlight(Generic[KeyT]):
    """The keys that tasks are working on. Invariant: a key has at most one claim."""

    def __init__(self) -> None:
        self._claims: dict[KeyT, asyncio.Event] = {}

    def __contains__(self, key: KeyT) -> bool:
        return key in self._claims

    @contextlib.contextmanager
    def claim(self, keys: Collection[KeyT]) -> Iterator[None]:
        """Claim unclaimed keys, and wake their waiters however the work ends."""
        done = asyncio.Event()
        claims = dict.fromkeys(keys, done)
        self._claims.update(claims)
        try:
            yield
        finally:
            for key in claims:
                del self._claims[key]
            done.set()

    async def wait(self, keys: Collection[KeyT]) -> None:
        """Wait until none of the keys is claimed. That holds until the caller next awaits."""
        while done := next(filter(None, map(self._claims.get, keys)), None):
            await done.wait()
