"""Decodes the blocks that the warm tier has compressed, for `Promoter`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.core.structures.columns import take
from kvorum.node.engine.events.tiers import CommitPromote, Promotion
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

    async def decode(self, blocks: Sequence[Promotion]) -> list[KvorumError | None]:
        """Fill the blocks' memory; return None or an error for each."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._pool, lambda: list(map(self._decode, blocks)))

    def finish(
        self, grant_id: int, errors: Mapping[int, KvorumError], sizes: Sequence[int]
    ) -> None:
        """Commit the decoded blocks of a grant and discard the corrupt ones, given by position."""
        corrupt = [at for at, error in errors.items() if isinstance(error, ChecksumError)]
        decoded = self._driver.apply(CommitPromote(grant_id, errors, corrupt))
        self.counters.undecodable += len(errors)
        self.counters.decoded_blocks += len(decoded)
        self.counters.decoded_bytes += sum(take(sizes, decoded))

    def close(self) -> None:
        """Stop the threads."""
        self._pool.shutdown()

    def _decode(self, block: Promotion) -> KvorumError | None:
        view, offloader = self._driver.view, self._driver.offloader
        try:
            for source, target in zip(block.sources, block.extents, strict=True):
                decode(view(source), view(target), offloader)
                check_part(view(target), target.frame_sizes, target.frame_crc32c, offloader)
        except KvorumError as error:
            return error
        return None
