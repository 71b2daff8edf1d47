"""The embedded backend as an asyncio `Consensus`, wired to a real clock, disk and gRPC."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from kvorum.consensus.embedded.ports import Ports
from kvorum.consensus.embedded.replica import Replica
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.storage.local_disk import LocalDisk
from kvorum.consensus.embedded.ticker import Ticker
from kvorum.consensus.embedded.transport.grpc_streams import PeerConfig, RaftService, StreamLinks
from kvorum.consensus.interface import Applied, StateMachine, Status, Subscriber
from kvorum.consensus.outcomes import settle
from kvorum.consensus.validation import check_deadline, is_loopback
from kvorum.core import error_fields
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError

_T = TypeVar("_T")

_RELEASE_S: Final = 5.0
"""How long `close` waits for pending disk operations."""


class EmbeddedConsensus:
    """Implements `Consensus` with coroutines over a callback-based `Replica`."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica

    async def propose(self, command: bytes, deadline_s: float) -> Applied:
        """See `Consensus.propose`."""
        check_deadline(deadline_s)
        return await _await_callback(lambda done: self.replica.propose(command, deadline_s, done))

    async def read_barrier(self, deadline_s: float) -> int:
        """See `Consensus.read_barrier`."""
        check_deadline(deadline_s)
        return await _await_callback(lambda done: self.replica.read_barrier(deadline_s, done))

    async def transfer(self, to: str, deadline_s: float) -> None:
        """See `Consensus.transfer`."""
        check_deadline(deadline_s)

        def start_call(done: Callable[[KvorumError | None], None]) -> None:
            self.replica.transfer(to, deadline_s, done)

        await _await_callback(start_call)

    async def readmit(self, node: str, incarnation: int, deadline_s: float) -> None:
        """Readmit a voter that lost its disk, under its new incarnation.

        Use it only if the disk is permanently lost: the old incarnation is rejected from then on.
        See docs/design/consensus.md for the procedure.

        Raises:
            InvalidArgumentError: `node` is not another voter, or `deadline_s` is not positive.
            KvorumError: see `Consensus.propose`.
        """
        check_deadline(deadline_s)

        def start_call(done: Callable[[Applied | KvorumError], None]) -> None:
            self.replica.propose_readmission(node, incarnation, deadline_s, done)

        await _await_callback(start_call)

    async def readmit_if_safe(self, node: str, incarnation: int, deadline_s: float) -> None:
        """Readmit a voter at its own request, if `Replica.readmission_blocker` allows it.

        Raises:
            UnavailableError: it is not safe now, or this replica is not the leader.
            KvorumError: see `Consensus.propose`.
        """
        if blocker := self.replica.readmission_blocker(node, incarnation):
            raise UnavailableError(blocker, field=error_fields.GROUP)
        await self.readmit(node, incarnation, deadline_s)

    def erase(self, index: int) -> int:
        """Remove the entries up to `index`, and older snapshots, from this replica's files.

        Each call takes one step, and returns the index up to which that is done.
        """
        return self.replica.erase(index)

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


async def _await_callback(start_call: Callable[[Callable[[_T | KvorumError], None]], None]) -> _T:
    """Start a callback-based operation and await its result."""
    future: asyncio.Future[_T] = asyncio.get_running_loop().create_future()
    start_call(lambda outcome: settle(future, outcome))
    return await future


class LoopClock:
    """Implements `Clock` on an asyncio loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.now_s = loop.time

    def call_soon(self, callback: Callable[[], None]) -> None:
        """See `Clock`."""
        self._loop.call_soon(callback)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        """See `Clock`."""
        return self._loop.call_later(delay_s, callback)


class RunningConsensus(EmbeddedConsensus):
    """A started replica that releases its disk and streams on `close`."""

    def __init__(
        self, replica: Replica, folder: LocalDisk, links: StreamLinks, service: RaftService
    ) -> None:
        super().__init__(replica)
        self._folder = folder
        self._links = links
        self._service = service

    async def close(self) -> None:
        """Stop, and wait until the directory is unlocked."""
        await super().close()
        self._service.remove(self._links)
        await asyncio.to_thread(self._folder.wait_released, _RELEASE_S)


async def start(
    settings: EmbeddedSettings,
    machine: StateMachine,
    folder: Path,
    peers: PeerConfig,
    service: RaftService,
    ticker: Ticker | None = None,
) -> RunningConsensus:
    """Recover a replica from disk and start it.

    Args:
        settings: the replica's settings.
        machine: an empty state machine.
        folder: directory of the log and snapshots; created if its parent exists.
        peers: addresses and credentials of the other voters.
        service: accepts their streams; the caller serves it.
        ticker: the timer that it shares with the other replicas of the process.

    Raises:
        InvalidArgumentError: a setting is invalid, or a peer is not on loopback and TLS is off.
        IdentityError, CorruptLogError, CorruptSnapshotError, DiskFullError, DiskFailedError: see
            `kvorum.consensus.errors`.
    """
    check_exposure(peers)
    if set(peers.addresses) != set(settings.peers):
        raise InvalidArgumentError(
            f"addresses were given for {sorted(peers.addresses)}",
            field="consensus.peers",
            limit=f"exactly {list(settings.peers)}",
        )
    loop = asyncio.get_running_loop()
    disk = LocalDisk(folder, loop, settings.ballast_bytes)
    rng = random.SystemRandom()
    links = StreamLinks(settings.group, settings.node, peers, rng)
    ports = Ports(LoopClock(loop), rng, disk, links)
    try:
        replica = await asyncio.to_thread(Replica, settings, machine, ports, ticker)
        service.add(links)
    except BaseException:
        disk.close()
        raise
    replica.start()
    return RunningConsensus(replica, disk, links, service)


def check_exposure(peers: PeerConfig) -> None:
    """Check that, without TLS, every peer has a loopback address."""
    for peer, address in () if peers.credentials else peers.addresses.items():
        if not is_loopback(address):
            raise InvalidArgumentError(
                f"address {address} of {peer} is not loopback and TLS is off",
                field="consensus.peers",
                hint="use a loopback address or enable TLS",
            )
