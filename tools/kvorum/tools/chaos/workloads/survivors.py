"""Checks what must outlast a fault of some hosts: all pins, and the other hosts' own blocks."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from kvorum.client import AsyncClient
from kvorum.core.errors import UnavailableError
from kvorum.tools.chaos.timeline import Timeline
from kvorum.tools.chaos.workloads.clients import FETCH_S, LOOKUP_S, RETRY_S, RetryWindow
from kvorum.tools.files.block_format import BLOCK_TOKENS

_PINS: Final = 4
"""Of each host, for each of the two checks."""
_BLOCKS: Final = 2
_BLOCK_BYTES: Final = 4 << 10
_REST_S: Final = 0.1


class SurvivorWorkload:
    """Uses the connected `clients`, by host.

    A read copies a prompt to the reader's host, so each pin is read in only one check.
    """

    def __init__(self, clients: Mapping[str, AsyncClient], timeline: Timeline) -> None:
        self._clients = clients
        self._timeline = timeline
        self._counts = Counter(pins_read=0, pins_lost=0)
        self._hits: Counter[str] = Counter()
        self._misses: Counter[str] = Counter()

    async def start(self) -> None:
        """Store and pin the prompts; raise `KvorumError` if that fails."""
        for host, client in self._clients.items():
            pins = _pins(host, "during") + _pins(host, "after")
            for prompt in (host, *pins):
                if not (result := await client.store(_tokens(prompt), _payloads(prompt))):
                    raise UnavailableError(f"cannot store on {host}: {result.errors[0]}")
            for prompt in pins:
                await client.pin(_tokens(prompt))

    async def run(self, over: asyncio.Event) -> None:
        """Read each host's own prompt until `over` is set, and count from the fault on."""

        async def read_own(host: str) -> None:
            while not over.is_set():
                counts = self._hits if await self._is_hit(host, host) else self._misses
                if self._timeline.injections:
                    counts[host] += 1
                await asyncio.sleep(_REST_S)

        await asyncio.gather(*map(read_own, self._clients))

    async def check_pins(self, retry_window: RetryWindow) -> None:
        """Read half of the pins during the fault, on a surviving host if there is one."""
        await self._read_pins("during", self.survivors() or self._clients, retry_window)

    async def audit(self, retry_window: RetryWindow) -> dict[str, int]:
        """Read the other half, and return the measurements."""
        await self._read_pins("after", self._clients, retry_window)
        return {
            **self._counts,
            "survivor_hits": sum(self._hits[host] for host in self.survivors()),
            "survivor_misses": sum(self._misses[host] for host in self.survivors()),
        }

    def survivors(self) -> list[str]:
        """Return the hosts that have had no outage."""
        outages = self._timeline.outages
        return [host for host in self._clients if not any(host in one.nodes for one in outages)]

    async def _read_pins(
        self, check: str, readers: Collection[str], retry_window: RetryWindow
    ) -> None:
        for host in self._clients:
            reader = next((one for one in readers if one != host), host)
            for prompt in _pins(host, check):
                while not await self._is_hit(reader, prompt):
                    if retry_window.is_over:
                        self._counts["pins_lost"] += 1
                        break
                    await asyncio.sleep(RETRY_S)
                else:
                    self._counts["pins_read"] += 1

    async def _is_hit(self, host: str, prompt: str) -> bool:
        client = self._clients[host]
        hit = await client.lookup(_tokens(prompt), budget_s=LOOKUP_S)
        fetched = await client.fetch(hit, deadline_s=FETCH_S) if hit else None
        blocks = [bytes(block) for block in fetched.blocks] if fetched else []
        self._timeline.wrong += blocks != _payloads(prompt)[: len(blocks)]
        return len(blocks) == _BLOCKS


def _pins(host: str, check: str) -> list[str]:
    return [f"{host}/{check}/{number}" for number in range(_PINS)]


def _tokens(prompt: str) -> list[int]:
    return list(hashlib.shake_128(prompt.encode()).digest(_BLOCKS * BLOCK_TOKENS))


def _payloads(prompt: str) -> list[bytes]:
    seeds = (f"{prompt}/{index}".encode() for index in range(_BLOCKS))
    return [hashlib.shake_128(seed).digest(_BLOCK_BYTES) for seed in seeds]
