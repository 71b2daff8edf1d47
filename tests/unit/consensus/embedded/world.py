"""An in-process environment for replicas: virtual time, disks that lose unsynced data, links.

It is small and deterministic, because each test reproduces one defect. `tests/sim` injects random
faults.
"""

from __future__ import annotations

import dataclasses
import heapq
import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

import msgspec

from kvorum.consensus.embedded.ports import (
    Append,
    DiskError,
    Done,
    Lane,
    LinkHandler,
    Operation,
    Ports,
    ReadDone,
    Rename,
    Sync,
    SyncDirectory,
    Truncate,
    Unlink,
)
from kvorum.consensus.embedded.replica import Replica
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.ticker import Ticker
from kvorum.consensus.errors import CorruptSnapshotError, UnknownCommandError
from kvorum.consensus.interface import Applied, Event
from kvorum.core.errors import KvorumError

STEP_S = 0.0005


class Kv:
    """A state machine whose commands are `key=value`, plus a few that fail."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.applied: list[tuple[int, bytes]] = []

    def apply(self, index: int, command: bytes) -> bytes:
        self.applied.append((index, command))
        if command == b"!poison":
            raise KeyError("poison")
        if command == b"!unknown":
            raise UnknownCommandError("a command of a later version")
        key, _, value = command.decode().partition("=")
        self.values[key] = value
        return str(len(self.values)).encode()

    def snapshot(self) -> Iterator[bytes]:
        frozen = sorted(self.values.items())

        def chunks() -> Iterator[bytes]:
            for batch in (frozen[at : at + 8] for at in range(0, len(frozen), 8)):
                yield msgspec.msgpack.encode(batch)

        return chunks()

    def restore(self) -> KvRestoration:
        return KvRestoration(self)


@dataclass
class KvRestoration:
    kv: Kv
    found: dict[str, str] = field(default_factory=dict)

    def feed(self, chunk: bytes) -> None:
        try:
            self.found.update(msgspec.msgpack.decode(chunk, type=list[tuple[str, str]]))
        except msgspec.MsgspecError as error:
            raise CorruptSnapshotError(str(error)) from error

    def finish(self) -> None:
        self.kv.values = self.found


class Timer:
    def __init__(self, call: Callable[[], None]) -> None:
        self.call: Callable[[], None] | None = call

    def cancel(self) -> None:
        self.call = None


class Clock:
    """A clock that the test advances."""

    def __init__(self) -> None:
        self.time_s = 1000.0
        self._calls: list[tuple[float, int, Timer]] = []
        self._numbers = itertools.count()

    def now_s(self) -> float:
        return self.time_s

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.call_later(0.0, callback)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        timer = Timer(callback)
        heapq.heappush(self._calls, (self.time_s + delay_s, next(self._numbers), timer))
        return timer

    def run(self, until_s: float) -> None:
        while self._calls and self._calls[0][0] <= until_s:
            at_s, _, timer = heapq.heappop(self._calls)
            self.time_s = max(self.time_s, at_s)
            if timer.call is not None:
                timer.call()
        self.time_s = until_s


class MemoryDisk:
    """An in-memory directory. `crash` keeps synced data, and optionally unsynced data.

    As on Linux, what a failed sync left can be read, but no later sync makes it durable.

    Attributes:
        sync_s: seconds that a sync takes; `fail`: raised by the next operation of that type.
    """

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.files: dict[str, bytearray] = {}
        self.synced: dict[str, int] = {}
        self.sync_s = STEP_S
        self.free = 1 << 40
        self.fail: dict[type, DiskError] = {}
        self.syncs = 0
        self._busy_until_s: dict[Lane, float] = {}
        self._generation = 0
        self._broken = False
        self._sync_failed: set[str] = set()

    def names(self) -> list[str]:
        return sorted(self.files)

    def size(self, name: str) -> int:
        return len(self.files.get(name, b""))

    def read(self, name: str, offset: int, size_bytes: int) -> bytes:
        return bytes(self.files[name][offset : offset + size_bytes])

    def run(self, operations: Sequence[Operation]) -> None:
        for operation in operations:
            self._do(operation)

    def _do(self, operation: Operation) -> None:
        error = self.fail.pop(type(operation), None)
        if error is not None:
            if isinstance(operation, Sync):
                self._sync_failed.add(operation.name)
            raise error
        match operation:
            case Append(name, data):
                self.files.setdefault(name, bytearray()).extend(data)
            case Sync(name):
                self.syncs += 1
                if name not in self._sync_failed:
                    self.synced[name] = len(self.files[name])
            case Truncate(name, size_bytes):
                del self.files[name][size_bytes:]
            case Rename(source, target):
                self.files[target] = self.files.pop(source)
                self.synced[target] = self.synced.pop(source, 0)
                self._sync_failed.discard(target)
            case Unlink(name):
                self.files.pop(name, None)
                self.synced.pop(name, None)
                self._sync_failed.discard(name)
            case SyncDirectory():
                pass

    def submit(self, lane: Lane, operations: Sequence[Operation], done: Done) -> None:
        generation = self._generation

        def act() -> None:
            if generation != self._generation:
                return
            error: DiskError | None = None
            try:
                self.run(operations)
            except KvorumError as failure:
                error = failure  # type: ignore[assignment]
            done(error)

        self._later(lane, self.sync_s, act)

    def submit_read(
        self, lane: Lane, name: str, offset: int, size_bytes: int, done: ReadDone
    ) -> None:
        generation = self._generation

        def act() -> None:
            if generation == self._generation:
                done(self.read(name, offset, size_bytes))

        self._later(lane, STEP_S, act)

    def _later(self, lane: Lane, delay_s: float, act: Callable[[], None]) -> None:
        at = max(self._busy_until_s.get(lane, 0.0), self.clock.now_s()) + delay_s
        self._busy_until_s[lane] = at
        self.clock.call_later(at - self.clock.now_s(), act)

    def free_bytes(self) -> int:
        return self.free

    def close(self) -> None:
        self._generation += 1

    def crash(self, *, keep_unsynced: bool = False) -> None:
        self.close()
        self._busy_until_s.clear()
        if not keep_unsynced:
            for name, data in self.files.items():
                del data[self.synced.get(name, 0) :]


class Links:
    """One replica's end of the network."""

    def __init__(self, world: World, node: str) -> None:
        self.world, self.node = world, node
        self.handler: LinkHandler | None = None

    def start(self, handler: LinkHandler) -> None:
        self.handler = handler
        self.world.connect_all()

    def send(self, peer: str, epoch: int, frame: bytes) -> None:
        self.world.send(self.node, peer, epoch, frame)

    def disconnect(self, peer: str, epoch: int) -> None:
        if self.world.epochs.get(frozenset((self.node, peer))) == epoch:
            self.world.cut(self.node, peer)
            self.world.clock.call_later(0.2, self.world.connect_all)

    def close(self) -> None:
        self.handler = None
        for peer in self.world.names:
            if peer != self.node:
                self.world.cut(self.node, peer)


