"""Coroutines around a replica: the embedded back end as a `Consensus`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from kvorum.consensus.consensus import Applied
from kvorum.core.errors import InvalidArgumentError, KvorumError

if TYPE_CHECKING:
    from kvorum.consensus.consensus import Status, Subscriber
    from kvorum.consensus.embedded.replica import Replica

_T = TypeVar("_T")


class EmbeddedConsensus:
    """A replica whose loop is the asyncio loop that its ports live on; see `Consensus`."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica

    async def propose(self, command: bytes, deadline_s: float) -> Applied:
        """See `Consensus.propose`."""
        _check_deadline(deadline_s)
        return await _outcome(lambda done: self.replica.propose(command, deadline_s, done))

    async def read_barrier(self, deadline_s: float) -> int:
        """See `Consensus.read_barrier`."""
        _check_deadline(deadline_s)
        return await _outcome(lambda done: self.replica.read_barrier(deadline_s, done))

    async def transfer(self, to: str, deadline_s: float) -> None:
        """See `Consensus.transfer`."""
        _check_deadline(deadline_s)

        def ask(done: Callable[[KvorumError | None], None]) -> None:
            self.replica.transfer(to, deadline_s, done)

        await _outcome(ask)

    async def readmit(self, node: str, incarnation: int, deadline_s: float) -> None:
        """Let the group know a voter that lost its disk by its new incarnation.

        Only for a disk that is gone for good: whoever stands on the old one is refused from then
        on. docs/consensus.md has the procedure.

        Args:
            node: another voter of the group.
            incarnation: what its status says that it is now.
            deadline_s: seconds from now, above 0.

        Raises:
            InvalidArgumentError: `node` isn't another voter, or the deadline isn't above 0.
            KvorumError: see `Consensus.propose`.
        """
        _check_deadline(deadline_s)

        def ask(done: Callable[[Applied | KvorumError], None]) -> None:
            self.replica.readmission(node, incarnation, deadline_s, done)

        await _outcome(ask)

    def leader(self) -> str | None:
        """See `Consensus.leader`."""
        return self.replica.raft.leader_name

    @property
    def is_leader(self) -> bool:
        """See `Consensus.is_leader`."""
        return self.replica.raft.is_leader and not self.replica.stopped

    def spread(self) -> None:
        """See `Consensus.spread`."""
        if self.is_leader:
            self.replica.raft.broadcast_commit()

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """See `Consensus.subscribe`."""
        return self.replica.subscribe(callback)

    def status(self) -> Status:
        """See `Consensus.status`."""
        return self.replica.status()

    async def close(self) -> None:
        """See `Consensus.close`."""
        self.replica.close()


async def _outcome(ask: Callable[[Callable[[_T | KvorumError], None]], None]) -> _T:
    """Ask, and wait for what is called back."""
    future: asyncio.Future[_T] = asyncio.get_running_loop().create_future()

    def done(outcome: _T | KvorumError) -> None:
        if future.done():  # whoever waited was cancelled
            return
        if isinstance(outcome, KvorumError):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)

    ask(done)
    return await future


def _check_deadline(deadline_s: float) -> None:
    if not deadline_s > 0:
        raise InvalidArgumentError("the deadline isn't above 0", field="deadline_s", limit="> 0 s")
