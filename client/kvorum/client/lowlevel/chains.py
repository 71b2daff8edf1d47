"""Block operations by recorded keys, so that the prompt layer need not store users' tokens."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias, TypeVar

from kvorum.client.api.sync import Client
from kvorum.client.cluster.usage_meter import unmetered
from kvorum.client.config.policy import Consistency
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.calls import LookupCall
from kvorum.client.types.results import BlockStat, Hit
from kvorum.core import limits
from kvorum.core.errors import DrainingError, InvalidArgumentError, KvorumError, UnavailableError
from kvorum.core.extras import KeyExtras, check_extras
from kvorum.core.keys import KnownKeys
from kvorum.core.tokens import Tokens, token_array

T = TypeVar("T")

_WINDOW_BYTES: Final = 64 << 20
_BATCH_BLOCKS: Final = 4 * limits.BATCH_ITEMS_MAX

BlockSet: TypeAlias = dict[bytes, int]
"""Blocks of any prompts: the slot of each key."""


class ChainOps:
    """Operations on the chains of a client's namespace. All but `prefetch` raise `KvorumError`."""

    def __init__(self, client: Client) -> None:
        if not isinstance(client, Client):
            raise InvalidArgumentError(
                f"client has type {type(client).__name__}", field="client", limit="a Client"
            )
        self._client = client
        self.namespace = client.namespace
        self.block_tokens = client.fingerprint.block_tokens

    def keys(self, tokens: Tokens, extras: KeyExtras | str | bytes | None) -> list[bytes]:
        """Return the keys of a prompt's full blocks."""
        ids, checked = token_array(tokens), check_extras(extras)
        return self.run(lambda driver: driver.keys(ids, checked))

    def prefetch(self, keys: Sequence[bytes], lease_s: float) -> Hit:
        """Lease the longest stored prefix and read it, which promotes blocks from the cold tier."""
        call = LookupCall(self._known(keys), len(keys), limits.LOOKUP_BUDGET_S_CAP, lease_s)
        hit = self._client.run_lookup(call)
        layers = None if self._client.fingerprint.layout == "opaque" else (0, 1)
        step = max(_WINDOW_BYTES // max((one.size_bytes for one in hit.blocks), default=1), 1)
        for first in range(0, len(hit.blocks), step):
            blocks, zones = hit.blocks[first : first + step], hit.zones[first : first + step]
            window = replace(
                hit, tokens=len(blocks) * self.block_tokens, blocks=blocks, zones=zones
            )
            if self._client.fetch(unmetered(window), layers=layers).reason is not None:
                break
        return hit

    def stat(self, keys: Sequence[bytes]) -> list[BlockStat]:
        """Describe the blocks."""
        return self.run(partial(_stat, self._known(keys)))

    def slots(self, keys: Sequence[bytes]) -> list[int]:
        """Return the slot of each block."""
        return self._known(keys).chain(b"").slots()

    def stat_blocks(self, blocks: BlockSet) -> dict[bytes, BlockStat]:
        """Describe those of the blocks that are present."""
        present = {}
        for known in self._batches(blocks):
            stats = self.run(partial(_stat, known))
            present.update({stat.key: stat for stat in stats if stat.reason is None})
        return present

    def delete_blocks(self, blocks: BlockSet, unconfirmed: set[str]) -> None:
        """Delete blocks; see `BlockOps.delete`. It tries every batch before it raises."""
        errors: list[KvorumError] = []
        for known in self._batches(blocks):
            # A host applies deletes in order, so only the last batch shows which are behind.
            if (meta := self._client.core.operations.meta) and not errors:
                unconfirmed -= {x for x in unconfirmed if not meta.map.has_member(x)}
            try:
                self.run(partial(_delete, known, unconfirmed))
            except (UnavailableError, DrainingError) as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def unpin_blocks(self, blocks: BlockSet) -> None:
        """Unpin blocks, whatever the registry says."""
        for known in self._batches(blocks):
            self.run(partial(_unpin, known))

    def is_strong(self) -> bool:
        """Return whether the namespace is on the strong tier."""
        return self.run(AsyncDriver.begin)[0].strong

    def cluster_digest(self) -> bytes:
        """Return what identifies the client's cluster."""
        return self.run(AsyncDriver.begin)[0].map_digest

    def members_keep_owners(self) -> bool:
        """Return whether any block of the cluster can have an owner."""
        return self.run(AsyncDriver.begin)[0].members_keep_owners

    def _batches(self, blocks: BlockSet) -> Iterator[KnownKeys]:
        keys, slots = tuple(blocks), tuple(blocks.values())
        for first in range(0, len(keys), _BATCH_BLOCKS):
            end = first + _BATCH_BLOCKS
            yield KnownKeys(keys[first:end], self.block_tokens, slots[first:end])

    def run(self, call: Callable[[AsyncDriver], Awaitable[T]]) -> T:
        """Run a function of the client's driver on its event loop."""

        async def run() -> T:
            return await call(self._client.core.use())

        return self._client.run(run())

    def _known(self, keys: Sequence[bytes]) -> KnownKeys:
        return KnownKeys(tuple(keys), self.block_tokens)


def _stat(keys: KnownKeys, driver: AsyncDriver) -> Awaitable[list[BlockStat]]:
    return driver.stat(keys, None, Consistency.LINEARIZABLE)


def _delete(keys: KnownKeys, unconfirmed: set[str], driver: AsyncDriver) -> Awaitable[int]:
    return driver.delete(keys, None, 0, unconfirmed, in_bulk=True)


def _unpin(keys: KnownKeys, driver: AsyncDriver) -> Awaitable[int]:
    return driver.pin(keys, pinned=False)
