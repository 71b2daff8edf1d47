"""Two more host namespaces: one fills every record of changes, and the other must lose nothing."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.client import Locality, NamespacePolicy
from kvorum.core.errors import KvorumError
from kvorum.core.limits import HOST_LEASE_S_DEFAULT
from kvorum.tools.chaos.workloads.clients import (
    FETCH_S,
    LOOKUP_S,
    RETRY_S,
    ClientFactory,
    RetryWindow,
)
from kvorum.tools.files.block_format import BLOCK_TOKENS

_BLOCKS: Final = 4
_BLOCK_BYTES: Final = 32 << 10
_DELETED_BLOCKS: Final = 256
_REST_S: Final = 0.25
_CALL_S: Final = 10.0


def _tokens(number: int, blocks: int = _BLOCKS) -> list[int]:
    return [number] + [7] * (BLOCK_TOKENS * blocks - 1)


def _payloads(number: int) -> list[bytes]:
    seeds = (b"%d/%d" % (number, index) for index in range(_BLOCKS))
    return [hashlib.shake_128(seed).digest(_BLOCK_BYTES) for seed in seeds]


class Neighbours:
    """Each host has two prompts of the quiet namespace, one of them pinned.

    Only the final audit reads them, so no other host has a copy before then.

    Attributes:
        excused: the hosts whose drive had a fault, which may have cost their unpinned prompt.
        lost: a description of each needless loss.
    """

    def __init__(self, factory: ClientFactory, hosts: Sequence[str]) -> None:
        policy = NamespacePolicy(locality=Locality.HOST, host_lease_s=HOST_LEASE_S_DEFAULT)
        self.excused: set[str] = set()
        self.lost: list[str] = []
        self._factory = factory
        self._quiet = {x: factory.client("quiet", policy, "", None, _CALL_S, host=x) for x in hosts}
        self._busy = factory.client("busy", policy, "", None, _CALL_S, host=hosts[0])
        self._counts: Counter[str] = Counter()

    async def start(self, timeout_s: float) -> None:
        """Connect, and store the quiet namespace's prompts."""
        await self._busy.connect(timeout_s)
        for at, client in enumerate(self._quiet.values()):
            await client.connect(timeout_s)
            for number in (2 * at, 2 * at + 1):
                assert await client.store(_tokens(number), _payloads(number), deadline_s=_CALL_S)
            assert await client.pin(_tokens(2 * at)) == _BLOCKS

    async def close(self) -> None:
        """Disconnect."""
        for client in (self._busy, *self._quiet.values()):
            await client.close()

    async def run(self, over: asyncio.Event) -> None:
        """Delete and unpin until `over` is set. The quiet namespace has a few deletes too."""
        quiet = next(iter(self._quiet.values()))
        for number in itertools.count(1_000):
            if over.is_set():
                return
            with contextlib.suppress(KvorumError):
                await self._busy.delete(_tokens(number, _DELETED_BLOCKS))
                await self._busy.unpin(_tokens(number, _DELETED_BLOCKS // 4))
                self._counts["busy_deleted_blocks"] += _DELETED_BLOCKS
                if number % 100 == 0:
                    await quiet.delete(_tokens(number, 1))
            await asyncio.sleep(_REST_S)

    async def audit(self, logs: Sequence[Path], window: RetryWindow) -> Counter[str]:
        """Read each quiet prompt on every host, and return the counts. `logs` are the hosts'."""
        for at, holder in enumerate(self._quiet):
            numbers = [2 * at] if holder in self.excused else [2 * at, 2 * at + 1]
            for number, reader in itertools.product(numbers, self._quiet):
                is_pinned = number == 2 * at
                while not (is_whole := await self._is_whole(reader, number, is_pinned=is_pinned)):
                    if window.is_over:
                        self.lost.append(f"{reader} misses prompt {number} of {holder}, or its pin")
                        break
                    await asyncio.sleep(RETRY_S)
                self._counts["quiet_hits"] += is_whole
        for path in logs:
            lines = [x for x in path.read_text().splitlines() if "discarding a namespace" in x]
            self.lost += [line for line in lines if self._factory.name("quiet") in line]
            self._counts["busy_discards"] += sum(self._factory.name("busy") in x for x in lines)
        return self._counts

    async def _is_whole(self, host: str, number: int, *, is_pinned: bool) -> bool:
        client = self._quiet[host]
        hit = await client.lookup(_tokens(number), budget_s=LOOKUP_S)
        fetched = await client.fetch(hit, deadline_s=FETCH_S) if hit else None
        if fetched is None or list(fetched.blocks) != _payloads(number):
            return False
        return not is_pinned or all(stat.pinned for stat in await client.stat(_tokens(number)))
