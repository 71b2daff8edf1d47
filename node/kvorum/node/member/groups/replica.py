"""The `Group` implementation: a local replica that forwards leader-only work to the leader.

Commands are submitted in a client session, so that each is applied once despite retries. Concurrent
read barriers on a follower share one request to the leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Collection
from typing import Final, Generic, TypeAlias, TypeVar

from kvorum.consensus.embedded.backend import EmbeddedConsensus
from kvorum.consensus.interface import (
    AppliedThrough,
    Consensus,
    Event,
    LeaderChanged,
    Status,
    Subscriber,
)
from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.command import (
    CLIENT_BYTES,
    HEADER_BYTES,
    Kind,
    Outcome,
    Proposal,
    Result,
    Stamper,
    check_command,
    header_of,
    restamped,
)
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.consensus.machines.sessions import Sequencer
from kvorum.consensus.machines.shard.commands import NamedPut
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.core import error_fields
from kvorum.core.errors import (
    ArenaFullError,
    DeadlineError,
    InvalidArgumentError,
    KvorumError,
    NotLeaderError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.pacing.backoff import Backoff
from kvorum.core.write_id import WRITE_ID_FIELD
from kvorum.node.control.cluster.group import AppliedIndex
from kvorum.node.member.groups.peer_client import GroupClient
from kvorum.node.runtime.process import await_shared, ignore_exception
from kvorum.system.periodic import wait_for_event

DEADLINE_MS_MAX: Final = 110_000
"""Longest command deadline: slightly below the state machines' limit, to allow for clock skew."""
OPENING_MS: Final = 60_000
"""Deadline for opening a session, halfway between too late and too far ahead.

A node that has just started underestimates log time until it catches up, and the leader of a new
group may be behind a follower.
"""

Propose: TypeAlias = "Callable[[bytes, float], Awaitable[bytes]]"
"""Applies a command before a deadline in event loop time, and returns its result."""

M = TypeVar("M", bound=Machine)

ATTEMPT_S: Final = 2.0
"""Timeout for one proposal attempt; the leader may be stalled or deposed."""

ROUND_S: Final = 1.0
"""Timeout for one read index request."""

_INCONCLUSIVE: Final = (Outcome.SESSION_EXPIRED, Outcome.SEQUENCE_OLD, Outcome.WINDOW)
"""Outcomes of a retry that say nothing about an earlier attempt."""
_ADDS_DATA: Final = (Kind.COMMIT, Kind.PUT_NAMED, Kind.IMPORT, Kind.RECORD_USAGE, Kind.RECORD_AUDIT)


