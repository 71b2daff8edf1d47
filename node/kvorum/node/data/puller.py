"""Reads replicated blocks from a peer's arena directly into this node's.

The grants stay in this process from reservation to commit, so no cancellation in the control
process can free memory that a thread still writes to.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple, TypeAlias

from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.endpoints import Endpoint
from kvorum.client.transport.bulk.executor import CancelHandle, IoExecutor
from kvorum.client.transport.bulk.pool import IDLE_S_MAX, ConnectionPool
from kvorum.client.transport.bulk.stream import Timeouts
from kvorum.client.transport.bulk.stripes import StripedTransfer, is_large
from kvorum.client.transport.options import Tls, Transport
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError, KvorumError, UnavailableError
from kvorum.node.driver import Driver
from kvorum.node.engine.events import (
    AbortReplica,
    BeginReplica,
    CommitReplica,
    Miss,
    Outcome,
    ReplicaBlock,
    ReplicaGrant,
)
from kvorum.node.ipc.messages import PullReplicas, PullSource
from kvorum.v1.bulk import Opcode
from kvorum.v1.bulk.pulls import PullArgs, PullItem, pack_pull
from kvorum.v1.bulk.stream import use_batch_scheduling
from kvorum.v1.proxy import peer_proxy
from kvorum.v1.tls_files import TlsFiles

_Result: TypeAlias = "Outcome | Miss | KvorumError"

PULL_S_MAX: Final = 8.0
"""Timeout of one batch; below those of the IPC request and of the replication stream."""
_STALL_S: Final = 3.0
_CONNECTIONS: Final = 16
_ARENA_SHARES: Final = 4
"""Blocks in flight from one peer reserve at most one such share of the arena."""
_MISSES: Final = {bytes((miss,)): miss for miss in Miss}


class _Target(NamedTuple):
    """A block with reserved memory; `position` is its place in the request."""

    position: int
    block: ReplicaBlock
    grant: ReplicaGrant
    size: int


class ReplicaPuller:
    """Serves `PullReplicas`, with a connection pool for each peer that is sending."""

    def __init__(self, driver: Driver, capacity_bytes: int, tls: TlsFiles | None) -> None:
        self._driver = driver
        self._round_bytes = capacity_bytes // _ARENA_SHARES
        self._tls = None if tls is None else Tls.following(tls)
        self._executor = IoExecutor()
        self._pools: dict[str, tuple[ConnectionPool, asyncio.TimerHandle]] = {}
        self._discarded: dict[object, set[int]] = {}  # slots, by running pull

    def pull(self, request: PullReplicas) -> asyncio.Task[tuple[_Result, ...]]:
        """Store the blocks in order. Those that arrived before a failure are kept.

        Raises:
            KvorumError: the transfer failed, or a block arrived corrupt.
        """
        discarded = set[int]()
        task = asyncio.ensure_future(self._pull(request, discarded))
        self._discarded[task] = discarded
        task.add_done_callback(self._discarded.pop)
        return task

    def discard(self, slots: Collection[int]) -> None:
        """Keep the pulls requested so far from storing further blocks of these slots."""
        for discarded in self._discarded.values():
            discarded.update(slots)

    async def _pull(self, request: PullReplicas, discarded: set[int]) -> tuple[_Result, ...]:
        timeouts = Timeouts(time.monotonic() + PULL_S_MAX, _STALL_S)
        pool, results = self._pool(request.source, timeouts.deadline), dict[int, _Result]()
        blocks = enumerate(request.blocks)
        while len(results) < len(request.blocks):
            targets, arrived, handle = list[_Target](), dict[int, Miss | None](), CancelHandle()
            try:
                await self._reserve(blocks, targets, results)
                if targets:
                    read = _Read(self._driver, pool, targets, arrived, timeouts)
                    await self._executor.run_transfer(partial(read.run, handle), handle)
            finally:
                handle.abort()  # if no thread could start, the transfer is still queued
                stale = [one.position for one in targets if one.block.slot in discarded]
                arrived.update(dict.fromkeys(stale, Miss.INVALIDATED))
                results.update(self._finish(targets, arrived))
        return tuple([results[position] for position in range(len(results))])

    def close(self) -> None:
        """Close all connections; running transfers fail."""
        for node in list(self._pools):
            self._close_pool(node)
        self._executor.close()

    def _pool(self, source: PullSource, expires_at: float) -> ConnectionPool:
        if source.node in self._pools:
            pool, timer = self._pools[source.node]
            timer.cancel()
        else:
            pool = ConnectionPool(source.node, _CONNECTIONS, lambda _: None)
        timer = asyncio.get_running_loop().call_later(IDLE_S_MAX, self._close_pool, source.node)
        self._pools[source.node] = pool, timer
        endpoints = [
            Endpoint(Transport.TCP, host, self._tls, ip, peer_proxy())
            for host, ip in source.addresses
        ]
        pool.set_session(source.token, expires_at, endpoints, b"")
        return pool

    def _close_pool(self, node: str) -> None:
        pool, timer = self._pools.pop(node)
        timer.cancel()
        pool.close()

    async def _reserve(
        self,
        blocks: Iterator[tuple[int, ReplicaBlock]],
        targets: list[_Target],
        results: dict[int, _Result],
    ) -> None:
        """Take the next blocks, up to a share of the arena, and reserve memory for the new ones."""
        reserved = 0
        for position, block in blocks:
            reply = self._driver.tell(BeginReplica(block))
            if isinstance(reply, ReplicaGrant):
                targets.append(_Target(position, block, reply, sum(map(sum, block.frame_sizes))))
                reserved += targets[-1].size
            else:
                results[position] = reply
            if reserved >= self._round_bytes:
                return
            await asyncio.sleep(0)  # evictions take time

    def _finish(
        self, targets: Sequence[_Target], arrived: dict[int, Miss | None]
    ) -> dict[int, _Result]:
        """Commit the blocks that arrived intact, and release the memory of the others."""
        results: dict[int, _Result] = {}
        for position, _, grant, _ in targets:
            miss = arrived.get(position, Miss.TIMEOUT)
            if miss is None:
                results[position] = self._driver.tell(CommitReplica(grant.id))
            else:
                self._driver.tell(AbortReplica(grant.id))
                results[position] = miss
        return results


class _Read(NamedTuple):
    """The blocking part of a pull. `arrived` receives None for an intact block, or a miss."""

    driver: Driver
    pool: ConnectionPool
    targets: Sequence[_Target]
    arrived: dict[int, Miss | None]
    timeouts: Timeouts

    def run(self, handle: CancelHandle) -> None:
        """Read all targets."""
        use_batch_scheduling()
        conn = self.pool.acquire(self.timeouts.deadline, _STALL_S)
        if conn is None:
            raise UnavailableError(f"no bulk connection to {self.pool.node}", field="endpoints")
        try:
            handle.use(conn, self._read_all)
        except BaseException:
            conn.close()  # part of the response may be unread
            raise
        finally:
            self.pool.release(conn)

    def _read_all(self, conn: Connection) -> None:
        pool, sizes = self.pool, [target.size for target in self.targets]
        if is_large(len(sizes), sum(sizes) // len(sizes)):
            transfer = StripedTransfer(pool, conn, pool.read_width, sizes, self.timeouts)
            transfer.run(lambda stripe, window: self._read(stripe, self.targets[window]))
        self._read(conn, [one for one in self.targets if one.position not in self.arrived])

    def _read(self, conn: Connection, targets: Sequence[_Target]) -> bool:
        for namespace, group in groupby(targets, lambda target: target.block.namespace):
            run = list(group)
            items = [PullItem(one.block.key, one.block.group, one.size) for one in run]
            body = pack_pull(PullArgs(namespace.tenant, namespace.name, items))
            request = conn.send(Opcode.PULL, body, self.timeouts, count=len(items))
            for target in run:
                self.arrived[target.position] = self._receive(conn, request, target)
            # Any frame ends the sender's `SendfilePins`, which keep whole prefixes from eviction.
            conn.send(Opcode.CANCEL, b"", self.timeouts)
        return True

    def _receive(self, conn: Connection, request: int, target: _Target) -> Miss | None:
        header, body = conn.receive(request, Opcode.PULL, self.timeouts)
        miss = _MISSES.get(body)
        if header.payload_bytes != (0 if miss else target.size):
            message = f"{conn.node} sent {header.payload_bytes} bytes for a block of {target.size}"
            conn.fail(ChecksumError(message, field="header.payload_bytes"))
        if miss is None:
            sums = FrameSums([size for sizes in target.block.frame_sizes for size in sizes])
            conn.fill(list(map(self.driver.view, target.grant.extents)), self.timeouts, sums)
            sums.verify([crc for part in target.block.frame_crc32c for crc in part])
        return miss
