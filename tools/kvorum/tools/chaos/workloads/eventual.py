"""Eventual-tier workloads for chaos runs.

`EventualWorkload` behaves like an inference engine. It reads a fixed set of prompts, compares every
byte, and stores them again after a miss. It also stores new prompts, which must be readable at the
end. `BurstWorkload` stores many small blocks during the fault.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from kvorum.client import AsyncClient, Hit, MissReason, NamespacePolicy
from kvorum.core.errors import UnavailableError
from kvorum.tools.chaos.timeline import Attempt, ReadSample, Timeline
from kvorum.tools.chaos.workloads.clients import (
    ABSENT,
    ClientFactory,
    RetryingReader,
    RetryWindow,
    ZoneClients,
)
from kvorum.tools.files.block_format import BLOCK_TOKENS

NAMESPACE: Final = "prompts"
REPLICAS: Final = 2
PROMPTS: Final = 48
FRESH_MAX: Final = 400
"""The most new prompts per run; all of them fit in a small arena."""

_BLOCKS: Final = 4
_BLOCK_BYTES: Final = 32 << 10
_LANES: Final = 2
_REST_S: Final = 0.03
_FRESH_S: Final = 0.1
_LOOKUP_S: Final = 2.0
"""Long, because the workload checks presence and not latency."""
_FETCH_S: Final = 2.0
_CALL_S: Final = 5.0
_AUDIT_LANES: Final = 8
_RETRY_S: Final = 0.2

BLOCKS_MAX: Final = 1_000_000
ARENA_BYTES_EACH: Final = 6 << 10
"""Arena to reserve per burst block, with a margin that avoids eviction."""

_PROMPT_BLOCKS: Final = 128
_BURST_BLOCK_BYTES: Final = 256
_FIRST: Final = 2_000_000
"""The first burst prompt's first token, outside the other workloads' ranges."""
_BURST_CALL_S: Final = 10.0
_BURST_AUDIT_TASKS: Final = 4


class EventualWorkload:
    """Reads and stores prompts from every zone, recording the results in a timeline."""

    def __init__(
        self,
        factory: ClientFactory,
        directory: Path,
        timeline: Timeline,
        now_s: Callable[[], float],
        seed: int,
    ) -> None:
        self.histories = [directory / f"prompts-{zone}.jsonl" for zone in factory.zones]
        self.marker = hashlib.blake2b(factory.run.encode(), digest_size=32).digest()
        self._filler = random.Random(seed).randbytes(_BLOCK_BYTES)  # noqa: S311  # no secret
        self._rng = random.Random(seed)  # noqa: S311  # no secret
        self._timeline = timeline
        self._now_s = now_s
        self._clients = [
            factory.client(NAMESPACE, policy_of(factory), zone, path, _CALL_S)
            for zone, path in zip(factory.zones, self.histories, strict=True)
        ]
        self._fresh: list[int] = []

    async def start(self, timeout_s: float) -> None:
        """Connect all clients and store the fixed prompts.

        Raises:
            UnavailableError: a store still failed after `timeout_s`.
        """
        for client in self._clients:
            await client.connect(timeout_s)
        # One batch of replicas can briefly fill the staging of a small arena.
        window = RetryWindow(self._now_s, self._now_s() + timeout_s)
        for number, client in zip(range(PROMPTS), itertools.cycle(self._clients), strict=False):
            await window.call(self._store_fixed, client, number)

    async def _store_fixed(self, client: AsyncClient, number: int) -> None:
        result = await client.store(tokens_of(number), self.payloads(number), deadline_s=_CALL_S)
        if not result:
            raise UnavailableError(f"the prompts could not be stored: {result.errors[0]}")

    async def close(self) -> None:
        """Disconnect all clients."""
        for client in self._clients:
            await client.close()

    async def run(self, over: asyncio.Event, duration_s: float) -> None:
        """Read and store until `over` is set."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._write(over, max(duration_s / FRESH_MAX, _FRESH_S)))
            for client in self._clients:
                for _ in range(_LANES):
                    group.create_task(self._read(client, over))

    async def _write(self, over: asyncio.Event, rest_s: float) -> None:
        clients = itertools.cycle(self._clients)
        for number in range(PROMPTS, PROMPTS + FRESH_MAX):
            if over.is_set():
                return
            if await self._store(next(clients), number):
                self._fresh.append(number)
            await asyncio.sleep(rest_s)

    async def _read(self, client: AsyncClient, over: asyncio.Event) -> None:
        while not over.is_set():
            number, begun_s = self._rng.randrange(PROMPTS), self._now_s()
            hit = await client.lookup(tokens_of(number), budget_s=_LOOKUP_S)
            fetched = await self._fetch(client, hit, number)
            took_s = self._now_s() - begun_s
            holders = hit.blocks[fetched].nodes if fetched < len(hit.blocks) else ()
            self._timeline.readings.append(
                ReadSample(begun_s, took_s, _BLOCKS, len(hit.blocks), fetched, holders)
            )
            if fetched < _BLOCKS:
                await self._store(client, number, fetched)
            await asyncio.sleep(_REST_S)

    async def _fetch(self, client: AsyncClient, hit: Hit, number: int) -> int:
        """Fetch and verify a hit; return how many blocks arrived."""
        if len(hit.blocks) < _BLOCKS and hit.reason is not None:
            self._timeline.errors[f"miss: {hit.reason.name}"] += 1
        self._record("lookup", client, is_refused=hit.reason not in (None, *ABSENT))
        if not hit:
            return 0
        fetched = await client.fetch(hit, deadline_s=_FETCH_S)
        self._record("fetch", client, is_refused=fetched.reason not in (None, *ABSENT))
        if fetched.reason is not None:
            self._timeline.errors[f"fetch: {fetched.reason.name}"] += 1
        blocks = fetched.blocks if fetched else []
        right = self.payloads(number)
        self._timeline.wrong += sum(a != b for a, b in zip(blocks, right, strict=False))
        return len(blocks)

    async def _store(self, client: AsyncClient, number: int, first: int = 0) -> bool:
        """Store a prompt from some block on; return whether all of it was acknowledged."""
        data = self.payloads(number)[first:]
        result = await client.store(tokens_of(number), data, first_block=first, deadline_s=_CALL_S)
        errors = [block.error for block in result.blocks if block.error is not None]
        self._timeline.errors.update(f"store: {error.code.name}" for error in errors)
        self._record("store", client, is_refused=bool(errors))
        return not errors

    def _record(self, kind: str, client: AsyncClient, *, is_refused: bool) -> None:
        stream = f"eventual {kind} of client {self._clients.index(client)}"
        self._timeline.attempts.append(Attempt(self._now_s(), stream, is_refused))

    async def audit(self, timeout_s: float) -> int:
        """Return how many acknowledged blocks are missing without having been evicted."""
        end_s = self._now_s() + timeout_s
        waiting = iter(self._fresh)

        async def lane() -> int:
            return sum([await self._missing(number, end_s) for number in waiting])

        return sum(await asyncio.gather(*(lane() for _ in range(_AUDIT_LANES))))

    @property
    def stored(self) -> int:
        """Blocks that were acknowledged during the run."""
        return len(self._fresh) * _BLOCKS

    async def _missing(self, number: int, end_s: float) -> int:
        client = self._clients[number % len(self._clients)]
        while True:
            hit = await client.lookup(tokens_of(number), budget_s=_LOOKUP_S)
            fetched = await self._fetch(client, hit, number)
            if fetched == _BLOCKS or hit.reason is MissReason.EVICTED:
                return 0
            if self._now_s() > end_s:
                return _BLOCKS - fetched
            await asyncio.sleep(_RETRY_S)

    def payloads(self, number: int) -> Sequence[bytes]:
        """Return the blocks of a prompt."""
        heads = [b"%s%08d%08d" % (self.marker, number, at) for at in range(_BLOCKS)]
        return [head + self._filler[len(head) :] for head in heads]


