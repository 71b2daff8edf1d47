"""Submits commands to the control group from any member, and waits for nodes to apply them.

It also confirms that the member's copy of the control state is current. That must precede any
response that calls something absent, complete or done.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final

from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control.commands import join_node
from kvorum.consensus.machines.shard.commands import set_namespace
from kvorum.core import error_fields
from kvorum.core.errors import KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.node.control.cluster.group import CONTROL, CONTROL_SHARD, shard_group
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.member_changes import MemberChange
from kvorum.node.member.groups.replica import ROUND_S, CoalescedCall
from kvorum.placement.topology import Member

_LOG: Final = logging.getLogger(__name__)

APPLY_WAIT_S: Final = 1.0
"""How long a response waits for other nodes to apply a change."""

SYNC_TIMEOUT_S: Final = 3.0
"""How long a request waits for this node to sync with the control group; covers an election."""

_OUTAGE_WAIT_S: Final = 0.25
"""Replaces it in `is_current` after a failure, so that an outage does not slow down every call."""
_RETRY_S: Final = 0.05


class ControlClient:
    """Access to the control group, whether or not this node is a member.

    Attributes:
        hosts: the host nodes that follow this node.
    """

    def __init__(self, groups: Groups, hosts: HostRegistry) -> None:
        self.hosts = hosts
        self._groups = groups
        self._map_store = groups.map_store
        self._controllers = self._names(CONTROL_SHARD)
        self._syncs = CoalescedCall(self._sync)
        self._is_cut_off = False

    @property
    def others(self) -> tuple[str, ...]:
        """The names of all other nodes."""
        own = self._map_store.member
        return tuple(one.name for one in self._map_store.map.members if one != own)

    def _names(self, shard: int) -> list[str]:
        return [one.name for one in self._map_store.map.shard_members(shard)]

    async def submit(self, kind: Kind, body: bytes, deadline_s: float) -> tuple[Result, int]:
        """Submit a command; return its result and a control revision that includes it.

        Raises:
            UnavailableError: it was not applied.
            OutcomeUnknownError: it may have been applied.
            KvorumError: see `Group.submit`.
        """
        control = self._groups.control
        if control is not None:
            result = await control.submit(kind, body, deadline_s)
            return result, control.machine.revision
        return await self._submit_remote(self._controllers, CONTROL, (kind, body), deadline_s)

    async def register(
        self, member: Member, incarnation: int, deadline_s: float, *, only_if_listed: bool
    ) -> tuple[Result, int]:
        """Like `submit`, for `MemberChange.register`."""
        control = self._groups.control
        if control is not None:
            change = MemberChange(control, deadline_s)
            result = await change.register(member, incarnation, only_if_listed=only_if_listed)
            return result, control.machine.revision
        command = Kind.JOIN_NODE, join_node(member, incarnation)
        return await self._submit_remote(
            self._controllers, CONTROL, command, deadline_s, only_if_listed=only_if_listed
        )

    async def wait_synced(self, deadline_s: float) -> bool:
        """Wait briefly for the first sync with the control group; return whether it happened."""
        view = self._groups.view
        if not view.revision:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(deadline_s / 2, SYNC_TIMEOUT_S)):
                    await view.wait_applied(1)
        return view.revision > 0

    async def require_current(self, deadline_s: float) -> None:
        """Wait until this node has applied all that the control group committed before the call.

        It takes at most half of `deadline_s`, so that the caller can try another member.

        Raises:
            UnavailableError: no quorum has confirmed that.
        """
        try:
            async with asyncio.timeout(min(deadline_s / 2, SYNC_TIMEOUT_S)):
                await self._syncs.join()
        except (KvorumError, TimeoutError) as error:
            self._is_cut_off = True
            raise UnavailableError(
                f"{self._map_store.member.name} has not synced with a quorum of the control group",
                field=error_fields.GROUP,
                hint="retry, or use another member",
                retry_after_s=0.5,
            ) from error

    async def is_current(self, deadline_s: float) -> bool:
        """Like `require_current`, for a call that also works without a quorum."""
        if self._is_cut_off:
            deadline_s = min(deadline_s, 2 * _OUTAGE_WAIT_S)
        try:
            await self.require_current(deadline_s)
        except UnavailableError:
            return False
        return True

    async def _sync(self) -> int:
        view = self._groups.view
        async with asyncio.timeout(SYNC_TIMEOUT_S):
            revision = await self._committed_revision()
            await view.wait_applied(max(revision, 1))
        view.caught_up.set()
        self._is_cut_off = False
        return revision

    async def _committed_revision(self) -> int:
        """Pass a read barrier here or at a member of the control group; retry until cancelled."""
        if self._groups.control is not None:
            return (await self._groups.read_control(SYNC_TIMEOUT_S)).revision
        while True:
            name = self._controllers[0]
            try:
                return await self._groups.client.committed_revision(name, ROUND_S)
            except KvorumError:
                self._controllers.sort(key=name.__eq__)  # try the others first
                await asyncio.sleep(_RETRY_S)

    async def update_shards(self, command: tuple[int, int, int], deadline_s: float) -> None:
        """Apply a namespace's (number, generation, quota in bytes) in the shards' groups.

        A shard without slots is skipped: it may not be running, and its housekeeping catches up.

        Raises:
            KvorumError: a shard has not applied it. Its leader's housekeeping will.
        """
        body = set_namespace(*command)
        moves = self._groups.view.moves.values()
        shards = set(self._map_store.map.slots.counts())
        shards.update(shard for one in moves if not one.is_over for shard in one.batch[:2])
        await asyncio.gather(*(self._update_shard(one, body, deadline_s) for one in shards))

    async def _update_shard(self, shard: int, body: bytes, deadline_s: float) -> None:
        if shard == self._map_store.member.shard:
            result = await self._groups.shard.submit(Kind.SET_NAMESPACE, body, deadline_s)
        else:
            names, group = self._names(shard), shard_group(shard)
            result, _ = await self._submit_remote(
                names, group, (Kind.SET_NAMESPACE, body), deadline_s
            )
        if result.outcome not in (Outcome.OK, Outcome.STALE_GENERATION):  # a later one applies
            raise UnavailableError(
                f"shard {shard} rejected the namespace update: {result.outcome.name}",
                field=error_fields.GROUP,
                retry_after_s=0.5,
            )

    async def _submit_remote(
        self,
        names: list[str],
        group: str,
        command: tuple[Kind, bytes],
        deadline_s: float,
        *,
        only_if_listed: bool = False,
    ) -> tuple[Result, int]:
        """Submit a command through the members of a group that has no local replica."""
        ends_s = asyncio.get_running_loop().time() + deadline_s
        last: KvorumError = UnavailableError("deadline exceeded", field=error_fields.GROUP)
        for position, name in enumerate(tuple(names)):
            left_s = ends_s - asyncio.get_running_loop().time()
            if left_s <= 0:
                break
            share_s = left_s / (len(names) - position)
            try:
                result, revision = await self._groups.client.submit(
                    name, group, command, share_s, only_if_listed=only_if_listed
                )
            except OutcomeUnknownError:
                names.append(names.pop(0))  # try another member first next time
                raise
            except UnavailableError as error:
                last = error
            else:
                return Result.decode(result), revision
        raise last

    async def wait_applied(self, revision: int, deadline_s: float) -> list[str]:
        """Wait until this node has applied `revision`, and briefly for all others.

        Returns:
            The names of the members and host nodes that have not applied it.
        """
        others = asyncio.gather(*(self._wait_node(name, revision) for name in self.others))
        try:
            async with asyncio.timeout(deadline_s):
                await self._groups.view.wait_applied(revision)
            # The revision is that of a command which this run has submitted.
            self._groups.view.caught_up.set()
            self.hosts.notify(revision)
            hosts = await self.hosts.settle(deadline_s)
            applied = await others
            return sorted(set(self.others) - set(applied)) + hosts
        except TimeoutError:
            raise UnavailableError(
                f"this node has not applied control revision {revision} yet",
                field=error_fields.GROUP,
                retry_after_s=0.5,
            ) from None
        finally:
            others.cancel()

    async def _wait_node(self, name: str, revision: int) -> str:
        """Return `name` once that node has applied `revision`, or "" if it times out."""
        try:
            await self._groups.client.wait_applied(name, revision, APPLY_WAIT_S)
        except KvorumError as error:
            _LOG.info(
                "node has not applied revision: node=%s revision=%d: %s", name, revision, error
            )
            return ""
        return name
