"""ReplicaGroup: a group with a replica on this node, which hands on what only a leader can do.

Session: this node's commands in one group, each of which takes effect once.

Waiting: who waits until a replica has applied an index, and read barriers that are shared.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import secrets
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeAlias, TypeVar

from kvorum.consensus import AppliedThrough, Consensus, Event, LeaderChanged, Status, Subscriber
from kvorum.consensus.embedded.backend import EmbeddedConsensus
from kvorum.consensus.machines import (
    Kind,
    Machine,
    Outcome,
    Proposal,
    Result,
    Sequencer,
    Stamper,
    check_command,
    restamped,
)
from kvorum.consensus.machines.command import CLIENT_BYTES
from kvorum.core.errors import (
    DeadlineError,
    InvalidArgumentError,
    KvorumError,
    NotLeaderError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.groups.peer_client import GroupClient
from kvorum.node.runtime import looked_at

DEADLINE_MS_MAX: Final = 110_000
"""How far ahead a deadline may lie: a little less than machines allow, as clocks differ."""
OPENING_MS: Final = 60_000
"""Deadline of a session's opening: as far from too late as from too far.

A node that has just started is behind the log's clock until it has caught up; and who leads a young
group may have counted its time for less long than a follower.
"""

Propose: TypeAlias = "Callable[[bytes, float], Awaitable[bytes]]"
"""Has a command applied until a moment of the loop's clock; returns its result."""

M = TypeVar("M", bound=Machine)

ATTEMPT_S: Final = 2.0
"""Seconds of one attempt at a leader, which may be stopped, or none any more."""

ROUND_S: Final = 1.0
"""Seconds of one attempt to have a barrier confirmed."""


class Session:
    """Numbers commands, and opens a session anew when the group has forgotten it.

    Args:
        propose: has a command applied; may propose it several times.
        now_ms: the log's clock.
    """

    def __init__(self, propose: Propose, now_ms: Callable[[], int]) -> None:
        self._propose = propose
        self._now_ms = now_ms
        self._sequencer: Sequencer | None = None
        self._opening = asyncio.Lock()

    async def submit(self, kind: Kind, body: bytes, ends_s: float, until_ms: int | None) -> Result:
        """Carry a command out once; see `Group.submit`.

        Args:
            kind: what it does.
            body: its body.
            ends_s: when to give up, by the loop's clock.
            until_ms: the last moment of the log's clock at which it may take effect.
        """
        for _ in range(2):  # the second time with a session that was just opened
            sequencer = self._sequencer or await self._opened(ends_s)
            result = await self._in_session(sequencer, (kind, body), ends_s, until_ms)
            if result is not None:
                return result
            if self._sequencer is sequencer:
                self._sequencer = None
        raise UnavailableError("the group forgets sessions at once", field="group")

    async def _in_session(
        self, sequencer: Sequencer, what: tuple[Kind, bytes], ends_s: float, until_ms: int | None
    ) -> Result | None:
        """Return the result; None if the session had ended before the command was proposed."""
        if until_ms is None:
            left_s = ends_s - asyncio.get_running_loop().time()
            until_ms = self._now_ms() + min(max(round(left_s * 1000), 1), DEADLINE_MS_MAX)
        proposal = sequencer.begin(until_ms)
        try:
            command = proposal.command(*what)
            check_command(command)
            attempts = ProposalRetrier(self._propose)
            result = Result.decode(await attempts.run(command, ends_s))
        finally:
            sequencer.end(proposal.sequence)
        if result.outcome is Outcome.SESSION_EXPIRED:
            if attempts.is_open:
                raise OutcomeUnknownError("the session ended before the outcome was learnt")
            return None
        return _checked(result)

    async def _opened(self, ends_s: float) -> Sequencer:
        async with self._opening:
            if self._sequencer is not None:
                return self._sequencer
            client = secrets.token_bytes(CLIENT_BYTES)
            proposal = Proposal(client=client, deadline_ms=self._now_ms() + OPENING_MS)
            try:
                result = Result.decode(
                    await ProposalRetrier(self._propose).run(
                        proposal.command(Kind.OPEN_SESSION), ends_s
                    )
                )
            except OutcomeUnknownError as error:  # an open session that nobody uses does no harm
                raise UnavailableError("no session could be opened", field="group") from error
            if result.outcome is not Outcome.OK:
                raise OverloadedError(
                    f"no session: {result.outcome.name}", field="session", retry_after_s=1.0
                )
            self._sequencer = Sequencer(client)
            return self._sequencer


