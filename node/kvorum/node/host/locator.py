"""Queries the directory, with hedging and failover among the members of a shard."""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.node.cluster.channels import PeerChannels, request_context
from kvorum.node.edge.follower import ControlFollower, EdgeContext
from kvorum.node.engine.events import NamespaceRecord
from kvorum.placement import Member
from kvorum.placement.directory import location_ids, location_slot, pack_ids
from kvorum.v1 import host_pb2

_HEDGE_S: Final = 0.05
_CALL_S: Final = 2.0
CALLS_MAX: Final = 2
"""Requests in flight to one member. The others wait here, so that an overloaded member's queue
stays short enough for the polls that renew the hosts' leases."""
_AVOID_S: Final = 5.0
"""How long a member that was slow, failed or had a partial answer is asked last."""


class Locator:
    """Finds hosts that probably have blocks. It finds none if no member responds."""

    def __init__(
        self,
        node: EdgeContext,
        host: host_pb2.Host,
        control: ControlFollower,
        channels: PeerChannels,
        is_reachable: Callable[[Member], bool],
    ) -> None:
        self._host = host
        self._control = control
        self._channels = channels
        self._is_reachable = is_reachable
        self._context = request_context(node.lifecycle.identity.map_digest)
        self._avoided_until_s: dict[str, float] = {}
        self._permits = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(CALLS_MAX))
        self._sent: set[asyncio.Task[host_pb2.LocateResponse | None]] = set()

    async def furthest(
        self, record: NamespaceRecord, keys: Sequence[bytes], excluded: Collection[str]
    ) -> host_pb2.Host | None:
        """Return the host that has the first of a prompt's `keys`, and most of the others.

        One shard suffices: its share of the keys is a sample of the whole prompt.
        """
        ids = location_ids(*record.id, record.created, keys)
        shard, positions = next(iter(self._by_shard(ids).items()))
        request = self._request(record, [ids[at] for at in positions], excluded)
        return (await self._query(shard, request, 1)).get(0)

    async def each(
        self,
        record: NamespaceRecord,
        keys: Sequence[bytes],
        excluded: Collection[str],
        *,
        for_pins: bool = False,
    ) -> list[tuple[host_pb2.Host, list[bytes]]]:
        """Return holders of independent blocks, each with its keys in their given order."""
        ids = location_ids(*record.id, record.created, keys)
        holders: dict[int, host_pb2.Host] = {}

        async def query(shard: int, positions: list[int]) -> None:
            request = self._request(record, [ids[at] for at in positions], excluded)
            request.purpose = (
                host_pb2.LOCATE_PURPOSE_PIN if for_pins else host_pb2.LOCATE_PURPOSE_EACH
            )
            request.any_zone |= for_pins
            for at, host in (await self._query(shard, request, len(positions))).items():
                holders[positions[at]] = host

        await asyncio.gather(*(query(*item) for item in self._by_shard(ids).items()))
        found: dict[str, tuple[host_pb2.Host, list[bytes]]] = {}
        for at in sorted(holders):
            _, its_keys = found.setdefault(holders[at].name, (holders[at], []))
            its_keys.append(keys[at])
        return list(found.values())

    def _by_shard(self, ids: Sequence[int]) -> dict[int, list[int]]:
        owners, positions = self._control.map.slots.owners, defaultdict[int, list[int]](list)
        for at, block_id in enumerate(ids):
            positions[owners[location_slot(block_id)]].append(at)
        return positions

    def _request(
        self, record: NamespaceRecord, ids: Sequence[int], excluded: Collection[str]
    ) -> host_pb2.LocateRequest:
        return host_pb2.LocateRequest(
            context=self._context,
            host=self._host,
            ids=pack_ids(ids),
            excluded=excluded,
            any_zone=record.policy.prefer_latency,
        )

    async def _query(
        self, shard: int, request: host_pb2.LocateRequest, wanted: int
    ) -> dict[int, host_pb2.Host]:
        """Return holders by position. Members are asked in turn until an answer is conclusive."""
        holders: dict[int, host_pb2.Host] = {}
        waiting = self._ranked(shard)
        running: set[asyncio.Task[host_pb2.LocateResponse | None]] = set()
        has_answer = False
        try:
            while waiting or running:
                member = waiting.pop(0) if waiting else None
                if member is not None:
                    running.add(asyncio.create_task(self._call(member, request)))
                done, running = await asyncio.wait(
                    running, timeout=_HEDGE_S, return_when=asyncio.FIRST_COMPLETED
                )
                for response in filter(None, [task.result() for task in done]):
                    has_answer = True
                    holders = _holders(response) | holders
                    if not response.is_partial or len(holders) == wanted:
                        return holders
                if member is not None:
                    self._avoided_until_s[member.name] = time.monotonic() + _AVOID_S
                if has_answer and not done and not waiting:
                    break
        finally:
            for task in running:
                task.cancel()
        return holders

    def _ranked(self, shard: int) -> list[Member]:
        members = self._control.map.shard_members(shard)
        reachable = list(filter(self._is_reachable, members)) or list(members)
        random.shuffle(reachable)  # all hosts may be in one zone, so the nearest would get all
        now_s = time.monotonic()
        return sorted(reachable, key=lambda one: self._avoided_until_s.get(one.name, 0) > now_s)

    async def _call(
        self, member: Member, request: host_pb2.LocateRequest
    ) -> host_pb2.LocateResponse | None:
        permits = self._permits[member.name]
        try:
            async with asyncio.timeout(_CALL_S):
                await permits.acquire()
        except TimeoutError:
            return None
        task = asyncio.create_task(self._send(member, request))
        self._sent.add(task)
        task.add_done_callback(self._sent.remove)
        task.add_done_callback(lambda _: permits.release())
        # A cancelled request would stay in the member's queue, so it keeps its permit.
        return await asyncio.shield(task)

    async def _send(
        self, member: Member, request: host_pb2.LocateRequest
    ) -> host_pb2.LocateResponse | None:
        peer = self._channels.peer(member)
        try:
            return await peer.call(peer.directory.Locate, request, _CALL_S)
        except KvorumError:  # the polls report an unreachable member
            return None


def _holders(response: host_pb2.LocateResponse) -> dict[int, host_pb2.Host]:
    return {at: response.hosts[number - 1] for at, number in enumerate(response.holders) if number}
