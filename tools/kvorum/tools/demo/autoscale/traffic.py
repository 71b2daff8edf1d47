"""The demo's clients: reads at a chosen rate, writes to both tiers, and a check of every byte."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import logging
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NoReturn, Self

import numpy as np
import numpy.typing as npt

from kvorum.client import AsyncClient, ClientSettings, NamespacePolicy
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.tools.files.block_format import FINGERPRINT

_LOG: Final = logging.getLogger(__name__)

_FINGERPRINT: Final = replace(FINGERPRINT, model="kvorum/demo", block_tokens=2_048)
"""Every block is a segment, and so has a slot of its own."""
_PROMPTS: Final = 192
"""The prompts that are read, in turn. Higher numbers are new prompts of one small block."""
_BLOCKS: Final = 4
_BLOCK_BYTES: Final = 64 << 10
_WRITE_BLOCK_BYTES: Final = 4 << 10
_PROMPT_BYTES: Final = _BLOCKS * _BLOCK_BYTES

_WRITE_S: Final = 0.5
_READS_MAX: Final = 256
_CATCH_UP_S: Final = 0.25
_LOOKUP_S: Final = 5.0
"""The default budget makes a slow lookup a miss, and here some twenty processes share the CPUs."""
_AUDIT_S: Final = 20.0
_AUDIT_TASKS: Final = 8
_TIERS: Final = ("eventual", "strong")


class Traffic:
    """Clients in every zone, as an asynchronous context manager.

    Attributes:
        bytes_per_s: the rate at which `run` reads; may be changed at any time.
        requests: reads and stores so far. A read is a lookup and a fetch.
        failures: those that did not complete, by cause. A miss is one, because nothing is evicted.
        wrong_bytes: fetched bytes that differ from the stored ones.
    """

    def __init__(self, endpoints: Sequence[str], zones: Sequence[str]) -> None:
        self.bytes_per_s = 0.0
        self.requests = 0
        self.failures = Counter[str]()
        self.wrong_bytes = 0
        self._clients = {
            tier: [
                AsyncClient(
                    endpoints,
                    namespace=f"demo-{tier}",
                    fingerprint=_FINGERPRINT,
                    policy=NamespacePolicy(tier=tier),
                    zone=zone,
                    settings=ClientSettings(transport="tcp"),  # as from another machine
                )
                for zone in zones
            ]
            for tier in _TIERS
        }
        self._acknowledged: list[int] = []
        self._exit = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as stack:
            for client in itertools.chain(*self._clients.values()):
                stack.push_async_callback(client.close)
                await client.connect(_AUDIT_S)
            for number in range(_PROMPTS):
                await self._store(number)
            if self.failures:
                raise UnavailableError(f"the prompts could not be stored: {dict(self.failures)}")
            self._exit = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._exit.aclose()

    @property
    def acknowledged_blocks(self) -> int:
        """Blocks whose store was acknowledged."""
        return sum(map(_blocks, self._acknowledged))

    def fetched_blocks(self) -> tuple[int, int]:
        """Return the eventual-tier blocks fetched so far from edge nodes, and from all nodes."""
        stats = [client.stats for client in self._clients["eventual"]]
        return sum(s.fetched_edge_blocks for s in stats), sum(s.fetched_blocks for s in stats)

    async def run(self) -> NoReturn:
        """Read and write until cancelled. A read starts on schedule even if others are slow."""
        limit, due_s = asyncio.Semaphore(_READS_MAX), time.monotonic()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._write())
            for number in itertools.cycle(range(_PROMPTS)):
                await limit.acquire()
                group.create_task(self._read(number)).add_done_callback(lambda _: limit.release())
                due_s = (
                    max(due_s, time.monotonic() - _CATCH_UP_S) + _PROMPT_BYTES / self.bytes_per_s
                )
                await asyncio.sleep(due_s - time.monotonic())
        raise AssertionError("unreachable")

    async def audit(self) -> int:
        """Return how many acknowledged blocks cannot be read, with retries for a while."""
        end_s, waiting = time.monotonic() + _AUDIT_S, iter(self._acknowledged)

        async def missing(number: int) -> int:
            while True:
                count, failure = await self._fetch(number)
                if not failure or time.monotonic() > end_s:
                    return _blocks(number) - count
                await asyncio.sleep(_WRITE_S)

        async def check() -> int:
            return sum([await missing(number) for number in waiting])

        return sum(await asyncio.gather(*(check() for _ in range(_AUDIT_TASKS))))

    async def _write(self) -> None:
        for number in itertools.count(_PROMPTS):
            await self._store(number)
            await asyncio.sleep(_WRITE_S)

    async def _store(self, number: int) -> None:
        result = await self._client(number).store(_tokens(number), _payloads(number))
        self._count(number, "" if result else f"store: {result.errors[0].code.name}")
        if result:
            self._acknowledged.append(number)

    async def _read(self, number: int) -> None:
        self._count(number, (await self._fetch(number))[1])

    async def _fetch(self, number: int) -> tuple[int, str]:
        """Return how many blocks of a prompt arrived, and why not all did."""
        client = self._client(number)
        try:
            hit = await client.lookup(_tokens(number), budget_s=_LOOKUP_S)
            fetched = await client.fetch(hit)
        except KvorumError as error:
            return 0, f"read: {error.code.name}"
        blocks = fetched.blocks if fetched else []
        for block, stored in zip(blocks, _payloads(number), strict=False):
            self.wrong_bytes += _differing_bytes(bytes(block), stored)
        reason = fetched.reason or hit.reason
        is_complete = len(blocks) == _blocks(number)
        return len(blocks), "" if is_complete else f"read: {reason and reason.name}"

    def _count(self, number: int, failure: str) -> None:
        self.requests += 1
        if failure:
            _LOG.info("request failed: prompt=%d: %s", number, failure)
            self.failures[failure] += 1

    def _client(self, number: int) -> AsyncClient:
        clients = self._clients[_TIERS[number >= _PROMPTS and number % 2]]
        return clients[number % len(clients)]


def _blocks(number: int) -> int:
    return _BLOCKS if number < _PROMPTS else 1


def _tokens(number: int) -> npt.NDArray[np.uint32]:
    return np.full(_blocks(number) * _FINGERPRINT.block_tokens, number, np.uint32)


def _payloads(number: int) -> list[bytes]:
    size = _BLOCK_BYTES if number < _PROMPTS else _WRITE_BLOCK_BYTES
    digests = (hashlib.sha256(b"%d/%d" % (number, at)).digest() for at in range(_blocks(number)))
    return [digest * (size // len(digest)) for digest in digests]


def _differing_bytes(block: bytes, stored: bytes) -> int:
    if len(block) != len(stored):
        return len(block)
    return int(np.count_nonzero(np.frombuffer(block, np.uint8) != np.frombuffer(stored, np.uint8)))
