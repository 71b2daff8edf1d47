"""Proposals and read barriers on etcd.

One transaction at a time appends all queued proposals. It compares the leader key, so a deposed
leader writes nothing, and the head key, so at most one attempt can succeed. A transaction whose
response is lost is resent unchanged. The next response settles the outcome: either the head is
unchanged and there is a new leader, so it can never succeed, or the head has moved and the entry at
the first index shows whose write it was.

One linearizable read of the head and leader keys serves all pending barriers.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import grpc
from aetcd import rpc

from kvorum.consensus.errors import outcome_unknown
from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.connection import (
    CallFailedError,
    EtcdConnection,
    get,
    mod_is,
    new_backoff,
    put,
    wait_to_retry,
)
from kvorum.consensus.etcd.schema import Keys
from kvorum.consensus.etcd.settings import BATCH_BYTES_MAX, BATCH_COMMANDS_MAX
from kvorum.consensus.etcd.state import Applier, PendingProposal, ReplicaState
from kvorum.consensus.outcomes import settle
from kvorum.core.errors import KvorumError, OverloadedError, TooLargeError
from kvorum.core.pacing.backoff import Backoff

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Head:
    """The end of the log as known in `term`, and the head key's mod revision (0 if absent)."""

    term: int
    index: int
    revision: int


