"""The embedded engine's ports, on the simulated clock, disk and network of one process."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from kvorum.consensus.embedded.ports import (
    Append,
    DiskError,
    Done,
    Lane,
    LinkHandler,
    Operation,
    ReadDone,
    Rename,
    Sync,
    SyncDirectory,
    Truncate,
    Unlink,
)
from kvorum.consensus.embedded.transport.messages import AppendEntries as AppendMessage
from kvorum.consensus.embedded.transport.messages import (
    Hello,
    Reject,
    RequestVote,
    VoteReply,
    Welcome,
    decode,
)
from kvorum.consensus.errors import DiskFailedError, DiskFullError
from tests.sim.network import Network
from tests.sim.oracle import Oracle
from tests.sim.process import Process
from tests.sim.world import Event

WRITE_S = 0.00003
FREE_BYTES = 1 << 30


class SimClock:
    """Time of the process, and callbacks at it."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def now_s(self) -> float:
        return self._process.monotonic_s()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._at(0.0, callback, "callback")

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Event:
        return self._at(max(0.0, delay_s) / self._process.clock.rate, callback, "timer")

    def _at(self, delay_s: float, callback: Callable[[], None], what: str) -> Event:
        process = self._process

        def call() -> None:
            process.point(what)
            callback()

        return process.world.at(process.now_s() + delay_s, call, process)


@dataclass
class _Batch:
    """The sequential operations of one lane, and their completion callback."""

    steps: deque[Callable[[], float]]
    done: Callable[[DiskError | None], None]


@dataclass
class SimDiskPort:
    """One process' view of its host's disk; every operation is an effect of its own."""

    process: Process
    _lanes: dict[Lane, deque[_Batch]] = field(default_factory=dict)
    _is_closed: bool = False

    def names(self) -> list[str]:
        self.process.point("list names")
        return self.process.disk.names()

    def size(self, name: str) -> int:
        disk = self.process.disk
        return len(disk.inode(name).seen) if disk.exists(name) else 0

    def read(self, name: str, offset: int, size_bytes: int) -> bytes:
        self.process.point(f"read {name}")
        try:
            return bytes(self.process.disk.inode(name).seen[offset : offset + size_bytes])
        except OSError as error:
            raise translated(error) from error

    def run(self, operations: Sequence[Operation]) -> None:
        for operation in operations:
            if isinstance(operation, Sync | SyncDirectory):
                self.process.block(self.process.disk.sync_wait_s())
            try:
                self.process.block(self._do(operation))
            except OSError as error:
                raise translated(error) from error

    def submit(self, lane: Lane, operations: Sequence[Operation], done: Done) -> None:
        steps: deque[Callable[[], float]] = deque()
        for operation in operations:
            # A sync makes data durable when it completes, not when it is requested.
            if isinstance(operation, Sync | SyncDirectory):
                steps.append(self.process.disk.sync_wait_s)
            steps.append(partial(self._do, operation))
        self._enqueue(lane, _Batch(steps, done))

    def submit_read(
        self, lane: Lane, name: str, offset: int, size_bytes: int, done: ReadDone
    ) -> None:
        found: list[bytes] = []

        def read() -> float:
            self.process.point(f"read {name}")
            found.append(bytes(self.process.disk.inode(name).seen[offset : offset + size_bytes]))
            return WRITE_S

        self._enqueue(lane, _Batch(deque([read]), lambda error: done(error or found[0])))

    def free_bytes(self) -> int:
        return 0 if self.process.disk.full else FREE_BYTES

    def close(self) -> None:
        self._is_closed = True

    def _enqueue(self, lane: Lane, batch: _Batch) -> None:
        waiting = self._lanes.setdefault(lane, deque())
        waiting.append(batch)
        if len(waiting) == 1:
            self._later(WRITE_S, lambda: self._step(lane))

    def _later(self, delay_s: float, call: Callable[[], None]) -> None:
        process = self.process
        process.world.at(process.now_s() + delay_s, call, process)

    def _step(self, lane: Lane) -> None:
        """Do the next operation of a lane; in the real disk a thread does it, here an event."""
        batch = self._lanes[lane][0]
        error: DiskError | None = None
        wait_s = 0.0
        if batch.steps:
            try:
                wait_s = batch.steps.popleft()()
            except OSError as failure:
                error = translated(failure)
                batch.steps.clear()
        if batch.steps:
            self._later(wait_s, lambda: self._step(lane))
        else:
            self._later(wait_s, lambda: self._finish(lane, error))

    def _finish(self, lane: Lane, error: DiskError | None) -> None:
        waiting = self._lanes[lane]
        batch = waiting.popleft()
        if waiting:
            self._later(WRITE_S, lambda: self._step(lane))
        if not self._is_closed:
            self.process.point("disk done")
            batch.done(error)

    def _do(self, operation: Operation) -> float:
        """Perform one operation; return how long it takes."""
        process, disk = self.process, self.process.disk
        match operation:
            case Append(name, data):
                inode = disk.inode(name) if disk.exists(name) else disk.create(process, name)
                written = disk.write(process, inode, len(inode.seen), data)
                if written < len(data):
                    raise OSError(errno.ENOSPC, "no space left on device")
            case Sync(name):
                disk.sync(process, disk.inode(name))
            case Truncate(name, size_bytes):
                disk.truncate(process, disk.inode(name), size_bytes)
            case Rename(source, target):
                disk.rename(process, source, target)
            case Unlink(name):
                if disk.exists(name):
                    disk.unlink(process, name)
            case SyncDirectory():
                disk.sync_directory(process)
        return WRITE_S


