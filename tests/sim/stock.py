"""Unmodified pysyncobj in the simulator; its violations show that the checks work.

Only what the library imports is replaced: its clock, its randomness, its transport, and the file
calls of its journal and of its dumps, which go to the simulated disk.
"""

from __future__ import annotations

import errno
import importlib
import io
import logging
import pickle
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

from tests.sim.disk import Inode
from tests.sim.network import Network
from tests.sim.oracle import Oracle
from tests.sim.process import Process, running
from tests.sim.requests import Answer, Request, Seen, Verdict

# The library has no types: all of it is Any here.
stock_engine: Any = importlib.import_module("pysyncobj.syncobj")
stock_journal: Any = importlib.import_module("pysyncobj.journal")
stock_serializer: Any = importlib.import_module("pysyncobj.serializer")
Node: Any = importlib.import_module("pysyncobj.node").Node
Transport: Any = importlib.import_module("pysyncobj.transport").Transport

TICK_S = 0.02
READ_CREEP_S = 1e-5
COMPACTION_ENTRIES_MIN = 40


class StableHashName(Node):  # type: ignore[misc]
    """A node's name, with a hash that is the same in every interpreter."""

    def __hash__(self) -> int:
        return zlib.crc32(str(self.id).encode())


class FileView(io.RawIOBase):
    """A file of the simulated disk, as `open` returns one."""

    def __init__(self, name: str, mode: str) -> None:
        super().__init__()
        self._process = running()
        self._disk = self._process.disk
        if "w" in mode or ("a" in mode and not self._disk.exists(name)):
            self.inode = self._disk.create(self._process, name)
        else:
            self.inode = self._disk.inode(name)
        self._at = len(self.inode.seen) if "a" in mode else 0
        self._reads = "r" in mode

    def fileno(self) -> int:
        Mapping.opened = self.inode
        return 0

    def readable(self) -> bool:
        return self._reads

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = 0) -> int:
        self._at = (0, self._at, len(self.inode.seen))[whence] + offset
        return self._at

    def tell(self) -> int:
        return self._at

    def readinto(self, buffer: Any) -> int:
        data = self.inode.seen[self._at : self._at + len(buffer)]
        buffer[: len(data)] = data
        self._at += len(data)
        return len(data)

    def write(self, data: Any) -> int:
        count = self._disk.write(self._process, self.inode, self._at, bytes(data))
        self._at += count
        return count


class Mapping:
    """A memory-mapped file: stores go to the page cache and are never synced."""

    opened: Inode

    def __init__(self, _fileno: int, _length: int) -> None:
        self._inode = Mapping.opened
        self._process = running()
        self._disk = self._process.disk

    def size(self) -> int:
        return len(self._inode.seen)

    def resize(self, length: int) -> None:
        self._disk.truncate(self._process, self._inode, length)

    def __getitem__(self, where: slice) -> bytes:
        return bytes(self._inode.seen[where])

    def __setitem__(self, where: slice, data: bytes) -> None:
        self._disk.write(self._process, self._inode, where.start, data)

    def flush(self) -> None:
        self._disk.sync(self._process, self._inode)

    def close(self) -> None:
        """Nothing to give back."""


class Files:
    """The functions of `os`, `os.path`, `mmap` and `shutil` that the library uses."""

    path: Any
    mmap = Mapping
    O_RDONLY = 0

    @staticmethod
    def exists(name: str) -> bool:
        return running().disk.exists(name)

    isfile = exists

    @staticmethod
    def move(source: str, target: str) -> None:
        if not running().disk.exists(source):
            raise FileNotFoundError(errno.ENOENT, "no such file", source)
        running().disk.rename(running(), source, target)

    rename = move


Files.path = Files


def open_file(name: str, mode: str = "r") -> io.RawIOBase:
    """`open`, on the disk of the running process."""
    return FileView(name, mode)


class ProcessRandom:
    """The `random` module of the running process."""

    @staticmethod
    def random() -> float:
        return running().random.random()


def monotonic_s() -> float:
    """The running process's clock; each read takes time, or the library would spin forever."""
    process = running()
    process.block(READ_CREEP_S)
    return process.monotonic_s()


@contextmanager
def installed() -> Iterator[None]:
    """Put the simulator under the library, for as long as this lasts."""
    with ExitStack() as stack:
        for module, names in SEAMS.items():
            for name, value in names.items():
                stack.enter_context(patch.object(module, name, value, create=name == "open"))
        stack.callback(logging.getLogger("pysyncobj").setLevel, logging.NOTSET)
        logging.getLogger("pysyncobj").setLevel(logging.CRITICAL + 1)
        yield


class NoPoller:
    """There is nothing to poll."""

    def poll(self, wait_s: float) -> None:
        """Return at once."""