def policy_of(factory: ClientFactory) -> NamespacePolicy:
    """Return the policy of the prompts' namespace."""
    return NamespacePolicy(replicas=min(REPLICAS, len(factory.zones)), locality="spread")


def tokens_of(number: int) -> list[int]:
    """Return the tokens of a prompt."""
    return [number] + [7] * (BLOCK_TOKENS * _BLOCKS - 1)


class BurstWorkload:
    """Stores `blocks` small blocks through `writers`."""

    def __init__(self, writers: ZoneClients, blocks: int) -> None:
        self._writers = writers
        self._sizes = [
            min(_PROMPT_BLOCKS, blocks - first) for first in range(0, blocks, _PROMPT_BLOCKS)
        ]
        self._stored: list[int] = []

    @property
    def stored(self) -> int:
        """Blocks that were acknowledged."""
        return sum(self._sizes[number] for number in self._stored)

    async def run(self, span_s: float) -> None:
        """Store all blocks, spread evenly over `span_s` if the cluster keeps up."""
        begun_s, clients = time.monotonic(), itertools.cycle(self._writers.clients)
        for number, size in enumerate(self._sizes):
            due_s = begun_s + span_s * number / len(self._sizes)
            await asyncio.sleep(max(due_s - time.monotonic(), 0))
            data = [_payload(number, at) for at in range(size)]
            if await next(clients).store(_tokens_of(number, size), data, deadline_s=_BURST_CALL_S):
                self._stored.append(number)

    async def audit(self, retry_window: RetryWindow) -> int:
        """Return how many blocks are missing or wrong."""
        waiting = iter(self._stored)

        async def lane(at: int) -> int:
            reader = RetryingReader(
                self._writers.clients[at % len(self._writers.clients)], retry_window
            )
            return sum([await self._missing(reader, number) for number in waiting])

        return sum(await asyncio.gather(*(lane(at) for at in range(_BURST_AUDIT_TASKS))))

    async def _missing(self, reader: RetryingReader, number: int) -> int:
        size = self._sizes[number]
        copy = await reader.read(_tokens_of(number, size), size)
        right = sum(block == _payload(number, at) for at, block in enumerate(copy.blocks))
        return size - right if copy.is_lost or right < len(copy.blocks) else 0


def _tokens_of(number: int, blocks: int) -> list[int]:
    return [_FIRST + number] + [7] * (BLOCK_TOKENS * blocks - 1)


def _payload(number: int, at: int) -> bytes:
    return b"%08d%08d" % (number, at) * (_BURST_BLOCK_BYTES // 16)
