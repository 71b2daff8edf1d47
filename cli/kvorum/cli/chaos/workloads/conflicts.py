"""Rivals: clients of all zones that write the same keys at the same moment, each its own bytes.

Two workers that compute one prompt store KV that differs in its last bits. Which of them stays is
the cluster's business, but all zones must come to the same, also if they could not hear one another
meanwhile. Of a named value the latest write stays. What was deleted again must not come back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.cli.chaos.workloads.clients import RetryingReader, RetryWindow, ZoneClients
from kvorum.cli.files.block_format import BLOCK_TOKENS
from kvorum.client import AsyncNamedValues, NamedValue
from kvorum.core.errors import KvorumError

ROUNDS_MAX: Final = 400
"""Prompts that are fought for during a run, at most; a value is, too, with each of them."""
NAMES: Final = 16

_FIRST: Final = 1_000_000
"""The first token of the first prompt: no other client writes these."""
_BLOCKS: Final = 2
_BLOCK_BYTES: Final = 4_096
_REST_S_MIN: Final = 0.1
_CALL_S: Final = 5.0
_DELETED: Final = 4
"""One prompt of so many is deleted again."""


@dataclass(slots=True)
class ConflictingWrites:
    """What was written under one name.

    Attributes:
        acknowledged: versions with their values. Nodes that write in the same millisecond may give
            the same version; any of those values may stay, if it does so everywhere.
        unknown: values whose writers were not told what became of them.
    """

    acknowledged: set[tuple[int, bytes]] = field(default_factory=set)
    unknown: set[bytes] = field(default_factory=set)

    def is_settled(self, found: Sequence[NamedValue | None]) -> bool:
        """Return whether all zones have the latest value, given what a client of each read."""
        told = {None if one is None else (one.version, one.value) for one in found}
        if len(told) != 1:
            return False
        (one,) = told
        latest, _ = max(self.acknowledged)
        if one is None or one[0] < latest:
            return False
        _, value = one
        return one in self.acknowledged or value in self.unknown


@dataclass(slots=True)
class ConflictResult:
    """What became of it all.

    Attributes:
        keys: blocks and named values that were looked at.
        lost: blocks that were acknowledged and are gone.
        split: blocks of which clients in different zones read different bytes.
        wrong: blocks that are nobody's.
        returned: prompts that are there though they were deleted.
        unsettled: named values that are not, in every zone, what was written last.
    """

    keys: int = 0
    lost: int = 0
    split: int = 0
    wrong: int = 0
    returned: int = 0
    unsettled: int = 0


class ConflictWorkload:
    """One client in each zone.

    Args:
        writers: the clients.
        marker: what every block begins with.
    """

    def __init__(self, writers: ZoneClients, marker: bytes) -> None:
        self._writers = writers
        self._marker = marker
        self._values = [AsyncNamedValues(client) for client in writers.clients]
        self._contests = {f"rival-{at}": ConflictingWrites() for at in range(NAMES)}
        self._kept: list[int] = []
        self._deleted: list[int] = []

    async def run(self, over: asyncio.Event, duration_s: float) -> None:
        """Write until it is over."""
        for number in range(ROUNDS_MAX):
            if over.is_set():
                return
            await asyncio.gather(self._store(number), self._put(number))
            await asyncio.sleep(max(duration_s / ROUNDS_MAX, _REST_S_MIN))

    async def _store(self, number: int) -> None:
        """Have a client of each zone store one prompt, and maybe one of them delete it again."""
        tokens = tokens_of(number)
        results = await asyncio.gather(
            *(
                client.store(tokens, self.payloads(number, at), deadline_s=_CALL_S)
                for at, client in enumerate(self._writers.clients)
            )
        )
        if number % _DELETED or not all(results):
            # A store that nobody answered may still arrive behind a delete.
            if any(results):
                self._kept.append(number)
            return
        try:
            await self._writers.clients[number % len(results)].delete(tokens)
        except KvorumError:
            return  # nothing was promised
        self._deleted.append(number)

    async def _put(self, number: int) -> None:
        """Have a client of each zone write one value."""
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
        """Return what a writer's blocks of a prompt are: unlike the others' in the last byte."""
        heads = [b"%s%08d%08d" % (self._marker, number, at) for at in range(_BLOCKS)]
        return [head.ljust(_BLOCK_BYTES - 1, b"\0") + bytes([writer]) for head in heads]

    async def audit(self, patience: RetryWindow) -> ConflictResult:
        """Read everything in every zone, and say what became of it."""
        found = ConflictResult()
        for number in self._kept:
            await self._judge_kept(number, found, patience)
        for number in self._deleted:
            readers = [RetryingReader(client, patience) for client in self._writers.clients]
            there = await asyncio.gather(*(one.has(tokens_of(number)) for one in readers))
            found.returned += any(there)
        for name, contest in self._contests.items():
            if contest.acknowledged:
                found.keys += 1
                found.unsettled += not await self._is_settled(name, contest, patience)
        return found

    async def _judge_kept(self, number: int, found: ConflictResult, patience: RetryWindow) -> None:
        readers = [RetryingReader(client, patience) for client in self._writers.clients]
        copies = await asyncio.gather(*(one.read(tokens_of(number), _BLOCKS) for one in readers))
        written = [self.payloads(number, at) for at in range(len(copies))]
        for at in range(_BLOCKS):
            seen = {copy.blocks[at] for copy in copies if at < len(copy.blocks)}
            found.keys += 1
            found.lost += any(copy.is_lost and at >= len(copy.blocks) for copy in copies)
            found.split += len(seen) > 1
            found.wrong += not seen <= {blocks[at] for blocks in written}

    async def _is_settled(
        self, name: str, contest: ConflictingWrites, patience: RetryWindow
    ) -> bool:
        read = [patience.call(values.get, name) for values in self._values]
        try:
            return contest.is_settled(await asyncio.gather(*read))
        except KvorumError:
            return False


def tokens_of(number: int) -> list[int]:
    """Return the tokens of a prompt that is fought for."""
    return [_FIRST + number] + [7] * (BLOCK_TOKENS * _BLOCKS - 1)