class Proposer:
    """Queues proposals and appends them in batches, one transaction at a time."""

    def __init__(
        self, state: ReplicaState, keys: Keys, connection: EtcdConnection, applier: Applier
    ) -> None:
        self._state = state
        self._keys = keys
        self._connection = connection
        self._applier = applier
        self._queue: deque[PendingProposal] = deque()
        self._head: _Head | None = None
        self._batch_max = BATCH_COMMANDS_MAX
        self._changed = state.change_event()
        self.is_idle = True

    def enqueue(self, proposal: PendingProposal) -> None:
        """Queue a proposal."""
        self._queue.append(proposal)
        self._changed.set()

    @property
    def is_empty(self) -> bool:
        """Whether no proposal is queued or in flight."""
        return self.is_idle and not self._queue

    def fail_all(self) -> None:
        """Fail every pending proposal because the replica has stopped."""
        rejection = self._state.stop_error()
        for proposal in list(self._applier.sent.values()):
            proposal.complete(outcome_unknown(str(rejection)))
        self._applier.sent.clear()
        self._drop(self._queue, rejection)
        self._queue.clear()

    async def run(self) -> None:
        """Process the queue until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self._drain()

    async def _drain(self) -> None:
        backoff = new_backoff(self._state.settings)
        while self._queue:
            if not self._state.is_leader:
                self._drop(self._queue, self._state.not_leader())
                self._queue.clear()
            elif not self._state.synced:
                return  # woken when the watch is back or leadership is lost
            else:
                await self._step(backoff)

    async def _step(self, backoff: Backoff) -> None:
        term = self._state.term
        try:
            if self._head is None or self._head.term != term:
                self._head = await self._read_head(term)
        except CallFailedError as error:
            await wait_to_retry(backoff, self._state.settings.group, error)
            return
        if self._state.term != term or not self._state.is_leader:
            return
        batch = self._next_batch()
        try:
            if batch:
                self.is_idle = False
                await self._append(batch, self._head)
        finally:
            self.is_idle = True
            self._state.changed()

    async def _read_head(self, term: int) -> _Head:
        (found,), _ = await self._connection.read(get(self._keys.head))
        if not found:
            return _Head(term, 0, 0)
        head = schema.unpack(self._keys.head, found[0].value, schema.LogHead)
        return _Head(term, head.index, found[0].mod_revision)

    def _next_batch(self) -> list[PendingProposal]:
        batch: list[PendingProposal] = []
        size_bytes = 0
        while self._queue and len(batch) < self._batch_max:
            proposal = self._queue[0]
            if proposal.future.done():  # timed out or cancelled before it was sent
                self._queue.popleft()
                continue
            size_bytes += len(proposal.command)
            if batch and size_bytes > BATCH_BYTES_MAX:
                break
            batch.append(self._queue.popleft())
        return batch

    async def _append(self, batch: list[PendingProposal], head: _Head) -> None:
        first, last = head.index + 1, head.index + len(batch)
        for index, proposal in enumerate(batch, first):
            proposal.index = index
            self._applier.sent[proposal.number] = proposal
        compare = [mod_is(self._keys.leader, head.term), mod_is(self._keys.head, head.revision)]
        success = [
            *(self._put(proposal, head.term) for proposal in batch),
            put(self._keys.head, schema.pack(self._keys.head, schema.LogHead(last))),
        ]
        conflict_reads = self._conflict_reads(first)
        backoff = new_backoff(self._state.settings)
        in_doubt = False
        while True:
            try:
                response = await self._connection.txn(compare, success, conflict_reads)
            except CallFailedError as error:
                rejection = self._rejection(error, batch)
                if rejection is None:
                    in_doubt = True
                elif not in_doubt and await self._settle_rejected(batch, head, rejection):
                    return
                await wait_to_retry(backoff, self._state.settings.group, error)
                continue
            if response.succeeded:
                self._head = _Head(head.term, last, response.header.revision)
            else:
                found = [each.response_range.kvs for each in response.responses]
                self._conflict(batch, head, found)
            return

    def _put(self, proposal: PendingProposal, term: int) -> rpc.RequestOp:
        key = self._keys.entry(proposal.index)
        entry = schema.Entry(term, proposal.number, proposal.command)
        return put(key, schema.pack_entry(key, entry))

    def _conflict_reads(self, first: int) -> list[rpc.RequestOp]:
        return [get(self._keys.head), get(self._keys.leader), get(self._keys.entry(first))]

    def _rejection(
        self, error: CallFailedError, batch: list[PendingProposal]
    ) -> KvorumError | None:
        """Return the error to report if `error` may mean that nothing was written."""
        if error.code is grpc.StatusCode.RESOURCE_EXHAUSTED:
            return OverloadedError(f"etcd is out of space: {error.detail}", field="command")
        if error.code is grpc.StatusCode.INVALID_ARGUMENT and "too " in error.detail:
            if len(batch) > 1:
                self._batch_max = 1  # etcd has lower limits than its defaults
                return OverloadedError(f"etcd: {error.detail}", field="command")
            return TooLargeError(f"etcd: {error.detail}", field="command")
        return None

    async def _settle_rejected(
        self, batch: list[PendingProposal], head: _Head, rejection: KvorumError
    ) -> bool:
        """Settle a batch after a definite rejection; return False if its outcome is unknown.

        etcd also reports lack of space for the transaction that used up the last of it, so the
        batch may have been written anyway.
        """
        try:
            found, _ = await self._connection.read(*self._conflict_reads(head.index + 1))
        except CallFailedError as error:
            log.warning("etcd call failed: %s", error)
            return False
        if found[0] and found[0][0].mod_revision != head.revision:
            self._conflict(batch, head, found)
        else:
            self._drop(batch, rejection)
        return True

    def _conflict(
        self, batch: list[PendingProposal], head: _Head, found: list[Sequence[rpc.KeyValue]]
    ) -> None:
        """Determine the outcome of a batch whose latest attempt wrote nothing."""
        self._head = None
        heads, leaders, entries = found
        term = leaders[0].mod_revision if leaders else 0
        if (heads[0].mod_revision if heads else 0) != head.revision:
            if not entries:  # compacted into a snapshot, so its writer is unknown
                self._drop(batch, outcome_unknown("the entry was compacted"))
                return
            key = self._keys.entry(head.index + 1)
            if schema.unpack_entry(key, entries[0].value).proposal == batch[0].number:
                return  # an earlier attempt wrote it; it completes when applied
        if term == head.term:
            for proposal in reversed(batch):
                self._applier.sent.pop(proposal.number, None)
                proposal.index = 0
                self._queue.appendleft(proposal)
        else:
            self._drop(
                batch,
                self._state.not_leader("another replica became the leader; nothing was proposed"),
            )

    def _drop(self, batch: Iterable[PendingProposal], outcome: KvorumError) -> None:
        for proposal in batch:
            self._applier.sent.pop(proposal.number, None)
            proposal.complete(outcome)


class ReadBarriers:
    """Serves each read barrier with an etcd read that starts after it was requested."""

    def __init__(self, state: ReplicaState, keys: Keys, connection: EtcdConnection) -> None:
        self._state = state
        self._keys = keys
        self._connection = connection
        self._queued: list[asyncio.Future[int]] = []
        self._count = 0
        self._changed = state.change_event()

    async def barrier(self) -> int:
        """Return the read index once it is applied. The caller sets the timeout.

        Raises:
            NotLeaderError, OverloadedError, ReplicaStoppedError: see `Consensus.read_barrier`.
        """
        state = self._state
        if not state.is_leader:
            raise state.not_leader()
        if self._count >= state.settings.reads_max:
            raise OverloadedError(
                f"too many pending read barriers: {self._count}",
                limit=f"{state.settings.reads_max} barriers",
            )
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._queued.append(future)
        self._changed.set()
        self._count += 1
        try:
            index = await future
            await state.wait_applied(index)
        finally:
            self._count -= 1
        return index

    def fail_all(self) -> None:
        """Fail every queued barrier because the replica has stopped."""
        queued, self._queued = self._queued, []
        _complete(queued, self._state.stop_error())

    async def run(self) -> None:
        """Serve barriers until cancelled."""
        backoff = new_backoff(self._state.settings)
        while True:
            await self._changed.wait()
            self._changed.clear()
            while self._queued:
                queued, self._queued = self._queued, []
                queued = [future for future in queued if not future.done()]
                try:
                    _complete(queued, await self._confirm() if queued else 0)
                except CallFailedError as error:
                    self._queued[:0] = queued  # a later read serves them too
                    await wait_to_retry(backoff, self._state.settings.group, error)
                except BaseException:
                    self._queued[:0] = queued
                    raise
                else:
                    backoff.reset()

    async def _confirm(self) -> int | KvorumError:
        """Return the log's last index at a moment when this replica was the leader."""
        state, keys = self._state, self._keys
        if not state.is_leader:
            return state.not_leader()
        term = state.term
        (heads, leaders), _ = await self._connection.read(get(keys.head), get(keys.leader))
        if not leaders or leaders[0].mod_revision != term:
            return state.not_leader("another replica became the leader")
        return schema.unpack(keys.head, heads[0].value, schema.LogHead).index if heads else 0


def _complete(queued: list[asyncio.Future[int]], outcome: int | KvorumError) -> None:
    for future in queued:
        settle(future, outcome)
