"""Applies the log in etcd to the state machine: reads the backlog, then watches.

Whenever the watch breaks, the follower reads from its applied index again and restarts the watch at
that read's revision. This leaves no gap and does not depend on etcd's history retention.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

import grpc

from kvorum.consensus.errors import CorruptLogError, IdentityError
from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.connection import (
    CallFailedError,
    get,
    mod_is,
    new_backoff,
    put,
    wait_to_retry,
)
from kvorum.consensus.etcd.settings import APPLY_ENTRIES_MAX, PAGE_BYTES_MAX
from kvorum.consensus.etcd.state import Registration
from kvorum.core.backoff import Backoff

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aetcd import rpc

    from kvorum.consensus.etcd.connection import Connection, Watch
    from kvorum.consensus.etcd.schema import Keys
    from kvorum.consensus.etcd.snapshots import SnapshotLoader
    from kvorum.consensus.etcd.state import Applier, ReplicaState

log = logging.getLogger(__name__)

_PAGE_ENTRIES_MAX: Final = 512
_NUDGES: Final = 3
"""Progress requests per watch timeout."""
_DELETED: Final = 1
"""etcd's DELETE event type."""


class LogFollower:
    """Keeps the state machine and `ReplicaState` up to date."""

    def __init__(
        self,
        state: ReplicaState,
        keys: Keys,
        connection: Connection,
        applying: Applier,
        restoring: SnapshotLoader,
    ) -> None:
        self._state = state
        self._keys = keys
        self._connection = connection
        self._applying = applying
        self._restoring = restoring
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
            self._see_member(each, is_there=True)
        if newest:
            self._see_newest(newest[0])
        self._see_leader(leaders[0] if leaders else None)
        while state.applied_index < head:
            await self._read_page(head)
        return revision

    async def _check_identity(self, found: Sequence[rpc.KeyValue]) -> None:
        settings, key = self._state.settings, self._keys.identity
        mine = schema.GroupIdentity(settings.cluster, settings.group)
        if not found:
            await self._connection.txn([mod_is(key, 0)], [put(key, schema.pack(key, mine))])
            raise CallFailedError(grpc.StatusCode.ABORTED, "the group was just created")
        theirs = schema.unpack(key, found[0].value, schema.GroupIdentity)
        if theirs != mine:
            raise IdentityError(
                f"the etcd keys belong to {theirs}, expected {mine}", field="consensus.prefix"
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
            await self._take(each)

    async def _restore(self, first: int) -> None:
        """Restore the latest snapshot, because entry `first` is no longer in the log."""
        (found,), _ = await self._connection.read(get(self._keys.newest))
        if found:
            self._see_newest(found[0])
        newest = self._state.newest
        if newest is None or newest.index < first:
            raise CorruptLogError(f"log entry {first} is neither in etcd nor in a snapshot")
        await self._restoring.restore(newest)

    async def _take(self, found: rpc.KeyValue) -> None:
        index = self._keys.index(found.key)
        if index is None:
            raise CorruptLogError(f"invalid log key {found.key!r}")
        if not self._applying.take(index, found.key, found.value):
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
        watch = await self._connection.watch(*self._keys.watched, revision + 1)
        nudging = asyncio.get_running_loop().create_task(self._nudge(watch, silence_s / _NUDGES))
        try:
            while True:
                response = await watch.next(silence_s)
                if response.created:
                    backoff.reset()
                    self._state.synced = True
                    self._state.changed()
                for event in response.events:
                    await self._see(event)
        except CallFailedError as error:
            if error.code is grpc.StatusCode.DEADLINE_EXCEEDED:
                self._connection.go_on()
            raise
        finally:
            nudging.cancel()
            watch.cancel()

    async def _nudge(self, watch: Watch, every_s: float) -> None:
        try:
            while True:
                await asyncio.sleep(every_s)
                await watch.nudge()
        except CallFailedError as error:
            log.info("watch progress request failed: %s", error)  # the reader gets the error too

    async def _see(self, event: rpc.Event) -> None:
        keys, state, found = self._keys, self._state, event.kv
        is_there = event.type != _DELETED
        index = keys.index(found.key)
        if index is not None:
            if is_there:
                await self._take(found)
            else:
                state.first_index = max(state.first_index, index + 1)
            return
        if found.key == keys.leader:
            self._see_leader(found if is_there else None)
        elif found.key == keys.newest and is_there:
            self._see_newest(found)
        elif found.key == keys.head and is_there:
            head = schema.unpack(keys.head, found.value, schema.LogHead)
            state.head_index = max(state.head_index, head.index)
        else:
            self._see_member(found, is_there=is_there)

    def _see_leader(self, found: rpc.KeyValue | None) -> None:
        self._state.seat = None if found is None else _seat(self._keys.leader, found)
        self._state.changed()

    def _see_newest(self, found: rpc.KeyValue) -> None:
        if found.mod_revision > self._state.newest_revision:
            self._state.newest = schema.unpack(
                self._keys.newest, found.value, schema.LatestSnapshot
            )
            self._state.newest_revision = found.mod_revision

    def _see_member(self, found: rpc.KeyValue, *, is_there: bool) -> None:
        name = self._keys.member_name(found.key)
        if name is None:
            return
        if is_there:
            self._state.members[name] = _seat(found.key, found)
        else:
            self._state.members.pop(name, None)
        self._state.changed()


def _seat(key: bytes, found: rpc.KeyValue) -> Registration:
    return Registration(
        schema.unpack(key, found.value, schema.ReplicaIncarnation), found.mod_revision, found.lease
    )
