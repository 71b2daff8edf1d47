"""One replica whose peers are scripted by the test, frame by frame."""

from __future__ import annotations

from kvorum.consensus.embedded.pysyncobj_loader import NO_OP
from kvorum.consensus.embedded.replica import Replica
from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.transport.messages import (
    AppendEntries,
    Hello,
    Message,
    PreVoteReply,
    VoteReply,
    Welcome,
    decode,
    encode,
)
from tests.unit.consensus.embedded.world import STEP_S, Kv, MemoryDisk, World


class Rig:
    """Replica n0 of a group whose other members the test simulates."""

    def __init__(self, count: int = 3, **settings: object) -> None:
        self.world = World(count, settings=settings)
        self.peers = self.world.names[1:]
        self.world.boot("n0")
        self.sent: list[tuple[str, Message]] = []
        self.epoch = 0
        for peer in self.peers:
            self.connect(peer)
        self.settle()

    @property
    def replica(self) -> Replica:
        return self.world.replicas["n0"]

    @property
    def machine(self) -> Kv:
        return self.world.machines["n0"]

    @property
    def disk(self) -> MemoryDisk:
        return self.world.disks["n0"]

    def connect(self, peer: str, incarnation: int = 0, readmitted: int = 0) -> None:
        self.epoch += 1
        self.world.epochs[frozenset(("n0", peer))] = self.epoch
        self.replica.connected(peer, self.epoch)
        number = incarnation or 1000 + int(peer[1:])
        voters = tuple(self.world.names)
        self.receive(peer, Hello(FORMAT_VERSION, "c", "g", peer, voters, number, readmitted))
        self.receive(peer, Welcome(ready=True))

    def receive(self, peer: str, message: Message) -> None:
        epoch = self.world.epochs[frozenset(("n0", peer))]
        self.replica.received(peer, epoch, encode(message))

    def settle(self, seconds: float = 8 * STEP_S) -> None:
        """Let the replica work and its disk sync."""
        self.world.run(seconds)
        self.sent += [(peer, decode(frame)) for _, peer, frame in self.world.sent]
        self.world.sent.clear()

    def take(self, kind: type[Message]) -> list[Message]:
        """Return the messages of one type that were sent since the last call."""
        self.settle()
        found = [message for _, message in self.sent if isinstance(message, kind)]
        self.sent = [each for each in self.sent if not isinstance(each[1], kind)]
        return found

    def lead(self) -> None:
        """Let the replica be elected by all its peers."""
        self.world.run(1.05)
        for peer in self.peers:
            self.receive(peer, PreVoteReply(self.term, self.term, granted=True))
        self.settle()
        for peer in self.peers:
            self.receive(peer, VoteReply(self.term, granted=True))
        self.settle()
        assert self.replica.raft.is_leader

    @property
    def term(self) -> int:
        return self.replica.raft.term

    def append(
        self, peer: str, term: int, prev: tuple[int, int], *terms: int, commit: int = 0
    ) -> None:
        """Let `peer` lead and send entries of these terms."""
        entries = [(entry_term, NO_OP) for entry_term in terms]
        self.receive(peer, AppendEntries(term, 1, commit, prev[0], prev[1], entries))
        self.settle()

    def terms(self) -> list[int]:
        """The terms of all entries in the log."""
        return [term for _, _, term in self.replica.raft.journal[:]]
