"""Applies the log in etcd to the state machine: reads the backlog, then watches.

Whenever the watch breaks, the follower reads from its applied index again and restarts the watch at
that read's revision. This leaves no gap and does not depend on etcd's history retention.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

import grpc
from aetcd import rpc

from kvorum.consensus.errors import CorruptLogError, IdentityError
from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.connection import (
    CallFailedError,
    EtcdConnection,
    Watch,
    get,
    mod_is,
    new_backoff,
    put,
    wait_to_retry,
)
from kvorum.consensus.etcd.schema import Keys
from kvorum.consensus.etcd.settings import PAGE_BYTES_MAX
from kvorum.consensus.etcd.snapshots import SnapshotLoader
from kvorum.consensus.etcd.state import Applier, Registration, ReplicaState
from kvorum.consensus.settings import APPLY_ENTRIES_MAX
from kvorum.core.pacing.backoff import Backoff

log = logging.getLogger(__name__)

_PAGE_ENTRIES_MAX: Final = 512
_PROGRESS_REQUESTS: Final = 3
"""Progress requests per watch timeout."""
_DELETED: Final = 1
"""etcd's DELETE event type."""


class LogFollower:
    """Keeps the state machine and `ReplicaState` up to date."""

    def __init__(
        self,
        state: ReplicaState,
        keys: Keys,
        connection: EtcdConnection,
        applier: Applier,
        loader: SnapshotLoader,
    ) -> None:
        self._state = state
        self._keys = keys
        self._connection = connection
        self._applier = applier
        self._loader = loader
        self._applied = 0

    async def run(self) -> None:
        """Follow the log until cancelled.

        Raises:
            CorruptLogError, CorruptSnapshotError, IdentityError, UnknownCommandError: continuing
                would be unsafe.
        """
        backoff = new_backoff(self._state.settings)
        while True:
            try:
                await self._follow(await self._catch_up(), backoff)
            except CallFailedError as error:
                await wait_to_retry(backoff, self._state.settings.group, error)
            finally:
                self._state.synced = False
                self._state.changed()

    # Catching up.

    async def _catch_up(self) -> int:
        """Read the group's state and apply the backlog; return the revision that was read."""
        keys, state = self._keys, self._state
        found, revision = await self._connection.read(
            get(keys.identity),
            get(keys.head),
            get(keys.leader),
            get(keys.newest),
            get(*keys.members),
            get(*keys.entries(1), limit=1, keys_only=True),
        )
        identity, heads, leaders, newest, members, firsts = found
        await self._check_identity(identity)
        head = schema.unpack(keys.head, heads[0].value, schema.LogHead).index if heads else 0
        if head < state.applied_index:
            raise CorruptLogError(
                f"the log in etcd ends at {head}, but this replica has applied "
                f"{state.applied_index}: etcd lost acknowledged entries"
            )
        state.head_index = head
        state.first_index = (keys.index(firsts[0].key) or 0) if firsts else 0
        state.members = {}
        for each in members:
            self._on_member(each, exists=True)
        if newest:
            self._on_snapshot(newest[0])
        self._on_leader(leaders[0] if leaders else None)
        while state.applied_index < head:
            await self._read_page(head)
        return revision

    async def _check_identity(self, found: Sequence[rpc.KeyValue]) -> None:
        settings, key = self._state.settings, self._keys.identity
        expected = schema.GroupIdentity(settings.cluster, settings.group)
        if not found:
            await self._connection.txn([mod_is(key, 0)], [put(key, schema.pack(key, expected))])
            raise CallFailedError(grpc.StatusCode.ABORTED, "the group was just created")
        stored = schema.unpack(key, found[0].value, schema.GroupIdentity)
        if stored != expected:
            raise IdentityError(
                f"the etcd keys belong to {stored}, expected {expected}", field="consensus.prefix"
            )

    async def _read_page(self, head: int) -> None:
        """Apply the next page of entries, or the latest snapshot if they were compacted."""
        state = self._state
        first = state.applied_index + 1
        limit = PAGE_BYTES_MAX // (state.settings.command_bytes_max + 1_024)
        limit = min(max(1, limit), _PAGE_ENTRIES_MAX)
        entries = get(*self._keys.entries(first, head), limit=limit)
        (found,), _ = await self._connection.read(entries)
        if not found or self._keys.index(found[0].key) != first:
            await self._restore(first)
            return
        for each in found:
            await self._apply(each)

    async def _restore(self, first: int) -> None:
        """Restore the latest snapshot, because entry `first` is no longer in the log."""
        (found,), _ = await self._connection.read(get(self._keys.newest))
        if found:
            self._on_snapshot(found[0])
        newest = self._state.newest
        if newest is None or newest.index < first:
            raise CorruptLogError(f"log entry {first} is neither in etcd nor in a snapshot")
        await self._loader.restore(newest)

    async def _apply(self, found: rpc.KeyValue) -> None:
        index = self._keys.index(found.key)
        if index is None:
            raise CorruptLogError(f"invalid log key {found.key!r}")
        if not self._applier.apply(index, found.key, found.value):
            raise CallFailedError(
                grpc.StatusCode.DATA_LOSS,
                f"log gap: expected entry {self._state.applied_index + 1}, got {index}",
            )
        self._state.first_index = self._state.first_index or index
        self._applied += 1
        if self._applied % APPLY_ENTRIES_MAX == 0:
            await asyncio.sleep(0)

    # Watching.

    async def _follow(self, revision: int, backoff: Backoff) -> None:
        silence_s = self._state.settings.silence_s
        # Not `revision + 1`: etcd ignores progress requests until the start revision exists.
        watch = await self._connection.watch(*self._keys.watched, revision)
        progress = asyncio.get_running_loop().create_task(
            self._request_progress(watch, silence_s / _PROGRESS_REQUESTS)
        )
        try:
            while True:
                response = await watch.next(silence_s)
                if response.created:
                    backoff.reset()
                    self._state.synced = True
                    self._state.changed()
                for event in response.events:
                    if event.kv.mod_revision > revision:
                        await self._on_event(event)
        except CallFailedError as error:
            if error.code is grpc.StatusCode.DEADLINE_EXCEEDED:
                self._connection.fail_over()
            raise
        finally:
            progress.cancel()
            watch.cancel()

    async def _request_progress(self, watch: Watch, every_s: float) -> None:
        try:
            while True:
                await asyncio.sleep(every_s)
                await watch.request_progress()
        except CallFailedError as error:
            log.info("watch progress request failed: %s", error)  # the reader gets the error too

    async def _on_event(self, event: rpc.Event) -> None:
        keys, state, found = self._keys, self._state, event.kv
        exists = event.type != _DELETED
        index = keys.index(found.key)
        if index is not None:
            if exists:
                await self._apply(found)
            else:
                state.first_index = max(state.first_index, index + 1)
            return
        if found.key == keys.leader:
            self._on_leader(found if exists else None)
        elif found.key == keys.newest and exists:
            self._on_snapshot(found)
        elif found.key == keys.head and exists:
            head = schema.unpack(keys.head, found.value, schema.LogHead)
            state.head_index = max(state.head_index, head.index)
        else:
            self._on_member(found, exists=exists)

    def _on_leader(self, found: rpc.KeyValue | None) -> None:
        self._state.leader_key = None if found is None else _registration(self._keys.leader, found)
        self._state.changed()

    def _on_snapshot(self, found: rpc.KeyValue) -> None:
        if found.mod_revision > self._state.newest_revision:
            self._state.newest = schema.unpack(
                self._keys.newest, found.value, schema.LatestSnapshot
            )
            self._state.newest_revision = found.mod_revision

    def _on_member(self, found: rpc.KeyValue, *, exists: bool) -> None:
        name = self._keys.member_name(found.key)
        if name is None:
            return
        if exists:
            self._state.members[name] = _registration(found.key, found)
        else:
            self._state.members.pop(name, None)
        self._state.changed()


def _registration(key: bytes, found: rpc.KeyValue) -> Registration:
    return Registration(
        schema.unpack(key, found.value, schema.ReplicaIncarnation), found.mod_revision, found.lease
    )
