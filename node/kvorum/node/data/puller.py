"""Reads replicated blocks from a peer's arena directly into this node's.

The grants stay in this process from reservation to commit, so no cancellation in the control
process can free memory that a thread still writes to.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain, groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.node.data.peer_reader import PULL_S_MAX, STALL_S, PeerReader
from kvorum.node.engine.events.base import Miss, NamespaceId, Outcome, ReplicaBlock
from kvorum.node.engine.events.blocks import (
    AbortReplica,
    BeginReplicas,
    CommitReplicas,
    EvictAhead,
    ReplicaGrant,
)
from kvorum.node.ipc.messages import PullReplicas
from kvorum.node.runtime.driver import Driver
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.stream import LONG_SLICE_S, Timeouts
from kvorum.wire.connections.stripes import windows_of
from kvorum.wire.frames.header import LOCATE, Header, Opcode
from kvorum.wire.frames.pulls import PullArgs, PullItem, PullLocation, pack_pull, parse_location

if TYPE_CHECKING:  # it loads the plug-in modules, which take memory
    from kvorum.wire.connections.one_sided import OneSidedReader

_Result: TypeAlias = "Outcome | Miss | KvorumError"

_ARENA_SHARES: Final = 4
"""Blocks in flight from one peer reserve at most one such share of the arena."""
_WINDOWS_MIN: Final = 2
"""A share is reserved in at least so many windows, and exceeded by less than one."""
_LEASED_BYTES_MAX: Final = 16 << 20
"""Blocks whose locations are requested together. They count against the sender's grant limit."""
_SIZE: Final = attrgetter("size")
_PARENT: Final = attrgetter("parent")
_MISSES: Final = {bytes((miss,)): miss for miss in Miss}


class _Target(NamedTuple):
    """A block with reserved memory; `position` is its place in the request."""

    position: int
    block: ReplicaBlock
    grant: ReplicaGrant
    size: int


class _Running(NamedTuple):
    """A pull's blocks, parents first; their slots; and the positions that it must not store."""

    blocks: Sequence[ReplicaBlock]
    slots: set[int]
    discarded: set[int]


