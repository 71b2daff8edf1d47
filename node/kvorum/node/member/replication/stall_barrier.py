"""Finds out when a node that has stalled has the writes that its peers accepted meanwhile.

Those writes are in the peers' replication queues. After a stall of either of its processes, the
node polls each peer until that has delivered all that it had queued at the first response.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final, NoReturn

from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.node.config import HEARTBEAT_DEADLINE_S
from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.replication.refill import STALL_S, is_lost
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.v1.node_health_pb2 import ListChangesResponse

_LOG: Final = logging.getLogger(__name__)

_TOLERATED_MS: Final = 500
"""Stalls that add up to less cannot have made a heartbeat miss its deadline."""
_CHECK_S: Final = 1.0
_POLL_S: Final = 0.02


@dataclass(slots=True)
class _Peer:
    """The barrier with one peer.

    Attributes:
        passed_ms: this node's total stall time when the last successful attempt began.
        failed_ms: the same for the last attempt, if the peer did not respond to it.
        is_hung: whether that attempt timed out. A process that has exited refuses the call.
    """

    member: Member
    passed_ms: int = 0
    failed_ms: float = -math.inf
    is_hung: bool = False
    wake: asyncio.Event = field(default_factory=asyncio.Event)


class StallBarrier:
    """Tracks the peers whose writes this node may lack because it has stalled.

    Args:
        peers: the other members of its shard.
        driver: provides the stalls of both processes.
        membership: provides the peers' health.
        delivery_status: requests a peer's `Backfill.delivery_status`, with a timeout in seconds.
    """

    def __init__(
        self,
        peers: Sequence[Member],
        driver: RemoteDriver,
        membership: Membership,
        delivery_status: Callable[[Member, float], Awaitable[ListChangesResponse]],
    ) -> None:
        self._peers = [_Peer(member) for member in peers]
        self._driver = driver
        self._membership = membership
        self._delivery_status = delivery_status

    def is_passed(self, holders: Callable[[], Collection[str]]) -> bool:
        """Return whether this node may answer for keys that the members `holders()` hold."""
        needed_ms = self._stalled_ms() - _TOLERATED_MS
        is_passed = True
        for peer in self._peers:
            if peer.passed_ms >= needed_ms:
                continue
            if peer.failed_ms < needed_ms:
                peer.wake.set()
                is_passed = False
            elif self._is_awaited(peer, holders()):
                is_passed = False
        return is_passed

    async def run(self) -> None:
        """Pass the barrier after each stall, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for peer in self._peers:
                group.create_task(self._follow(peer), name=f"barrier with {peer.member.name}")

    def _stalled_ms(self) -> int:
        return self._driver.clock.stalled_ms() + self._driver.stalled_ms

    def _is_awaited(self, peer: _Peer, holders: Collection[str]) -> bool:
        """Return whether to keep waiting for a peer that has not responded."""
        name = peer.member.name
        if self._membership.state(name) is not MemberState.DOWN:
            return True
        return peer.is_hung and name in holders and not is_lost(self._membership, name)

    async def _follow(self, peer: _Peer) -> NoReturn:
        while True:
            await periodic.wait(peer.wake, _CHECK_S)
            stalled_ms = self._stalled_ms()
            if stalled_ms - peer.passed_ms > _TOLERATED_MS:
                try:
                    await self._wait_delivered(peer)
                except KvorumError as error:
                    peer.failed_ms = stalled_ms
                    peer.is_hung = isinstance(error, DeadlineError)
                else:
                    peer.passed_ms = stalled_ms
            peer.wake.clear()

    async def _wait_delivered(self, peer: _Peer) -> None:
        clock = self._driver.clock
        ends_ms = clock.running_ms() + STALL_S * 1000
        target_ms = math.inf
        while clock.running_ms() < ends_ms:
            status = await self._delivery_status(peer.member, HEARTBEAT_DEADLINE_S)
            peer.failed_ms = -math.inf
            if status.delivered_ms > target_ms:
                return
            # Once connected, the peer replicates a write for this node before it acknowledges it.
            if status.delivered_ms:
                target_ms = min(target_ms, status.now_ms)
            await asyncio.sleep(_POLL_S)
        _LOG.warning("not waiting for the writes missed in a stall: peer=%s", peer.member.name)
