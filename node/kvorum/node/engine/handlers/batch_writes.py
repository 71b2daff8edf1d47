"""Handles batched writes: one event and one grant for many parts.

Single-part blocks take a *direct* path that skips the staging area; the batch holds their runs
itself. All other items go through `WriteHandler`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from typing import Any, Final, NamedTuple

from kvorum.core.errors import DrainingError, InternalError, KvorumError, NamespaceNotFoundError
from kvorum.core.owners import split_writer
from kvorum.core.structures.columns import gather, present, records, scaled, scatter, split, take
from kvorum.node.engine.events.base import Condition, Outcome, Replicate, WriteReply
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    EvictAhead,
    WriteBatch,
    WriteSpan,
)
from kvorum.node.engine.handlers.validation import are_valid_single_parts
from kvorum.node.engine.handlers.writes import WriteHandler
from kvorum.node.engine.index.insertion import InsertBatch
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.parts import groups_of, packed_all
from kvorum.node.engine.index.table import NO_ROW
from kvorum.node.engine.memory.allocator import GRANULE_BYTES, granule_bytes
from kvorum.node.engine.state import State
from kvorum.placement.tenancy import EVENTUAL

_STORED: Final = Outcome.STORED  # enum member lookups are slow


class _Columns(NamedTuple):
    """The fields of direct items that a commit needs."""

    keys: tuple[bytes, ...]
    parents: tuple[bytes, ...]
    indexes: tuple[int, ...]
    slots: tuple[int, ...]
    frames: tuple[tuple[int, ...], ...]
    checksums: tuple[bytes, ...]
    codecs: tuple[int, ...]

    def at(self, positions: Sequence[int]) -> _Columns:
        """Return the columns of some items."""
        if positions == list(range(len(self.keys))):
            return self
        columns: list[Any] = [tuple(take(column, positions)) for column in self]
        return _Columns(*columns)


@dataclass(slots=True)
class _Batch:
    """The open items of a grant by position: `WriteHandler` part ids, and direct runs."""

    event: BeginWriteBatch
    singles: dict[int, int]
    runs: dict[int, int]
    namespace: Namespace | None = None
    held: Sequence[int] = ()
    columns: _Columns | None = None


class BatchWriteHandler:
    """Handles `BeginWriteBatch`, `CommitWriteBatch`, `AbortWriteBatch` and `EvictAhead`."""

    def __init__(self, state: State, writes: WriteHandler) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._retention = state.retention
        self._reservations = state.reservations
        self._staging = state.staging
        self._clock = state.clock
        self._counters = state.counters
        self._effects = state.effects
        self._grant_ids = state.grant_ids
        self._inserter = state.inserter
        self._access_buffer = state.access_buffer
        self._writes = writes
        self._batches: dict[int, _Batch] = {}

    def __len__(self) -> int:
        return sum(len(batch.runs) for batch in self._batches.values())

    def begin(self, event: BeginWriteBatch) -> WriteBatch:
        """Reserve memory for all items under one grant."""
        namespace = self._namespaces.find(event.namespace)
        if not event.may_wait or namespace is None or not event.items:
            return self._begin(namespace, event)
        counters = self._counters
        refusals = counters.refused_arena_full, counters.refused_quota
        held = self._hold_unwritten(namespace, event.items[-1].key)
        try:
            return self._begin(namespace, event)
        finally:
            counters.refused_arena_full, counters.refused_quota = refusals  # it will try again
            for row in held:
                self._retention.release(row)

    def _hold_unwritten(self, namespace: Namespace, key: bytes) -> list[int]:
        held = self._retention.links.unwritten_descendants(namespace, key)
        for row in held:
            self._retention.hold(row)
        return held

    def _begin(self, namespace: Namespace | None, event: BeginWriteBatch) -> WriteBatch:
        if namespace is None or namespace.digest != event.fingerprint_digest or not event.items:
            return self._begin_general(event)
        if event.condition is Condition.IF_GROUP or namespace.record.policy.tier != EVENTUAL:
            return self._begin_general(event)
        if namespace.parts == 1:
            return self._begin_direct(namespace, event)
        # A staged group does not hold a parent that was completed after the group began.
        parents = [item.parent for item in event.items]
        return self._begin_general(event, self._hold(namespace, event.items[-1].key, parents))

    def _begin_direct(self, namespace: Namespace, event: BeginWriteBatch) -> WriteBatch:
        *leading, checksums, if_groups, codecs = zip(*event.items, strict=True)
        keys, parents, indexes, slots, _, _, frames = leading
        checksums = tuple(packed_all(checksums))
        if not are_valid_single_parts(namespace, (*leading, checksums, if_groups, codecs)):
            return self._begin_general(event)  # produces the errors
        columns = _Columns(keys, parents, indexes, slots, frames, checksums, codecs)
        if namespace.rows.keys().isdisjoint(keys):
            held = self._hold(namespace, keys[-1], parents)
            answers: list[Any] = self._reservations.stage_many(namespace, frames, checksums, codecs)
        elif namespace.has_ttl:
            return self._begin_general(event)
        elif event.condition is Condition.OVERWRITE:
            if not self._are_in_place(namespace, columns):
                return self._begin_general(event)  # produces the errors
            held = self._hold(namespace, keys[-1], parents + keys)
            answers = self._reservations.stage_many(namespace, frames, checksums, codecs)
        else:
            held = self._hold(namespace, keys[-1], parents + keys)
            answers = self._stage_absent(namespace, columns)

        runs = dict(enumerate(answers))
        if set(map(type, answers)) != {int}:
            runs = {position: run for position, run in runs.items() if isinstance(run, int)}
        table, granted = self._parts.runs, list(runs.values())
        offsets = scaled(table.start, granted, GRANULE_BYTES)
        spans = records(WriteSpan, zip(offsets, gather(table.length, granted), strict=True))
        scatter(answers, list(runs), spans)
        return WriteBatch(self._grant(_Batch(event, {}, runs, namespace, held, columns)), answers)

    def make_room(self, event: EvictAhead) -> int | None:
        """Evict one step ahead of a large write."""
        namespace = self._namespaces.find(event.namespace)
        if namespace is None or not self._reservations.may_write(event.namespace.tenant):
            return None
        sizes = [size for key, size in event.parts if key not in namespace.rows]
        if not sizes or self._parts.allocator.fits(sum(map(granule_bytes, sizes))):
            return None
        held = self._hold(namespace, event.parts[-1][0], event.parents)
        if event.may_wait:
            held += self._hold_unwritten(namespace, event.parts[-1][0])
        try:
            return self._reservations.evict_ahead(sizes, event.freed_bytes)
        finally:
            for row in held:
                self._retention.release(row)

    def commit(self, event: CommitWriteBatch) -> list[WriteReply | KvorumError]:
        """Commit verified parts."""
        batch = self._open(event.grant_id)
        positions = event.positions
        replies = self._commit_direct(batch, positions, event.checksums)
        if replies is None:
            if event.checksums:
                self._set_checksums(batch, positions, event.checksums)
            replies = [self._commit_one(batch, position) for position in positions]
        self._close(event.grant_id)
        return replies

    def reject(self, event: CommitWriteBatch) -> list[DrainingError]:
        """Replace `commit` during shutdown, when a new block would be lost before replication."""
        self.abort(AbortWriteBatch(event.grant_id, event.positions))
        error = DrainingError(
            "node is shutting down", field="node", hint="write to another replica"
        )
        return [error] * len(event.positions)

    def abort(self, event: AbortWriteBatch) -> None:
        """Release the memory of aborted parts."""
        positions = event.positions
        if positions is None:
            if event.grant_id not in self._batches:
                return
            left = self._batches[event.grant_id]
            positions = (*left.singles, *left.runs)
        batch = self._open(event.grant_id)
        for position in positions:
            self._abort_one(batch, position, is_corrupt=event.is_corrupt)
        self._close(event.grant_id)

    # Begin

    def _begin_general(self, event: BeginWriteBatch, held: Sequence[int] = ()) -> WriteBatch:
        singles: dict[int, int] = {}
        answers: list[WriteSpan | WriteReply | KvorumError] = []
        for position, answer in enumerate(self._writes.begin(event)):
            if isinstance(answer, int):
                singles[position] = answer
                run = self._writes.run_of(answer)
                answers.append(
                    WriteSpan(self._parts.allocator.offset(run), self._parts.runs.length[run])
                )
            else:
                answers.append(answer)
        return WriteBatch(self._grant(_Batch(event, singles, {}, held=held)), answers)

    def _are_in_place(self, namespace: Namespace, columns: _Columns) -> bool:
        """Return whether the blocks that are present have the index and parent of their items."""
        table, rows = self._rows, map(namespace.rows.get, columns.keys)
        return all(
            row is None or (table.index[row] == index and table.parent[row] == parent)
            for row, index, parent in zip(rows, columns.indexes, columns.parents, strict=True)
        )

    def _stage_absent(
        self, namespace: Namespace, columns: _Columns
    ) -> list[int | WriteReply | KvorumError]:
        """Answer the blocks that are present, and reserve a run for each of the others."""
        answers: list[Any] = [
            None if row is None else self._writes.already_stored(namespace, row)
            for row in map(namespace.rows.get, columns.keys)
        ]
        absent = [position for position, answer in enumerate(answers) if answer is None]
        if not absent:
            return answers
        *_, frames, checksums, codecs = columns.at(absent)
        scatter(
            answers, absent, self._reservations.stage_many(namespace, frames, checksums, codecs)
        )
        # The retry of a refused block may evict its descendants, so they do not count as stored.
        errors: dict[bytes, KvorumError] = {}
        for position, (key, parent) in enumerate(zip(columns.keys, columns.parents, strict=True)):
            if parent in errors and isinstance(answers[position], WriteReply):
                answers[position] = errors[parent]
            if isinstance(answers[position], KvorumError):
                errors[key] = answers[position]
        return answers

    def _hold(self, namespace: Namespace, last_key: bytes, parents: Sequence[bytes]) -> list[int]:
        """Hold the batch's ancestors so that it does not evict them."""
        rows = namespace.rows
        found = take(rows, present(rows, parents))
        held = list({*found, *self._retention.links.ancestors(namespace, last_key)})
        for row in held:
            self._retention.hold(row)
        return held

    # Commit and abort

    def _set_checksums(self, batch: _Batch, positions: Sequence[int], checksums: bytes) -> None:
        """Replace the checksums of open items; see `CommitWriteBatch`."""
        if batch.runs:
            runs = list(take(batch.runs, positions))
        else:
            runs = [self._writes.run_of(batch.singles[position]) for position in positions]
        sizes = list(map(len, map(self._parts.checksums, runs)))
        self._parts.set_checksums_many(runs, split(checksums, sizes))

    def _commit_direct(
        self, batch: _Batch, positions: Sequence[int], trailer: bytes
    ) -> list[Any] | None:
        """Commit direct items that are still absent, column by column; None if some are not."""
        namespace, event, count = batch.namespace, batch.event, len(positions)
        if namespace is None or namespace.deleted or batch.columns is None or not count:
            return None
        if len(batch.runs.keys() & positions) < count:
            return None
        keys, parents, indexes, slots, frames, checksums, _ = batch.columns.at(positions)
        if not namespace.rows.keys().isdisjoint(keys):
            return None
        runs = list(map(batch.runs.pop, positions))
        if trailer:
            checksums = split(trailer, list(map(len, checksums)))
            self._access_buffer.defer(partial(self._parts.set_checksums_many, runs, checksums))
        groups = groups_of(keys, event.writer, frames, checksums)
        first_clock = self._clock.tick_many(count)
        clocks, stored_ms = range(first_clock, first_clock + count), (self._clock.now_ms,) * count
        overwrite = namespace.is_overwrite(event.condition, is_present=False)
        insert = InsertBatch(
            keys, parents, indexes, slots, groups, clocks, stored_ms, (overwrite,) * count, runs
        )
        if owner := split_writer(event.writer)[1]:
            insert = insert._replace(owners=(owner,) * count)
        # The ancestors stay held until their children are linked.
        held, batch.held = ((), batch.held) if batch.runs else (batch.held, ())
        self._access_buffer.defer(partial(self._insert, namespace, insert, held))

        name, replicas = namespace.record.id, namespace.record.policy.replicas
        lengths = gather(self._parts.runs.length, runs)
        self._effects += records(
            Replicate,
            zip(repeat(name), keys, slots, repeat(replicas), clocks, lengths, repeat(overwrite)),
        )
        return records(WriteReply, zip(repeat(_STORED), groups, repeat(replicas)))

    def _insert(self, namespace: Namespace, insert: InsertBatch, held: Sequence[int]) -> None:
        self._reservations.unstage_many(namespace, insert.runs)
        self._inserter.add(namespace, insert)
        self._counters.stored_blocks += len(insert.keys)
        if self._staging:
            for key in insert.keys:
                self._staging.end_if_absent_groups(namespace, key)
        for row in held:
            self._retention.release(row)

    def _commit_one(self, batch: _Batch, position: int) -> WriteReply | KvorumError:
        part_id = batch.singles.pop(position, None)
        if part_id is not None:
            return self._writes.commit(part_id)
        run = batch.runs.pop(position, NO_ROW)
        if run == NO_ROW or batch.namespace is None:
            return InternalError(f"batch position {position} is not open")
        namespace, event = batch.namespace, batch.event
        if namespace.deleted:
            self._reservations.release(namespace, (run,))
            return NamespaceNotFoundError(
                "namespace was deleted during the write", field="namespace.name"
            )
        try:
            item = event.items[position]
            return self._writes.commit_direct(namespace, item, event.writer, event.condition, run)
        except KvorumError as error:
            self._reservations.release(namespace, (run,))
            return error

    def _abort_one(self, batch: _Batch, position: int, *, is_corrupt: bool) -> None:
        part_id = batch.singles.pop(position, None)
        if part_id is not None:
            self._writes.abort(part_id, is_corrupt=is_corrupt)
            return
        run = batch.runs.pop(position, NO_ROW)
        if run == NO_ROW or batch.namespace is None:
            raise InternalError(f"batch position {position} is not open")
        self._counters.aborted_writes += 1
        self._counters.corrupt_writes += is_corrupt
        self._reservations.release(batch.namespace, (run,))

    def _grant(self, batch: _Batch) -> int:
        if not batch.singles and not batch.runs:
            self._release(batch)
            return 0
        grant_id = next(self._grant_ids)
        self._batches[grant_id] = batch
        return grant_id

    def _open(self, grant_id: int) -> _Batch:
        batch = self._batches.get(grant_id)
        if batch is None:
            raise InternalError(f"write batch {grant_id} is not open")
        return batch

    def _close(self, grant_id: int) -> None:
        batch = self._batches[grant_id]
        if not batch.singles and not batch.runs:
            del self._batches[grant_id]
            self._release(batch)

    def _release(self, batch: _Batch) -> None:
        for row in batch.held:
            self._retention.release(row)
