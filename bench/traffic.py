"""Traffic: steady requests to a real cluster while something happens to it, and what they met.

Requests begin when they are due, whether or not earlier ones are answered: a cluster that stalls
is not spared, and a stall counts for the requests that fall into it, not for one.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import json
import math
import os
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final, NamedTuple

import numpy as np

from kvorum.cli import LocalCluster
from kvorum.cli.chaos.report import Criterion
from kvorum.cli.chaos.workloads.clients import ClientFactory, ZoneClients
from kvorum.cli.files.block_format import BLOCK_TOKENS
from kvorum.client import NamespacePolicy
from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.core.keys import slot_of

RUN: Final = "bench"
REPLICAS: Final = 2
EVENTUAL: Final = NamespacePolicy(replicas=REPLICAS)
PATIENCE_S: Final = 180.0
CALL_S: Final = 5.0
"""Of lookups, too: whether a block is there is one question, how fast the answer comes another."""
_POLL_S: Final = 0.5
_FILL_LANES: Final = 3
_AUDITED_MAX: Final = 2_048
_OPEN_MAX: Final = 32
"""Requests of one kind that are under way. The next one waits, which counts as its time."""

Request = Callable[[], Awaitable[str]]
"""Asks something of the cluster; returns what went wrong, or nothing."""


class Blocks:
    """Numbered prompts of one block each, for which clients of all zones take turns.

    Attributes:
        clients: one in each zone.
        count: how many `fill` stored.
        holders: the node at which each was last found.
    """

    def __init__(self, writers: ZoneClients, size_bytes: int) -> None:
        self.clients = writers.clients
        self.count = 0
        self.holders: dict[int, str] = {}
        self._draw = random.Random(size_bytes)
        self._filler = self._draw.randbytes(size_bytes - 8)
        self._turns = itertools.cycle(self.clients)
        self._fresh = itertools.count(1 << 24)

    @classmethod
    async def open(
        cls,
        stack: AsyncExitStack,
        cluster: LocalCluster,
        name: str,
        size_bytes: int,
        policy: NamespacePolicy = EVENTUAL,
    ) -> Blocks:
        """Connect to a namespace, until the stack ends."""
        zones = tuple(sorted({member.zone for member in cluster.members}))
        reach = ClientFactory(endpoints=cluster.endpoints, zones=zones, run=RUN)
        writers = ZoneClients(reach, name, policy, CALL_S)
        stack.push_async_callback(writers.close)
        await writers.start(PATIENCE_S)
        return cls(writers, size_bytes)

    async def fill(self, count: int) -> None:
        """Store the first prompts, with patience: the cluster may have only just begun."""
        waiting, end_s = iter(range(count)), time.monotonic() + PATIENCE_S

        async def lane() -> None:
            for number in waiting:
                while trouble := await self.store(number):
                    if time.monotonic() > end_s:
                        raise UnavailableError(f"blocks could not be stored: {trouble}")
                    await asyncio.sleep(_POLL_S)

        await asyncio.gather(*(lane() for _ in range(_FILL_LANES)))
        self.count = count

    async def store(self, number: int | None = None, *, overwrite: bool = False) -> str:
        """Store a prompt, or a new one; a `Request`."""
        number = next(self._fresh) if number is None else number
        result = await next(self._turns).store(
            [number] * BLOCK_TOKENS, [self._payload(number)], overwrite=overwrite, deadline_s=CALL_S
        )
        error = result.blocks[0].error
        return "" if error is None else error.code.name

    async def read(self, number: int | None = None) -> str:
        """Look up and fetch a prompt, or any, and compare its bytes; a `Request`."""
        number = self._draw.randrange(self.count) if number is None else number
        client = next(self._turns)
        hit = await client.lookup([number] * BLOCK_TOKENS, budget_s=CALL_S)
        if hit.reason is not None:
            return f"lookup {hit.reason.name}"
        self.holders[number] = hit.blocks[0].nodes[0]
        fetched = await client.fetch(hit, deadline_s=CALL_S)
        if fetched.reason is not None:
            return f"fetch {fetched.reason.name}"
        return "" if bytes(fetched.blocks[0]) == self._payload(number) else "wrong bytes"

    def slots(self) -> list[int]:
        """Return the slot of each prompt that `fill` stored."""
        view = self.clients[0].operations.meta
        if view is None:
            raise UnavailableError("the cluster is not known")
        prompts = (np.full(BLOCK_TOKENS, number, np.uint32) for number in range(self.count))
        return [slot_of(view.chain(tokens).keys[0]) for tokens in prompts]

    async def unreadable(self) -> int:
        """Read what `fill` stored, or an even sample; return how many are missing or wrong."""
        numbers = range(0, self.count, math.ceil(self.count / _AUDITED_MAX))
        return sum([bool(await self.read(number)) for number in numbers])

    def _payload(self, number: int) -> bytes:
        return number.to_bytes(8, "little") + self._filler


class Sample(NamedTuple):
    """One request; `begun_s` is of the monotonic clock."""

    begun_s: float
    took_ms: float
    trouble: str


class Traffic:
    """Requests of several kinds.

    Args:
        kinds: by name, what is asked and how many times a second.
    """

    def __init__(self, kinds: Mapping[str, tuple[Request, float]]) -> None:
        self.kinds = kinds
        self._samples: defaultdict[str, list[Sample]] = defaultdict(list)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Go on meanwhile; what has begun by the end is waited for."""
        gc.freeze()  # or this process's own pauses would count as the cluster's
        async with asyncio.TaskGroup() as group:
            lanes = [group.create_task(self._lane(group, kind)) for kind in self.kinds]
            await asyncio.sleep(1.0)  # connections are made
            yield
            for lane in lanes:
                lane.cancel()

    async def _lane(self, group: asyncio.TaskGroup, kind: str) -> None:
        (request, per_s), draw, due_s = self.kinds[kind], random.Random(kind), time.monotonic()
        places = asyncio.Semaphore(_OPEN_MAX)
        while True:
            due_s += draw.uniform(0.5, 1.5) / per_s  # kinds do not march in step
            await asyncio.sleep(due_s - time.monotonic())
            begun_s = time.monotonic()
            await places.acquire()
            due_s = max(due_s, time.monotonic() - 0.1)  # what is long overdue would be a flood
            asking = group.create_task(self._ask(kind, request, begun_s))
            asking.add_done_callback(lambda _: places.release())

    async def _ask(self, kind: str, request: Request, begun_s: float) -> None:
        trouble = await request()
        self._samples[kind].append(Sample(begun_s, (time.monotonic() - begun_s) * 1e3, trouble))

    def row(self, kind: str, start_s: float, end_s: float) -> dict[str, Any]:
        """Return what became of the requests of a kind that began between two times."""
        found = [one for one in self._samples[kind] if start_s <= one.begun_s < end_s]
        failed = sum(bool(one.trouble) for one in found)
        return {"requests": len(found), "failed": failed, **spread([o.took_ms for o in found])}

    def rows(self, phases: Mapping[str, tuple[float, float]]) -> list[dict[str, Any]]:
        """Return a row for each kind and phase."""
        return [
            {"op": kind, "phase": phase, **self.row(kind, *span)}
            for kind in self.kinds
            for phase, span in phases.items()
        ]

    def p99_ratio(
        self, kind: str, span: tuple[float, float], before: tuple[float, float]
    ) -> float | None:
        """Return the p99 of one time by that of another; None if one of them saw no request."""
        now_ms, then_ms = (self.row(kind, *one)["p99_ms"] for one in (span, before))
        return now_ms / then_ms if now_ms and then_ms else None

    def errors(self) -> Counter[str]:
        """Return what went wrong, and how often."""
        return Counter(
            f"{kind}: {one.trouble}"
            for kind, samples in self._samples.items()
            for one in samples
            if one.trouble
        )


