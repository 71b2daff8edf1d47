"""Coroutines around a replica: the embedded back end as a `Consensus`.

The embedded back end on a real machine: asyncio's clock, a folder, and streams.
"""

from __future__ import annotations

import asyncio
import ipaddress
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeVar

from kvorum.consensus.embedded.ports import Ports
from kvorum.consensus.embedded.replica import Replica
from kvorum.consensus.embedded.storage.local_disk import LocalDisk
from kvorum.consensus.embedded.transport.grpc_streams import PeerConfig, StreamLinks
from kvorum.consensus.interface import Applied
from kvorum.core.errors import InvalidArgumentError, KvorumError

if TYPE_CHECKING:
    from pathlib import Path

    from kvorum.consensus.embedded.settings import EmbeddedSettings
    from kvorum.consensus.embedded.transport.grpc_streams import RaftService
    from kvorum.consensus.interface import StateMachine, Status, Subscriber

_T = TypeVar("_T")

_RELEASE_S: Final = 5.0
"""Seconds that `close` waits for the disk to end what is under way."""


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


class LoopClock:
    """The clock of an asyncio loop; see `Clock`."""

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
    """A replica that takes part, with what it has to let go of in the end."""

    def __init__(
        self, replica: Replica, folder: LocalDisk, links: StreamLinks, service: RaftService
    ) -> None:
        super().__init__(replica)
        self._folder = folder
        self._links = links
        self._service = service

    async def close(self) -> None:
        """Stop, and wait until the folder is free for the next one."""
        await super().close()
        self._service.remove(self._links)
        await asyncio.to_thread(self._folder.wait_released, _RELEASE_S)


async def start(
    settings: EmbeddedSettings,
    machine: StateMachine,
    folder: Path,
    peers: PeerConfig,
    service: RaftService,
) -> RunningConsensus:
    """Read a replica back from its folder, and let it take part.

    Args:
        settings: of the replica.
        machine: a fresh state machine.
        folder: where its log and snapshots are; created if its parent is there.
        peers: how to reach the others.
        service: where their streams come in; the caller serves it.

    Raises:
        InvalidArgumentError: a setting is out of its bounds, or an address could be reached
            from other machines and there is no TLS.
        IdentityError, CorruptLogError, CorruptSnapshotError, DiskFullError, DiskFailedError:
            see `kvorum.consensus.errors`.
    """
    check_exposure(peers)
    if set(peers.addresses) != set(settings.peers):
        raise InvalidArgumentError(
            f"there are addresses of {sorted(peers.addresses)}",
            field="consensus.peers",
            limit=f"of {list(settings.peers)}",
        )
    loop = asyncio.get_running_loop()
    disk = LocalDisk(folder, loop)
    chance = random.SystemRandom()
    links = StreamLinks(settings.group, settings.node, peers, chance)
    ports = Ports(LoopClock(loop), chance, disk, links)
    try:
        replica = await asyncio.to_thread(Replica, settings, machine, ports)
        service.add(links)
    except BaseException:
        disk.close()
        raise
    replica.start()
    return RunningConsensus(replica, disk, links, service)


def check_exposure(peers: PeerConfig) -> None:
    """Check that without TLS all peers are on this machine.

    Raises:
        InvalidArgumentError: names the peer whose address isn't a loopback one.
    """
    for peer, address in () if peers.credentials else peers.addresses.items():
        host = address.rpartition(":")[0].strip("[]")
        try:
            is_loopback = ipaddress.ip_address(host).is_loopback
        except ValueError:
            is_loopback = host == "localhost"
        if not is_loopback:
            raise InvalidArgumentError(
                f"{peer} is at {address} and there is no TLS",
                field="consensus.peers",
                limit="a loopback address, or TLS",
            )
