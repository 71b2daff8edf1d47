"""The strong-tier workload: clients in every zone use a few keys and record their histories.

Each round uses new keys. Afterwards an auditor reads and deletes them, which keeps disks small and
each key's history short enough to check.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import numpy as np

from kvorum.client import AsyncNamedValues, MissReason, NamespacePolicy
from kvorum.client.history import Kind, Outcome, Recorder
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.system.periodic import wait_for_event
from kvorum.tools.chaos.workloads.clients import ABSENT, ClientFactory, RetryWindow
from kvorum.tools.files.block_format import BLOCK_TOKENS

T = TypeVar("T")

NAMESPACE: Final = "strong"
VALUES: Final = 6
BLOCKS: Final = 4
CALL_S: Final = 4.0
AUDIT_S: Final = 240.0
"""Longer than a restart on a busy machine; recovery time has its own criterion."""

ROUND_S: Final = 8.0
LANES: Final = 2


@dataclass(slots=True)
class StrongCounters:
    """Counters shared by all clients.

    Attributes:
        done: completed operations by kind.
        failed: errors by code.
        wrong: payloads that failed their checksum at the client.
        defects: descriptions of failed audits.
        on_done: called with the client's zone for each completed operation.
        on_attempt: called with each request's kind and zone, and whether it failed.
    """

    done: Counter[str] = field(default_factory=Counter)
    failed: Counter[str] = field(default_factory=Counter)
    wrong: int = 0
    defects: list[str] = field(default_factory=list)
    on_done: Callable[[str], None] = lambda _: None
    on_attempt: Callable[[str, bool], None] = lambda *_: None

    def count(self, kind: str, zone: str) -> None:
        """Count an operation that ended."""
        self.done[kind] += 1
        self.on_done(zone)


class StrongClient:
    """One client that runs random operations on named values and blocks."""

    def __init__(
        self, factory: ClientFactory, zone: str, history: Path, tally: StrongCounters, seed: int
    ) -> None:
        self.history = history
        self._zone = zone
        self._rng = random.Random(seed)  # noqa: S311  # no secret
        self._tally = tally
        self._misses = Recorder(history, f"misses-{history.stem}")
        policy = NamespacePolicy(tier="strong")
        self._client = factory.client(NAMESPACE, policy, zone, history, CALL_S)
        self._values = AsyncNamedValues(self._client)
        self._versions: dict[str, int] = {}

    async def start(self, timeout_s: float) -> None:
        """Connect."""
        await self._client.connect(timeout_s)

    async def close(self) -> None:
        """Write the history's end, and disconnect."""
        await self._client.close()
        self._misses.close()

    async def work(self, number: Callable[[], int], over: asyncio.Event, rest_s: float) -> None:
        """Use the current round's keys until `over` is set, pausing `rest_s` in between."""
        while not over.is_set():
            act = self._on_value if self._rng.random() < 0.75 else self._on_block
            await self._try(act, number())
            await asyncio.sleep(rest_s)

    async def probe(self, name: str) -> bool:
        """Write one value; return whether that was acknowledged."""
        try:
            return (await self._values.put(name, b"probe")).applied
        except KvorumError:
            return False

    async def _try(self, act: Callable[[int], Awaitable[str]], number: int) -> None:
        try:
            if kind := await act(number):
                self._tally.count(kind, self._zone)
        except ChecksumError:
            self._tally.wrong += 1
        except KvorumError as error:
            self._tally.failed[error.code.name] += 1
            await asyncio.sleep(0.05)  # back off

    async def _tracked(self, kind: str, request: Awaitable[T]) -> T:
        try:
            result = await request
        except KvorumError:
            self._record(kind, is_refused=True)
            raise
        self._record(kind, is_refused=False)
        return result

    def _record(self, kind: str, *, is_refused: bool) -> None:
        self._tally.on_attempt(f"strong {kind} in {self._zone}", is_refused)

    async def _on_value(self, number: int) -> str:
        draw, name = self._rng, f"{number}/{self._rng.randrange(VALUES)}"
        kind = draw.choices(
            ("get", "put", "put_if_absent", "put_if_version", "delete", "delete_if_version"),
            (50, 16, 10, 16, 4, 4),
        )[0]
        known = self._versions.get(name, 0)
        if kind == "get" or (kind.endswith("version") and not known):
            found = await self._tracked("get", self._values.get(name))
            self._versions[name] = 0 if found is None else found.version
            return "get value"
        if kind.startswith("delete"):
            version = known if kind == "delete_if_version" else None
            written = await self._tracked("delete", self._values.delete(name, if_version=version))
            self._versions[name] = 0 if written.applied else written.version
            return kind
        size = draw.choice((0, 16, 200, 4_000, 40_000))
        put = self._values.put(
            name,
            draw.randbytes(16) + bytes(size),
            if_absent=kind == "put_if_absent",
            if_version=known if kind == "put_if_version" else None,
        )
        self._versions[name] = (await self._tracked("put", put)).version
        return kind

    async def _on_block(self, number: int) -> str:
        """Run a random block operation; return its name, or "" if a read was inconclusive."""
        draw = self._rng
        tokens = prompt(number, draw.randrange(BLOCKS))
        share = draw.random()
        if share < 0.6:
            return "get block" if await self._read(tokens) else ""
        if share < 0.65:
            await self._tracked("delete", self._client.delete(tokens))
            return "delete block"
        data = draw.randbytes(16) + bytes(draw.choice((1_000, 20_000, 300_000)))
        overwrite = share < 0.85
        result = await self._client.store(tokens, [data], overwrite=overwrite, deadline_s=CALL_S)
        self._record("store", is_refused=bool(result.errors))
        for block in result.blocks:
            if block.error is not None:
                raise block.error
        return "overwrite block" if overwrite else "store block"

    async def _read(self, tokens: Sequence[int]) -> bool:
        """Read a block, recording a definite miss; return whether the result is definite."""
        begun_ns = self._misses.now_ns()
        hit = await self._client.lookup(tokens, budget_s=CALL_S)
        self._record("lookup", is_refused=not hit and hit.reason not in ABSENT)
        if hit:
            fetched = await self._client.fetch(hit, deadline_s=CALL_S)
            if fetched.reason is MissReason.CHECKSUM:
                self._tally.wrong += 1
            # Other clients overwrite and delete blocks between the lookup and the fetch.
            is_refused = fetched.reason not in (None, *ABSENT)
            self._record("fetch", is_refused=is_refused)
            if is_refused and fetched.reason is not None:
                self._tally.failed[f"fetch: {fetched.reason.name}"] += 1
            return bool(fetched.tokens)
        if hit.reason not in ABSENT:
            self._tally.failed[f"lookup: {hit.reason.name if hit.reason else None}"] += 1
            await asyncio.sleep(0.05)
            return False
        view, _ = await self._client.use().begin()  # also while its refreshes fail
        key = view.chain(np.asarray(tokens, dtype=np.uint32)).keys[0]
        begun = self._misses.begin(Kind.GET, f"{key.hex()}/0", invoke_ns=begun_ns)
        self._misses.end(begun, Outcome.OK)
        return True

    async def audit(self, number: int) -> None:
        """Read and delete every key of a finished round, with retries."""
        window = RetryWindow(time.monotonic, time.monotonic() + AUDIT_S)
        for at in range(VALUES):
            await self._retry(partial(self._values.get, f"{number}/{at}"), window)
        for at in range(BLOCKS):
            tokens = prompt(number, at)
            while not await self._read(tokens):
                if window.is_over:
                    self._tally.defects.append(f"block {at} of round {number} could not be read")
                    break
        for at in range(VALUES):
            await self._retry(partial(self._values.delete, f"{number}/{at}"), window)
        for at in range(BLOCKS):
            await self._retry(partial(self._client.delete, prompt(number, at)), window)

    async def _retry(self, act: Callable[[], Awaitable[object]], window: RetryWindow) -> None:
        try:
            await window.call(act)
        except KvorumError as error:
            self._tally.defects.append(f"audit failed after {AUDIT_S} s: {error}")


