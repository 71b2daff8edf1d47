"""Handles batched writes: one event and one grant for many parts.

New single-part blocks take a *direct* path that skips the staging area; the batch holds their runs
itself. All other items go through `WriteHandler`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from typing import Any, Final

import numpy as np

from kvorum.core.errors import DrainingError, InternalError, KvorumError, NamespaceNotFoundError
from kvorum.node.engine.events import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    EvictAhead,
    Outcome,
    Replicate,
    WriteBatch,
    WriteItem,
    WriteReply,
    WriteSpan,
)
from kvorum.node.engine.handlers.validation import (
    Items,
    are_in_order,
    are_valid_single_parts,
    check_item,
)
from kvorum.node.engine.handlers.writes import WriteHandler
from kvorum.node.engine.index.namespaces import EVENTUAL, Namespace
from kvorum.node.engine.index.parts import groups_of, packed
from kvorum.node.engine.index.store import BatchInserter, InsertBatch
from kvorum.node.engine.index.table import NO_ROW
from kvorum.node.engine.memory.allocator import GRANULE_BYTES, granule_bytes
from kvorum.node.engine.state import State

# From this many items on, NumPy is faster than a loop.
_VECTORIZE_MIN: Final = 8
# Twice as fast as calling the class.
_NEW_SPAN: Final = partial(tuple.__new__, WriteSpan)
_NEW_EFFECT: Final = partial(tuple.__new__, Replicate)
_NEW_REPLY: Final = partial(tuple.__new__, WriteReply)


@dataclass(slots=True)
class _Batch:
    """The open items of a grant by position: `WriteHandler` part ids, and direct runs."""

    singles: dict[int, int]
    namespace: Namespace | None = None
    writer: str = ""
    condition: Condition = Condition.IF_ABSENT
    items: Sequence[WriteItem] = ()
    runs: dict[int, int] = field(default_factory=dict)
    held: list[int] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.singles or self.runs)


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
        self._inserter = BatchInserter(state.context, state.retention, state.history, state.store)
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
        items = event.items
        is_group = event.condition is Condition.IF_GROUP
        if is_group or namespace is None or namespace.digest != event.fingerprint_digest:
            return self._begin_general(event)
        if namespace.record.policy.tier != EVENTUAL:
            return self._begin_general(event)  # produces the errors
        if len(items) == 1:
            return self._begin_one(namespace, event) or self._begin_general(event)
        if len(items) < _VECTORIZE_MIN:
            return self._begin_few(namespace, event) or self._begin_general(event)
        *leading, checksums, if_groups, codecs = zip(*items, strict=True)
        columns = (*leading, tuple(map(packed, checksums)), if_groups, codecs)
        if are_valid_single_parts(namespace, columns):
            return self._begin_direct(namespace, event, columns)
        return self._begin_general(event)

    def make_room(self, event: EvictAhead) -> int | None:
        """Evict one step ahead of a large write."""
        namespace = self._namespaces.find(event.namespace)
        if namespace is None:
            return None
        sizes = [size for key, size in event.parts if key not in namespace.rows]
        if not sizes or self._parts.allocator.fits(sum(map(granule_bytes, sizes))):
            return None
        held = self._hold(namespace, event.parts[-1][0], ())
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
        if event.checksums:
            (run,) = batch.runs.values() or map(self._writes.run_of, batch.singles.values())
            self._parts.set_checksums(run, event.checksums)
        replies = self._commit_direct(batch, event.positions)
        if replies is None:
            is_alone = len(event.positions) == 1
            replies = [
                self._commit_one(batch, position, is_alone=is_alone) for position in event.positions
            ]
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

    def _begin_general(self, event: BeginWriteBatch) -> WriteBatch:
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
        return WriteBatch(self._grant(_Batch(singles)), answers)

    def _begin_one(self, namespace: Namespace, event: BeginWriteBatch) -> WriteBatch | None:
        """`_begin_few` specialised for one item, twice as fast."""
        item = event.items[0]
        rows = namespace.rows
        if item[0] in rows or namespace.parts != 1:
            return None
        try:
            check_item(namespace, item)
        except KvorumError:
            return None  # the general path reports the error
        key, parent, index, _, _, _, sizes, checksums, _, codec = item
        held = self._retention.prefix_of(namespace, key, parent) if index else []
        for row in held:
            self._retention.hold(row)
        try:
            run = self._reservations.stage(namespace, sizes, packed(checksums), codec)
        except KvorumError as error:
            for row in held:
                self._retention.release(row)
            return WriteBatch(0, [error])
        grant_id = next(self._grant_ids)
        self._batches[grant_id] = _Batch(
            {}, namespace, event.writer, event.condition, event.items, {0: run}, held
        )
        table = self._parts.runs
        return WriteBatch(
            grant_id, [_NEW_SPAN((table.start[run] * GRANULE_BYTES, table.length[run]))]
        )

    def _begin_few(self, namespace: Namespace, event: BeginWriteBatch) -> WriteBatch | None:
        """Grant direct items in a loop; None if any block is present or any item invalid."""
        items = event.items
        keys = [item.key for item in items]
        is_new = len(set(keys)) == len(keys) and namespace.rows.keys().isdisjoint(keys)
        if not is_new or namespace.parts != 1:
            return None
        try:
            for item in items:
                check_item(namespace, item)
        except KvorumError:
            return None  # the general path reports the error
        held = self._hold(namespace, keys[-1], [one.parent for one in items])
        answers: list[WriteSpan | WriteReply | KvorumError] = []
        runs: dict[int, int] = {}
        table, stage = self._parts.runs, self._reservations.stage
        for position, item in enumerate(items):
            checksums = packed(item.frame_crc32c)
            try:
                run = stage(namespace, item.frame_sizes, checksums, item.codec)
            except KvorumError as error:
                answers.append(error)
                continue
            runs[position] = run
            answers.append(WriteSpan(table.start[run] * GRANULE_BYTES, table.length[run]))
        batch = _Batch({}, namespace, event.writer, event.condition, items, runs, held)
        if not runs:
            self._release(batch)
        return WriteBatch(self._grant(batch), answers)

    def _begin_direct(
        self, namespace: Namespace, event: BeginWriteBatch, columns: Items
    ) -> WriteBatch:
        keys, parents, *_, frame_sizes, checksums, _, codecs = columns
        rows = list(map(namespace.rows.get, keys))
        here = [position for position, row in enumerate(rows) if row is not None]
        if here and (namespace.has_ttl or event.condition is Condition.OVERWRITE):
            return self._begin_general(event)
        answers: list[WriteSpan | WriteReply | KvorumError | None] = [None] * len(keys)
        for position in here:
            answers[position] = self._writes.already_stored(namespace, rows[position] or 0)
        wanted = [position for position, row in enumerate(rows) if row is None]
        if not wanted:
            return WriteBatch(0, [one for one in answers if one is not None])
        held = self._hold(namespace, keys[-1], parents)
        fields: Sequence[Sequence[Any]] = (frame_sizes, checksums, codecs)
        if here:
            fields = [[column[position] for position in wanted] for column in fields]
        staged = self._reservations.stage_many(namespace, *fields)
        runs = {
            position: run
            for position, run in zip(wanted, staged, strict=True)
            if isinstance(run, int)
        }
        if len(runs) < len(wanted):
            for position, refusal in zip(wanted, staged, strict=True):
                if not isinstance(refusal, int):
                    answers[position] = refusal
        for position, span in zip(runs, self._spans(list(runs.values())), strict=True):
            answers[position] = span
        batch = _Batch({}, namespace, event.writer, event.condition, event.items, runs, held)
        if not runs:
            self._release(batch)
        return WriteBatch(self._grant(batch), [one for one in answers if one is not None])

    def _hold(self, namespace: Namespace, last_key: bytes, parents: Sequence[bytes]) -> list[int]:
        """Hold the batch's ancestors so that it does not evict them."""
        held = {row for row in map(namespace.rows.get, parents) if row is not None}
        held.update(self._retention.links.ancestors(namespace, last_key))
        for row in held:
            self._retention.hold(row)
        return list(held)

    def _spans(self, runs: list[int]) -> list[WriteSpan]:
        many = np.array(runs, np.int64)
        offsets = self._parts.runs.all_start[many].astype(np.int64) * GRANULE_BYTES
        lengths = self._parts.runs.all_length[many].tolist()
        return list(map(_NEW_SPAN, zip(offsets.tolist(), lengths, strict=True)))

    # Commit and abort

    def _commit_direct(
        self, batch: _Batch, positions: Sequence[int]
    ) -> list[WriteReply | KvorumError] | None:
        """Vectorised commit of direct items that are still absent; None if it does not apply."""
        namespace = batch.namespace
        if namespace is None or namespace.deleted or len(positions) < _VECTORIZE_MIN:
            return None
        if len(set(positions)) < len(positions) or not batch.runs.keys() >= set(positions):
            return None
        columns = tuple(zip(*map(batch.items.__getitem__, positions), strict=True))
        keys, parents, indexes, slots, _, _, frames, checksums, *_ = columns
        if not namespace.rows.keys().isdisjoint(keys) or not are_in_order(keys, parents):
            return None
        if namespace.orphans and not namespace.orphans.keys().isdisjoint(keys):
            return None
        runs = list(map(batch.runs.pop, positions))
        groups = groups_of(keys, batch.writer, frames, map(packed, checksums))
        first_clock = self._clock.tick_many(len(keys))
        overwrite = namespace.is_overwrite(batch.condition, is_present=False)
        cost = self._reservations.unstage_many(namespace, runs)
        insert = InsertBatch(
            keys, parents, indexes, slots, groups, runs, cost, first_clock, overwrite
        )
        self._inserter.add(namespace, insert)
        self._counters.stored_blocks += len(keys)
        if self._staging:
            for key in keys:
                self._staging.end_if_absent_groups(namespace, key)
        self._replicate(namespace, insert)
        replicas = namespace.record.policy.replicas
        fields = zip(repeat(Outcome.STORED), groups, repeat(replicas))
        return list(map(_NEW_REPLY, fields))

    def _replicate(self, namespace: Namespace, insert: InsertBatch) -> None:
        record, count = namespace.record, len(insert.keys)
        lengths = self._parts.runs.all_length[np.array(insert.runs)].tolist()
        clocks = range(insert.first_clock, insert.first_clock + count)
        self._effects += map(
            _NEW_EFFECT,
            zip(
                (record.id,) * count,
                insert.keys,
                insert.slots,
                (record.policy.replicas,) * count,
                clocks,
                lengths,
                (insert.overwrite,) * count,
                strict=True,
            ),
        )

    def _commit_one(
        self, batch: _Batch, position: int, *, is_alone: bool
    ) -> WriteReply | KvorumError:
        part_id = batch.singles.pop(position, None)
        if part_id is not None:
            return self._writes.commit(part_id)
        run = batch.runs.pop(position, NO_ROW)
        if run == NO_ROW or batch.namespace is None:
            return InternalError(f"batch position {position} is not open")
        namespace, item = batch.namespace, batch.items[position]
        if namespace.deleted:
            self._reservations.release(namespace, (run,))
            return NamespaceNotFoundError(
                "namespace was deleted during the write", field="namespace.name"
            )
        try:
            return self._writes.commit_direct(
                namespace, item, batch.writer, batch.condition, run, is_alone=is_alone
            )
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
        if not batch:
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
        if not batch:
            del self._batches[grant_id]
            self._release(batch)

    def _release(self, batch: _Batch) -> None:
        for row in batch.held:
            self._retention.release(row)