SEAMS: dict[Any, dict[str, Any]] = {
    stock_engine: {
        "monotonicTime": monotonic_s,
        "random": ProcessRandom,
        "os": Files,
        "createPoller": lambda _kind: NoPoller(),
    },
    stock_journal: {"open": open_file, "os": Files, "mmap": Files, "shutil": Files},
    stock_serializer: {"open": open_file, "os": Files, "atomicReplace": Files.move},
}


class StockTransport(Transport):  # type: ignore[misc]
    """The library's transport, over the simulated network; its messages are pickled as they are."""

    def __init__(self, sync_obj: Any, own: Any, others: Any) -> None:
        super().__init__(sync_obj, own, others)
        self.end: StockNode = sync_obj.end
        self.end.transport = self
        self.peers = {node.id: node for node in others}

    def send(self, node: Any, message: Any) -> bool:
        self.end.process.point(f"send {message['type']}")
        return self.end.network.send(self.end, node.id, None, pickle.dumps(message))

    def destroy(self) -> None:
        """Nothing to close."""


class StockMachine(stock_engine.SyncObj):  # type: ignore[misc]
    """A replicated set of keys, as the library's users write one."""

    def __init__(self, end: StockNode, others: list[Any], conf: Any) -> None:
        self.end = end
        super().__init__(
            StableHashName(end.process.name),
            others,
            conf,
            nodeClass=StableHashName,
            transportClass=StockTransport,
        )
        self.keys: dict[str, int] = {}

    @stock_engine.replicated  # type: ignore[untyped-decorator]
    def put(self, key: str) -> int:
        self.keys[key] = 1
        return int(self.raftLastApplied) + 1

    def _SyncObj__doApplyCommand(self, command: bytes) -> Any:  # noqa: N802 - the library's name
        self.end.oracle.applied(self.end.process.name, self.raftLastApplied + 1, command)
        return stock_engine.SyncObj._SyncObj__doApplyCommand(self, command)


class StockNode:
    """One incarnation of a replica that runs the stock library."""

    def __init__(
        self, process: Process, network: Network, oracle: Oracle, names: list[str]
    ) -> None:
        self.process, self.network, self.oracle = process, network, oracle
        self.transport: StockTransport
        self._names = names
        self.machine: StockMachine

    def start(self) -> None:
        conf = stock_engine.SyncObjConf(
            autoTick=False,
            useFork=False,
            logCompactionMinEntries=COMPACTION_ENTRIES_MIN,
            journalFile="journal",
            fullDumpFile="dump",
            onStateChanged=self._state_changed,
        )
        others = [StableHashName(name) for name in self._names if name != self.process.name]
        self.machine = StockMachine(self, others, conf)
        self.network.join(self)
        self._tick()

    def _state_changed(self, _old: int, new: int) -> None:
        if new == 2:
            self.oracle.leader(self.process.name, self.machine.raftCurrentTerm)

    def _tick(self) -> None:
        self._guarded(self.machine.doTick)
        self.process.loop.call_later(TICK_S, self._tick)

    def _guarded(self, call: Callable[..., Any], *args: Any) -> None:
        """Log exceptions and continue, as the library's own thread does."""
        try:
            call(*args)
        except Exception as error:  # noqa: BLE001 - what the library does
            self.process.world.note(self.process.name, f"exception {error!r}"[:120])

    def up(self, peer: str, _epoch: int) -> None:
        self._guarded(self.transport._onNodeConnected, self.transport.peers[peer])

    def down(self, peer: str, _epoch: int) -> None:
        self._guarded(self.transport._onNodeDisconnected, self.transport.peers[peer])

    def receive(self, peer: str, _epoch: int, frame: bytes) -> None:
        self.process.point("receive")
        message = pickle.loads(frame)  # noqa: S301 - what the library does
        self._guarded(self.transport._onMessageReceived, self.transport.peers[peer], message)

    def handle(self, request: Request, reply: Callable[[Answer], None]) -> None:
        """A put; there are no sessions and no reads to speak of."""

        def done(index: int | None, error: int) -> None:
            self.process.point("callback")
            if error == stock_engine.FAIL_REASON.SUCCESS:
                reply(Answer(Verdict.DONE, index or 0, True, index or 0, request.value))
            else:
                reply(Answer(Verdict.UNKNOWN))

        self._guarded(
            partial(self.machine.put, f"{request.client}/{request.sequence}", callback=done)
        )

    def seen(self) -> Seen | None:
        machine = self.machine
        log: Any = machine._SyncObj__raftLog
        if not len(log):
            return None
        return Seen(
            term=machine.raftCurrentTerm,
            leads=machine._isLeader(),
            commit=machine.raftCommitIndex,
            applied=machine.raftLastApplied,
            last=log[-1][1],
            log_entries=len(log),
        )

    def state(self) -> bytes:
        return repr(sorted(self.machine.keys)).encode()

    def readmit(self, node: str, incarnation: int) -> None:
        """The library knows no such thing."""
        raise NotImplementedError(f"{node} {incarnation}")

    def holds(self, request: Request) -> bool:
        """Whether a put is there."""
        return f"{request.client}/{request.sequence}" in self.machine.keys
