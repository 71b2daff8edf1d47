"""The program of the worker pod: stores and fetches on both tiers, and compares every byte.

It knows the cluster only through the chart's ConfigMap and Secret. A prompt is stored once and
never again, so a lost one stays lost. The scenario sends it one command per TCP connection.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import logging
import os
import random
import signal
import time
from collections import deque
from dataclasses import replace

import numpy as np

from kvorum.client import AsyncClient, NamespacePolicy
from kvorum.core.errors import KvorumError
from kvorum.tools.files.block_format import FINGERPRINT

PORT = 8000
TIERS = ("eventual", "strong")

_LOG = logging.getLogger("worker")
_FINGERPRINT = replace(FINGERPRINT, model="kvorum/k8s", block_tokens=2_048)
"""Every block is a segment, and so has a slot of its own."""
_BLOCKS, _BLOCK_BYTES = 2, 32 << 10
_FIRST_PROMPTS = {"eventual": 200, "strong": 40}
_STORE_S = 2.0
_LOOKUP_S = 5.0
"""The default budget makes a slow lookup a miss, and here some thirty processes share the CPUs."""
_READS_MAX = 64
_AUDIT_TASKS = 4
_AUDIT_ATTEMPTS = 5
_HANDOFF_ATTEMPTS = 12
"""About a minute. Blocks that were stored while a node was absent return within `repair_s`."""
_COUNTERS = ("stores", "reads", "failed_stores", "failed_reads", "expected_misses", "wrong_bytes")
_LATE_S = deque[float](maxlen=10)
"""How late the last timers fired. It tells a slow worker from a slow cluster."""


class Tier:
    """The traffic of one tier.

    Attributes:
        absent: the nodes that may be down. A prompt whose only copy is on one of them may miss.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.reads_per_s = 2.0
        self.absent: set[str] = set()
        policy = NamespacePolicy(tier=name, locality="auto")  # as the engines' connectors have it
        self._client = AsyncClient(namespace=f"k8s-{name}", fingerprint=_FINGERPRINT, policy=policy)
        self._running = asyncio.Event()
        self._running.set()
        self._numbers = itertools.count()
        self._acknowledged: list[int] = []
        self._lost: set[int] = set()
        self._counts = dict.fromkeys(_COUNTERS, 0)

    def stats(self) -> dict[str, int]:
        edge_blocks = self._client.stats.fetched_edge_blocks
        return {**self._counts, "lost": len(self._lost), "edge_blocks": edge_blocks}

    async def fill(self) -> None:
        await self._client.connect(60.0)
        while len(self._acknowledged) < _FIRST_PROMPTS[self.name]:
            await self._store()

    async def write(self) -> None:
        while True:
            await self._running.wait()
            await self._store()
            await asyncio.sleep(_STORE_S)

    async def pause(self) -> None:
        self._running.clear()
        await asyncio.sleep(_LOOKUP_S)

    async def resume(self) -> None:
        if self.name == "eventual":
            self._acknowledged.clear()
        tokens = _tokens(next(self._numbers))
        while not await self._client.store(tokens, self._payloads(0)):  # polls the cluster
            await asyncio.sleep(1)
        await self.fill()
        self._running.set()

    async def read(self) -> None:
        """Start reads on schedule, even if earlier ones are slow."""
        limit, due_s = asyncio.Semaphore(_READS_MAX), time.monotonic()

        async def read_one() -> None:
            number = random.choice(self._acknowledged)
            was_absent = self._is_absent(number)
            if await self._fetch(number):
                self._counts["reads"] += 1
            elif was_absent or self._is_absent(number):
                self._counts["expected_misses"] += 1
            else:
                self._counts["failed_reads"] += 1
            limit.release()

        async with asyncio.TaskGroup() as group:
            while True:
                await self._running.wait()
                await limit.acquire()
                group.create_task(read_one())
                due_s = max(due_s, time.monotonic() - 0.25) + 1 / self.reads_per_s
                await asyncio.sleep(due_s - time.monotonic())

    async def audit(self, count: int) -> None:
        """Fetch up to `count` acknowledged prompts; those that stay incomplete are lost."""
        sample = random.sample(self._acknowledged, min(count, len(self._acknowledged)))
        await self._audit(set(sample), _AUDIT_ATTEMPTS)

    async def audit_returned(self) -> None:
        """Fetch all prompts of the nodes that were absent, which then may no longer miss."""
        await self._audit(set(filter(self._is_absent, self._acknowledged)), _HANDOFF_ATTEMPTS)
        self.absent = set()

    def forget_absent(self) -> None:
        self._acknowledged = [one for one in self._acknowledged if not self._is_absent(one)]

    def _is_absent(self, number: int) -> bool:
        """Return whether all replicas of one of a prompt's blocks are absent."""
        meta = self._client.operations.meta
        if not self.absent or meta is None or meta.strong:
            return False
        chain = meta.chain(_tokens(number))
        replicas = (meta.replicas_of(chain.slot(block)) for block in range(_BLOCKS))
        return any({member.name for member in members} <= self.absent for members in replicas)

    async def _audit(self, missing: set[int], attempts: int) -> None:
        async def check(waiting: list[int]) -> None:
            while waiting:
                if await self._fetch(number := waiting.pop()):
                    missing.remove(number)

        for pause_s in range(attempts):
            if waiting := list(missing):
                await asyncio.sleep(pause_s)
                await asyncio.gather(*(check(waiting) for _ in range(_AUDIT_TASKS)))
        self._lost |= missing

    async def _store(self) -> None:
        number = next(self._numbers)
        result = await self._client.store(_tokens(number), self._payloads(number))
        self._counts["stores" if result else "failed_stores"] += 1
        if result:
            self._acknowledged.append(number)
        else:
            _LOG.info("store failed: tier=%s prompt=%d: %s", self.name, number, result.errors[0])

    async def _fetch(self, number: int) -> bool:
        try:
            hit = await self._client.lookup(_tokens(number), budget_s=_LOOKUP_S)
            fetched = await self._client.fetch(hit)
        except KvorumError as error:
            _LOG.info("read failed: tier=%s prompt=%d: %s", self.name, number, error)
            return False
        blocks = fetched.blocks if fetched else []
        for block, stored in zip(map(bytes, blocks), self._payloads(number), strict=False):
            if block != stored:
                pairs = itertools.zip_longest(block, stored)
                self._counts["wrong_bytes"] += sum(got != wanted for got, wanted in pairs)
        if len(blocks) < _BLOCKS:
            reason = f"fetch {fetched.reason}" if fetched.reason else f"lookup {hit.reason}"
            message = "read missed: tier=%s prompt=%d: %s; own event loop up to %.1f s late"
            _LOG.info(message, self.name, number, reason, max(_LATE_S, default=0.0))
        return len(blocks) == _BLOCKS

    def _payloads(self, number: int) -> list[bytes]:
        seeds = (f"{self.name}/{number}/{block}".encode() for block in range(_BLOCKS))
        return [hashlib.shake_128(seed).digest(_BLOCK_BYTES) for seed in seeds]