class Session:
    """Assigns sequence numbers to commands, and opens a new session when the old one expires.

    `now_ms` returns log time.
    """

    def __init__(self, propose: Propose, now_ms: Callable[[], int]) -> None:
        self._propose = propose
        self._now_ms = now_ms
        self._sequencer: Sequencer | None = None
        self._opening = asyncio.Lock()

    async def submit(self, kind: Kind, body: bytes, ends_s: float, until_ms: int | None) -> Result:
        """Apply a command once; see `Group.submit`. `ends_s` is in event loop time."""
        for _ in range(2):  # the second attempt uses a new session
            sequencer = self._sequencer or await self._open(ends_s)
            result = await self._in_session(sequencer, (kind, body), ends_s, until_ms)
            if result is not None:
                return result
            if self._sequencer is sequencer:
                self._sequencer = None
        raise UnavailableError(
            "a new session expired before its first command", field=error_fields.GROUP
        )

    async def submit_as(
        self,
        write: Proposal,
        request: tuple[Kind, bytes],
        ends_s: float,
        until_ms: int | None,
        *,
        is_open: bool,
    ) -> Result:
        """Apply a command in a client's session, which is opened if necessary."""
        result = await self._apply(write, request, ends_s, until_ms) if is_open else None
        if result is None:
            await self._open_session(write.client, ends_s)
            result = await self._apply(write, request, ends_s, until_ms)
        if result is None:
            raise UnavailableError(
                "a new session expired before its first command", field=error_fields.GROUP
            )
        if request[0] is not Kind.TICK and result == Result(Outcome.OK):  # the result of a TICK
            raise UnavailableError("the client has cancelled the write", field=error_fields.GROUP)
        return result

    async def _in_session(
        self, sequencer: Sequencer, request: tuple[Kind, bytes], ends_s: float, until_ms: int | None
    ) -> Result | None:
        proposal = sequencer.begin()
        try:
            return await self._apply(proposal, request, ends_s, until_ms)
        finally:
            sequencer.end(proposal.sequence)

    async def _apply(
        self, proposal: Proposal, request: tuple[Kind, bytes], ends_s: float, until_ms: int | None
    ) -> Result | None:
        """Return the result, or None if the session expired before the command was proposed."""
        if until_ms is None:
            left_s = ends_s - asyncio.get_running_loop().time()
            until_ms = self._now_ms() + min(max(round(left_s * 1000), 1), DEADLINE_MS_MAX)
        command = restamped(proposal.command(*request), proposal.stamp_ms, until_ms)
        check_command(command)
        attempts = ProposalRetrier(self._propose)
        result = Result.decode(await attempts.run(command, ends_s))
        if attempts.in_doubt and result.outcome in _INCONCLUSIVE:
            raise OutcomeUnknownError(
                f"the session rejected a retry before the outcome was known: {result.outcome.name}"
            )
        return None if result.outcome is Outcome.SESSION_EXPIRED else _checked(result)

    async def _open(self, ends_s: float) -> Sequencer:
        async with self._opening:
            if self._sequencer is None:
                client = secrets.token_bytes(CLIENT_BYTES)
                await self._open_session(client, ends_s)
                self._sequencer = Sequencer(client)
            return self._sequencer

    async def _open_session(self, client: bytes, ends_s: float) -> None:
        proposal = Proposal(client=client, deadline_ms=self._now_ms() + OPENING_MS)
        command = proposal.command(Kind.OPEN_SESSION)
        try:
            result = Result.decode(await ProposalRetrier(self._propose).run(command, ends_s))
        except OutcomeUnknownError as error:  # an unused session is harmless
            raise UnavailableError("cannot open a session", field=error_fields.GROUP) from error
        if result.outcome is not Outcome.OK:
            raise OverloadedError(
                f"cannot open a session: {result.outcome.name}", field="session", retry_after_s=1.0
            )


class ProposalRetrier:
    """Retries one command until its outcome is known.

    Attributes:
        in_doubt: whether any attempt had an unknown outcome.
    """

    def __init__(self, propose: Propose) -> None:
        self.in_doubt = False
        self._propose = propose

    async def run(self, command: bytes, ends_s: float) -> bytes:
        """Return the command's result.

        Raises:
            OutcomeUnknownError: the deadline passed and an attempt may have been applied.
            KvorumError: it was not applied.
        """
        backoff = Backoff(0.02, 0.2)
        loop = asyncio.get_running_loop()
        while True:
            try:
                return await self._propose(command, ends_s)
            except OutcomeUnknownError as error:
                self.in_doubt = True
                last: Exception = error
            except KvorumError as error:
                if not (self.in_doubt or isinstance(error, UnavailableError)):
                    raise
                last = error
            wait_s = backoff.next_s()
            if loop.time() + wait_s >= ends_s:
                raise self._final_error(last) from last
            await asyncio.sleep(wait_s)

    def _final_error(self, last: Exception) -> OutcomeUnknownError | UnavailableError:
        cause = last.message if isinstance(last, KvorumError) else last
        if self.in_doubt:
            return OutcomeUnknownError(f"the command's outcome is unknown: {cause}")
        return UnavailableError(
            f"the command was not committed: {cause}", field=error_fields.GROUP, retry_after_s=0.5
        )


def _checked(result: Result) -> Result:
    """Return `result`, unless the session layer rejected the command."""
    match result.outcome:
        case Outcome.WINDOW:
            raise OverloadedError("too many commands are outstanding", field="session")
        case Outcome.LATE | Outcome.DEADLINE_FAR:
            raise UnavailableError(
                f"the command's deadline was out of range: {result.outcome.name}",
                field=error_fields.GROUP,
                retry_after_s=0.5,
            )
        case Outcome.MALFORMED | Outcome.SEQUENCE_OLD:
            raise InvalidArgumentError(
                f"the group rejected the command: {result.outcome.name}", field="command"
            )
        case _:
            return result


