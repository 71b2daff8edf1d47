"""The copies that a cache node keeps of other shards' hot slots."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable

from kvorum.core.pacing.rate_limiter import RateLimiter
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.copies.mirror import Mirror
from kvorum.node.control.lifecycle import NodeIdentity
from kvorum.node.engine.events.cluster import Block
from kvorum.node.ipc.mirror_messages import LEASE_S, SetLease
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member


class HotMirror(Mirror):
    """Mirrors the assigned slots, and follows only the shards that own them.

    Invariant: a slot is in `ServedSlots.mirrored` from before its first copy until its last one is
    dropped, unless it migrates to this shard, whose blocks the copies then become.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        served_slots: ServedSlots,
        driver: EngineClient,
        channels: PeerChannels,
        bytes_per_s: int,
    ) -> None:
        super().__init__(identity.member, served_slots.map, identity.map_digest, driver, channels)
        self._served_slots = served_slots
        self._limiter = RateLimiter(max(bytes_per_s, 1))
        self._assigned: frozenset[int] = frozenset()

    def status(self) -> dict[str, int]:
        """Return counters for the node's status."""
        filled_bytes = self.counters["edge_filled_bytes"]
        return {"mirrored_slots": len(self._assigned), "mirrored_bytes": filled_bytes}

    async def assign(self, slots: Iterable[int]) -> None:
        """Mirror these slots of the current map from now on.

        Raises:
            KvorumError: the data process did not respond; the next call completes the change.
        """
        served, old_map = self._served_slots, self.map
        new_map, wanted = served.map, frozenset(filter(self._holds_copies, slots))
        self._assigned = frozenset(
            slot
            for slot in self._assigned & wanted
            if old_map.shard_members(old_map.shard_of(slot))
            == new_map.shard_members(new_map.shard_of(slot))
        )
        if self._assigned == served.mirrored == wanted and new_map is old_map:
            return
        # A new slot may have blocks from before a restart or a migration.
        await self._drop((served.mirrored | wanted) - self._assigned)
        self.map, self._assigned, served.mirrored = new_map, wanted, wanted
        self._publish_lease()
        self._members_changed.set()

    def _members(self) -> Collection[Member]:
        shards = sorted({self.map.shard_of(slot) for slot in self._assigned})
        return [member for shard in shards for member in self.map.shard_members(shard)]

    def _is_assigned(self, slot: int) -> bool:
        return slot in self._assigned

    def _watched(self) -> tuple[int, ...]:
        return tuple(self._served_slots.mirrored)

    def _holds_copies(self, slot: int) -> bool:
        return not self._served_slots.serves(slot) and slot not in self._served_slots.moving()

    def _slots_of(self, shard: int) -> Iterable[int]:
        return [slot for slot in self._watched() if self.map.shard_of(slot) == shard]

    def _holders(self, block: Block) -> Iterable[Member]:
        record = self._driver.record(block.namespace)
        may_cross = record is not None and not record.policy.at_writer
        members = self.map.shard_members(self.map.shard_of(block.slot))
        return [member for member in members if may_cross or member.zone == self._own.zone]

    def _pause_s(self, size_bytes: int) -> float:
        return self._limiter.reserve(size_bytes, time.monotonic())

    def _publish_lease(self) -> None:
        until_s = min(self._followed_until_s(), time.monotonic() + LEASE_S)
        self._served_slots.mirrored_until_s = until_s
        self._driver.post(SetLease(until_s, self._watched()))
