"""Follows the members' logs of changes, and holds the lease that this earns a host node.

At a start the order is: the control state, the changes since the saved cursors, the lease, and
only then the blocks on the drives.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import statistics
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NoReturn

from kvorum.core.errors import KvorumError, ProtocolVersionError, UnavailableError
from kvorum.node.cluster.channels import PeerChannels, request_context
from kvorum.node.edge.follower import ControlFollower, EdgeContext
from kvorum.node.engine.events import SetSkew
from kvorum.node.groups.group import CONTROL_SHARD
from kvorum.node.ipc.change_messages import (
    ApplyChanges,
    BeginCatchUp,
    BeginRestore,
    ChangeKind,
    SetCursor,
)
from kvorum.node.ipc.host_messages import HOST_LEASE_S, HOST_POLL_S, ApplyUnpins, DiscardMissed
from kvorum.node.ipc.mirror_messages import SetLease
from kvorum.placement import Member
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)

_CALL_S: Final = HOST_POLL_S + 3.0
_LEAVE_S: Final = 1.0
_RETRY_S: Final = 0.5
_START_POLL_S: Final = 0.1
_CLOCK_SAMPLES: Final = 8


@dataclass(slots=True)
class _Log:
    """What the host knows of one member.

    Attributes:
        until_s: the end of the lease that its last complete response gave.
        offsets_ms: recent lower bounds of its clock minus the host's.
        knows_serving: whether it has a report that the host serves.
    """

    cursor: host_pb2.ChangeCursor = field(default_factory=host_pb2.ChangeCursor)
    until_s: float = 0.0
    offsets_ms: deque[int] = field(default_factory=lambda: deque(maxlen=_CLOCK_SAMPLES))
    knows_serving: bool = False
    error: str = ""


class ChangeFollower:
    """Polls the members. `report` returns what they should know of the host.

    Attributes:
        on_response: called with each member's responses.
        on_missed: called if the host has blocks that a change may cover which it cannot read.
    """

    def __init__(
        self,
        node: EdgeContext,
        control: ControlFollower,
        channels: PeerChannels,
        report: Callable[[], Awaitable[host_pb2.HostReport]],
    ) -> None:
        self.on_response: Callable[[Member, host_pb2.PollChangesResponse], None] = lambda *_: None
        self.on_missed: Callable[[], None] = lambda: None
        self._driver = node.driver
        self._control = control
        self._channels = channels
        self._report = report
        self._context = request_context(node.lifecycle.identity.map_digest)
        self._logs: dict[str, _Log] = {}
        self._until_s = 0.0
        self._has_served = False

    @property
    def lease_s(self) -> float:
        """Seconds for which the host may serve without another renewal; 0 if it may not."""
        return max(self._until_s - time.monotonic(), 0.0)

    @property
    def problem(self) -> str:
        """Why members do not renew the lease."""
        return "; ".join(sorted({log.error for log in self._logs.values() if log.error})[:3])

    @property
    def is_announced(self) -> bool:
        """Whether all members that renew the lease send clients and other hosts here."""
        now_s = time.monotonic()
        return all(
            log.knows_serving
            for log in self._logs.values()
            if log.until_s > now_s and not log.error
        )

    def is_reachable(self, member: Member) -> bool:
        """Return whether a member answered the last poll."""
        return not self._log(member).error

    async def start(self) -> None:
        """Load the saved cursors. Call it before `follow`."""
        await self._control.view.wait_applied(1)
        for name, time_ms in (await self._driver.apply(BeginCatchUp())).items():
            if time_ms:
                self._logs[name] = _Log(host_pb2.ChangeCursor(time_ms=time_ms))

    async def follow(self, member: Member) -> NoReturn:
        """Poll one member until cancelled."""
        log = self._log(member)
        while True:
            try:
                pause_s = await self._poll(member, log)
                log.error = ""
            except (KvorumError, TimeoutError) as error:
                problem = str(error) or "the control state is behind"
                if isinstance(error, ProtocolVersionError):
                    problem = f"{member.name} runs a release without host nodes"
                if not log.error:
                    _LOG.warning("cannot follow a member: node=%s: %s", member.name, problem)
                log.error = problem
                log.knows_serving = False
                pause_s = _RETRY_S
            await asyncio.sleep(pause_s)

    async def leave(self, host: host_pb2.Host) -> None:
        """Deregister, after `follow` has ended. If that fails, the registration expires."""
        report = host_pb2.HostReport(host=host)
        request = host_pb2.PollChangesRequest(context=self._context, report=report, leave=True)

        async def send(member: Member) -> None:
            peer = self._channels.peer(member)
            with contextlib.suppress(KvorumError):
                await peer.call(peer.directory.PollChanges, request, _LEAVE_S)

        await asyncio.gather(*map(send, self._control.map.members))

    def _log(self, member: Member) -> _Log:
        if member.name not in self._logs:
            self._logs[member.name] = _Log()
        return self._logs[member.name]

    async def _poll(self, member: Member, log: _Log) -> float:
        """Apply one response, and return the pause before the next request."""
        report, sent_s = await self._report(), time.monotonic()
        request = host_pb2.PollChangesRequest(
            context=self._context,
            report=report,
            cursor=log.cursor,
            complete_ms=self._complete_ms(member.shard),
            may_wait=log.knows_serving and not report.problem,
            is_starting=not self._has_served and not log.until_s,
        )
        peer = self._channels.peer(member)
        response = await peer.call(peer.directory.PollChanges, request, _CALL_S)
        if response.answerer.node != member.name:  # it has taken that member's IP address
            self._channels.reopen(member.name)
            raise UnavailableError(
                f"node mismatch: expected {member.name}, got {response.answerer.node}"
            )
        if response.answerer.cluster_incarnation:  # a member with a new disk does not know it yet
            self._control.check_incarnation(response.answerer.cluster_incarnation)
        self._set_clock(log, response.cluster_ms)
        async with asyncio.timeout(HOST_LEASE_S):
            await self._control.wait_applied(response.revision)
        await self._apply(member, response)
        log.cursor = response.cursor
        log.knows_serving = not report.problem and not response.more
        if response.more:
            return 0.0
        self._driver.post(SetCursor(member.name, response.cursor.time_ms))
        log.until_s = sent_s + HOST_LEASE_S
        self._renew()
        self.on_response(member, response)
        if not report.problem:
            return 0.0
        return _START_POLL_S if self.lease_s or not self._has_served else _RETRY_S

    def _set_clock(self, log: _Log, cluster_ms: int) -> None:
        """Stamp stores no later than the members would, so that any later delete wins."""
        log.offsets_ms.append(cluster_ms - self._driver.clock.now_ms() - 2)  # both are rounded
        logs = [
            one for one in self._logs.values() if one is log or (one.offsets_ms and not one.error)
        ]
        skew_ms = statistics.median_low(max(one.offsets_ms) for one in logs)
        self._driver.post(SetSkew(skew_ms, is_sure=2 * len(logs) > len(self._logs)))

    async def _apply(self, member: Member, response: host_pb2.PollChangesResponse) -> None:
        deletes, overwrites, unpins, *_ = response.records
        for kind, records in ((ChangeKind.DELETE, deletes), (ChangeKind.OVERWRITE, overwrites)):
            if records:
                await self._driver.apply(ApplyChanges(kind, records))
        if unpins:
            await self._driver.apply(ApplyUnpins(unpins))
        if response.missed:
            self._discard(response.missed, f"{member.name} no longer has all changes")

    def _discard(self, watermarks: bytes | None, reason: str) -> None:
        """Make sure that no block is served which unknown changes may cover."""
        if not self._has_served:
            _LOG.info("older blocks will not be restored: %s", reason)
            self._driver.post(DiscardMissed(watermarks))
            return
        if not self.lease_s:  # otherwise the other members may still have those changes
            self.on_missed()
        raise UnavailableError(reason, field="changes")

    def _complete_ms(self, shard: int) -> int:
        """Return the time up to which the host has a shard's changes."""
        members = self._control.map.shard_members(shard)
        time_ms = int(_of_half(self._log(member).cursor.time_ms for member in members))
        if not time_ms and shard != CONTROL_SHARD:  # a new shard
            return self._complete_ms(CONTROL_SHARD)
        return time_ms

    def _renew(self) -> None:
        cluster_map = self._control.map
        until_s = min(
            _of_half(self._log(member).until_s for member in cluster_map.shard_members(shard))
            for shard in {CONTROL_SHARD, *cluster_map.slots.counts()}
        )
        if until_s <= max(self._until_s, time.monotonic()):
            return
        for name in [name for name in self._logs if not cluster_map.has_member(name)]:
            if not self.lease_s:
                self._discard(None, f"{name} was retired while the host was away")
            del self._logs[name]
            self._driver.post(SetCursor(name, 0))
        self._until_s = until_s
        self._driver.post(SetLease(until_s))
        if not self._has_served:
            self._has_served = True
            self._driver.post(BeginRestore())


def _of_half(values: Iterable[float]) -> float:
    """Return the greatest value that at least half of a shard's members reach."""
    return statistics.median_high(list(values) or [0])