@dataclass
class World:
    """A group of replicas and the network between them.

    Two worlds with the same `clock` and `tickers` are two groups in the same processes.
    """

    count: int = 3
    settings: dict[str, object] = field(default_factory=dict)
    clock: Clock = field(default_factory=Clock)
    tickers: dict[str, Ticker] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.names = [f"n{number}" for number in range(self.count)]
        self.disks = {name: MemoryDisk(self.clock) for name in self.names}
        self.replicas: dict[str, Replica] = {}
        self.machines: dict[str, Kv] = {}
        self.links: dict[str, Links] = {}
        self.events: dict[str, list[Event]] = {name: [] for name in self.names}
        self.epochs: dict[frozenset[str], int] = {}
        self.severed: set[frozenset[str]] = set()
        self.paused: dict[str, list[Callable[[], None]]] = {}
        self.sent: list[tuple[str, str, bytes]] = []
        self._numbers = itertools.count(1)
        self._seeds = itertools.count(7)

    def boot(self, *names: str, **settings: object) -> None:
        for name in names or self.names:
            self.machines[name] = Kv()
            self.links[name] = Links(self, name)
            ports = Ports(
                self.clock, random.Random(next(self._seeds)), self.disks[name], self.links[name]
            )
            made = EmbeddedSettings("c", "g", name, tuple(self.names))
            made = dataclasses.replace(made, **self.settings, **settings)  # type: ignore[arg-type]
            replica = Replica(made, self.machines[name], ports, self.tickers.get(name))
            replica.subscribe(self.events[name].append)
            self.replicas[name] = replica
            replica.start()

    def crash(self, *names: str, keep_unsynced: bool = False) -> None:
        for name in names or self.names:
            replica = self.replicas.pop(name)
            replica._closed = True
            self.disks[name].crash(keep_unsynced=keep_unsynced)
            self.links[name].close()

    # The network.

    def connect_all(self) -> None:
        for pair in itertools.combinations(self.names, 2):
            key = frozenset(pair)
            ends = [self.links.get(name) for name in pair]
            if key in self.epochs or key in self.severed:
                continue
            if all(end is not None and end.handler is not None for end in ends):
                epoch = self.epochs[key] = next(self._numbers)
                for name, other in (pair, pair[::-1]):
                    self._deliver(name, partial(_connected, other, epoch))

    def cut(self, one: str, other: str) -> None:
        epoch = self.epochs.pop(frozenset((one, other)), None)
        if epoch is not None:
            for name, peer in ((one, other), (other, one)):
                self._deliver(name, partial(_disconnected, peer, epoch))

    def isolate(self, name: str) -> None:
        for other in self.names:
            if other != name:
                self.severed.add(frozenset((name, other)))
                self.cut(name, other)

    def heal(self) -> None:
        self.severed.clear()
        self.connect_all()

    def send(self, source: str, target: str, epoch: int, frame: bytes) -> None:
        self.sent.append((source, target, frame))
        if self.epochs.get(frozenset((source, target))) == epoch:
            self._deliver(target, partial(_received, source, epoch, frame))

    def _deliver(self, name: str, call: Callable[[LinkHandler], None]) -> None:
        def arrive() -> None:
            links = self.links.get(name)
            if links is not None and links.handler is not None:
                call(links.handler)

        self.clock.call_later(STEP_S, arrive)

    # Test actions.

    def run(self, seconds: float) -> None:
        self.clock.run(self.clock.time_s + seconds)

    def leader(self, within_s: float = 10.0) -> str:
        for _ in range(int(within_s / 0.05)):
            led = [name for name, replica in self.replicas.items() if replica.raft.is_leader]
            if led and max(r.raft.term for r in self.replicas.values()) == max(
                self.replicas[name].raft.term for name in led
            ):
                return max(led, key=lambda name: self.replicas[name].raft.term)
            self.run(0.05)
        raise AssertionError(f"no leader: {[r.status() for r in self.replicas.values()]}")

    def propose(self, name: str, command: str, deadline_s: float = 5.0) -> list[object]:
        outcomes: list[object] = []
        self.replicas[name].propose(command.encode(), deadline_s, outcomes.append)
        return outcomes

    def write(self, name: str, *commands: str) -> None:
        outcomes = [self.propose(name, command) for command in commands]
        self.run(1.0)
        assert all(len(each) == 1 and isinstance(each[0], Applied) for each in outcomes), outcomes


def _connected(peer: str, epoch: int, handler: LinkHandler) -> None:
    handler.connected(peer, epoch)


def _disconnected(peer: str, epoch: int, handler: LinkHandler) -> None:
    handler.disconnected(peer, epoch)


def _received(peer: str, epoch: int, frame: bytes, handler: LinkHandler) -> None:
    handler.received(peer, epoch, frame)
