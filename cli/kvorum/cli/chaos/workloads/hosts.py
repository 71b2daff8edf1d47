"""The workload of host nodes: prompts move between the hosts, and are then deleted.

A prompt is stored only once, so every hit after its delete is an old copy.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from kvorum.cli.chaos.timeline import Outage, ReadSample, Timeline
from kvorum.cli.chaos.workloads.clients import (
    FETCH_S,
    LOOKUP_S,
    RETRY_S,
    ClientFactory,
    RetryWindow,
)
from kvorum.cli.files.block_format import BLOCK_TOKENS
from kvorum.client import Locality, NamespacePolicy
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.node.cluster.hosts import SETTLE_S_MAX
from kvorum.node.ipc.host_messages import HOST_LEASE_S

NAMESPACE: Final = "hosts"

_PROMPTS: Final = 48
"""That exist at a time. They do not fit in the arenas of a run with disks."""
_ROUNDS_MAX: Final = 400
_ROUND_S_MIN: Final = 0.3
_REST_S: Final = 0.03
_BLOCKS: Final = 4
_BLOCK_BYTES: Final = 32 << 10
_CALL_S: Final = 10.0


class Deletion(NamedTuple):
    """When an acknowledged delete began and returned."""

    begin_s: float
    end_s: float

    def allows_hit(self, at_s: float, holders: Collection[str], outages: Sequence[Outage]) -> bool:
        """Return whether `holders` may still serve the blocks to a read that begins at `at_s`."""
        if at_s < self.end_s:
            return True
        for outage in outages:
            is_missed = outage.begin_s < self.end_s and self.begin_s < outage.end_s
            if is_missed and outage.nodes.issuperset(holders):
                return at_s < outage.begin_s + HOST_LEASE_S
        # The members stop waiting for a slow host, which then has until its lease ends.
        return self.end_s - self.begin_s >= SETTLE_S_MAX and at_s < self.end_s + HOST_LEASE_S


class HostWorkload:
    """One client on each host node.

    Attributes:
        readings: reads of the prompts that exist.
        returned: a description for each deleted prompt that was served.
    """

    def __init__(
        self,
        factory: ClientFactory,
        hosts: Sequence[str],
        timeline: Timeline,
        now_s: Callable[[], float],
        seed: int,
    ) -> None:
        self.readings: list[ReadSample] = []
        self.returned: dict[int, str] = {}
        policy = NamespacePolicy(locality=Locality.HOST)
        self._clients = {
            host: factory.client(NAMESPACE, policy, "", None, _CALL_S, host=host) for host in hosts
        }
        self._timeline = timeline
        self._now_s = now_s
        self._rng = random.Random(seed)  # noqa: S311  # no secret
        self._numbers = itertools.count()
        # Only its own host has each of these, and only the audit reads it.
        self._untouched = {host: next(self._numbers) for host in hosts}
        self._holders: dict[int, set[str]] = {}
        self._deleted: dict[int, Deletion] = {}
        self._counts: Counter[str] = Counter()

    async def start(self, timeout_s: float) -> None:
        """Connect, and store the first prompts; raise `UnavailableError` if that fails."""
        for host, client in self._clients.items():
            await client.connect(timeout_s)
            if not await self._store(host, self._untouched[host]):
                raise UnavailableError(f"cannot store on {host}: {dict(self._timeline.errors)}")
        for host in itertools.islice(itertools.cycle(self._clients), _PROMPTS):
            await self._add(host)

    async def close(self) -> None:
        """Disconnect."""
        for client in self._clients.values():
            await client.close()

    async def run(self, over: asyncio.Event, duration_s: float) -> None:
        """Read, store and delete on every host until `over` is set."""
        rest_s = len(self._clients) * max(duration_s / _ROUNDS_MAX, _ROUND_S_MIN)
        async with asyncio.TaskGroup() as group:
            for host in self._clients:
                group.create_task(self._replace_prompts(host, over, rest_s))
                group.create_task(self._read_prompts(host, over))

    async def _replace_prompts(self, host: str, over: asyncio.Event, rest_s: float) -> None:
        while not over.is_set():
            if await self._add(host):
                await self._delete_oldest(host)
            await asyncio.sleep(rest_s)

    async def _read_prompts(self, host: str, over: asyncio.Event) -> None:
        while not over.is_set():
            number = self._rng.choice(list(self._holders))
            reading = await self._read(host, number)
            if number in self._holders:
                self.readings.append(reading)
            if deleted := list(self._deleted):
                await self._read(host, deleted[-1])
                await self._read(host, self._rng.choice(deleted))
            await asyncio.sleep(_REST_S)

    def _home(self, host: str) -> str:
        """Return the node that a host's client uses now; empty for the members."""
        meta = self._clients[host].operations.meta
        return meta.home.name if meta is not None and meta.home is not None else ""

    async def _add(self, host: str) -> bool:
        number = next(self._numbers)
        # An unacknowledged store may still arrive after a delete, so its prompt is not used.
        if is_stored := await self._store(host, number):
            self._holders[number] = {self._home(host)}
        return is_stored

    async def _store(self, host: str, number: int) -> bool:
        client = self._clients[host]
        result = await client.store(_tokens_of(number), _payloads(number), deadline_s=_CALL_S)
        self._timeline.errors.update(f"host store: {error.code.name}" for error in result.errors)
        return bool(result)

    async def _delete_oldest(self, host: str) -> None:
        number, begin_s = next(iter(self._holders)), self._now_s()
        holders = self._holders.pop(number)
        try:
            await self._clients[host].delete(_tokens_of(number))
        except KvorumError as error:  # the outcome is unknown
            self._timeline.errors[f"host delete: {error.code.name}"] += 1
            return
        self._deleted[number] = deletion = Deletion(begin_s, self._now_s())
        for outage in self._timeline.outages:
            if (
                outage.begin_s < begin_s
                and deletion.end_s < outage.end_s
                and outage.nodes & holders
            ):
                self._counts["deletes_while_away"] += 1

    async def _read(self, host: str, number: int) -> ReadSample:
        """Look a prompt up, fetch it, and check both its bytes and that it may exist."""
        client, at_s, home = self._clients[host], self._now_s(), self._home(host)
        hit = await client.lookup(_tokens_of(number), budget_s=LOOKUP_S)
        fetched = await client.fetch(hit, deadline_s=FETCH_S) if hit else None
        blocks = fetched.blocks if fetched else []
        self._timeline.wrong += sum(a != b for a, b in zip(blocks, _payloads(number), strict=False))
        if fetched is not None and fetched.reason is not None:
            self._timeline.errors[f"host fetch: {fetched.reason.name}"] += 1
        if blocks:
            holders, deletion = hit.blocks[0].nodes, self._deleted.get(number)
            if deletion and not deletion.allows_hit(at_s, holders, self._timeline.outages):
                self.returned[number] = (
                    f"{', '.join(holders)} served prompt {number} at {at_s:.2f} s, "
                    f"which was deleted at {deletion.end_s:.2f} s"
                )
            if number in self._holders and home and home == self._home(host):
                self._holders[number].add(home)
                self._counts["local_hits" if home in holders else "remote_hits"] += 1
        return ReadSample(at_s, self._now_s() - at_s, _BLOCKS, len(hit.blocks), len(blocks))

    async def audit(self, retry_window: RetryWindow) -> Counter[str]:
        """Read all prompts on every host, once its client is back there; return the counts."""
        for host in self._clients:
            while self._home(host) != host and not retry_window.is_over:  # noqa: ASYNC110  # the client has no event for it
                await asyncio.sleep(RETRY_S)
            # A host that came back empty could not have returned a deleted block.
            untouched = await self._read(host, self._untouched[host])
            self._counts["hosts_with_old_blocks"] += untouched.fetched == _BLOCKS
            for number in (*self._deleted, *self._holders):
                await self._read(host, number)
            self._counts["hosts_audited"] += self._home(host) == host
        return self._counts


def _tokens_of(number: int) -> list[int]:
    return [number] + [7] * (BLOCK_TOKENS * _BLOCKS - 1)


def _payloads(number: int) -> list[bytes]:
    seeds = (b"%d/%d" % (number, at) for at in range(_BLOCKS))
    return [hashlib.shake_128(seed).digest(_BLOCK_BYTES) for seed in seeds]
