"""Writes snapshots to etcd and restores them.

Only the leader writes, and every write compares the leader key. The chunks are written first, under
a unique name; one transaction on `newest`, which only advances, then makes the snapshot current.
The previous snapshot is kept for readers in progress. Older snapshots and the compacted log are
deleted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import Final

import grpc
from aetcd import rpc

from kvorum.consensus.errors import CorruptSnapshotError
from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.connection import (
    CallFailedError,
    EtcdConnection,
    delete,
    get,
    mod_is,
    new_backoff,
    put,
    wait_to_retry,
)
from kvorum.consensus.etcd.schema import Keys, snapshot_name
from kvorum.consensus.etcd.settings import DELETE_ENTRIES_MAX
from kvorum.consensus.etcd.state import Applier, ReplicaState
from kvorum.consensus.interface import SNAPSHOT_CHUNK_BYTES_MAX, StateMachine
from kvorum.core.checksum import crc32c
from kvorum.core.errors import InternalError

log = logging.getLogger(__name__)

_READ_CHUNKS: Final = 32
_RETRY_S: Final = 10.0
"""Delay before retrying a failed snapshot."""


class _AbortedError(Exception):
    """The snapshot was abandoned because leadership changed or it is too large."""


class SnapshotWriter:
    """Writes snapshots and compacts the log while this replica is the leader."""

    def __init__(
        self, state: ReplicaState, keys: Keys, connection: EtcdConnection, machine: StateMachine
    ) -> None:
        self._state = state
        self._keys = keys
        self._connection = connection
        self._machine = machine
        self._changed = state.change_event()

    async def run(self) -> None:
        """Write a snapshot whenever the log has grown enough, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            if not self._is_due():
                continue
            try:
                await self._create(self._state.term)
            except _AbortedError as error:
                log.warning("snapshot aborted: group=%s: %s", self._state.settings.group, error)
                await asyncio.sleep(_RETRY_S)

    def _is_due(self) -> bool:
        state = self._state
        since = state.newest.index if state.newest is not None else 0
        return (
            state.is_leader
            and state.synced
            and state.applied_index - since >= state.settings.snapshot_entries
        )

    async def _create(self, term: int) -> None:
        state = self._state
        before, seen = state.newest, state.newest_revision
        index, applied_term = state.applied_index, state.applied_term
        name = snapshot_name(index, state.incarnation.nonce)
        chunks = self._machine.snapshot()
        try:
            count, size_bytes, crc = await self._write_chunks(term, name, chunks)
        finally:
            if hasattr(chunks, "close"):
                chunks.close()
        newest = schema.LatestSnapshot(name, index, applied_term, count, size_bytes, crc)
        compare = [mod_is(self._keys.newest, seen)]
        value = schema.pack(self._keys.newest, newest)
        await self._write(term, compare, [put(self._keys.newest, value)])
        log.info(
            "snapshot written: group=%s index=%d bytes=%d", state.settings.group, index, size_bytes
        )
        kept = {name} if before is None else {name, before.name}
        ranges = self._keys.snapshots_except(*kept)
        await self._write(term, [], [delete(*each) for each in ranges])
        await self._compact(term, index - state.settings.keep_entries)

    async def _write_chunks(
        self, term: int, name: str, chunks: Iterator[bytes]
    ) -> tuple[int, int, int]:
        """Write the chunks and return their count, total size and checksum."""
        count = size_bytes = crc = 0
        for chunk in chunks:
            if len(chunk) > SNAPSHOT_CHUNK_BYTES_MAX:
                raise InternalError(
                    f"the state machine's snapshot chunk is too large: {len(chunk)} bytes",
                    field="snapshot",
                    limit=f"{SNAPSHOT_CHUNK_BYTES_MAX} bytes",
                )
            key = self._keys.chunk(name, count)
            await self._write(term, [], [put(key, schema.pack_chunk(key, chunk))])
            count, size_bytes, crc = count + 1, size_bytes + len(chunk), crc32c(chunk, crc)
            if size_bytes > self._state.settings.snapshot_bytes_max:
                raise _AbortedError(
                    f"the snapshot exceeds snapshot_bytes_max at {size_bytes} bytes"
                )
        return count, size_bytes, crc

    async def _compact(self, term: int, last: int) -> None:
        """Delete the log entries through `last`, in bounded batches."""
        first = max(1, self._state.first_index)
        while first <= last:
            until = min(first + DELETE_ENTRIES_MAX - 1, last)
            await self._write(term, [], [delete(*self._keys.entries(first, until))])
            first = until + 1

    async def _write(
        self, term: int, compare: list[rpc.Compare], operations: list[rpc.RequestOp]
    ) -> None:
        """Run a write as the leader of `term`. All of them are safe to retry."""
        backoff = new_backoff(self._state.settings)
        compare = [mod_is(self._keys.leader, term), *compare]
        while self._state.term == term:
            try:
                response = await self._connection.txn(compare, operations)
            except CallFailedError as error:
                await wait_to_retry(backoff, self._state.settings.group, error)
                continue
            if response.succeeded:
                return
            break
        raise _AbortedError("another replica became the leader")


class SnapshotLoader:
    """Restores the state machine from a snapshot, after verifying all of it."""

    def __init__(self, keys: Keys, connection: EtcdConnection, applier: Applier) -> None:
        self._keys = keys
        self._connection = connection
        self._applier = applier

    async def restore(self, newest: schema.LatestSnapshot) -> None:
        """Replace the state with that of `newest`, which must be newer.

        Raises:
            CallFailedError: etcd is unavailable, or the snapshot was superseded.
            CorruptSnapshotError: a chunk is corrupt or missing.
        """
        restoration = self._applier.restoration()
        count = size_bytes = crc = 0
        while count < newest.chunks:
            chunks = await self._read(newest, count)
            for chunk in chunks:
                restoration.feed(chunk)
                size_bytes, crc = size_bytes + len(chunk), crc32c(chunk, crc)
                await asyncio.sleep(0)
            count += len(chunks)
        if (size_bytes, crc) != (newest.size_bytes, newest.crc):
            raise CorruptSnapshotError(
                f"snapshot {newest.name} is corrupt: expected {newest.size_bytes} bytes with "
                f"CRC-32C {newest.crc:#x}, got {size_bytes} with {crc:#x}"
            )
        restoration.finish()
        self._applier.skip_to(newest.index, newest.term)
        log.info("snapshot restored: index=%d bytes=%d", newest.index, size_bytes)

    async def _read(self, newest: schema.LatestSnapshot, count: int) -> list[bytes]:
        """Return the next batch of chunks after the first `count`."""
        keys = self._keys
        last = min(count + _READ_CHUNKS, newest.chunks)
        chunks = get(keys.chunk(newest.name, count), keys.chunk(newest.name, last))
        (found, current), _ = await self._connection.read(chunks, get(keys.newest))
        wanted = [keys.chunk(newest.name, number) for number in range(count, last)]
        if [each.key for each in found] != wanted:
            if (
                current
                and schema.unpack(keys.newest, current[0].value, schema.LatestSnapshot) == newest
            ):
                raise CorruptSnapshotError(f"chunks of snapshot {newest.name} are missing")
            raise CallFailedError(grpc.StatusCode.ABORTED, "the snapshot was superseded")
        return [schema.unpack_chunk(each.key, each.value) for each in found]
