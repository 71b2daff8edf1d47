"""Open-loop load generator and report for benchmarks that disrupt a real cluster.

Requests start on schedule even if earlier ones are pending, so a stall affects every request that
falls into it instead of only one.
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
from kvorum.client import NamespacePolicy
from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.core.keys import slot_of
from kvorum.tools.chaos.report import Criterion
from kvorum.tools.chaos.workloads.clients import ClientFactory, ZoneClients
from kvorum.tools.files.block_format import BLOCK_TOKENS

RUN: Final = "bench"
REPLICAS: Final = 2
EVENTUAL: Final = NamespacePolicy(replicas=REPLICAS)
WAIT_TIMEOUT_S: Final = 180.0
CALL_S: Final = 5.0
"""Call deadline and lookup budget; long, so that a slow response is not counted as a miss."""
_POLL_S: Final = 0.5
_FILL_LANES: Final = 3
_AUDITED_MAX: Final = 2_048
_OPEN_MAX: Final = 32
"""In-flight limit per request kind. Time spent waiting for it counts as latency."""

Request = Callable[[], Awaitable[str]]
"""Sends one request; returns a description of the failure, or "" on success."""


class Blocks:
    """Numbered single-block prompts, accessed round-robin by clients in all zones.

    Attributes:
        clients: one per zone.
        count: prompts stored by `fill`.
        holders: the node on which each prompt was last found.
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
        """Connect to a namespace; `stack` closes the clients."""
        zones = tuple(sorted({member.zone for member in cluster.members}))
        reach = ClientFactory(endpoints=cluster.endpoints, zones=zones, run=RUN)
        writers = ZoneClients(reach, name, policy, CALL_S)
        stack.push_async_callback(writers.close)
        await writers.start(WAIT_TIMEOUT_S)
        return cls(writers, size_bytes)

    async def fill(self, count: int) -> None:
        """Store the first `count` prompts, retrying while the cluster starts."""
        waiting, end_s = iter(range(count)), time.monotonic() + WAIT_TIMEOUT_S

        async def lane() -> None:
            for number in waiting:
                while failure := await self.store(number):
                    if time.monotonic() > end_s:
                        raise UnavailableError(f"blocks could not be stored: {failure}")
                    await asyncio.sleep(_POLL_S)

        await asyncio.gather(*(lane() for _ in range(_FILL_LANES)))
        self.count = count

    async def store(self, number: int | None = None, *, overwrite: bool = False) -> str:
        """A `Request` that stores prompt `number`, by default a new one."""
        number = next(self._fresh) if number is None else number
        result = await next(self._turns).store(
            [number] * BLOCK_TOKENS, [self._payload(number)], overwrite=overwrite, deadline_s=CALL_S
        )
        error = result.blocks[0].error
        return "" if error is None else error.code.name

    async def read(self, number: int | None = None) -> str:
        """A `Request` that reads and verifies prompt `number`, by default a random one."""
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
            raise UnavailableError("the client has no cluster metadata")
        prompts = (np.full(BLOCK_TOKENS, number, np.uint32) for number in range(self.count))
        return [slot_of(view.chain(tokens).keys[0]) for tokens in prompts]

    async def unreadable(self) -> int:
        """Read an even sample of the filled prompts; return how many are missing or corrupt."""
        numbers = range(0, self.count, math.ceil(self.count / _AUDITED_MAX))
        return sum([bool(await self.read(number)) for number in numbers])

    def _payload(self, number: int) -> bytes:
        return number.to_bytes(8, "little") + self._filler


class Sample(NamedTuple):
    """The result of one request; `begun_s` is monotonic time."""

    begun_s: float
    took_ms: float
    failure: str


class Traffic:
    """Sends several kinds of requests at fixed rates and records the results.

    Args:
        kinds: each kind's request function and rate per second, by name.
    """

    def __init__(self, kinds: Mapping[str, tuple[Request, float]]) -> None:
        self.kinds = kinds
        self._samples: defaultdict[str, list[Sample]] = defaultdict(list)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Send requests for the duration of the context, then wait for those in flight."""
        gc.freeze()  # keep this process's GC pauses out of the latencies
        async with asyncio.TaskGroup() as group:
            lanes = [group.create_task(self._lane(group, kind)) for kind in self.kinds]
            await asyncio.sleep(1.0)  # warm up connections
            yield
            for lane in lanes:
                lane.cancel()

    async def _lane(self, group: asyncio.TaskGroup, kind: str) -> None:
        (request, per_s), draw, due_s = self.kinds[kind], random.Random(kind), time.monotonic()
        places = asyncio.Semaphore(_OPEN_MAX)
        while True:
            due_s += draw.uniform(0.5, 1.5) / per_s  # jitter desynchronizes the kinds
            await asyncio.sleep(due_s - time.monotonic())
            begun_s = time.monotonic()
            await places.acquire()
            due_s = max(due_s, time.monotonic() - 0.1)  # limit the burst after a stall
            task = group.create_task(self._send(kind, request, begun_s))
            task.add_done_callback(lambda _: places.release())

    async def _send(self, kind: str, request: Request, begun_s: float) -> None:
        failure = await request()
        self._samples[kind].append(Sample(begun_s, (time.monotonic() - begun_s) * 1e3, failure))

    def row(self, kind: str, start_s: float, end_s: float) -> dict[str, Any]:
        """Summarize the requests of one kind that started between two times."""
        found = [one for one in self._samples[kind] if start_s <= one.begun_s < end_s]
        failed = sum(bool(one.failure) for one in found)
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
        """Return the p99 of `span` divided by that of `before`; None if either had no requests."""
        now_ms, then_ms = (self.row(kind, *one)["p99_ms"] for one in (span, before))
        return now_ms / then_ms if now_ms and then_ms else None

    def failed_spans(self) -> list[tuple[float, float]]:
        """Return the start and end time of each failed request."""
        return [
            (one.begun_s, one.begun_s + one.took_ms / 1e3)
            for samples in self._samples.values()
            for one in samples
            if one.failure
        ]

    def errors(self) -> Counter[str]:
        """Return failure counts by request kind and cause."""
        return Counter(
            f"{kind}: {one.failure}"
            for kind, samples in self._samples.items()
            for one in samples
            if one.failure
        )


def spread(times_ms: Sequence[float]) -> dict[str, float | None]:
    """Return p50, p99 and the maximum; each is None if there are no samples."""
    ordered = sorted(times_ms)
    return {
        name: round(ordered[math.ceil(share * len(ordered)) - 1], 2) if ordered else None
        for name, share in (("p50_ms", 0.5), ("p99_ms", 0.99), ("max_ms", 1.0))
    }


async def span_of(seconds: float) -> tuple[float, float]:
    """Sleep for `seconds`; return the start and end times."""
    start_s = time.monotonic()
    await asyncio.sleep(seconds)
    return start_s, time.monotonic()


async def wait_until(holds: Callable[[], Awaitable[bool]], what: str) -> float:
    """Poll until a condition holds; return the monotonic time.

    Raises:
        DeadlineError: it does not hold within `WAIT_TIMEOUT_S`.
    """
    try:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not await holds():  # noqa: ASYNC110  # polls other processes
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        raise DeadlineError(f"timed out after {WAIT_TIMEOUT_S:.0f} s waiting for {what}") from None
    return time.monotonic()


class Report(NamedTuple):
    """The results of a run: traffic rows, other figures and pass criteria."""

    rows: list[dict[str, Any]]
    figures: dict[str, Any]
    criteria: list[Criterion]

    def show(self, *, as_json: bool) -> None:
        """Print the report as tables or as one JSON object."""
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