class CoalescedCall:
    """Shares one call among all callers that arrive while the previous call is in flight.

    A call that started before a caller arrived could return a stale result, so callers always wait
    for the next one. `call` must have its own timeout.
    """

    def __init__(self, call: Callable[[], Awaitable[int]]) -> None:
        self._call = call
        self._current: asyncio.Task[int] | None = None
        self._next: asyncio.Task[int] | None = None

    async def join(self) -> int:
        """Return the result, or raise the error, of a call that starts after this one."""
        if self._next is None:
            self._next = asyncio.ensure_future(self._run(self._current))
            self._next.add_done_callback(ignore_exception)
        return await await_shared(self._next)

    async def _run(self, before: asyncio.Task[int] | None) -> int:
        if before is not None and not before.done():
            await asyncio.wait((before,))
        self._current, self._next = self._next, None
        return await self._call()


class ReplicaGroup(Generic[M]):
    """Implements `Group` on top of a `Consensus` replica.

    Attributes:
        full_disks: the members whose disks are almost full, if the others are no majority. The
            leader then rejects commands that add data, so that those that free space still fit.
    """

    def __init__(self, name: str, consensus: Consensus, machine: M, client: GroupClient) -> None:
        self.name = name
        self.machine = machine
        self.full_disks: Collection[str] = ()
        self._consensus = consensus
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._stamper = Stamper(machine.clock_ms, self._elapsed_ms())
        self._session = Session(self._propose, lambda: self.now_ms)
        self._read_index_calls = CoalescedCall(self._request_read_index)
        self._leader_known = asyncio.Event()
        self._applied = AppliedIndex(consensus.status().applied_index)
        consensus.subscribe(self._on_event)

    def _elapsed_ms(self) -> int:
        return round(self._loop.time() * 1000)

    @property
    def now_ms(self) -> int:
        """See `Group.now_ms`."""
        return self._stamper.now_ms(self.machine.clock_ms, self._elapsed_ms())

    @property
    def is_leader(self) -> bool:
        """See `Group.is_leader`."""
        return self._consensus.is_leader

    def leader(self) -> str | None:
        """See `Group.leader`."""
        return self._consensus.leader()

    def status(self) -> Status:
        """See `Group.status`."""
        return self._consensus.status()

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """See `Group.subscribe`."""
        return self._consensus.subscribe(callback)

    async def transfer(self, to: str, deadline_s: float) -> None:
        """Transfer leadership; see `Consensus.transfer`."""
        await self._consensus.transfer(to, deadline_s)

    async def readmit(self, node: str, incarnation: int, deadline_s: float) -> None:
        """Readmit a voter that lost its disk, under its new incarnation.

        Raises:
            InvalidArgumentError: `node` is not another voter, or the backend is etcd.
            NotLeaderError: this replica is not the leader.
            KvorumError: see `Consensus.propose`.
        """
        if not isinstance(self._consensus, EmbeddedConsensus):
            raise InvalidArgumentError(
                f"group {self.name} uses the etcd backend",
                field=error_fields.GROUP,
                hint="only the embedded backend needs readmission",
            )
        if not self.is_leader:
            leader = self.leader()
            raise NotLeaderError(
                f"not the leader of {self.name}: the leader is {leader or 'unknown'}",
                field=error_fields.GROUP,
                leader=leader,
            )
        await self._consensus.readmit(node, incarnation, deadline_s)

    @property
    def embedded(self) -> EmbeddedConsensus | None:
        """The embedded backend, whose replicas have disks; None with etcd."""
        return self._consensus if isinstance(self._consensus, EmbeddedConsensus) else None

    async def close(self) -> None:
        """Stop this replica."""
        await self._consensus.close()

    async def submit(
        self,
        kind: Kind,
        body: bytes,
        deadline_s: float,
        *,
        until_ms: int | None = None,
        write: Proposal | None = None,
    ) -> Result:
        """See `Group.submit`."""
        ends_s, sessions = self._loop.time() + deadline_s, self.machine.sessions
        if write is None:
            return await self._session.submit(kind, body, ends_s, until_ms)
        if sessions.is_half_full(write.client):  # the other half is for the nodes
            raise OverloadedError(
                "too many clients use write IDs", field=WRITE_ID_FIELD, hint="retry without one"
            )
        is_open = write.client in sessions
        return await self._session.submit_as(write, (kind, body), ends_s, until_ms, is_open=is_open)

    async def barrier(self, deadline_s: float) -> None:
        """See `Group.barrier`."""
        ends_s = self._loop.time() + deadline_s
        last: KvorumError | None = None
        try:
            async with asyncio.timeout_at(ends_s):
                while True:
                    try:
                        index = await self._barrier(ends_s)
                    except (UnavailableError, DeadlineError) as error:
                        last = error
                        await self._wait_for_leader()
                    else:
                        await self._applied.wait_applied(index)
                        return
        except TimeoutError:
            raise UnavailableError(
                f"read barrier on {self.name} timed out: {last or 'this replica is behind'}",
                field=error_fields.GROUP,
                retry_after_s=0.5,
            ) from last

    async def _barrier(self, ends_s: float) -> int:
        if self.is_leader:
            return await self.read_index(ends_s - self._loop.time())
        return await self._read_index_calls.join()

    async def _request_read_index(self) -> int:
        """Request a read index from the current leader, once."""
        leader = self.leader()
        if self.is_leader:
            return await self.read_index(ROUND_S)
        return await self._client.barrier(self._require_leader(leader), self.name, ROUND_S)

    # Leader-only operations

    async def read_index(self, deadline_s: float) -> int:
        """Confirm leadership and return the index that a linearizable read must see.

        Raises:
            KvorumError: see `Consensus.read_barrier`.
        """
        return await self._consensus.read_barrier(max(deadline_s, 1e-3))

    async def propose(self, command: bytes, deadline_s: float) -> tuple[int, int, bytes]:
        """Timestamp a command and propose it locally; return its index, term and result.

        Raises:
            KvorumError: see `Consensus.propose`. Definite failures have the field "group".
        """
        check_command(command)
        if self.full_disks and self._adds_data(command):
            raise ArenaFullError(
                f"the disk is almost full on {', '.join(self.full_disks)}",
                field="state_dir",
                hint="delete strong data, or free or add disk space",
            )
        try:
            applied = await self._consensus.propose(restamped(command, self.now_ms), deadline_s)
        except DeadlineError as error:
            raise UnavailableError(
                str(error), field=error_fields.GROUP, retry_after_s=0.1
            ) from error
        return applied.index, applied.term, applied.result

    def _adds_data(self, command: bytes) -> bool:
        kind = header_of(command).kind
        if kind == Kind.PUT_NAMED and isinstance(self.machine, ShardMachine):
            with contextlib.suppress(MalformedError):
                put = NamedPut.decode(command[HEADER_BYTES:])
                return not self.machine.would_shrink(put.namespace, put.name, put.size_bytes)
        return kind in _ADDS_DATA

    def spread(self) -> None:
        """Send the commit index to followers promptly; see `Consensus.spread`."""
        self._consensus.spread()

    # Forwarding

    async def _propose(self, command: bytes, ends_s: float) -> bytes:
        """Propose a command on the leader once, and wait until it is applied locally."""
        left_s = ends_s - self._loop.time()
        if left_s <= 0:
            raise UnavailableError("deadline exceeded", field=error_fields.GROUP)
        attempt_s = min(left_s, ATTEMPT_S)
        if self.is_leader:
            _, _, result = await self.propose(command, attempt_s)
            return result
        leader = self.leader()
        if leader is None:
            await self._wait_for_leader(attempt_s)
            leader = self.leader()
        index, result = await self._client.propose(
            self._require_leader(leader), self.name, command, attempt_s
        )
        if index > self._applied.index:
            with contextlib.suppress(TimeoutError):  # committed, although not applied here yet
                async with asyncio.timeout_at(ends_s):
                    await self._applied.wait_applied(index)
        return result

    def _require_leader(self, leader: str | None) -> str:
        """Return `leader` if it is a known member, else raise `NotLeaderError`."""
        if leader is None or not self._client.knows(leader):
            raise NotLeaderError(
                f"{self.name} has no leader", field=error_fields.GROUP, leader=leader
            )
        return leader

    async def _wait_for_leader(self, timeout_s: float = 0.1) -> None:
        """Wait up to 0.1 s for a leader to be elected."""
        self._leader_known.clear()
        await wait_for_event(self._leader_known, min(timeout_s, 0.1))

    def _on_event(self, event: Event) -> None:
        if isinstance(event, AppliedThrough):
            self._applied.advance(event.index)
        elif isinstance(event, LeaderChanged) and event.leader is not None:
            self._leader_known.set()
