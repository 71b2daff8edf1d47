"""A member's access to the hosts' logs and roster in the control group."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, NoReturn

from kvorum.consensus.machines.command import COMMAND_BYTES_MAX, Kind, Outcome
from kvorum.consensus.machines.control.host_leases import LeaseRequest, Lessor, Step
from kvorum.consensus.machines.control.host_logs import (
    Append,
    Enroll,
    Forget,
    Operation,
    RosterEntry,
    encode_body,
    size_bytes,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core import error_fields
from kvorum.core.errors import (
    InternalError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.group import CONTROL_SHARD, require_control
from kvorum.node.control.cluster.host_changes import change_messages, page_of, position_message
from kvorum.node.engine.events.base import NamespaceId, Records, cached_by_records
from kvorum.node.member.cluster.hosts import FORGET_AFTER_S, HostRegistry
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.replica import CoalescedCall
from kvorum.node.runtime.driver import EngineClient
from kvorum.node.runtime.storage.group_commit import GroupCommit
from kvorum.placement.hosts.changes import Action, HostChange, Page, Poll, Position, key_of_tag
from kvorum.placement.hosts.grants import Leases
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.v1 import common_pb2, host_pb2

_LOG: Final = logging.getLogger(__name__)

FORGET_DRIVES_AFTER_S: Final = 86_400.0
_BARRIER_PAUSE_S: Final = 0.02
_BARRIER_S: Final = 2.0
_COMMIT_S: Final = 5.0
_ERASE_S: Final = 4.0
"""How long an erasure waits until the hosts have begun it, and its time to respond."""
_ERASE_POLL_S: Final = 0.05
_QUEUED_MAX: Final = 16_384
_BATCH_OPERATIONS: Final = 256
_CHECK_S: Final = 10.0
_COUNTER_BITS: Final = 16
_FORMER: Final = 0
"""The incarnation on the roster of a host that has run only in a lost cluster."""


class _Silence(NamedTuple):
    """The running time since which a host has not polled, and the longest lease since then."""

    since_s: float
    lease_s: float


class HostLog:
    """Appends changes on any member, and answers hosts' polls on one of the control group.

    Attributes:
        cluster_ms: returns the time with which this member stamps changes.
    """

    def __init__(  # noqa: PLR0913  # the node's components
        self,
        groups: Groups,
        registry: HostRegistry,
        membership: Membership,
        channels: PeerChannels,
        driver: EngineClient,
        *,
        map_digest: bytes,
        cluster_ms: Callable[[], int],
    ) -> None:
        self.cluster_ms = cluster_ms
        self._groups = groups
        self._registry = registry
        self._membership = membership
        self._channels = channels
        self._driver = driver
        self._context = request_context(map_digest)
        self._run = secrets.randbits(63)
        self._barriers = CoalescedCall(self._pass_barrier)
        self._lessor = Lessor()
        self._commits = GroupCommit[Operation, None](
            self._commit, items_max=_BATCH_OPERATIONS, bytes_max=COMMAND_BYTES_MAX // 2
        )
        self._silent: dict[str, _Silence] = {}
        self._leases_revision = 0
        self._leases: Leases = {}
        registry.roster = lambda: self.roster
        registry.absent = self._absent

    @property
    def _machine(self) -> ControlMachine:
        return require_control(self._groups.control).machine

    @property
    def roster(self) -> Mapping[str, RosterEntry]:
        """The hosts that may hold blocks; none on a member outside the control group."""
        return {} if self._groups.control is None else self._machine.host_logs.roster

    # Changes

    async def append_blocks(
        self,
        name: NamespaceId,
        action: Action,
        blocks: Iterable[common_pb2.BlockRef],
        deadline_s: float,
    ) -> Sequence[str]:
        """Log a client's delete or unpin; return the hosts that have not applied it in time."""
        # All replicas of a slot get the same blocks, so the log recognizes their duplicates.
        by_slot = defaultdict[int, list[bytes]](list)
        for block in blocks:
            by_slot[block.slot].append(block.key)
        clock = self.cluster_ms() + 1 << _COUNTER_BITS
        changes = [
            HostChange(*name, action, slot, clock, b"".join(keys)) for slot, keys in by_slot.items()
        ]
        return await self.append(changes, deadline_s, wait=True)

    async def erase(
        self, names: Sequence[NamespaceId], tag: int, deadline_s: float
    ) -> tuple[list[int], list[str]]:
        """Log an erasure on a member of the control group, and wait for the hosts.

        Returns:
            The blocks that they have removed from each namespace, and the hosts that are behind.
        """
        ends_s = time.monotonic() + deadline_s
        # Hosts report their counts by these timestamps, so they should differ from all others.
        start = self.cluster_ms() + 1 << _COUNTER_BITS | secrets.randbits(_COUNTER_BITS - 1)
        changes = [
            HostChange(*name, Action.ERASE, 0, clock, key_of_tag(tag))
            for clock, name in enumerate(names, start)
        ]
        await self.append(changes, deadline_s)
        unconfirmed = await self._registry.settle(ends_s - time.monotonic(), _ERASE_S)
        while erasing := self._erasing_hosts():
            if time.monotonic() > ends_s - _ERASE_S:
                raise UnavailableError(f"these hosts are still erasing: {', '.join(erasing)}")
            await asyncio.sleep(_ERASE_POLL_S)
        reports = [entry.report.erased_blocks for entry in self._registry.hosts.values()]
        counts = [sum(report.get(change.clock, 0) for report in reports) for change in changes]
        return counts, unconfirmed

    def _erasing_hosts(self) -> list[str]:
        hosts = self._registry.hosts.items()
        return sorted(name for name, x in hosts if x.serves_pulls and x.report.running_erasures)

    async def append(
        self, changes: Sequence[HostChange], deadline_s: float = _COMMIT_S, *, wait: bool = False
    ) -> Sequence[str]:
        """Log valid changes. With `wait`, return the hosts that have not applied them in time.

        Raises:
            KvorumError: they may not be logged. It is safe to try again.
        """
        if self._groups.control is None:
            return await self._forward(changes, deadline_s, wait=wait)
        ends_s = time.monotonic() + deadline_s
        if not self._machine.host_logs.is_in_use:
            await self._groups.read_control(min(deadline_s, _COMMIT_S))
        # The logs begin when the first host enrolls.
        if self._machine.host_logs.is_in_use:
            await self._submit([Append(change) for change in changes])
        if wait:
            return await self._registry.settle(ends_s - time.monotonic())
        self._registry.notify()
        return ()

    async def _forward(
        self, changes: Sequence[HostChange], deadline_s: float, *, wait: bool
    ) -> Sequence[str]:
        request = host_pb2.LogChangesRequest(
            context=self._context, changes=change_messages(changes), wait=wait
        )
        ends_s = time.monotonic() + deadline_s
        failure: KvorumError = UnavailableError("shard 0 has no members")
        for member in self._control_members():
            peer, left_s = self._channels.peer(member), ends_s - time.monotonic()
            try:
                response = await peer.call(peer.directory.LogChanges, request, left_s / 2)
            except KvorumError as error:
                failure = error
            else:
                return sorted(response.unconfirmed)
        raise UnavailableError(
            f"cannot log the change for the host nodes: {failure}", field=error_fields.GROUP
        )

    def _control_members(self) -> list[Member]:
        store = self._groups.map_store
        return sorted(
            store.map.nearest(store.map.shard_members(CONTROL_SHARD), store.member.zone),
            key=lambda member: self._membership.state(member.name) is MemberState.DOWN,
        )

    async def _submit(self, operations: Sequence[Operation]) -> None:
        """Return once this member's replica has applied the operations."""
        if self._commits.queued >= _QUEUED_MAX:
            message = f"too many changes wait for the hosts' log: {self._commits.queued}"
            raise OverloadedError(message, field=error_fields.GROUP, retry_after_s=1.0)
        sizes = (size_bytes(one.change) if isinstance(one, Append) else 0 for one in operations)
        await asyncio.gather(*map(self._commits.submit, operations, sizes))

    async def _commit(self, operations: list[Operation]) -> list[None]:
        control = require_control(self._groups.control)
        body = encode_body(self._run, operations)
        result = await control.submit(Kind.RECORD_HOSTS, body, _COMMIT_S)
        if result.outcome is not Outcome.OK:
            raise InternalError(f"the control group rejected changes: {result.outcome.name}")
        if control.machine.host_logs.end.number < int.from_bytes(result.body, "little"):
            await control.barrier(_BARRIER_S)
        return [None] * len(operations)

    # Polls

    async def read_control(self) -> ControlMachine:
        """Return the control state after a read barrier, which all waiting hosts share."""
        await self._barriers.join()
        return self._machine

    async def _pass_barrier(self) -> int:
        await asyncio.sleep(self._lessor.barrier_s + _BARRIER_PAUSE_S - time.monotonic())
        with self._lessor.barrier(time.monotonic()):
            machine = await self._groups.read_control(_BARRIER_S)
        return machine.applied

    async def read(self, request: LeaseRequest) -> Page | None:
        """Answer a poll; return None if the host's state is not from this cluster's history.

        Raises:
            KvorumError: this member cannot confirm that it has all changes.
        """
        self._silent.pop(request.host.name, None)
        machine = self._machine
        for step in self._lessor.steps(machine, request, time.monotonic()):
            match step:
                case Step.PASS_BARRIER:
                    await self.read_control()
                case Step.ENROLL:
                    await self._submit([Enroll(request.host)])
        self._registry.grants.renew(
            request.host.name,
            request.host.incarnation,
            self._current_leases(),
            time.monotonic(),
            is_current=request.revision == machine.revision,
        )
        return self._lessor.page(machine, request)

    def _current_leases(self) -> Leases:
        machine = self._machine
        if machine.revision != self._leases_revision:
            self._leases_revision = machine.revision
            self._leases = {
                (entry.tenant, entry.name): lease.lease_ms / 1000
                for entry in machine.namespaces.live()
                if (lease := machine.host_leases.get(entry.key))
            }
        return self._leases

    async def changes_after(self, position: Position | None) -> Page | None:
        """Return the next changes for a member, which needs no lease; see `HostLogs.read`."""
        if self._groups.control is None:
            peer = self._channels.peer(self._control_members()[0])
            request = host_pb2.ReadChangesRequest(
                context=self._context, position=position_message(position)
            )
            return page_of((await peer.call(peer.directory.ReadChanges, request, _COMMIT_S)).page)
        logs = self._machine.host_logs
        if position is not None and not position.needs:  # the start of any history
            position = Position(logs.end.epoch, 0) if logs.is_in_use else None
        if logs.needs_barrier(Poll(position, has_lapsed=False)):
            await self.read_control()
        return self._machine.host_logs.read(position)

    # The roster

    async def enroll_former(self, names: Sequence[str], lease_s: float) -> list[str]:
        """Add a lost cluster's hosts, whose leases may run; return those that have not joined.

        Raises:
            KvorumError: they may not be added. It is safe to try again.
        """
        roster = (await self.read_control()).host_logs.roster
        # Such a host empties its drives when it joins, so only its lease matters. If that is longer
        # than any here, it gets the time of a host with drives, which no lease exceeds.
        has_drives = lease_s > self._longest_lease_s()
        entries = [RosterEntry(name, _FORMER, has_drives) for name in names if name not in roster]
        await self._submit([Enroll(entry) for entry in entries])
        return sorted(self._absent().intersection(names))

    def _absent(self) -> set[str]:
        return {name for name, host in self.roster.items() if host.incarnation == _FORMER}

    async def leave(self, host: RosterEntry) -> None:
        """Forget a host that has stopped serving, unless its blocks stay on drives."""
        self._registry.grants.end(host.name, host.incarnation)
        if host.name in self.roster and not host.has_drives:
            await self._submit([Forget(host)])

    async def run(self) -> NoReturn:
        """Forget departed hosts while this member is the leader, until cancelled."""
        await self._groups.view.caught_up.wait()
        grants = self._registry.grants
        grants.initial_leases = {} if self._groups.control is None else self._current_leases()
        while True:
            await periodic.tick(_CHECK_S)
            grants.keep(self.roster)
            if (control := self._groups.control) is None:
                continue
            departed = self._departed()
            if departed and control.is_leader:
                with contextlib.suppress(KvorumError):
                    await self._submit([Forget(host) for host in departed])
                    for host in departed:
                        _LOG.info("host forgotten: name=%s", host.name)
                        self._silent.pop(host.name, None)

    def _departed(self) -> list[RosterEntry]:
        now_s, earlier, departed = self._running_s(), self._silent, []
        longest_s = self._longest_lease_s()
        self._silent = {}
        for name, host in self._machine.host_logs.roster.items():
            since_s, lease_s = earlier.get(name, (now_s, 0.0))
            lease_s = max(lease_s, longest_s)  # a silent host does not learn of a shorter one
            self._silent[name] = _Silence(since_s, lease_s)
            if now_s - since_s > (FORGET_DRIVES_AFTER_S if host.has_drives else lease_s):
                departed.append(host)
        return departed

    def _longest_lease_s(self) -> float:
        return max(FORGET_AFTER_S, _longest_lease_ms(self._driver.records()) / 1000)

    def _running_s(self) -> float:
        return self._driver.clock.running_ms() / 1000


@cached_by_records
def _longest_lease_ms(records: Records) -> int:
    return max((one.policy.host_lease_ms for one in records), default=0)
