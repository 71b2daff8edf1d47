"""Decodes the blocks that the warm tier has compressed, for `Promoter`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.node.engine.events.tiers import AbortPromote, CommitPromote, PromoteGrant
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.cold.segments.io import decode
from kvorum.node.tiers.parts import check_part
from kvorum.node.tiers.settings import decoding_threads
from kvorum.system import cgroups


@dataclass(slots=True)
class DecodeCounters:
    """Block and byte counts since startup; `decoded_bytes` is the size after decoding."""

    decoded_blocks: int = 0
    decoded_bytes: int = 0
    undecodable: int = 0


class Decoder:
    """Has its own threads, so that a hit never waits for the encoder."""

    def __init__(self, driver: Driver) -> None:
        self.counters = DecodeCounters()
        self._driver = driver
        self._pool = ThreadPoolExecutor(decoding_threads(cgroups.usable_cpus()), "decode")

    async def decode(self, grants: Sequence[PromoteGrant]) -> list[KvorumError | None]:
        """Fill the grants' memory; return None or an error for each."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._pool, lambda: list(map(self._decode, grants)))

    def finish(self, grant: PromoteGrant, answer: KvorumError | None) -> None:
        """Commit a decoded block, or discard a corrupt one."""
        if answer is not None:
            self.counters.undecodable += 1
            self._driver.apply(AbortPromote(grant.id, isinstance(answer, ChecksumError)))
        elif self._driver.apply(CommitPromote(grant.id)):
            self.counters.decoded_blocks += 1
            self.counters.decoded_bytes += sum(extent.size for extent in grant.extents)

    def close(self) -> None:
        """Stop the threads."""
        self._pool.shutdown()

    def _decode(self, grant: PromoteGrant) -> KvorumError | None:
        view, offloader = self._driver.view, self._driver.offloader
        try:
            for source, target in zip(grant.sources, grant.extents, strict=True):
                decode(view(source), view(target), offloader)
                check_part(view(target), target.frame_sizes, target.frame_crc32c, offloader)
        except KvorumError as error:
            return error
        return None