def spread(times_ms: Sequence[float]) -> dict[str, float | None]:
    """Return the median, the p99 and the greatest of some times; None if there are none."""
    ordered = sorted(times_ms)
    return {
        name: round(ordered[math.ceil(share * len(ordered)) - 1], 2) if ordered else None
        for name, share in (("p50_ms", 0.5), ("p99_ms", 0.99), ("max_ms", 1.0))
    }


async def span_of(seconds: float) -> tuple[float, float]:
    """Let some time pass; return when it began and ended."""
    start_s = time.monotonic()
    await asyncio.sleep(seconds)
    return start_s, time.monotonic()


async def until(holds: Callable[[], Awaitable[bool]], what: str) -> float:
    """Wait until something holds; return the time then.

    Raises:
        DeadlineError: it does not.
    """
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not await holds():  # noqa: ASYNC110  # other processes tell nobody
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        raise DeadlineError(f"not within {PATIENCE_S:.0f} s: {what}") from None
    return time.monotonic()


class Report(NamedTuple):
    """What a run came to: the rows of its traffic, further figures, and what is promised."""

    rows: list[dict[str, Any]]
    figures: dict[str, Any]
    criteria: list[Criterion]

    def show(self, *, as_json: bool) -> None:
        """Print it, as tables or as one JSON object."""
        load = round(os.getloadavg()[0] / (os.cpu_count() or 1), 2)
        passed = all(one.passed for one in self.criteria)
        figures = self.figures | {"load_per_core": load, "passed": passed}
        criteria = [one.as_json() for one in self.criteria]
        if as_json:
            print(json.dumps({"rows": self.rows, "criteria": criteria, **figures}))
            return
        for table in (self.rows, criteria):
            lines = [list(table[0]), *([str(cell) for cell in row.values()] for row in table)]
            widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
            for line in lines:
                print("  ".join(map(str.ljust, line, widths)).rstrip())
            print()
        for name, value in figures.items():
            print(f"{name}: {value}")
