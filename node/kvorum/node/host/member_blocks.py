"""Asks the members for the blocks that they hold of host namespaces.

Those have fixed places, so they are not in the directory. Each member sends the slots in which it
has any, and a lookup in another slot costs it nothing.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.node.control.holders.peers import as_holder, blocks_message
from kvorum.node.control.holders.pins import replicas_of
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.host.link import MemberLinks
from kvorum.node.nonvoting.follower import ControlFollower
from kvorum.placement.edges import EDGES_POLICY, SHARE_POLICY, EdgeMap, decode_edges, decode_share
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, host_pb2

_CALL_S: Final = 2.0
_GRACE_S: Final = 0.1
"""How long the other replicas are awaited once each slot has an answer."""


class Held(NamedTuple):
    """A block on another node."""

    holder: host_pb2.Host
    stat: cache_pb2.BlockStat


class Answer(NamedTuple):
    """A member's description of blocks, by key."""

    member: Member
    stats: dict[bytes, cache_pb2.BlockStat]


class MemberBlocks:
    """Queries the members. `slots` has the slot of each key, for up to `BATCH_ITEMS_MAX` keys."""

    def __init__(self, zone: str, control: ControlFollower, links: MemberLinks) -> None:
        self._zone = zone
        self._control = control
        self._links = links
        self._bitmaps: dict[str, int] = {}
        self._silent: set[Member] = set()

    def update(self, member: Member, response: host_pb2.SyncResponse) -> None:
        """Record the slots that a member has sent."""
        self._silent.discard(member)
        if response.HasField("held_slots"):
            self._bitmaps[member.name] = int.from_bytes(response.held_slots, "little")

    def is_reachable(self, member: Member) -> bool:
        """Return whether a member has responded to its last poll, and to the calls since."""
        return member not in self._links.unreachable and member not in self._silent

    def candidates(self, slot: int) -> list[Member]:
        """Return the members that have blocks in a slot."""
        members = self._control.map.shard_members(self._control.map.shard_of(slot))
        return [one for one in members if self._bitmaps.get(one.name, 0) >> slot & 1]

    def edges(self) -> EdgeMap:
        """Return the edges that relieve the members."""
        policies = self._control.view.policies
        edges = tuple(one.as_member() for one in decode_edges(policies.get(EDGES_POLICY, b"")))
        return EdgeMap(decode_share(policies.get(SHARE_POLICY, b"")), edges)

    async def find(
        self,
        record: NamespaceRecord,
        slots: Mapping[bytes, int],
        after_change: int,
        lease_ms: int,
        excluded: Collection[str],
    ) -> dict[bytes, Held]:
        """Return the blocks that members have, each with the nearest of those."""
        asked = {
            slot: [one for one in self.candidates(slot) if one.name not in excluded]
            for slot in set(slots.values())
        }
        request = host_pb2.DescribeRequest(lease_ms=lease_ms)
        request.blocks.after_change = after_change
        answers = await self._query(record, slots, asked, request)
        random.shuffle(answers)
        found: dict[bytes, Held] = {}
        for member, stats in sorted(answers, key=lambda one: one.member.zone != self._zone):
            holder = as_holder(member)
            for key, stat in stats.items():
                if not stat.miss:
                    found.setdefault(key, Held(holder, stat))
        return found

    async def describe(
        self,
        record: NamespaceRecord,
        slots: Mapping[bytes, int],
        after_change: int,
    ) -> list[Answer]:
        """Ask the replicas whatever slots they have sent, so that the newest pins are included."""
        asked = {slot: replicas_of(self._control.map, record, slot) for slot in set(slots.values())}
        request = host_pb2.DescribeRequest()
        request.blocks.after_change = after_change
        return await self._query(record, slots, asked, request)

    async def _query(
        self,
        record: NamespaceRecord,
        slots: Mapping[bytes, int],
        asked: Mapping[int, Collection[Member]],
        template: host_pb2.DescribeRequest,
    ) -> list[Answer]:
        shares = defaultdict[Member, dict[bytes, int]](dict)
        for key, slot in slots.items():
            for member in filter(self.is_reachable, asked[slot]):
                shares[member][key] = slot
        unanswered = {slot for share in shares.values() for slot in share.values()}
        calls = (self._call(member, record, share, template) for member, share in shares.items())
        running, answers = set(map(asyncio.create_task, calls)), []
        try:
            while running:
                timeout_s = None if unanswered else _GRACE_S
                done, running = await asyncio.wait(
                    running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    break
                for answer in filter(None, [task.result() for task in done]):
                    answers.append(answer)
                    unanswered.difference_update(shares[answer.member].values())
        finally:
            for task in running:
                task.cancel()
        return answers

    async def _call(
        self,
        member: Member,
        record: NamespaceRecord,
        slots: Mapping[bytes, int],
        template: host_pb2.DescribeRequest,
    ) -> Answer | None:
        call = host_pb2.HostCall(describe=template)
        call.describe.blocks.MergeFrom(blocks_message(record, slots))
        call.describe.created = record.created
        try:
            response = (await self._links.call(member, call, _CALL_S)).describe
        except KvorumError as error:  # the polls report an unreachable member
            if isinstance(error, DeadlineError):
                self._silent.add(member)
            return None
        if len(response.stats) != len(slots):  # it lacks a change
            return None
        stats = dict(zip(slots, response.stats, strict=True))
        return Answer(member, stats)
