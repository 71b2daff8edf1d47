"""Bridges: links to members of other shards, for as long as slots are on their way there."""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum.node.engine.events import Effect, Replicate, ReplicateTombstone
from kvorum.node.link import Link
from kvorum.node.membership import MemberState
from kvorum.node.moving.ground import Ground
from kvorum.node.replicator import pipe_of
from kvorum.placement import Member

IDLE_S: Final = 30.0
"""Seconds without use after which a link ends."""
_LOOK_S: Final = 0.2


class Bridges:
    """Carries to other shards what is stored and deleted here, while its slots go there.

    Args:
        ground: what it stands on.
    """

    def __init__(self, ground: Ground) -> None:
        self._ground = ground
        self._standing = ground.standing
        self._links: dict[str, Link] = {}
        self._used_s: dict[str, float] = {}

    def offer(self, effect: Effect) -> None:
        """Queue what the engine asks to be carried, if its slot goes to another shard."""
        if not isinstance(effect, Replicate | ReplicateTombstone):
            return
        shard = self._standing.onward.get(effect.slot)
        if shard is None:
            return
        if isinstance(effect, ReplicateTombstone):
            targets = self._standing.map.shard_members(shard)
        else:
            homes = self._standing.map.homes(shard, effect.slot, effect.replicas)
            others = self.takers(shard, effect.slot, effect.replicas)
            targets = tuple(dict.fromkeys((*homes, *others)))
        for member in targets:
            self.link(member).offer(effect)

    def counters(self) -> dict[str, int]:
        """Return the payload that went to other shards, by name."""
        return {"moved_bytes": sum(link.traffic.payload_bytes for link in self._links.values())}

    def takers(self, shard: int, slot: int, replicas: int) -> tuple[Member, ...]:
        """Return who takes a slot's blocks now: its members of a shard, or who stands in for them.

        They hand back what is others' when those are there again; see `Returning`.
        """
        members = self._standing.map.shard_members(shard)
        away = [member.name for member in members if not self.is_up(member)]
        return self._standing.map.homes(shard, slot, replicas, away)

    def is_up(self, member: Member) -> bool:
        """Return whether a member answers heartbeats, as far as is known."""
        return self._ground.membership.state(member.name) is not MemberState.DOWN

    def link(self, member: Member) -> Link:
        """Return the link to a member, which begins to work soon."""
        self._used_s[member.name] = asyncio.get_running_loop().time()
        link = self._links.get(member.name)
        if link is None:
            ground = self._ground
            link = self._links[member.name] = Link(
                member,
                pipe_of(ground.config),
                ground.channels,
                ground.driver,
                ground.lifecycle,
                ground.membership,
            )
        return link

    async def run(self) -> None:
        """Keep those links going that are in use, until cancelled."""
        working: dict[str, asyncio.Task[None]] = {}
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while True:
                for name, link in self._links.items():
                    is_used = bool(len(link.pipe)) or loop.time() < self._used_s[name] + IDLE_S
                    if is_used and name not in working:
                        working[name] = group.create_task(link.run(), name=f"bridge {name}")
                    elif not is_used and name in working:
                        working.pop(name).cancel()
                await asyncio.sleep(_LOOK_S)