class ProposalRetrier:
    """Proposes one command until its outcome is known.

    Attributes:
        is_open: whether what became of an attempt is not known.
    """

    def __init__(self, propose: Propose) -> None:
        self.is_open = False
        self._propose = propose

    async def run(self, command: bytes, ends_s: float) -> bytes:
        """Return the result.

        Raises:
            OutcomeUnknownError: the time ran out, and an attempt may have taken effect.
            KvorumError: it took no effect.
        """
        wait_s = 0.02
        loop = asyncio.get_running_loop()
        while True:
            try:
                return await self._propose(command, ends_s)
            except OutcomeUnknownError as error:
                self.is_open = True
                last: Exception = error
            except (UnavailableError, OverloadedError) as error:
                if isinstance(error, OverloadedError) and not self.is_open:
                    raise
                last = error
            if loop.time() + wait_s >= ends_s:
                raise self._gave_up(last) from last
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, 0.2)

    def _gave_up(self, last: Exception) -> OutcomeUnknownError | UnavailableError:
        if self.is_open:
            return OutcomeUnknownError(f"what became of the command is not known: {last}")
        return UnavailableError(f"nothing was agreed on: {last}", field="group", retry_after_s=0.5)


def _checked(result: Result) -> Result:
    """Return a result of the command itself.

    Raises:
        OverloadedError: too much is outstanding in the session.
        UnavailableError: the deadline passed before it could take effect.
        InvalidArgumentError: the machine does not know the command.
    """
    match result.outcome:
        case Outcome.WINDOW:
            raise OverloadedError("too many commands are outstanding", field="session")
        case Outcome.LATE | Outcome.DEADLINE_FAR:
            raise UnavailableError(
                "the command came too late to take effect", field="group", retry_after_s=0.5
            )
        case Outcome.MALFORMED | Outcome.SEQUENCE_OLD:
            raise InvalidArgumentError(
                f"the group refused the command: {result.outcome.name}", field="command"
            )
        case _:
            return result


class AppliedIndex:
    """How far a replica has applied its log, and who waits for more.

    Args:
        index: what it has applied by now.
    """

    def __init__(self, index: int) -> None:
        self.index = index
        self._order = itertools.count()
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

    def advance(self, index: int) -> None:
        """Note that everything up to `index` is applied."""
        self.index = max(self.index, index)
        while self._waiting and self._waiting[0][0] <= self.index:
            _, _, future = heapq.heappop(self._waiting)
            if not future.done():
                future.set_result(None)

    async def reached(self, index: int) -> None:
        """Return once everything up to `index` is applied; the caller bounds the wait."""
        if index <= self.index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (index, next(self._order), future))
        await future


class CoalescedCall:
    """Shares one question among all who ask it while an earlier one is under way.

    A question that was asked before somebody came does not answer them: it may have been answered
    by what was true before. So all who come during one wait for the next.

    Args:
        ask: asks the question; bounded in time by itself.
    """

    def __init__(self, ask: Callable[[], Awaitable[int]]) -> None:
        self._ask = ask
        self._current: asyncio.Task[int] | None = None
        self._next: asyncio.Task[int] | None = None

    async def join(self) -> int:
        """Return the answer of a question that is asked after this call.

        Raises:
            KvorumError: what the question raised.
        """
        if self._next is None:
            self._next = asyncio.ensure_future(self._run(self._current))
            self._next.add_done_callback(looked_at)
        return await asyncio.shield(self._next)

    async def _run(self, before: asyncio.Task[int] | None) -> int:
        if before is not None and not before.done():
            await asyncio.wait((before,))
        self._current, self._next = self._next, None
        return await self._ask()


