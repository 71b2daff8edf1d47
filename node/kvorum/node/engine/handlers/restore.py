"""Decides which of the cold blocks found at startup enter the index."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.core.structures.columns import capped, fill, flattened, take
from kvorum.node.engine.events.tiers import ColdRows, RestoreColdBatch
from kvorum.node.engine.handlers.replicas import ReplicaHandler
from kvorum.node.engine.handlers.tiers import HANDLE_END
from kvorum.node.engine.handlers.validation import are_valid_single_parts, check_replica
from kvorum.node.engine.index.insertion import InsertBatch
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.state import State

_GROUP_END: Final = 1 << 64


class ColdRestoreHandler:
    """Handles `RestoreColdBatch`. Each check narrows a list of positions in the batch."""

    def __init__(self, state: State, replicas: ReplicaHandler) -> None:
        self._namespaces = state.namespaces
        self._parts = state.parts
        self._copies = state.store.copies
        self._inserter = state.inserter
        self._reservations = state.reservations
        self._clock = state.clock
        self._counters = state.counters
        self._mirrored = state.context.mirrored
        self._replicas = replicas

    def restore(self, event: RestoreColdBatch) -> list[bool]:
        """Register cold blocks; return whether each was accepted."""
        rows = event.rows
        answers = [False] * len(rows.keys)
        namespace = self._namespaces.find(rows.namespace)
        if (
            not answers
            or namespace is None
            or namespace.digest != rows.fingerprint_digest
            or rows.created not in (0, namespace.record.created)
        ):
            return answers
        positions = self._valid(namespace, rows)
        positions = self._wanted(namespace, rows, positions)
        positions = self._fitting(namespace, rows, positions)
        if positions:
            fill((answers,), positions, True)
            self._insert(namespace, rows if all(answers) else rows.selected(answers))
        return answers

    def _valid(self, namespace: Namespace, rows: ColdRows) -> Sequence[int]:
        """Return the well-formed blocks; of two with the same key or handle, the later one."""
        if self._are_valid_single_parts(namespace, rows):
            return range(len(rows.keys))
        valid = [at for at in range(len(rows.keys)) if self._is_valid(namespace, rows, at)]
        by_key = {rows.keys[at]: at for at in valid}
        by_handle = {rows.handles[at]: at for at in by_key.values()}
        return sorted(by_handle.values())

    def _is_valid(self, namespace: Namespace, rows: ColdRows, at: int) -> bool:
        try:
            check_replica(namespace, rows.block(at))
        except KvorumError:
            return False
        if len(rows.codecs[at]) != namespace.parts:
            return False
        return 0 < rows.handles[at] < HANDLE_END and self._copies.row(rows.handles[at]) is None

    def _are_valid_single_parts(self, namespace: Namespace, rows: ColdRows) -> bool:
        """Whether all blocks are valid, distinct and single-part."""
        if {*map(len, rows.frame_sizes), *map(len, rows.frame_crc32c), *map(len, rows.codecs)} != {
            1
        }:
            return False
        if min(rows.groups) <= 0 or max(rows.groups) >= _GROUP_END:
            return False
        if min(rows.handles) <= 0 or max(rows.handles) >= HANDLE_END:
            return False
        if len(set(rows.handles)) < len(rows.handles) or not self._copies.are_new(rows.handles):
            return False
        ones = (1,) * len(rows.keys)
        columns = (
            tuple(rows.keys),
            tuple(rows.parents),
            tuple(rows.indexes),
            tuple(rows.slots),
            (0,) * len(ones),
            ones,
            tuple(flattened(rows.frame_sizes)),
            tuple(flattened(rows.frame_crc32c)),
            ones,
            tuple(flattened(rows.codecs)),
        )
        return are_valid_single_parts(namespace, columns)

    def _wanted(self, namespace: Namespace, rows: ColdRows, positions: Sequence[int]) -> list[int]:
        """Return the blocks that are not present, deleted or expired."""
        known, keys = namespace.rows, rows.keys
        wanted = [at for at in positions if keys[at] not in known]
        if self._mirrored:  # their shard may have deleted them while this node was down
            wanted = [at for at in wanted if rows.slots[at] not in self._mirrored]
        if self._replicas.may_be_outdated(namespace, min(rows.stored_ms)):
            versions = rows.versions()
            wanted = [
                at for at in wanted if not self._replicas.is_outdated(namespace, versions[at])
            ]
        return wanted

    def _fitting(
        self, namespace: Namespace, rows: ColdRows, positions: Sequence[int]
    ) -> Sequence[int]:
        """Return the leading blocks that fit in the index, so that a prompt keeps its head."""
        shapes = self._parts.shapes.of_many(flattened(take(rows.frame_sizes, positions)))
        totals = list(accumulate([shape.index_bytes for shape in shapes]))
        count = bisect_right(totals, self._reservations.restorable_index_bytes) // namespace.parts
        self._counters.refused_overloaded += len(positions) - count
        return positions[:count]

    def _insert(self, namespace: Namespace, rows: ColdRows) -> None:
        now_ms = self._clock.now_ms
        runs = self._parts.new_offloaded(
            flattened(rows.frame_sizes), flattened(rows.frame_crc32c), flattened(rows.codecs)
        )
        batch = InsertBatch(
            rows.keys,
            rows.parents,
            rows.indexes,
            rows.slots,
            rows.groups,
            rows.clocks,
            capped(rows.stored_ms, now_ms),
            rows.overwrites,
            runs,
            rows.handles,
            rows.owners,
        )
        self._clock.advance_past(max(rows.clocks))
        self._inserter.add(namespace, batch)
        for key, stored, frames in zip(rows.keys, rows.recoded, rows.frame_sizes, strict=False):
            if stored and (row := namespace.rows.get(key)) is not None:
                self._copies.set_saved(row, sum(map(sum, frames)) - sum(stored[::2]))
        self._counters.restored_blocks += len(rows.keys)
