"""Polls the members for a `Follower`, and passes its changes and its lease to the data process.

At a start the order is: the control state, the changes since the saved position, the lease, and
only then the blocks on the drives.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import statistics
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NoReturn, Protocol

from kvorum.core import limits
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.group import CONTROL_SHARD
from kvorum.node.control.cluster.host_changes import page_of, position_message
from kvorum.node.engine.events.base import longest_host_lease_ms
from kvorum.node.engine.events.blocks import SetSkew
from kvorum.node.host import drive_migration
from kvorum.node.host.link import MemberLinks
from kvorum.node.ipc.change_messages import BeginRestore
from kvorum.node.ipc.host_messages import (
    HOST_POLL_S,
    ApplyHostChanges,
    DiscardMissed,
    LoadProgress,
    WaitErasure,
)
from kvorum.node.ipc.mirror_messages import SetLease
from kvorum.node.nonvoting.follower import ControlFollower, NonVotingContext
from kvorum.node.nonvoting.refusals import refusal_of
from kvorum.placement.hosts.changes import Action, Follower, HostChange, Page, Poll, lease_s
from kvorum.placement.hosts.serials import Contact, ContactState
from kvorum.placement.topology import Member
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)

_CALL_S: Final = HOST_POLL_S + 5.0
_BROADCAST_S: Final = 1.0
_ERASURE_S: Final = 1.0
_RETRY_S: Final = 0.5
_START_POLL_S: Final = 0.1
_CLOCK_SAMPLES: Final = 8


@dataclass(slots=True)
class _Contact(Contact):
    """What else the host knows of one member.

    Attributes:
        offsets_ms: recent lower bounds of its clock minus the host's.
        problem: why its last poll has failed.
        other_hosts: how many other hosts it knows to serve clients.
    """

    offsets_ms: deque[int] = field(default_factory=lambda: deque(maxlen=_CLOCK_SAMPLES))
    problem: str = ""
    other_hosts: int = 0


class PollListener(Protocol):
    """The host node, as its `ChangeFollower` sees it."""

    async def report(self) -> host_pb2.HostReport:
        """Return what the members should know of the host."""

    def on_response(self, member: Member, response: host_pb2.SyncResponse, /) -> None:
        """Receive each member's responses."""

    def on_changes(self) -> None:
        """Called after the follower's `state` has received changes, and before they are applied."""

    def on_diverged(self) -> None:
        """Called if the members have lost changes that this run has applied."""