def _tokens(number: int) -> np.ndarray:
    return np.full(_BLOCKS * _FINGERPRINT.block_tokens, number, np.uint32)


async def _measure_lateness() -> None:
    while True:
        due_s = time.monotonic() + 0.5
        await asyncio.sleep(0.5)
        _LATE_S.append(time.monotonic() - due_s)


async def main() -> None:
    tiers = {name: Tier(name) for name in TIERS}

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        match (await reader.readline()).decode().split():
            case ["audit", count]:
                await asyncio.gather(*(tier.audit(int(count)) for tier in tiers.values()))
            case ["pause" | "resume" as verb]:
                await asyncio.gather(*(getattr(tier, verb)() for tier in tiers.values()))
            case ["absent", *nodes]:
                tiers["eventual"].absent = set(nodes)
            case ["forget"]:
                tiers["eventual"].forget_absent()
            case ["returned"]:
                await tiers["eventual"].audit_returned()
            case ["read", bytes_per_s]:
                tiers["eventual"].reads_per_s = float(bytes_per_s) / (_BLOCKS * _BLOCK_BYTES)
        writer.write(json.dumps({name: tier.stats() for name, tier in tiers.items()}).encode())
        writer.close()

    await asyncio.gather(*(tier.fill() for tier in tiers.values()))
    async with await asyncio.start_server(respond, port=PORT), asyncio.TaskGroup() as group:
        group.create_task(_measure_lateness())
        for tier in tiers.values():
            group.create_task(tier.read())
            group.create_task(tier.write())


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    for stop in (signal.SIGINT, signal.SIGTERM):
        signal.signal(stop, lambda *_: os._exit(0))
    asyncio.run(main())
