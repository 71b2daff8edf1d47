"""Queries the directory, with hedging and failover among the members of a shard."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple, Protocol

from kvorum.core.errors import KvorumError
from kvorum.core.lookups.loss import Loss
from kvorum.core.status.account import Cause
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.placement.hosts.directory import location_ids, location_slot, pack_ids
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import host_pb2
from kvorum.v1.losses import loss_of

_HEDGE_S: Final = 0.05
_CALL_S: Final = 2.0
_AVOID_S: Final = 5.0
"""How long a member that was slow, failed or had a partial answer is asked last."""


class DirectoryLinks(Protocol):
    """How a node reaches the members."""

    def ranked(self, members: Sequence[Member]) -> list[Member]:
        """Return those of some members that should be asked, in order."""

    async def locate(
        self, member: Member, request: host_pb2.LocateRequest, timeout_s: float
    ) -> host_pb2.LocateResponse:
        """Ask one member, or raise `KvorumError`."""


class _Answer(NamedTuple):
    """Holders by position, and the longest loss that a member knows; None if none responded."""

    holders: dict[int, host_pb2.Host]
    loss: Loss | None


class Locator:
    """Finds hosts that probably have blocks. It finds none if no member responds."""

    def __init__(self, cluster_map: Callable[[], ClusterMap], links: DirectoryLinks) -> None:
        self._map = cluster_map
        self._links = links
        self._avoided_until_s: dict[str, float] = {}

    async def furthest(
        self, record: NamespaceRecord, keys: Sequence[bytes], excluded: Collection[str]
    ) -> host_pb2.Host | Loss:
        """Return the host that has the first of a prompt's `keys`, and most of the others.

        If there is none, return what became of the blocks.
        One shard suffices: its share of the keys is a sample of the whole prompt.
        """
        ids = location_ids(*record.id, record.created, keys)
        shard, positions = next(iter(self._by_shard(ids).items()))
        request = self._request(record, [ids[at] for at in positions], excluded)
        holders, loss = await self._query(shard, request, 1)
        if holders:
            return holders[0]
        if loss is None:
            return Loss(Cause.UNREACHABLE, len(keys))
        lengths = (_in_prompt(count, positions, len(keys)) for count in loss[1:])
        return Loss(loss.cause, *lengths)

    async def each(
        self, record: NamespaceRecord, keys: Sequence[bytes], excluded: Collection[str]
    ) -> list[tuple[host_pb2.Host, list[bytes]]]:
        """Return holders of independent blocks, each with its keys in their given order."""
        ids = location_ids(*record.id, record.created, keys)
        holders: dict[int, host_pb2.Host] = {}

        async def query(shard: int, positions: list[int]) -> None:
            request = self._request(record, [ids[at] for at in positions], excluded)
            request.purpose = host_pb2.LOCATE_PURPOSE_EACH
            for at, host in (await self._query(shard, request, len(positions))).holders.items():
                holders[positions[at]] = host

        await asyncio.gather(*(query(*item) for item in self._by_shard(ids).items()))
        found: dict[str, tuple[host_pb2.Host, list[bytes]]] = {}
        for at in sorted(holders):
            _, its_keys = found.setdefault(holders[at].name, (holders[at], []))
            its_keys.append(keys[at])
        return list(found.values())

    def _by_shard(self, ids: Sequence[int]) -> dict[int, list[int]]:
        owners, positions = self._map().slots.owners, defaultdict[int, list[int]](list)
        for at, block_id in enumerate(ids):
            positions[owners[location_slot(block_id)]].append(at)
        return positions

    def _request(
        self, record: NamespaceRecord, ids: Sequence[int], excluded: Collection[str]
    ) -> host_pb2.LocateRequest:
        return host_pb2.LocateRequest(
            ids=pack_ids(ids),
            excluded=excluded,
            any_zone=record.policy.prefer_latency,
        )

    async def _query(self, shard: int, request: host_pb2.LocateRequest, wanted: int) -> _Answer:
        """Query the members in turn until an answer is conclusive."""
        holders: dict[int, host_pb2.Host] = {}
        losses: list[Loss] = []
        waiting = self._ranked(shard)
        running: set[asyncio.Task[host_pb2.LocateResponse | None]] = set()
        try:
            while waiting or running:
                member = waiting.pop(0) if waiting else None
                if member is not None:
                    running.add(asyncio.create_task(self._call(member, request)))
                done, running = await asyncio.wait(
                    running, timeout=_HEDGE_S, return_when=asyncio.FIRST_COMPLETED
                )
                for response in filter(None, [task.result() for task in done]):
                    losses.append(loss_of(response.loss))
                    holders = _holders(response) | holders
                    if not response.is_partial or len(holders) == wanted:
                        return _Answer(holders, _longest(losses))
                if member is not None:
                    self._avoided_until_s[member.name] = time.monotonic() + _AVOID_S
                if losses and not done and not waiting:
                    break
        finally:
            for task in running:
                task.cancel()
        return _Answer(holders, _longest(losses))

    def _ranked(self, shard: int) -> list[Member]:
        reachable = self._links.ranked(self._map().shard_members(shard))
        now_s = time.monotonic()
        return sorted(reachable, key=lambda one: self._avoided_until_s.get(one.name, 0) > now_s)

    async def _call(
        self, member: Member, request: host_pb2.LocateRequest
    ) -> host_pb2.LocateResponse | None:
        try:
            return await self._links.locate(member, request, _CALL_S)
        except KvorumError:  # polls or heartbeats report an unreachable member
            return None


def _holders(response: host_pb2.LocateResponse) -> dict[int, host_pb2.Host]:
    return {at: response.hosts[number - 1] for at, number in enumerate(response.holders) if number}


def _longest(losses: Sequence[Loss]) -> Loss | None:
    """A member that has restarted knows less than the others."""
    return max(losses, key=lambda loss: loss.blocks, default=None)


def _in_prompt(count: int, positions: Sequence[int], blocks: int) -> int:
    """Estimate the length of a prompt's prefix that has `count` of one shard's `positions`."""
    if not count:
        return 0
    count = min(count, len(positions))
    following = positions[count] if count < len(positions) else blocks
    return (positions[count - 1] + 1 + following) // 2
