"""The workload of host nodes: prompts move between the hosts, and are then deleted or overwritten.

Some are stored again later. Every store has its own bytes, so a read shows which version it got.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvorum.client import Hit, Locality, NamespacePolicy
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.limits import HOST_LEASE_S_DEFAULT
from kvorum.core.tokens import token_array
from kvorum.tools.chaos.timeline import Outage, ReadSample, Timeline
from kvorum.tools.chaos.workloads.clients import (
    FETCH_S,
    LOOKUP_S,
    RETRY_S,
    ClientFactory,
    RetryWindow,
)
from kvorum.tools.files.block_format import BLOCK_TOKENS

NAMESPACE: Final = "hosts"
LOGGING_S: Final = 5.0
"""Time without an outage in which a host must log its overwrites. It covers an election."""

_PROMPTS: Final = 48
"""That exist at a time. They do not fit in the arenas of a run with disks."""
_ROUNDS_MAX: Final = 400
_ROUND_S_MIN: Final = 0.3
_REST_S: Final = 0.03
_OVERWRITE_EVERY: Final = 3
_REUSED_SHARE: Final = 0.25
_RECENT: Final = 8
_BLOCKS: Final = 4
_BLOCK_BYTES: Final = 32 << 10
_CALL_S: Final = 10.0


class Deletion(NamedTuple):
    """When an acknowledged delete returned, and the hosts that it named as behind."""

    end_s: float
    unconfirmed: Collection[str]

    def deadline_s(self, host: str, _outages: Sequence[Outage]) -> float:
        """Return the time from which `host` must not serve what was deleted."""
        return self.end_s + (HOST_LEASE_S_DEFAULT if host in self.unconfirmed else 0.0)


class Overwrite(NamedTuple):
    """When an acknowledged overwrite returned.

    Attributes:
        needs: the nodes whose outage delays its logging: its host, and the members.
        is_durable: whether its host has drives, and so logs it even after a crash.
    """

    end_s: float
    needs: frozenset[str]
    is_durable: bool

    def deadline_s(self, _host: str, outages: Sequence[Outage]) -> float:
        """Return the time from which no host may serve an older version. `outages` are in order."""
        calm_s = self.end_s
        for outage in outages:
            is_in_time = outage.begin_s < calm_s + LOGGING_S and calm_s < outage.end_s
            if is_in_time and outage.nodes & self.needs:
                calm_s = outage.end_s if self.is_durable else math.inf
        return calm_s + LOGGING_S + HOST_LEASE_S_DEFAULT


@dataclass(slots=True)
class _Prompt:
    """The history of a prompt, which has one change at a time.

    Attributes:
        versions: the number of stores that have begun.
        removals: for each version that a host has acknowledged, the changes after it. Any other
            version may still arrive after a delete, so it is not judged.
        holders: the hosts that have had it since its last change.
    """

    number: int
    versions: int = 0
    removals: dict[int, list[Deletion | Overwrite]] = field(default_factory=dict)
    holders: set[str] = field(default_factory=set)

    @property
    def tokens(self) -> list[int]:
        return [self.number] + [7] * (BLOCK_TOKENS * _BLOCKS - 1)

    def payload(self, version: int, index: int) -> bytes:
        return hashlib.shake_128(b"%d/%d/%d" % (self.number, version, index)).digest(_BLOCK_BYTES)

    def version_of(self, block: object, index: int) -> int | None:
        versions = reversed(range(self.versions))
        return next((one for one in versions if block == self.payload(one, index)), None)


class HostWorkload:
    """One client on each host node. An outage of any of `members` counts as a lost quorum.

    Attributes:
        clients: by host.
        readings: reads of the prompts that exist.
        returned: a description for each deleted or overwritten prompt that was served too late.
    """

    def __init__(  # noqa: PLR0913  # the last two describe the cluster
        self,
        factory: ClientFactory,
        hosts: Sequence[str],
        timeline: Timeline,
        now_s: Callable[[], float],
        seed: int,
        *,
        has_drives: bool,
        members: Collection[str] = (),
    ) -> None:
        self.readings: list[ReadSample] = []
        self.returned: dict[int, str] = {}
        policy = NamespacePolicy(locality=Locality.HOST, host_lease_s=HOST_LEASE_S_DEFAULT)
        self.clients = {
            host: factory.client(NAMESPACE, policy, "", None, _CALL_S, host=host) for host in hosts
        }
        self._timeline = timeline
        self._now_s = now_s
        self._rng = random.Random(seed)  # noqa: S311  # no secret
        self._has_drives = has_drives
        self._members = frozenset(members)
        self._new_prompts = map(_Prompt, itertools.count())
        self._rounds = itertools.count(1)
        self._untouched: dict[str, _Prompt] = {}
        # By number, oldest first. A prompt is in neither while it is being changed.
        self._live: dict[int, _Prompt] = {}
        self._removed: dict[int, _Prompt] = {}
        self._counts: Counter[str] = Counter()

    async def start(self, timeout_s: float) -> None:
        """Connect, and store the first prompts; raise `UnavailableError` if that fails."""
        for host, client in self.clients.items():
            await client.connect(timeout_s)
            if not await self.store_untouched(host):
                raise UnavailableError(f"cannot store on {host}: {dict(self._timeline.errors)}")
        for host in itertools.islice(itertools.cycle(self.clients), _PROMPTS):
            await self._add(host)

    async def store_untouched(self, host: str) -> bool:
        """Store a prompt that only `host` has, and only `has_untouched` reads; return success."""
        prompt = next(self._new_prompts)
        await self._store(host, prompt)
        if is_stored := host in prompt.holders:
            self._untouched[host] = prompt
        return is_stored

    async def has_untouched(self, host: str, retry_window: RetryWindow) -> bool:
        """Return whether a host still has that prompt, once its client is back there."""
        while self._home(host) != host and not retry_window.is_over:  # noqa: ASYNC110  # the client has no event for it
            await asyncio.sleep(RETRY_S)
        return (await self._read(host, self._untouched[host])).fetched == _BLOCKS

    async def close(self) -> None:
        """Disconnect."""
        for client in self.clients.values():
            await client.close()

    async def run(self, over: asyncio.Event, duration_s: float) -> None:
        """Read, store, overwrite and delete on every host until `over` is set."""
        rest_s = len(self.clients) * max(duration_s / _ROUNDS_MAX, _ROUND_S_MIN)
        async with asyncio.TaskGroup() as group:
            for host in self.clients:
                group.create_task(self._replace_prompts(host, over, rest_s))
                group.create_task(self._read_prompts(host, over))

    async def _replace_prompts(self, host: str, over: asyncio.Event, rest_s: float) -> None:
        while not over.is_set():
            if await self._add(host):
                await self._remove_oldest(host)
            await asyncio.sleep(rest_s)

    async def _read_prompts(self, host: str, over: asyncio.Event) -> None:
        while not over.is_set():
            prompt = self._rng.choice(list(self._live.values()))
            reading = await self._read(host, prompt)
            if prompt.number in self._live:
                self.readings.append(reading)
            if removed := list(self._removed.values()):
                for prompts in (removed[-1:], removed[-_RECENT:], removed):
                    await self._read(host, self._rng.choice(prompts))
            await asyncio.sleep(_REST_S)

    def _home(self, host: str) -> str:
        """Return the node that a host's client uses now; empty for the members."""
        meta = self.clients[host].operations.meta
        return meta.home.name if meta is not None and meta.home is not None else ""

    async def _add(self, host: str) -> bool:
        """Store a new prompt, or one that was recently removed; return success."""
        is_reused = bool(self._removed) and self._rng.random() < _REUSED_SHARE
        if is_reused:
            prompt = self._removed.pop(self._rng.choice(list(self._removed)[-_RECENT:]))
        else:
            prompt = next(self._new_prompts)
        if is_stored := await self._store(host, prompt):
            self._live[prompt.number] = prompt
            self._counts["stored_again"] += is_reused
        elif is_reused:
            self._removed[prompt.number] = prompt
        return is_stored

    async def _store(self, host: str, prompt: _Prompt, *, overwrite: bool = False) -> bool:
        """Store a prompt's next version; return whether a known host has acknowledged it."""
        version, home, begin_s = prompt.versions, self._home(host), self._now_s()
        prompt.versions += 1
        payloads = [prompt.payload(version, index) for index in range(_BLOCKS)]
        result = await self.clients[host].store(
            prompt.tokens, payloads, overwrite=overwrite, deadline_s=_CALL_S
        )
        self._timeline.errors.update(f"host store: {error.code.name}" for error in result.errors)
        if not result or not home or home != self._home(host):
            return False
        if overwrite:
            prompt.holders.discard(home)
            removal = Overwrite(self._now_s(), self._members | {home}, self._has_drives)
            self._record("overwrites", prompt, removal, begin_s)
        prompt.removals[version] = []
        prompt.holders.add(home)
        return True

    async def _remove_oldest(self, host: str) -> None:
        prompt = self._live.pop(next(iter(self._live)))
        if next(self._rounds) % _OVERWRITE_EVERY:
            await self._delete(host, prompt)
        else:
            await self._store(host, prompt, overwrite=True)
        self._removed[prompt.number] = prompt

    async def _delete(self, host: str, prompt: _Prompt) -> None:
        begin_s, unconfirmed = self._now_s(), set[str]()
        try:
            await self.clients[host].use().delete(token_array(prompt.tokens), None, 0, unconfirmed)
        except KvorumError as error:  # the outcome is unknown
            self._timeline.errors[f"host delete: {error.code.name}"] += 1
            return
        self._counts["deletes_confirmed"] += not unconfirmed
        self._record("deletes", prompt, Deletion(self._now_s(), unconfirmed), begin_s)

    def _record(
        self, kind: str, prompt: _Prompt, removal: Deletion | Overwrite, begin_s: float
    ) -> None:
        for removals in prompt.removals.values():
            removals.append(removal)
        self._counts[kind] += 1
        self._counts[f"{kind}_while_away"] += any(
            outage.begin_s < begin_s and removal.end_s < outage.end_s
            for outage in self._timeline.outages
            if outage.nodes & prompt.holders
        )
        prompt.holders.clear()

    async def _read(self, host: str, prompt: _Prompt) -> ReadSample:
        """Look a prompt up, fetch it, and check both its bytes and that it may exist."""
        client, at_s, home = self.clients[host], self._now_s(), self._home(host)
        hit = await client.lookup(prompt.tokens, budget_s=LOOKUP_S)
        self._check_hit(prompt, hit, at_s)
        fetched = await client.fetch(hit, deadline_s=FETCH_S) if hit else None
        blocks = fetched.blocks if fetched else []
        if fetched is not None and fetched.reason is not None:
            self._timeline.errors[f"host fetch: {fetched.reason.name}"] += 1
        homes = {home, self._home(host)}  # a home also serves the bytes of a remote hit
        for index, block in enumerate(blocks):
            if (version := prompt.version_of(block, index)) is None:
                self._timeline.wrong += 1
            elif removal := self._violated(prompt, version, homes, at_s):
                action = f"served version {version} from {hit.blocks[index].nodes[0]}"
                self._report(prompt, homes, action, at_s, removal)
        if blocks and prompt.number in self._live and home and len(homes) == 1:
            prompt.holders.add(home)
            self._counts["local_hits" if home in hit.blocks[0].nodes else "remote_hits"] += 1
        return ReadSample(at_s, self._now_s() - at_s, _BLOCKS, len(hit.blocks), len(blocks))

    def _check_hit(self, prompt: _Prompt, hit: Hit, at_s: float) -> None:
        """Check that each holder may have some version, even if the home then refuses to copy."""
        for nodes in {block.nodes for block in hit.blocks}:
            violated = [self._violated(prompt, one, nodes, at_s) for one in range(prompt.versions)]
            if all(violated) and (removal := violated[-1]):
                self._report(prompt, nodes, "reported a hit", at_s, removal)

    def _violated(
        self, prompt: _Prompt, version: int, hosts: Collection[str], at_s: float
    ) -> Deletion | Overwrite | None:
        """Return a change that forbids all of `hosts` to serve a read that begins at `at_s`."""
        for removal in prompt.removals.get(version, ()):
            if all(at_s >= removal.deadline_s(host, self._timeline.outages) for host in hosts):
                return removal
        return None

    def _report(
        self,
        prompt: _Prompt,
        hosts: Collection[str],
        action: str,
        at_s: float,
        removal: Deletion | Overwrite,
    ) -> None:
        names = " or ".join(sorted(hosts))
        text = f"prompt {prompt.number}: {names} {action} at {at_s:.3f} s, after {removal}"
        self.returned.setdefault(prompt.number, text)

    async def audit(self, retry_window: RetryWindow) -> Counter[str]:
        """Read all prompts on every host, once its client is back there; return the counts."""
        async with asyncio.TaskGroup() as group:
            for host in self.clients:
                group.create_task(self._audit_host(host, retry_window))
        return self._counts

    async def _audit_host(self, host: str, retry_window: RetryWindow) -> None:
        # A host that came back empty could not have returned a deleted block.
        has_old_blocks = await self.has_untouched(host, retry_window)
        self._counts["hosts_with_old_blocks"] += has_old_blocks
        for prompt in (*self._removed.values(), *self._live.values()):
            await self._read(host, prompt)
        self._counts["hosts_audited"] += self._home(host) == host
