"""Applies blocks replicated from peers, resolves conflicts and corrects future timestamps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, Final

import numpy as np

from kvorum.core.errors import InternalError, KvorumError, NamespaceNotFoundError
from kvorum.core.structures.columns import scatter, take
from kvorum.node.engine.events.base import (
    Extent,
    Miss,
    Outcome,
    ReplicaBlock,
    Replicate,
    ReplicateTombstone,
)
from kvorum.node.engine.events.blocks import (
    AbortReplica,
    BeginReplica,
    BeginReplicas,
    CommitReplica,
    CommitReplicas,
    DescribeReplicas,
    DropOverwritten,
    ReplicaGrant,
    SetSkew,
)
from kvorum.node.engine.events.tiers import BlockVersion
from kvorum.node.engine.handlers.validation import check_replica
from kvorum.node.engine.index.insertion import InsertBatch
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.parts import packed, rank
from kvorum.node.engine.index.store import Payload
from kvorum.node.engine.index.table import LIVE, OVERWRITE
from kvorum.node.engine.state import State

_FIELDS: Final = attrgetter("key", "parent", "index", "slot", "group", "clock", "stored_ms")


@dataclass(slots=True)
class _Grant:
    """A block that is being received. No delete before `current_hlc` covers it."""

    namespace: Namespace
    block: ReplicaBlock
    current_hlc: int
    runs: Sequence[int]
    held: Sequence[int]


class ReplicaHandler:
    """Handles the events that send and receive replicas, and `DropOverwritten`."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._inserter = state.inserter
        self._history = state.history
        self._retention = state.retention
        self._pins = state.pins
        self._reservations = state.reservations
        self._staging = state.staging
        self._tombstones = state.tombstones
        self._erasures = state.erasures
        self._clock = state.clock
        self._counters = state.counters
        self._effects = state.effects
        self._grant_ids = state.grant_ids
        self._grants: dict[int, _Grant] = {}

    def __len__(self) -> int:
        return len(self._grants)

    def describe(self, event: DescribeReplicas) -> tuple[list[ReplicaBlock], dict[int, Miss]]:
        """Describe blocks for a peer."""
        blocks: list[ReplicaBlock] = []
        misses: dict[int, Miss] = {}
        for name, run in groupby(enumerate(event.blocks), lambda item: item[1][0]):
            keys = {position: key for position, (_, key) in run}
            if (namespace := self._namespaces.find(name)) is None:
                misses |= dict.fromkeys(keys, Miss.NEVER_STORED)
                continue
            found = self._store.find_many(namespace, list(keys.values()))
            for (position, key), row in zip(keys.items(), found, strict=True):
                if row is None:
                    misses[position] = self._history.reason(namespace, key)
            if rows := [row for row in found if row is not None]:
                blocks += self._store.replicas(namespace, rows)
        return blocks, misses

    def begin(self, event: BeginReplica) -> ReplicaGrant | Outcome | KvorumError:
        """Reserve memory for a peer's block unless it is obsolete."""
        return self.begin_many(BeginReplicas((event.block,)))[0]

    def begin_many(self, event: BeginReplicas) -> list[ReplicaGrant | Outcome | KvorumError]:
        """`begin` for several blocks."""
        answers: list[Any] = list(map(self._admit, event.blocks))
        # A namespace's blocks are granted together, so that none evicts the parent of another.
        for namespace in dict.fromkeys(answers):
            if isinstance(namespace, Namespace):
                wanted = [at for at, answer in enumerate(answers) if answer is namespace]
                blocks = list(take(event.blocks, wanted))
                scatter(answers, wanted, self._grant(namespace, blocks))
        return answers

    def _admit(self, block: ReplicaBlock) -> Namespace | Outcome | KvorumError:
        """Return the namespace of a block that is wanted, or else the answer."""
        try:
            namespace = self._namespaces.for_writing(block.namespace, block.fingerprint_digest)
            check_replica(namespace, block)
            self._clock.observe(block.clock)
        except KvorumError as error:
            self._counters.replica_refused += 1
            return error
        hlc = self._current_hlc(block)
        if self.is_obsolete(namespace, block) or self._may_be_deleted(namespace, block, hlc):
            self._counters.replica_kept += 1
            self._resend_tombstone(namespace, block)
            return Outcome.ALREADY_STORED
        return namespace

    def commit_many(self, event: CommitReplicas) -> list[Outcome | KvorumError]:
        """`commit` several blocks; column by column if all are new."""
        grants = list(filter(None, map(self._grants.get, event.grant_ids)))
        if not grants or len(grants) < len(event.grant_ids) or not self._insert(grants):
            return [self.commit(CommitReplica(grant_id)) for grant_id in event.grant_ids]
        for grant_id in event.grant_ids:
            self._release(self._grants.pop(grant_id))
        return [Outcome.STORED] * len(grants)

    def _insert(self, grants: Sequence[_Grant]) -> bool:
        """Insert new blocks of one namespace; return False if they are not."""
        namespace = grants[0].namespace
        if namespace.deleted:
            return False
        blocks = [grant.block for grant in grants if grant.namespace is namespace]
        keys, parents, indexes, slots, groups, clocks, times = zip(
            *map(_FIELDS, blocks), strict=True
        )
        if len(set(keys)) < len(grants) or not namespace.rows.keys().isdisjoint(keys):
            return False
        for grant in grants:
            is_doubtful = self._tombstones.may_cover(namespace, grant.block.slot, grant.current_hlc)
            if is_doubtful or self.is_obsolete(namespace, grant.block):
                return False
        runs = [run for grant in grants for run in grant.runs]
        overwrites = [block.overwrite for block in blocks]
        stored_ms = [min(time_ms, self._clock.now_ms) for time_ms in times]
        self._reservations.unstage_many(namespace, runs)
        self._counters.replica_blocks += len(grants)
        owners = [block.owner for block in blocks]
        insert = InsertBatch(
            keys, parents, indexes, slots, groups, clocks, stored_ms, overwrites, runs, (), owners
        )
        self._inserter.add(namespace, insert)
        if self._staging:
            for key in keys:
                self._staging.end_if_absent_groups(namespace, key)
        return True

    def commit(self, event: CommitReplica) -> Outcome | KvorumError:
        """Make a peer's block visible unless it became obsolete meanwhile."""
        grant = self._grants.pop(event.grant_id, None)
        if grant is None:
            return InternalError(f"replica grant {event.grant_id} is not open")
        namespace, block, hlc = grant.namespace, grant.block, grant.current_hlc
        try:
            if namespace.deleted:
                raise NamespaceNotFoundError(
                    "namespace was deleted during the write", field="namespace.name"
                )
            if self.is_obsolete(namespace, block) or self._may_be_deleted(namespace, block, hlc):
                self._counters.replica_kept += 1
                self._discard(grant)
                return Outcome.ALREADY_STORED
            self._place(grant)
        except KvorumError as error:
            self._counters.replica_refused += 1
            self._discard(grant)
            return error
        return Outcome.STORED

    def abort(self, event: AbortReplica) -> None:
        """Release the memory of an aborted transfer."""
        grant = self._grants.pop(event.grant_id, None)
        if grant is None:
            raise InternalError(f"replica grant {event.grant_id} is not open")
        self._counters.aborted_writes += 1
        self._counters.corrupt_writes += event.is_corrupt
        self._discard(grant)

    def drop_overwritten(self, event: DropOverwritten) -> None:
        """Drop a block and its descendants if the overwrite wins over it."""
        namespace = self._namespaces.get(event.namespace)
        self._clock.observe(event.clock)
        if namespace.record.policy.on_hosts:  # no replica has the new block, which would win
            self._tombstones.record_overwrite(namespace, event.key, event.slot, event.clock)
        row = namespace.rows.get(event.key)
        if row is None:
            return
        _, clock, overwrite = self._store.rank(row)
        # Replicas converge on an overwrite even against a later plain write. Zones need not.
        has_lost = not overwrite and not namespace.record.policy.at_writer
        if clock >= event.clock and not has_lost:
            return
        # The writer's host may lack the rest of a pinned prefix. Once an earlier block of that is
        # overwritten, the rest is unreachable instead of pinned.
        may_be_pinned = self._rows.pins[row] or not self._store.is_reachable(row)
        if namespace.record.policy.on_hosts and may_be_pinned:
            self._store.drop_alone(namespace, row, Miss.INVALIDATED)
        else:
            self._store.drop(row, Miss.INVALIDATED)

    def is_obsolete(self, namespace: Namespace, block: ReplicaBlock) -> bool:
        """Whether the block loses to the local copy, was deleted or erased, or has expired.

        If both copies have the same group, the local one adopts the winning timestamp.
        """
        if block.created not in (0, namespace.record.created):
            return True  # belongs to an earlier namespace of the same name
        if self.is_outdated(namespace, block):
            return True
        is_overwritten = self._tombstones.is_overwritten(namespace, block.key, block.clock)
        if is_overwritten or (block.owner and self._is_erased(namespace, block)):
            return True
        row = self._store.find(namespace, block.key)
        if row is None:
            return False
        group, clock, overwrite = self._store.rank(row)
        ours = rank(group, clock, overwrite=overwrite)
        better = rank(block.group, block.clock, overwrite=block.overwrite) > ours
        if group != block.group:
            return not better
        if better:
            self._rows.clock[row] = block.clock
            flags = self._rows.flags[row] & ~OVERWRITE
            self._rows.flags[row] = flags | (OVERWRITE if block.overwrite else 0)
        return True

    def _is_erased(self, namespace: Namespace, block: ReplicaBlock) -> bool:
        """An erasure leaves pinned blocks, so those can still be repaired and migrated."""
        is_covered = self._erasures.covers(namespace, block.owner, block.clock)
        return is_covered and not self._pins.waiting_at(namespace, block.key)

    def is_outdated(self, namespace: Namespace, block: ReplicaBlock | BlockVersion) -> bool:
        """Whether a block from a peer or from the disk was deleted or has expired."""
        return self.is_deleted(namespace, block) or self._is_too_old(namespace, block.stored_ms)

    def may_be_outdated(self, namespace: Namespace, oldest_ms: int) -> bool:
        """Whether `is_outdated` can hold for a block stored since `oldest_ms`, to skip a batch."""
        return len(self._tombstones) > 0 or self._is_too_old(namespace, oldest_ms)

    def is_deleted(self, namespace: Namespace, block: ReplicaBlock | BlockVersion) -> bool:
        """Whether a tombstone of the block or its parent is newer than the block.

        A delete covers all descendants, including those that were absent when it was applied.
        """
        if not len(self._tombstones):
            return False
        if self._tombstones.latest(namespace, block.key) >= block.clock:
            return True
        if namespace.first_in_segment(block.index):
            return False
        before = self._tombstones.latest(namespace, block.parent)
        if before < block.clock:
            return False
        self._tombstones.record_remote(namespace, (block.key,), block.slot, before)
        return True

    def _resend_tombstone(self, namespace: Namespace, block: ReplicaBlock) -> None:
        """Replicate a tombstone again, because the peer that sent the block may have missed it."""
        deleted = self._tombstones.latest(namespace, block.key)
        if deleted >= block.clock:
            record = namespace.record
            self._effects.append(
                ReplicateTombstone(
                    record.id, (block.key,), block.slot, record.policy.replicas, deleted
                )
            )

    def _current_hlc(self, block: ReplicaBlock) -> int:
        """Return a timestamp before which no delete covers a block that begins to arrive now."""
        return max(block.clock, self._clock.ago(block.sender_lag_ms))

    def _may_be_deleted(self, namespace: Namespace, block: ReplicaBlock, current_hlc: int) -> bool:
        """Whether a discarded tombstone that the sender lacks may have covered the block.

        A pinned block is exempt, or any old delete in its slot would keep it from being copied. Its
        own delete would have left an unpin, which does not expire. So is a block of which this node
        has an earlier version, because the delete would have removed that.
        """
        if not self._tombstones.may_cover(namespace, block.slot, current_hlc):
            return False
        row = namespace.rows.get(block.key)
        has_earlier = row is not None and self._rows.clock[row] < block.clock
        if has_earlier or self._pins.waiting_at(namespace, block.key):
            return False
        self._counters.replica_doubtful += 1
        return True

    def _is_too_old(self, namespace: Namespace, stored_ms: int) -> bool:
        ttl_ms = namespace.record.policy.ttl_ms
        return ttl_ms > 0 and stored_ms + ttl_ms <= self._clock.now_ms

    def _grant(
        self, namespace: Namespace, blocks: Sequence[ReplicaBlock]
    ) -> list[ReplicaGrant | KvorumError]:
        previous_keys = [b"", *[block.key for block in blocks[:-1]]]
        holds = [self._hold(namespace, *pair) for pair in zip(blocks, previous_keys, strict=True)]
        no_codecs = (0,) * namespace.parts
        frames = [sizes for block in blocks for sizes in block.frame_sizes]
        checksums = [one for block in blocks for one in block.frame_crc32c]
        codecs = [codec for block in blocks for codec in block.codecs or no_codecs]
        staged = self._reservations.stage_many(
            namespace, frames, list(map(packed, checksums)), codecs
        )
        parts = zip(staged, frames, checksums, codecs, strict=True)
        answers: list[ReplicaGrant | KvorumError] = []
        for block, held in zip(blocks, holds, strict=True):
            runs, extents, error = [], [], None
            for run, sizes, crcs, codec in islice(parts, namespace.parts):
                if isinstance(run, KvorumError):
                    error = error or run
                else:
                    runs.append(run)
                    extents.append(Extent(self._parts.allocator.offset(run), sizes, crcs, codec))
            grant = _Grant(namespace, block, self._current_hlc(block), runs, held)
            if error is None:
                grant_id = next(self._grant_ids)
                self._grants[grant_id] = grant
                answers.append(ReplicaGrant(grant_id, tuple(extents)))
            else:
                self._counters.replica_refused += 1
                self._discard(grant)
                answers.append(error)
        return answers

    def _hold(self, namespace: Namespace, block: ReplicaBlock, previous_key: bytes) -> list[int]:
        """Hold the copy that a block replaces, and its prefix unless the previous block does."""
        is_next = block.parent == previous_key
        held = [] if is_next else self._retention.prefix_of(namespace, block.key, block.parent)
        if (row := namespace.rows.get(block.key)) is not None:
            held.append(row)
        for row in held:
            self._retention.hold(row)
        return held

    def _place(self, grant: _Grant) -> None:
        namespace, block = grant.namespace, grant.block
        payload = Payload(
            block.group,
            block.clock,
            overwrite=block.overwrite,
            stored_ms=min(block.stored_ms, self._clock.now_ms),
            runs=grant.runs,
            owner=block.owner,
        )
        row = self._store.find(namespace, block.key)
        if row is not None:
            self._retention.check_replacement(row, grant.runs)
        self._reservations.unstage(namespace, grant.runs)
        if row is None:
            self._counters.replica_blocks += 1
            self._inserter.add(namespace, InsertBatch.of(block, payload))
        else:
            self._counters.overwritten_blocks += 1
            self._store.replace(row, payload)
        self._release(grant)
        self._staging.end_if_absent_groups(namespace, block.key)

    def _discard(self, grant: _Grant) -> None:
        self._reservations.release(grant.namespace, grant.runs)
        self._release(grant)

    def _release(self, grant: _Grant) -> None:
        for row in grant.held:
            self._retention.release(row)