def prompt(number: int, at: int) -> list[int]:
    """Return the tokens of one block of a round."""
    return [number % 50_000, at] + [7] * (BLOCK_TOKENS - 2)


class StrongWorkload:
    """Runs `per_zone` clients in every zone, and the auditor."""

    def __init__(
        self,
        factory: ClientFactory,
        directory: Path,
        seed: int,
        *,
        per_zone: int = 2,
        rest_s: float = 0.0,
    ) -> None:
        self.tally = StrongCounters()
        self._rest_s = rest_s
        zones = [zone for zone in factory.zones for _ in range(per_zone)]
        self._clients = [
            StrongClient(factory, zone, directory / f"client-{at}.jsonl", self.tally, seed + at)
            for at, zone in enumerate(zones)
        ]
        self.auditor = StrongClient(factory, "", directory / "audit.jsonl", self.tally, seed - 1)
        self._number = 0
        self._auditing = asyncio.Lock()

    @property
    def histories(self) -> list[Path]:
        """Where the histories are."""
        return [client.history for client in (*self._clients, self.auditor)]

    async def start(self, timeout_s: float) -> None:
        """Connect all clients."""
        for client in (*self._clients, self.auditor):
            await client.start(timeout_s)

    async def close(self) -> None:
        """Disconnect all clients."""
        for client in (*self._clients, self.auditor):
            await client.close()

    async def run(self, over: asyncio.Event) -> None:
        """Run rounds until `over` is set, then audit the last one."""
        lanes = [
            asyncio.ensure_future(client.work(lambda: self._number, over, self._rest_s))
            for client in self._clients
            for _ in range(LANES)
        ]
        audits: list[asyncio.Task[None]] = []
        try:
            while not over.is_set():
                if not await wait_for_event(over, ROUND_S):
                    # Operations of the previous round end within their deadline.
                    audits.append(asyncio.create_task(self._audit_later(self._number)))
                    self._number += 1
            await asyncio.gather(*lanes)
            await asyncio.gather(*audits, self._audit(self._number))
        finally:
            for task in (*lanes, *audits):
                task.cancel()

    async def _audit_later(self, number: int) -> None:
        await asyncio.sleep(2 * CALL_S)
        await self._audit(number)

    async def _audit(self, number: int) -> None:
        # One at a time, so that audits do not pile up on a slow cluster.
        async with self._auditing:
            await self.auditor.audit(number)
