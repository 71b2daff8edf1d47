"""Pins and unpins prompts, and checks that no acknowledged pin is lost."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import time
from collections import deque
from collections.abc import Sequence
from typing import Final

from kvorum.client import AsyncClient, Locality, NamespacePolicy
from kvorum.core.errors import KvorumError
from kvorum.tools.chaos.workloads.clients import (
    FETCH_S,
    LOOKUP_S,
    RETRY_S,
    ClientFactory,
    RetryWindow,
)
from kvorum.tools.files.block_format import BLOCK_TOKENS

_BLOCKS: Final = 16
_BLOCK_BYTES: Final = 8 << 10
_PROMPTS_AT_START: Final = 20
"""Enough for the registry of pins to be a payload, and not a value in the log."""
_PROMPTS_MAX: Final = 40
_REST_S: Final = 0.1
_CALL_S: Final = 10.0
_FREED_PROMPTS: Final = 3
_FREEING_S: Final = 30.0


def _tokens(number: int) -> list[int]:
    return [number] + [7] * (BLOCK_TOKENS * _BLOCKS - 1)


def _payloads(number: int) -> list[bytes]:
    seeds = (b"%d/%d" % (number, index) for index in range(_BLOCKS))
    return [hashlib.shake_128(seed).digest(_BLOCK_BYTES) for seed in seeds]


class PinLoad:
    """Keeps the latest prompts pinned, so that a kill finds pins that were just acknowledged.

    With `hosts`, each prompt is pinned on one of those host nodes, and read on the next.

    Attributes:
        checked: how many acknowledged pins the audits have read.
        lost: the numbers of the prompts that missed or were no longer pinned.
        freed: how many prompts `free` has unpinned.
        refused: the errors of those that it could not unpin.
    """

    def __init__(self, factory: ClientFactory, hosts: Sequence[str] = ()) -> None:
        locality = Locality.HOST if hosts else Locality.SPREAD
        name, policy = f"pins-{locality}", NamespacePolicy(locality=locality)
        self.checked = 0
        self.lost: list[int] = []
        self.freed = 0
        self.refused: list[str] = []
        self._clients = [
            factory.client(name, policy, "", None, _CALL_S, host=host) for host in hosts or [""]
        ]
        self._pinned: deque[int] = deque()
        self._auditing = asyncio.Lock()

    async def start(self, timeout_s: float) -> None:
        """Connect, and pin the first prompts."""
        for client in self._clients:
            await client.connect(timeout_s)
        window = RetryWindow(time.monotonic, time.monotonic() + timeout_s)
        for number in range(_PROMPTS_AT_START):
            await window.call(self._step, number)

    async def close(self) -> None:
        """Disconnect."""
        for client in self._clients:
            await client.close()

    def _client(self, number: int) -> AsyncClient:
        return self._clients[number % len(self._clients)]

    async def run(self, over: asyncio.Event) -> None:
        """Pin new prompts and unpin the oldest until `over` is set."""
        for number in itertools.count(_PROMPTS_AT_START):
            if over.is_set():
                return
            async with self._auditing:
                with contextlib.suppress(KvorumError):
                    await self._step(number)
            await asyncio.sleep(_REST_S)

    async def _step(self, number: int) -> None:
        client = self._client(number)
        await client.store(_tokens(number), _payloads(number), deadline_s=_CALL_S)
        if await client.pin(_tokens(number)) == _BLOCKS:
            self._pinned.append(number)
        if len(self._pinned) > _PROMPTS_MAX:
            await client.unpin(_tokens(self._pinned.popleft()))

    async def free(self) -> None:
        """Unpin a few prompts from among the others. Only a change of leader may delay that."""
        async with self._auditing:
            for number in list(self._pinned)[1::2][:_FREED_PROMPTS]:
                self._pinned.remove(number)
                window = RetryWindow(time.monotonic, time.monotonic() + _FREEING_S)
                try:
                    await window.call(self._client(number).unpin, _tokens(number))
                    self.freed += 1
                except KvorumError as error:
                    self.refused.append(f"unpin on a full disk: {error}")

    async def audit(self, timeout_s: float) -> None:
        """Read every pinned prompt, retrying for `timeout_s` in all."""
        async with self._auditing:
            deadline_s = time.monotonic() + timeout_s
            for number in list(self._pinned):
                while not await self._is_whole(number):
                    if time.monotonic() > deadline_s:
                        self.lost.append(number)
                        self._pinned.remove(number)
                        break
                    await asyncio.sleep(RETRY_S)
                self.checked += 1

    async def _is_whole(self, number: int) -> bool:
        client = self._client(number + 1)
        try:
            hit = await client.lookup(_tokens(number), budget_s=LOOKUP_S)
            fetched = await client.fetch(hit, deadline_s=FETCH_S) if hit else None
            if fetched is None or list(fetched.blocks) != _payloads(number):
                return False
            return all(stat.pinned for stat in await client.stat(_tokens(number)))
        except KvorumError:
            return False