class ClockSkewHandler:
    """Restamps blocks and tombstones written while the local clock was far ahead.

    Peers reject such timestamps. Once the clock is corrected, these entries get the current time
    and are replicated again.
    """

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._tombstones = state.tombstones
        self._clock = state.clock
        self._counters = state.counters
        self._effects = state.effects
        self._is_due = False

    def set_skew(self, event: SetSkew) -> None:
        """Apply a skew estimate and start restamping if the clock was ahead."""
        if self._clock.adjust(event.skew_ms, is_sure=event.is_sure):
            self._is_due = True

    def step(self, count_max: int) -> int:
        """Restamp at most `count_max` entries, tombstones first; return how many."""
        if not self._is_due:
            return 0
        count = self._restamp_deletes(count_max) or self._restamp_blocks(count_max)
        self._is_due = count > 0
        self._counters.restamped += count
        return count

    def _restamp_deletes(self, count_max: int) -> int:
        found = self._tombstones.beyond(self._clock.limit, count_max)
        for number, key, slot in found:
            hlc = self._clock.tick()
            namespace = self._namespaces.with_number(number)
            self._tombstones.restamp(number, key, hlc)
            if namespace is not None:
                record = namespace.record
                self._effects.append(
                    ReplicateTombstone(record.id, (key,), slot, record.policy.replicas, hlc)
                )
        return len(found)

    def _restamp_blocks(self, count_max: int) -> int:
        rows = self._rows
        is_ahead = (rows.all_clock > self._clock.limit) & (rows.all_flags & LIVE > 0)
        found: list[int] = np.nonzero(is_ahead)[0][:count_max].tolist()
        for row in found:
            namespace = self._namespaces.numbered(rows.ns_id[row])
            rows.clock[row] = hlc = self._clock.tick()
            if not namespace.deleted:
                record, size = namespace.record, self._parts.size_bytes(rows.run[row])
                overwrite = bool(rows.flags[row] & OVERWRITE)
                self._effects.append(
                    Replicate(
                        record.id,
                        rows.key[row],
                        rows.slot[row],
                        record.policy.replicas,
                        hlc,
                        size,
                        overwrite,
                    )
                )
        return len(found)
