"""Admits members, records their runs and retires shards, on a member of the control group.

`JOIN_NODE` adds any member that is not listed, and must keep doing so for stored logs. So a
registration is checked before it is proposed, under a lease that a retirement of the same
shard also takes.

Invariant: a command that was checked under a lease is applied before that lease ends, or never. Its
deadline is the lease's last millisecond, and the lease is released only once its outcome is known.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
from collections.abc import AsyncIterator, Sequence
from typing import Final

from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.nodes import NodeEntry, ValueEntry
from kvorum.consensus.machines.encoding import Reader, Writer
from kvorum.core import error_fields
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.pacing.backoff import Backoff
from kvorum.node.control.cluster.fencing import check_fence
from kvorum.node.control.cluster.group import CONTROL_SHARD, Group
from kvorum.placement.topology import Member

LEASE_MS: Final = 3_000
"""How long a change that was interrupted delays the next one of its shard."""
RETIRED_POLICY: Final = "cluster/retired"
RETIRED_RUNS_MAX: Final = 1_024
_RUN_ID_BYTES: Final = 8


class MemberChange:
    """One registration or retirement. Its methods raise the errors of `Group.submit`."""

    def __init__(self, control: Group[ControlMachine], deadline_s: float) -> None:
        self._control = control
        self._ends_s = asyncio.get_running_loop().time() + deadline_s

    async def register(self, member: Member, incarnation: int, *, only_if_listed: bool) -> Result:
        """Return the result of a `JOIN_NODE`, or `FORBIDDEN` if that would undo a retirement."""
        control, body = self._control, commands.join_node(member, incarnation)
        if member.shard == CONTROL_SHARD:  # it is never retired
            return await control.submit(Kind.JOIN_NODE, body, self._remaining_s())
        await control.barrier(self._remaining_s())
        outcome = self._known_outcome(member, incarnation, only_if_listed=only_if_listed)
        if outcome is None:
            async with self._lease(member.shard) as until_ms:
                outcome = self._known_outcome(member, incarnation, only_if_listed=only_if_listed)
                if outcome is None:
                    return await control.submit(
                        Kind.JOIN_NODE, body, self._remaining_s(), until_ms=until_ms
                    )
        registered = control.machine.registry.incarnation(member.name)
        return Result(outcome, Writer().u64(registered).finish())

    async def retire(self, shard: int, fence: int = 0) -> tuple[Outcome, list[str]]:
        """Return the outcome of a `RETIRE_SHARD`, and the names of the shard's members.

        Raises:
            LeaseExpiredError: see `check_fence`.
        """
        async with self._lease(shard) as until_ms:
            machine = self._control.machine
            entries = [one for one in machine.registry.nodes.records() if one.member.shard == shard]
            await self._record_retired(entries)
            check_fence(machine, fence)
            body = commands.retire_shard(shard)
            result = await self._control.submit(
                Kind.RETIRE_SHARD, body, self._remaining_s(), until_ms=until_ms
            )
        return result.outcome, [entry.member.name for entry in entries]

    def _known_outcome(
        self, member: Member, incarnation: int, *, only_if_listed: bool
    ) -> Outcome | None:
        """Return the outcome of a registration that changes nothing; None to propose it."""
        machine = self._control.machine
        if machine.slots is None:
            return Outcome.NOT_FOUND
        entry = machine.registry.nodes.get(member.name.encode())
        if entry is None:
            _, retired = self._retired_runs()
            if only_if_listed or _run_id(member.name, incarnation) in retired:
                return Outcome.FORBIDDEN
        elif entry.member.shard != member.shard:  # the lease does not cover that shard
            return Outcome.CONFLICT
        elif incarnation and (entry.member, entry.incarnation) == (member, incarnation):
            return Outcome.OK
        return None

    def _retired_runs(self) -> tuple[int, list[bytes]]:
        """Return the revision of `RETIRED_POLICY` and its runs, oldest first."""
        entry = self._control.machine.values.policies.get(RETIRED_POLICY.encode())
        revision, value = entry or ValueEntry(0, b"")
        starts = range(0, len(value), _RUN_ID_BYTES)
        return revision, [value[start : start + _RUN_ID_BYTES] for start in starts]

    async def _record_retired(self, entries: Sequence[NodeEntry]) -> None:
        """Keep these runs from being admitted again. That has no effect while they are listed."""
        runs = {_run_id(entry.member.name, entry.incarnation) for entry in entries}
        while True:
            revision, retired = self._retired_runs()
            added = sorted(runs.difference(retired))
            if not added:
                return
            value = b"".join([*retired, *added][-RETIRED_RUNS_MAX:])
            body = commands.set_policy(RETIRED_POLICY, value, revision)
            result = await self._control.submit(Kind.SET_POLICY, body, self._remaining_s())
            if result.outcome is not Outcome.CONDITION:  # a full table must not block a retirement
                return

    @contextlib.asynccontextmanager
    async def _lease(self, shard: int) -> AsyncIterator[int]:
        """Hold a shard's lease with a current replica; yield the last log time that it covers."""
        control, name = self._control, f"members/{shard}"
        body = commands.acquire_lease(name, secrets.token_hex(8), LEASE_MS)
        backoff = Backoff(0.02, 0.2)
        while True:
            result = await control.submit(Kind.ACQUIRE_LEASE, body, self._remaining_s())
            if result.outcome is Outcome.OK:
                break
            await asyncio.sleep(backoff.next_s())
        reader = Reader(result.body)
        token, expires_ms = reader.u64(), reader.u64()
        await control.barrier(self._remaining_s())
        yield expires_ms - 1
        # Not reached after an error, when a command may still be in flight.
        with contextlib.suppress(KvorumError):
            body = commands.release_lease(name, token)
            await control.submit(Kind.RELEASE_LEASE, body, self._remaining_s() / 2)

    def _remaining_s(self) -> float:
        remaining_s = self._ends_s - asyncio.get_running_loop().time()
        if remaining_s <= 0:
            raise UnavailableError(
                "the change of members timed out", field=error_fields.GROUP, retry_after_s=0.5
            )
        return remaining_s


def _run_id(name: str, incarnation: int) -> bytes:
    return hashlib.sha256(Writer().text(name).u64(incarnation).finish()).digest()[:_RUN_ID_BYTES]