class ReplicaGroup(Generic[M]):
    """See `Group`.

    Args:
        name: of the group.
        consensus: this node's replica.
        machine: its state machine.
        calls: speaks with the other members.
    """

    def __init__(self, name: str, consensus: Consensus, machine: M, calls: GroupClient) -> None:
        self.name = name
        self.machine = machine
        self._consensus = consensus
        self._calls = calls
        self._loop = asyncio.get_running_loop()
        self._stamper = Stamper(machine.clock_ms, self._elapsed_ms())
        self._session = Session(self._propose, lambda: self.now_ms)
        self._rounds = CoalescedCall(self._confirmed)
        self._led = asyncio.Event()
        self._applied = AppliedIndex(consensus.status().applied_index)
        consensus.subscribe(self._hear)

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
        """See `Group.transfer`."""
        await self._consensus.transfer(to, deadline_s)

    async def readmit(self, node: str, incarnation: int, deadline_s: float) -> None:
        """Let the group know a voter that lost its disk by its new incarnation.

        Raises:
            InvalidArgumentError: `node` isn't another voter, or the log is not this node's own.
            NotLeaderError: another replica leads.
            KvorumError: see `Consensus.propose`.
        """
        if not isinstance(self._consensus, EmbeddedConsensus):
            raise InvalidArgumentError(
                f"the log of {self.name} is not on the disks of its members",
                field="group",
                limit="a group of the embedded back end",
            )
        if not self.is_leader:
            leader = self.leader()
            raise NotLeaderError(
                f"{leader or 'nobody'} leads {self.name}", field="group", leader=leader
            )
        await self._consensus.readmit(node, incarnation, deadline_s)

    async def close(self) -> None:
        """Stop this replica."""
        await self._consensus.close()

    async def submit(
        self, kind: Kind, body: bytes, deadline_s: float, *, until_ms: int | None = None
    ) -> Result:
        """See `Group.submit`."""
        return await self._session.submit(kind, body, self._loop.time() + deadline_s, until_ms)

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
                        await self._wait_led()
                    else:
                        await self._applied.reached(index)
                        return
        except TimeoutError:
            raise UnavailableError(
                f"no read of {self.name} was confirmed in time: {last or 'it is behind'}",
                field="group",
                retry_after_s=0.5,
            ) from last

    async def _barrier(self, ends_s: float) -> int:
        if self.is_leader:
            return await self.confirm(ends_s - self._loop.time())
        return await self._rounds.join()

    async def _confirmed(self) -> int:
        """Ask the leader once, whoever it is."""
        leader = self.leader()
        if self.is_leader:
            return await self.confirm(ROUND_S)
        return await self._calls.barrier(self._other(leader), self.name, ROUND_S)

    # ------------------------------------------------------------------ what only a leader can do

    async def confirm(self, deadline_s: float) -> int:
        """Return what a read has to see, once it is confirmed that this replica leads.

        Raises:
            KvorumError: see `Consensus.read_barrier`.
        """
        return await self._consensus.read_barrier(max(deadline_s, 1e-3))

    async def propose(self, command: bytes, deadline_s: float) -> tuple[int, int, bytes]:
        """Stamp a command and propose it here; return its index, its term and its result.

        Raises:
            KvorumError: see `Consensus.propose`; the field of what is definite is "group".
        """
        check_command(command)
        try:
            applied = await self._consensus.propose(restamped(command, self.now_ms), deadline_s)
        except DeadlineError as error:
            raise UnavailableError(str(error), field="group", retry_after_s=0.1) from error
        return applied.index, applied.term, applied.result

    def spread(self) -> None:
        """Have the other replicas apply soon what was committed; see `Consensus.spread`."""
        self._consensus.spread()

    # ------------------------------------------------------------------ handing on

    async def _propose(self, command: bytes, ends_s: float) -> bytes:
        """Propose a command at the leader once, and wait until it is applied here, too."""
        left_s = ends_s - self._loop.time()
        if left_s <= 0:
            raise UnavailableError("the deadline passed", field="group")
        attempt_s = min(left_s, ATTEMPT_S)
        if self.is_leader:
            _, _, result = await self.propose(command, attempt_s)
            return result
        leader = self.leader()
        if leader is None:
            await self._wait_led(attempt_s)
            leader = self.leader()
        index, result = await self._calls.propose(
            self._other(leader), self.name, command, attempt_s
        )
        try:
            async with asyncio.timeout_at(ends_s):
                await self._applied.reached(index)
        except TimeoutError:
            pass  # it is agreed on, whether or not this replica has come so far
        return result

    def _other(self, leader: str | None) -> str:
        """Return the leader if it is another member.

        Raises:
            NotLeaderError: nobody leads, as far as this replica knows, or it does itself by now.
        """
        if leader is None or not self._calls.knows(leader):
            raise NotLeaderError(f"{self.name} has no leader", field="group", leader=leader)
        return leader

    async def _wait_led(self, timeout_s: float = 0.1) -> None:
        """Wait a little for somebody to lead; return at once after each change."""
        self._led.clear()
        try:
            async with asyncio.timeout(min(timeout_s, 0.1)):
                await self._led.wait()
        except TimeoutError:
            pass

    def _hear(self, event: Event) -> None:
        if isinstance(event, AppliedThrough):
            self._applied.advance(event.index)
        elif isinstance(event, LeaderChanged) and event.leader is not None:
            self._led.set()
