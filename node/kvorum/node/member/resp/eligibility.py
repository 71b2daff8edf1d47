"""Decides whether this member's copies are complete enough to answer for a slot's keys.

For a block, a miss makes the client try the next replica. For a Redis key it is the final answer,
and decides conditions such as NX.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from kvorum.core.errors import UnavailableError
from kvorum.node.member.cluster.membership import AbsenceTracker, Membership
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.replication.refill import PEER_WAIT_S, Refill, is_lost
from kvorum.node.member.replication.stall_barrier import StallBarrier

_WAIT_S: Final = PEER_WAIT_S + 2.0
"""How long a batch waits for the barrier: longer than the barrier waits for a silent holder."""
_POLL_S: Final = 0.02


class Eligibility:
    """The rules for one member. A slot's *holders* are the members that should have its keys."""

    def __init__(
        self,
        node: ServiceContext,
        membership: Membership,
        absences: AbsenceTracker,
        refill: Refill,
        barrier: StallBarrier,
    ) -> None:
        self._map_store = node.map_store
        self._clock = node.driver.clock
        self._member = node.lifecycle.identity.member
        self._membership = membership
        self._absences = absences
        self._refill = refill
        self._barrier = barrier

    def refusal(self, slots: Collection[int], replicas: int, *, last_resort: bool) -> str:
        """Return why another member should answer for the slots; "" if this one may."""
        own = self._member.name
        refilling = f"{own} is refilling after a restart"
        if self._refill.pending and not last_resort:
            return refilling
        for holders in self.holders(slots, replicas):
            if own not in holders and self._any_remains(holders):
                return f"{own} has no copy of the key"
            # A sole holder gets its keys back from the peers that kept them during its restart.
            sources = holders - {own} or set(self._refill.pending)
            unfinished = self._refill.pending if last_resort else self._refill.skipped
            if self._any_remains(sources.intersection(unfinished)):
                return refilling
        return ""

    def is_current(self, slots: Collection[int], replicas: int) -> bool:
        """Return whether this member has the writes that others accepted during its stalls."""
        return self._barrier.is_passed(lambda: set[str]().union(*self.holders(slots, replicas)))

    async def wait_current(self, slots: Collection[int], replicas: int, since_ms: int) -> None:
        """Wait for `is_current`, for a batch that arrived at the running time `since_ms`.

        Raises:
            UnavailableError: that takes too long.
        """
        while not self.is_current(slots, replicas):
            if self._clock.running_ms() - since_ms > _WAIT_S * 1000:
                raise UnavailableError(f"{self._member.name} is catching up after a stall")
            await asyncio.sleep(_POLL_S)

    def holders(self, slots: Collection[int], replicas: int) -> list[set[str]]:
        """Return the holders for each replica order among the slots."""
        cluster_map, shard = self._map_store.map, self._member.shard
        orders = len(cluster_map.shard_members(shard))
        return [
            {home.name for home in cluster_map.homes(shard, first, replicas, self._absences.names)}
            for first in {slot % orders for slot in slots}
        ]

    def _any_remains(self, names: Collection[str]) -> bool:
        return not all(is_lost(self._membership, name) for name in names)
