"""Concurrent writes of different bytes to the same keys from every zone.

Two workers that compute one prompt store KV that differs in its last bits. Either may win, but all
zones must converge on the same one, even after a partition. For named values the latest write must
win, and deleted prompts must stay deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.client import AsyncNamedValues, NamedValue
from kvorum.core.errors import KvorumError
from kvorum.tools.chaos.workloads.clients import RetryingReader, RetryWindow, ZoneClients
from kvorum.tools.files.block_format import BLOCK_TOKENS

ROUNDS_MAX: Final = 400
"""The most rounds per run; each writes one prompt and one named value."""
NAMES: Final = 16

_FIRST: Final = 1_000_000
"""The first prompt's first token, outside the other workloads' ranges."""
_BLOCKS: Final = 2
_BLOCK_BYTES: Final = 4_096
_REST_S_MIN: Final = 0.1
_CALL_S: Final = 5.0
_DELETED: Final = 4
"""Every Nth prompt is deleted again."""


@dataclass(slots=True)
class ConflictingWrites:
    """The writes to one name.

    Attributes:
        acknowledged: versions and values. Writes in the same millisecond may share a version; any
            of them may win, if it does so in every zone.
        unknown: values whose write has an unknown outcome.
    """

    acknowledged: set[tuple[int, bytes]] = field(default_factory=set)
    unknown: set[bytes] = field(default_factory=set)

    def is_settled(self, found: Sequence[NamedValue | None]) -> bool:
        """Return whether all zones have the latest value, given what a client of each read."""
        observed = {None if one is None else (one.version, one.value) for one in found}
        if len(observed) != 1:
            return False
        (one,) = observed
        latest, _ = max(self.acknowledged)
        if one is None or one[0] < latest:
            return False
        _, value = one
        return one in self.acknowledged or value in self.unknown


@dataclass(slots=True)
class ConflictResult:
    """The audit's result.

    Attributes:
        keys: blocks and named values checked.
        lost: acknowledged blocks that are missing.
        split: blocks that differ between zones.
        wrong: blocks that no client wrote.
        returned: deleted prompts that reappeared.
        unsettled: named values that are not the latest write in every zone.
    """

    keys: int = 0
    lost: int = 0
    split: int = 0
    wrong: int = 0
    returned: int = 0
    unsettled: int = 0


class ConflictWorkload:
    """Writes conflicting data through `writers`; every block starts with `marker`."""

    def __init__(self, writers: ZoneClients, marker: bytes) -> None:
        self._writers = writers
        self._marker = marker
        self._values = [AsyncNamedValues(client) for client in writers.clients]
        self._contests = {f"rival-{at}": ConflictingWrites() for at in range(NAMES)}
        self._kept: list[int] = []
        self._deleted: list[int] = []

    async def run(self, over: asyncio.Event, duration_s: float) -> None:
        """Write until `over` is set."""
        for number in range(ROUNDS_MAX):
            if over.is_set():
                return
            await asyncio.gather(self._store(number), self._put(number))
            await asyncio.sleep(max(duration_s / ROUNDS_MAX, _REST_S_MIN))

    async def _store(self, number: int) -> None:
        """Store one prompt from every zone, and sometimes delete it again."""
        tokens = tokens_of(number)
        results = await asyncio.gather(
            *(
                client.store(tokens, self.payloads(number, at), deadline_s=_CALL_S)
                for at, client in enumerate(self._writers.clients)
            )
        )
        if number % _DELETED or not all(results):
            # An unacknowledged store may still arrive after a delete.
            if any(results):
                self._kept.append(number)
            return
        try:
            await self._writers.clients[number % len(results)].delete(tokens)
        except KvorumError:
            return  # the outcome is unknown
        self._deleted.append(number)

    async def _put(self, number: int) -> None:
        """Write one name from every zone."""
        name = f"rival-{number % NAMES}"

        async def put(at: int, values: AsyncNamedValues) -> None:
            contest, value = self._contests[name], b"%d of %d" % (number, at)
            try:
                written = await values.put(name, value)
            except KvorumError:
                contest.unknown.add(value)
            else:
                contest.acknowledged.add((written.version, value))

        await asyncio.gather(*(put(at, values) for at, values in enumerate(self._values)))

    def payloads(self, number: int, writer: int) -> list[bytes]:
        """Return a writer's blocks of a prompt, which differ from the others' in the last byte."""
        heads = [b"%s%08d%08d" % (self._marker, number, at) for at in range(_BLOCKS)]
        return [head.ljust(_BLOCK_BYTES - 1, b"\0") + bytes([writer]) for head in heads]

    async def audit(self, retry_window: RetryWindow) -> ConflictResult:
        """Read everything from every zone and count the anomalies."""
        found = ConflictResult()
        for number in self._kept:
            await self._judge_kept(number, found, retry_window)
        for number in self._deleted:
            readers = [RetryingReader(client, retry_window) for client in self._writers.clients]
            there = await asyncio.gather(*(one.has(tokens_of(number)) for one in readers))
            found.returned += any(there)
        for name, contest in self._contests.items():
            if contest.acknowledged:
                found.keys += 1
                found.unsettled += not await self._is_settled(name, contest, retry_window)
        return found

    async def _judge_kept(
        self, number: int, found: ConflictResult, retry_window: RetryWindow
    ) -> None:
        readers = [RetryingReader(client, retry_window) for client in self._writers.clients]
        copies = await asyncio.gather(*(one.read(tokens_of(number), _BLOCKS) for one in readers))
        written = [self.payloads(number, at) for at in range(len(copies))]
        for at in range(_BLOCKS):
            seen = {copy.blocks[at] for copy in copies if at < len(copy.blocks)}
            found.keys += 1
            found.lost += any(copy.is_lost and at >= len(copy.blocks) for copy in copies)
            found.split += len(seen) > 1
            found.wrong += not seen <= {blocks[at] for blocks in written}

    async def _is_settled(
        self, name: str, contest: ConflictingWrites, retry_window: RetryWindow
    ) -> bool:
        read = [retry_window.call(values.get, name) for values in self._values]
        try:
            return contest.is_settled(await asyncio.gather(*read))
        except KvorumError:
            return False


def tokens_of(number: int) -> list[int]:
    """Return the tokens of a contested prompt."""
    return [_FIRST + number] + [7] * (BLOCK_TOKENS * _BLOCKS - 1)
