"""The program of an engine's pod: loads each prompt, or stores it after a miss.

It has the chart's ConfigMap, Secret and socket directory, and no option for host nodes. The
scenario sends it one command per TCP connection.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import os
import random
import signal
from collections import Counter
from dataclasses import replace

import numpy as np

from kvorum.client import AsyncClient, NamespacePolicy
from kvorum.core.errors import KvorumError
from kvorum.tools.files.block_format import FINGERPRINT

PORT = 8000
BATCH_PROMPTS = 10
_BLOCKS, _BLOCK_BYTES = 2, 128 << 10
BATCH_BYTES = BATCH_PROMPTS * _BLOCKS * _BLOCK_BYTES
COUNTERS = ("requests", "hits", "failed_requests", "wrong_blocks")

_LOG = logging.getLogger("engine")
_FINGERPRINT = replace(FINGERPRINT, model="kvorum/k8s", block_tokens=256)
_SHARED_PROMPTS = 100
_NEW_SHARE = 0.25
_PAUSE_S = 0.25
_LOOKUP_S = 5.0
"""The default budget makes a slow lookup a miss, and here all pods share the CPUs."""


class Engine:
    """A client with background requests, and with batches of prompts that only commands use."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(COUNTERS, 0)
        policy = NamespacePolicy(locality="auto")  # as the engines' connectors have it
        self.client = AsyncClient(namespace="k8s-engines", fingerprint=_FINGERPRINT, policy=policy)
        self._lock = asyncio.Lock()  # so that a batch's transports are its own

    async def serve(self) -> None:
        """Request new prompts, and prompts that the engines of all hosts request."""
        while True:
            is_new = random.random() < _NEW_SHARE
            prompt = str(random.random() if is_new else random.randrange(_SHARED_PROMPTS))
            async with self._lock:
                if not await self._load(prompt):
                    await self._store(prompt)
            await asyncio.sleep(_PAUSE_S)

    async def run_batch(self, verb: str, batch: str) -> dict[str, object]:
        """Store, pin or load a batch. Return the complete prompts, their nodes and transports."""
        request = {"store": self._store, "pin": self._pin, "load": self._load}[verb]
        async with self._lock:
            before = self._transferred()
            nodes = [await request(f"{batch}/{number}") for number in range(BATCH_PROMPTS)]
            return {
                "prompts": sum(map(bool, nodes)),
                "nodes": sorted(set().union(*nodes)),
                "transports": sorted(self._transferred() - before),
            }

    def _transferred(self) -> Counter[str]:
        stats = self.client.stats
        return Counter(stats.stored_bytes_by_transport) + Counter(stats.fetched_bytes_by_transport)

    async def _store(self, prompt: str) -> set[str]:
        """Return the nodes that have the prompt afterwards."""
        self.counts["requests"] += 1
        result = await self.client.store(_tokens(prompt), _payloads(prompt))
        if not result:
            self.counts["failed_requests"] += 1
            _LOG.info("store failed: prompt=%s: %s", prompt, result.errors[0])
            return set()
        hit = await self.client.lookup(_tokens(prompt), budget_s=_LOOKUP_S)
        return {node for block in hit.blocks for node in block.nodes}

    async def _pin(self, prompt: str) -> set[str]:
        """Store and pin a prompt; return no node unless all of it is pinned."""
        nodes = await self._store(prompt)
        return nodes if await self.client.pin(_tokens(prompt)) == _BLOCKS else set()

    async def _load(self, prompt: str) -> set[str]:
        """Return the nodes that had the prompt; none after a miss."""
        self.counts["requests"] += 1
        try:
            hit = await self.client.lookup(_tokens(prompt), budget_s=_LOOKUP_S)
            fetched = await self.client.fetch(hit)
        except KvorumError as error:
            self.counts["failed_requests"] += 1
            _LOG.info("load failed: prompt=%s: %s", prompt, error)
            return set()
        blocks = fetched.blocks if fetched else []
        pairs = zip(blocks, _payloads(prompt), strict=False)
        self.counts["wrong_blocks"] += sum(bytes(block) != stored for block, stored in pairs)
        if len(blocks) < _BLOCKS:
            _LOG.info("miss: prompt=%s lookup=%s fetch=%s", prompt, hit.reason, fetched.reason)
            return set()
        self.counts["hits"] += 1
        return {node for block in hit.blocks for node in block.nodes}


def _tokens(prompt: str) -> np.ndarray:
    data = hashlib.shake_128(prompt.encode()).digest(_BLOCKS * _FINGERPRINT.block_tokens)
    return np.frombuffer(data, np.uint8).astype(np.uint32)


def _payloads(prompt: str) -> list[bytes]:
    seeds = (f"{prompt}/{block}".encode() for block in range(_BLOCKS))
    return [hashlib.shake_128(seed).digest(_BLOCK_BYTES) for seed in seeds]


async def main() -> None:
    engine = Engine()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        match (await reader.readline()).decode().split():
            case ["store" | "pin" | "load" as verb, batch]:
                response = await engine.run_batch(verb, batch)
            case _:
                response = engine.counts
        writer.write(json.dumps(response).encode())
        writer.close()

    await engine.client.connect(60.0)
    async with await asyncio.start_server(respond, port=PORT):
        await engine.serve()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    for stop in (signal.SIGINT, signal.SIGTERM):
        signal.signal(stop, lambda *_: os._exit(0))
    asyncio.run(main())
