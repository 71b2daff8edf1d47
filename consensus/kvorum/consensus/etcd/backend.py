"""Implements `Consensus` on etcd, and runs the replica's background tasks."""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
from collections.abc import Awaitable, Callable

from kvorum.consensus.errors import outcome_unknown
from kvorum.consensus.etcd.connection import CallFailedError, EtcdConnection
from kvorum.consensus.etcd.election import Election
from kvorum.consensus.etcd.log_follower import LogFollower
from kvorum.consensus.etcd.requests import Proposer, ReadBarriers
from kvorum.consensus.etcd.schema import NONCE_BYTES, PROPOSAL_BYTES, Keys, ReplicaIncarnation
from kvorum.consensus.etcd.settings import EtcdSettings
from kvorum.consensus.etcd.snapshots import SnapshotLoader, SnapshotWriter
from kvorum.consensus.etcd.state import Applier, PendingProposal, ReplicaState
from kvorum.consensus.interface import Applied, PeerStatus, Role, StateMachine, Status, Subscriber
from kvorum.consensus.validation import check_deadline, command_error, queue_error
from kvorum.core.errors import DeadlineError, InvalidArgumentError, KvorumError, UnavailableError

log = logging.getLogger(__name__)


class EtcdConsensus:
    """A replica that starts on the running event loop as soon as it is constructed.

    `machine` must be empty; it is brought up to the end of the log.

    Raises:
        InvalidArgumentError: the settings are invalid.
    """

    def __init__(self, settings: EtcdSettings, machine: StateMachine) -> None:
        settings.validate()
        self._settings = settings
        self._incarnation = ReplicaIncarnation(settings.node, secrets.token_bytes(NONCE_BYTES))
        self._numbers = itertools.count(1)
        self._count = 0
        self._bytes = 0
        keys = Keys(settings.prefix, settings.group)
        self._state = ReplicaState(settings, self._incarnation)
        self._connection = EtcdConnection(settings)
        self._applier = Applier(self._state, machine)
        self._proposer = Proposer(self._state, keys, self._connection, self._applier)
        self._barriers = ReadBarriers(self._state, keys, self._connection)
        self._election = Election(self._state, keys, self._connection, self._proposer)
        loader = SnapshotLoader(keys, self._connection, self._applier)
        follower = LogFollower(self._state, keys, self._connection, self._applier, loader)
        writer = SnapshotWriter(self._state, keys, self._connection, machine)
        parts = (
            follower.run,
            self._election.run,
            self._proposer.run,
            self._barriers.run,
            writer.run,
        )
        self._changed = self._state.change_event()
        self._running = asyncio.get_running_loop().create_task(self._run(parts))

    async def _run(self, parts: tuple[Callable[[], Awaitable[None]], ...]) -> None:
        """Run the background tasks until the replica stops, then fail pending requests."""
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(self._guard(part)) for part in parts]
        while not self._state.stopped:
            await self._changed.wait()
            self._changed.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._proposer.fail_all()
        self._barriers.fail_all()
        try:
            await self._election.resign()
        except (CallFailedError, KvorumError) as error:
            log.info(
                "failed to revoke the etcd lease, it will expire: group=%s: %s",
                self._settings.group,
                error,
            )
        await self._connection.close()

    async def _guard(self, part: Callable[[], Awaitable[None]]) -> None:
        try:
            await part()
        except KvorumError as error:
            self._state.halt(str(error))
        except Exception as error:
            log.exception("background task failed: group=%s", self._settings.group)
            self._state.halt(f"internal error: {error!r}")

    async def propose(self, command: bytes, deadline_s: float) -> Applied:
        """See `Consensus.propose`."""
        check_deadline(deadline_s)
        self._check(command)
        number = self._incarnation.nonce + next(self._numbers).to_bytes(
            PROPOSAL_BYTES - NONCE_BYTES
        )
        proposal = PendingProposal(number, command)
        self._count += 1
        self._bytes += len(command)
        self._proposer.enqueue(proposal)
        try:
            async with asyncio.timeout(deadline_s):
                return await proposal.future
        except TimeoutError as error:
            if proposal.index:
                raise outcome_unknown("deadline exceeded") from error
            raise DeadlineError("deadline exceeded; nothing was proposed") from error
        finally:
            self._count -= 1
            self._bytes -= len(command)
            self._applier.sent.pop(number, None)

    def _check(self, command: bytes) -> None:
        """Raise the error that prevents proposing `command` now, if any."""
        state, settings = self._state, self._settings
        if state.stopped:
            raise state.stop_error()
        if error := command_error(command, settings.command_bytes_max):
            raise error
        if not state.is_leader:
            raise state.not_leader()
        if state.transferring_to is not None:
            raise state.not_leader(f"leadership is being transferred to {state.transferring_to}")
        size_bytes = self._bytes + len(command)
        if full := queue_error(
            self._count, settings.proposals_max, size_bytes, settings.proposals_bytes_max
        ):
            raise full

    async def read_barrier(self, deadline_s: float) -> int:
        """See `Consensus.read_barrier`."""
        check_deadline(deadline_s)
        if self._state.stopped:
            raise self._state.stop_error()
        try:
            async with asyncio.timeout(deadline_s):
                return await self._barriers.barrier()
        except TimeoutError as error:
            raise DeadlineError("timed out waiting for etcd to confirm leadership") from error

    async def transfer(self, to: str, deadline_s: float) -> None:
        """See `Consensus.transfer`."""
        check_deadline(deadline_s)
        state = self._state
        if state.stopped:
            raise state.stop_error()
        if to not in self._settings.peers:
            raise InvalidArgumentError(f"{to!r} is not another voter", field="to")
        if not state.is_leader:
            raise state.not_leader()
        if state.transferring_to is not None:
            raise state.not_leader(f"leadership is being transferred to {state.transferring_to}")
        if to not in state.members:
            raise UnavailableError(f"transfer target {to} is not connected", field="to")
        try:
            async with asyncio.timeout(deadline_s):
                await self._election.transfer(to)
        except TimeoutError as error:
            raise DeadlineError(f"leadership transfer to {to} timed out") from error

    def leader(self) -> str | None:
        """See `Consensus.leader`."""
        return None if self._state.stopped else self._state.leader

    @property
    def is_leader(self) -> bool:
        """See `Consensus.is_leader`."""
        return self._state.is_leader

    def spread(self) -> None:
        """Do nothing: etcd notifies all watchers immediately."""

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """See `Consensus.subscribe`."""
        return self._state.subscribe(callback)

    def status(self) -> Status:
        """See `Consensus.status`. `log_bytes` is 0 because the log is in etcd."""
        state = self._state
        return Status(
            node=self._incarnation.node,
            group=self._settings.group,
            role=Role.LEADER if state.is_leader else Role.FOLLOWER,
            is_voter=True,
            term=state.term,
            leader=self.leader(),
            first_index=state.first_index,
            last_index=state.head_index,
            durable_index=state.head_index,
            commit_index=state.head_index,
            applied_index=state.applied_index,
            snapshot_index=state.newest.index if state.newest is not None else 0,
            log_bytes=0,
            pending=self._count,
            halted=state.halted,
            peers={
                name: PeerStatus(
                    connected=name in state.members, match_index=0, silent_s=0.0, refused=""
                )
                for name in self._settings.peers
            },
        )

    async def close(self) -> None:
        """Stop and revoke the lease, so that another replica can lead immediately."""
        if not self._state.closed:
            self._state.closed = True
            self._state.stop()
        await self._running