def translated(error: OSError) -> DiskError:
    """Translate a disk error into the port's error."""
    if error.errno == errno.ENOSPC:
        return DiskFullError(f"no room: {error}", field="disk")
    return DiskFailedError(f"the disk failed: {error}", field="disk")


@dataclass
class SimLinks:
    """One process' links to its peers."""

    process: Process
    network: Network
    oracle: Oracle
    _handler: LinkHandler | None = None

    def start(self, handler: LinkHandler) -> None:
        self._handler = handler
        self.network.join(self)

    def send(self, peer: str, epoch: int, frame: bytes) -> None:
        self.process.point(f"send to {peer}")
        self._overhear(peer, frame)
        self.network.send(self, peer, epoch, frame)

    def _overhear(self, peer: str, frame: bytes) -> None:
        """Report a sent message to the oracle: the state that it promises must be durable."""
        message, name = decode(frame), self.process.name
        if isinstance(message, Hello | Welcome | Reject):
            return
        self.oracle.spoke(name, message.term)
        if isinstance(message, VoteReply) and message.granted:
            self.oracle.voted(name, message.term, peer)
        elif isinstance(message, RequestVote):
            self.oracle.voted(name, message.term, name)
        elif isinstance(message, AppendMessage):
            self.oracle.leader(name, message.term)

    def disconnect(self, peer: str, epoch: int) -> None:
        self.process.point(f"disconnect {peer}")
        self.network.close(self, peer, epoch)

    def close(self) -> None:
        self._handler = None
        if not self.process.dead:
            self.network.leave(self.process.name, silently=False)

    def up(self, peer: str, epoch: int) -> None:
        self.process.point(f"connected {peer}")
        if self._handler is not None:
            self._handler.connected(peer, epoch)

    def down(self, peer: str, epoch: int) -> None:
        self.process.point(f"disconnected {peer}")
        if self._handler is not None:
            self._handler.disconnected(peer, epoch)

    def receive(self, peer: str, epoch: int, frame: bytes) -> None:
        self.process.point(f"frame from {peer}")
        if self._handler is not None:
            self._handler.received(peer, epoch, frame)