class ReplicaPuller:
    """Serves `PullReplicas`. `before_commit` is called with each block that has arrived."""

    def __init__(
        self,
        driver: Driver,
        capacity_bytes: int,
        peers: PeerReader,
        before_commit: Callable[[ReplicaBlock], None],
    ) -> None:
        self._before_commit = before_commit
        self._driver = driver
        self._round_bytes = capacity_bytes // _ARENA_SHARES
        self._peers = peers
        self._running: dict[object, _Running] = {}

    def pull(self, request: PullReplicas) -> asyncio.Task[tuple[_Result, ...]]:
        """Store the blocks in order. Those that arrived before a failure are kept.

        Raises:
            KvorumError: the transfer failed, or a block arrived corrupt.
        """
        running = _Running(request.blocks, {block.slot for block in request.blocks}, set())
        task = asyncio.ensure_future(self._pull(request, running.discarded))
        self._running[task] = running
        task.add_done_callback(self._running.pop)
        return task

    def discard(
        self, slots: Collection[int], matches: Callable[[ReplicaBlock], bool] = lambda _: True
    ) -> None:
        """Keep the pulls requested so far from storing some blocks, and their descendants."""
        for running in self._running.values():
            if not any(slot in slots for slot in running.slots):
                continue
            names = set[tuple[NamespaceId, int, bytes]]()
            for position, block in enumerate(running.blocks):
                is_descendant = (block.namespace, block.slot, block.parent) in names
                if is_descendant or (block.slot in slots and matches(block)):
                    names.add((block.namespace, block.slot, block.key))
                    running.discarded.add(position)

    async def _pull(self, request: PullReplicas, discarded: set[int]) -> tuple[_Result, ...]:
        timeouts = Timeouts(time.monotonic() + PULL_S_MAX, STALL_S, slice_s=LONG_SLICE_S)
        results = dict[int, _Result]()
        block_sizes = [sum(map(sum, block.frame_sizes)) for block in request.blocks]
        bytes_max = min(limits.BULK_WINDOW_BYTES_MAX, self._round_bytes // _WINDOWS_MIN)
        windows = deque(windows_of(block_sizes, bytes_max))
        while windows:
            targets, arrived = list[_Target](), dict[int, Miss | None]()
            try:
                while windows and sum(map(_SIZE, targets)) < self._round_bytes:
                    window = windows.popleft()
                    targets += await self._reserve(request.blocks, block_sizes, window, results)
                if targets:
                    read = _Read(self._driver, targets, arrived, timeouts)
                    sizes = list(map(_SIZE, targets))
                    await self._peers.read(
                        request.source, sizes, read.move, timeouts, read.move_one_sided
                    )
            finally:
                stale = [one.position for one in targets if one.position in discarded]
                arrived.update(dict.fromkeys(stale, Miss.INVALIDATED))
                results.update(self._finish(targets, arrived))
        return tuple([results[position] for position in range(len(results))])

    async def _reserve(
        self,
        all_blocks: Sequence[ReplicaBlock],
        sizes: Sequence[int],
        window: slice,
        results: dict[int, _Result],
    ) -> list[_Target]:
        """Reserve memory for the new blocks of a window, and add the others to `results`."""
        blocks = all_blocks[window]
        parts = [(block.key, size) for block in blocks for size in map(sum, block.frame_sizes)]
        namespace, parents = blocks[-1].namespace, list(map(_PARENT, blocks))
        freed: int | None = 0
        while freed is not None:
            await asyncio.sleep(0)  # evictions take time
            freed = self._driver.apply(EvictAhead(namespace, parts, freed, parents=parents))
        targets = []
        for position, reply in enumerate(self._driver.apply(BeginReplicas(blocks)), window.start):
            if isinstance(reply, ReplicaGrant):
                targets.append(_Target(position, all_blocks[position], reply, sizes[position]))
            else:
                results[position] = reply
        return targets

    def _finish(
        self, targets: Sequence[_Target], arrived: dict[int, Miss | None]
    ) -> dict[int, _Result]:
        """Commit the blocks that arrived intact, and release the memory of the others."""
        results: dict[int, _Result] = {}
        intact: dict[int, int] = {}  # grants by position
        for position, block, grant, _ in targets:
            miss = arrived.get(position, Miss.TIMEOUT)
            if miss is None:
                self._before_commit(block)
                intact[position] = grant.id
            else:
                self._driver.apply(AbortReplica(grant.id))
                results[position] = miss
        outcomes = self._driver.apply(CommitReplicas(list(intact.values())))
        results.update(zip(intact, outcomes, strict=True))
        return results


class _Read(NamedTuple):
    """The blocking part of a pull. `arrived` receives None for an intact block, or a miss."""

    driver: Driver
    targets: Sequence[_Target]
    arrived: dict[int, Miss | None]
    timeouts: Timeouts

    def move(self, conn: Connection, window: slice) -> bool:
        """Read the targets of a window that have not arrived yet."""
        for target, header, body in self._pull(conn, window, 0):
            self.arrived[target.position] = self._receive(conn, target, header, body)
        return True

    def move_one_sided(self, conn: Connection, reader: OneSidedReader) -> bool:
        """Read targets through a transport until one fails; return whether all have arrived."""
        try:
            for window in windows_of(list(map(_SIZE, self.targets)), _LEASED_BYTES_MAX):
                if not self._move_located(conn, reader, window):
                    return False
        except KvorumError as error:
            if error is not conn.node_error:  # a node may refuse a lease and still send the block
                raise
            return False
        return True

    def _move_located(self, conn: Connection, reader: OneSidedReader, window: slice) -> bool:
        is_working = True
        for target, header, body in self._pull(conn, window, LOCATE):
            if not header.flags & LOCATE:  # a miss, or the node no longer offers locations
                self.arrived[target.position] = self._receive(conn, target, header, body)
                continue
            location = conn.parse_body(parse_location, header, body)
            _check_location(conn, header, location, target, reader)
            is_working = is_working and self._copy(reader, location, target)
            conn.pending_releases.append(location.lease)
            if is_working:
                self.arrived[target.position] = None
        return is_working

    def _pull(
        self, conn: Connection, window: slice, flags: int
    ) -> Iterator[tuple[_Target, Header, bytes]]:
        """Request the targets that have not arrived, and yield each with its response frame."""
        targets = [one for one in self.targets[window] if one.position not in self.arrived]
        for namespace, group in groupby(targets, lambda target: target.block.namespace):
            run = list(group)
            items = [PullItem(one.block.key, one.block.group, one.size) for one in run]
            body = pack_pull(PullArgs(namespace.tenant, namespace.name, items))
            request = conn.send(Opcode.PULL, body, self.timeouts, count=len(items), flags=flags)
            for target in run:
                yield target, *conn.receive(request, Opcode.PULL, self.timeouts)
            # Any frame ends the sender's `SendfilePins`, which keep whole prefixes from eviction.
            # The pending releases of leases are sent with it.
            conn.send(Opcode.CANCEL, b"", self.timeouts)

    def _receive(
        self, conn: Connection, target: _Target, header: Header, body: bytes
    ) -> Miss | None:
        miss = _MISSES.get(body)
        if header.payload_bytes != (0 if miss else target.size):
            message = f"{conn.node} sent {header.payload_bytes} bytes for a block of {target.size}"
            conn.fail(ChecksumError(message, field="header.payload_bytes"))
        if miss is None:
            sums = FrameSums(chain.from_iterable(target.block.frame_sizes))
            conn.fill(self._memory(target), self.timeouts, sums)
            _verify(sums, target)
        return miss

    def _copy(self, reader: OneSidedReader, location: PullLocation, target: _Target) -> bool:
        """Read one block one-sidedly; return whether it is intact."""
        sums = FrameSums(chain.from_iterable(target.block.frame_sizes))
        reader.read(location.runs, self._memory(target), sums)
        if not reader.valid((location.lease,)):
            return False
        try:
            _verify(sums, target)
        except ChecksumError:
            reader.disconnect("it read wrong bytes")
            return False
        return True

    def _memory(self, target: _Target) -> list[memoryview]:
        return list(map(self.driver.view, target.grant.extents))


def _verify(sums: FrameSums, target: _Target) -> None:
    sums.verify(list(chain.from_iterable(target.block.frame_crc32c)))


def _check_location(
    conn: Connection,
    header: Header,
    location: PullLocation,
    target: _Target,
    reader: OneSidedReader,
) -> None:
    """A short location would leave frames unread, and so unverified."""
    is_whole = sum([size for _, size in location.runs]) == target.size
    is_inside = max([offset + size for offset, size in location.runs]) <= reader.capacity
    is_leased = location.lease.slot < reader.board_slots
    if header.payload_bytes or not (is_whole and is_inside and is_leased):
        message = f"{conn.node} sent an invalid location for a block of {target.size} bytes"
        conn.fail(ChecksumError(message, field="location"))