class ChangeFollower:
    """Polls the members.

    Attributes:
        state: the host's position and lease.
        erased: the `clock` of each of its latest erasures, and the blocks that this has removed.
    """

    def __init__(
        self,
        node: NonVotingContext,
        control: ControlFollower,
        channels: PeerChannels,
        links: MemberLinks,
        listener: PollListener,
    ) -> None:
        self.state = Follower()
        self.erased = deque[tuple[int, int]](maxlen=limits.HOST_ERASURES_REPORTED)
        self._node = node
        self._driver = node.driver
        self._control = control
        self._channels = channels
        self._links = links
        self._listener = listener
        self._contacts = defaultdict[Member, _Contact](_Contact)
        self._member_cursors: dict[str, int] = {}
        self._applying = asyncio.Lock()
        self._erasures: set[asyncio.Task[None]] = set()
        self._has_restored = False

    @property
    def lease_s(self) -> float:
        """Seconds for which the host may serve some namespace without a renewal; 0 for none."""
        longest_ms = longest_host_lease_ms(self._driver.records())
        return max(self.state.confirmed_s + lease_s(longest_ms) - time.monotonic(), 0.0)

    @property
    def problem(self) -> str:
        """Why members do not renew the lease."""
        contacts = [one for member, one in self._contacts.items() if member.shard == CONTROL_SHARD]
        problems = "; ".join(sorted({one.problem for one in contacts if one.problem})[:3])
        if refusal := self._control.refusal:
            return f"the members refuse this host: {refusal} ({problems})"
        return problems

    @property
    def is_announced(self) -> bool:
        """Whether all members that respond send clients and other hosts here."""
        return all(one.knows_serving for one in self._responding())

    @property
    def other_hosts(self) -> int:
        """How many other hosts serve clients; 0 if no member responds."""
        return max((one.other_hosts for one in self._responding()), default=0)

    def _responding(self) -> list[_Contact]:
        return [one for one in self._contacts.values() if one.offsets_ms and not one.problem]

    async def start(self) -> None:
        """Load the saved position. Call it before `follow`."""
        position, self._member_cursors = await self._driver.apply(LoadProgress())
        self.state.start_at(position)

    async def follow(self, member: Member) -> NoReturn:
        """Poll one member until cancelled."""
        contact = self._contacts[member]
        try:
            while True:
                try:
                    pause_s = await self._poll(member, contact)
                    contact.problem = ""
                    self._control.refusals.on_granted(member)
                except (KvorumError, TimeoutError) as error:
                    problem = str(error) or "the control state is behind"
                    if not contact.problem:
                        _LOG.warning("cannot follow a member: node=%s: %s", member.name, problem)
                    contact.problem = problem
                    contact.on_failure()
                    if member.shard == CONTROL_SHARD:
                        await self._check_refusal(member, error)
                    pause_s = _RETRY_S
                await asyncio.sleep(pause_s)
        finally:
            del self._contacts[member]
            self._links.unreachable.discard(member)

    async def _check_refusal(self, member: Member, error: KvorumError | TimeoutError) -> None:
        """Stop serving if the control group refuses this host. Its blocks stay."""
        refusal = await refusal_of(error, member, self._channels.tls)
        self._control.refusals.on_failed(member, refusal)
        if self._control.refusal and self.state.confirmed_s > -math.inf:
            _LOG.error("stopped serving: %s", self.problem)
            self.state.end_lease()
            self._driver.post(_no_lease())

    async def leave(self) -> None:
        """End the lease and deregister, after `follow` has ended. The latter may fail."""
        # Once it has left, a delete no longer waits for this host.
        await self._driver.apply(_no_lease())
        await self._broadcast(host_pb2.HostCall(leave=True))

    async def send_report(self) -> None:
        """Send the report and update `other_hosts`, without waiting for the next polls."""
        with contextlib.suppress(KvorumError):
            await self._broadcast(host_pb2.HostCall(report=await self._listener.report()))

    async def _broadcast(self, call: host_pb2.HostCall) -> None:
        async def send(member: Member) -> None:
            with contextlib.suppress(KvorumError):
                result = await self._links.call(member, call, _BROADCAST_S)
                if member in self._contacts:
                    self._contacts[member].other_hosts = result.sync.other_hosts

        await asyncio.gather(*map(send, self._control.map.members))

    async def _poll(self, member: Member, contact: _Contact) -> float:
        """Apply one response, and return the pause before the next request."""
        report = await self._listener.report()
        poll = self.state.poll(time.monotonic())
        needs_lease = poll.has_lapsed and member.shard == CONTROL_SHARD
        request = host_pb2.SyncRequest(
            report=report,
            serial=contact.serial,
            may_wait=contact.may_wait(needs_lease=needs_lease),
            revision=self._control.view.revision,
            position=position_message(poll.position),
            has_lapsed=poll.has_lapsed,
        )
        response = await self._sync(member, request)
        is_serving = not report.problem or report.drain.serves_pulls
        contact.on_response(response.serial, reported_serving=is_serving)
        contact.other_hosts = response.other_hosts
        self._set_clock(contact, response.cluster_ms)
        self._listener.on_response(member, response)
        if not await self._apply(member, poll, response):
            return 0.0
        contact.on_caught_up()
        if contact.state is ContactState.FOLLOWING:
            return 0.0
        return _RETRY_S if self._has_restored and not self.lease_s else _START_POLL_S

    async def _sync(self, member: Member, request: host_pb2.SyncRequest) -> host_pb2.SyncResponse:
        try:
            result = await self._links.call(member, host_pb2.HostCall(sync=request), _CALL_S)
            self._check_answerer(member, result.sync)
        except KvorumError:
            self._links.unreachable.add(member)
            self._links.reset(member)
            raise
        self._links.unreachable.discard(member)
        self._node.salts.update(result.sync.tenant_salts)
        return result.sync

    def _check_answerer(self, member: Member, response: host_pb2.SyncResponse) -> None:
        answerer = response.answerer
        if answerer.node != member.name:  # it has taken that member's IP address
            self._channels.reopen(member.name)
            raise UnavailableError(f"node mismatch: expected {member.name}, got {answerer.node}")
        if answerer.cluster_incarnation:  # a member with a new disk does not know it yet
            has_quorum = response.HasField("page")
            self._control.check_incarnation(answerer.cluster_incarnation, has_quorum=has_quorum)

    def _set_clock(self, contact: _Contact, cluster_ms: int) -> None:
        """Stamp pins and overwrites no later than the members would, so that later ones win."""
        contact.offsets_ms.append(cluster_ms - self._driver.clock.now_ms() - 2)  # both are rounded
        contacts = self._responding() or [contact]
        skew_ms = statistics.median_low(max(one.offsets_ms) for one in contacts)
        self._driver.post(SetSkew(skew_ms, is_sure=2 * len(contacts) > len(self._contacts)))

    async def _apply(self, member: Member, poll: Poll, response: host_pb2.SyncResponse) -> bool:
        """Apply a response; return whether the host then has all that the member knows."""
        if member.shard != CONTROL_SHARD:
            async with asyncio.timeout(_CALL_S):
                await self._control.view.wait_applied(response.revision)
            return True
        if not response.HasField("page"):
            raise UnavailableError(f"{member.name}: {response.problem or 'it is starting'}")
        async with self._applying:
            if (page := page_of(response.page)) is None:
                self._start_over(poll)
                return False
            await self._control.catch_up(member, response.control, response.revision)
            return await self._apply_page(poll, page)

    def _start_over(self, poll: Poll) -> None:
        """Handle a position or a revision that is not in the members' history."""
        if poll.position != self.state.position:
            return
        if self._control.view.revision:
            self._listener.on_diverged()
            raise UnavailableError("the members have returned to an earlier state")
        _LOG.warning("discarding all blocks: the members have returned to an earlier state")
        self.state.start_at(None)

    async def _apply_page(self, poll: Poll, page: Page) -> bool:
        changes = self.state.receive(poll, page)
        if changes is None:
            return False
        if self.state.position is None:
            await self._filter_drives()
        if changes or self.state.is_before(page.position):
            for change in changes:
                if change.action is Action.DISCARD:
                    _LOG.warning("discarding a namespace, as its log requires: %s/%s", *change.name)
                elif change.action is Action.UNPIN and not change.keys:
                    _LOG.warning("releasing pins, as unpins are not on record: %s/%s", *change.name)
            self._listener.on_changes()
            await self._driver.apply(ApplyHostChanges(changes, page.position))
            await self._follow_erasures(changes, has_lease=not poll.has_lapsed)
        if not page.more and not self._has_restored:
            await self._driver.apply(BeginRestore())
            self._has_restored = True
        self.state.advance(poll, page)
        if not page.more:
            self._driver.post(SetLease(self.state.confirmed_s + lease_s()))
        return not page.more

    async def _follow_erasures(self, changes: Sequence[HostChange], *, has_lease: bool) -> None:
        """Wait for erasures. A long one goes on beside the polls, or it would end the lease."""
        started = []
        for change in changes:
            if change.action is Action.ERASE:
                self.state.erasing.add(change.number)
                started.append(asyncio.create_task(self._wait_erasure(change), name="erasure"))
        for task in started:
            self._erasures.add(task)
            task.add_done_callback(self._erasures.discard)
        if started:
            await asyncio.wait(started, timeout=_ERASURE_S if has_lease else None)

    async def _wait_erasure(self, change: HostChange) -> None:
        while change.number in self.state.erasing:
            try:
                count = await self._driver.apply(WaitErasure(change.number))
            except KvorumError:  # the data process is overloaded, or the node is stopping
                await asyncio.sleep(_RETRY_S)
                continue
            if count:
                self.erased.append((change.clock, count))
            self.state.erasing.discard(change.number)

    async def _filter_drives(self) -> None:
        """Keep a host without a position from restoring blocks that it cannot check."""
        if not self._member_cursors:
            await self._driver.apply(DiscardMissed(None))
            return
        context = request_context(self._node.lifecycle.identity.map_digest)
        caller = host_pb2.PollChangesRequest(context=context, report=await self._listener.report())
        cluster_map, cursors = self._control.map, self._member_cursors
        await drive_migration.catch_up(self._driver, self._channels, cluster_map, caller, cursors)


def _no_lease() -> SetLease:
    return SetLease(time.monotonic() - limits.HOST_LEASE_S_MAX)
