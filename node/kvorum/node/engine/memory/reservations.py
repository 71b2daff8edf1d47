"""Reserves arena memory for writes, enforcing limits and quotas and evicting as needed.

Memory of a write that is not visible yet is *staged*. It is bounded, counts against the namespace
and tenant quotas, and is released if the write aborts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from kvorum.core.errors import (
    ArenaFullError,
    InternalError,
    KvorumError,
    OverloadedError,
    QuotaError,
    TooLargeError,
)
from kvorum.core.structures.columns import gather, is_uniform, sorted_by
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events.base import Extent
from kvorum.node.engine.eviction.evictor import Evictor
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.cleanup import Sweeper
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.parts import packed
from kvorum.node.engine.index.store import BlockStore
from kvorum.node.engine.index.table import HAS_COPY, NO_ROW, ORPHANED, BlockTable
from kvorum.node.engine.memory.allocator import GRANULE_BYTES, granule_bytes
from kvorum.node.engine.memory.compaction import Compactor
from kvorum.node.engine.memory.quotas import Quotas
from kvorum.node.engine.settings import COPY_INDEX_BYTES, EngineSettings

# Victims without a cold copy that may be skipped in favour of one with a copy.
_SKIPPED_MAX: Final = 8
_RECLAIM_STEP: Final = 64
# About one millisecond of evictions, and of copying.
_STEP_BLOCKS: Final = 64
_STEP_BYTES: Final = 4 << 20
_EVICT_AHEAD_FACTOR: Final = 16
# Bytes that a part may copy for each byte that it evicts beyond its own size.
_COPY_FACTOR: Final = 4
# Holes of up to 1/32 of the arena are tolerated, because parts that fit one need no copying.
_SLACK_SHIFT: Final = 5
_REPLACEMENT_RETRY_S: Final = 0.1


def copied_first(
    retention: Retention, rows: BlockTable, namespace: Namespace | None
) -> Iterator[int]:
    """Like `Retention.victims`, but prefer a block with a cold copy among the next few.

    Otherwise writes that outpace demotion would evict blocks that cannot be read back.
    """
    passed: list[int] = []
    for row in retention.victims(namespace):
        is_kept = not rows.flags[row] & (HAS_COPY | ORPHANED)
        if is_kept:
            retention.hold(row)
            passed.append(row)
            if len(passed) <= _SKIPPED_MAX:
                continue
        chosen = passed[0] if is_kept else row
        for one in passed:
            retention.release(one)
        passed = []
        yield chosen
    for one in passed:
        retention.release(one)
    for one in passed:
        if retention.is_evictable(one):  # an earlier eviction may have dropped it
            yield one


class Reservations:
    """Reserves and releases arena runs for parts being written.

    Invariant: `staged_bytes` is the size of all staged runs, and at most `staged_bytes_max`.

    Attributes:
        staged_bytes: arena bytes of writes that are not visible yet.
        index_bytes: index memory of those writes.
        writers: see `LimitWriters`.
    """

    def __init__(
        self,
        settings: EngineSettings,
        context: EngineContext,
        retention: Retention,
        store: BlockStore,
        sweeper: Sweeper,
    ) -> None:
        self._settings = settings
        self._parts = context.parts
        self._allocator = context.parts.allocator
        self._clock = context.clock
        self._counters = context.counters
        self._retention = retention
        self._store = store
        self._sweeper = sweeper
        self._compactor = Compactor(context, retention)
        self._evictor = Evictor(context, store, retention)
        self._stamp = 0
        self._evicted = 0
        self.quotas = Quotas(context.namespaces, settings.capacity_bytes)
        self.staged_bytes = 0
        self.index_bytes = 0
        self.writers: frozenset[str] | None = None

    def may_write(self, tenant: str) -> bool:
        """Return whether a tenant's bytes may enter the arena's memory now."""
        return self.writers is None or tenant in self.writers

    @property
    def index_bytes_total(self) -> int:
        """Index memory of visible blocks, cold copies, staged parts, segment links and pins."""
        retained = self._retention.links.index_bytes + self._retention.pin_index_bytes
        copies = len(self._store.copies) * COPY_INDEX_BYTES
        return self._store.index_bytes + self.index_bytes + retained + copies

    def stage(
        self, namespace: Namespace, frame_sizes: tuple[int, ...], checksums: bytes, codec: int
    ) -> int:
        """Reserve a run for one part, evicting as needed.

        Raises:
            TooLargeError: the part exceeds `staged_bytes_max`.
            OverloadedError: the staging, index or per-event eviction limit is reached.
            QuotaError: the namespace or tenant is at its quota and has nothing evictable.
            ArenaFullError: eviction cannot free enough memory.
        """
        need = self._parts.shapes[frame_sizes].granules * GRANULE_BYTES
        while True:
            try:
                return self.stage_optional(namespace, frame_sizes, checksums, codec)
            except ArenaFullError:
                if not (self._may_fit(need) and self._spill_any(need)):
                    self._counters.refused_arena_full += 1
                    raise
            except QuotaError:
                full = next(one for one in self.quotas.of(namespace) if not one.has_room(need))
                if not (full.could_fit(need) and self._evictor.spill(need, full.namespaces)):
                    self._counters.refused_quota += 1
                    raise

    def stage_optional(
        self,
        namespace: Namespace,
        frame_sizes: tuple[int, ...],
        checksums: bytes,
        codec: int,
        stored_bytes: int = 0,
    ) -> int:
        """Like `stage`, but evict only candidates, and do not count a lack of room as a refusal.

        `stored_bytes` is the size of a part that will be compressed.
        """
        if not self.may_write(namespace.record.id.tenant):
            self._counters.refused_overloaded += 1
            raise OverloadedError(
                "the node is replacing its arena, which clients of one tenant have mapped",
                field="engine.capacity_bytes",
                hint="retry; if this lasts, see `kvorum status`",
                retry_after_s=_REPLACEMENT_RETRY_S,
            )
        _, size_bytes, _, index_cost = self._parts.shapes[frame_sizes]
        need = granule_bytes(stored_bytes or size_bytes)
        self._check_staged(need)
        self._evict_for_quota(namespace, need)
        self._evict_for_index(index_cost)
        (run,) = self._evict_for_runs(need, 1)
        self._parts.describe(run, frame_sizes, checksums, codec)
        self.staged_bytes += need
        self.index_bytes += index_cost
        namespace.add_staged(need)
        return run

    def stage_like(self, namespace: Namespace, run: int, stored_bytes: int = 0) -> int:
        """`stage_optional` another run for the part that `run` describes."""
        parts = self._parts
        frames = parts.frame_sizes(run), parts.checksums(run), parts.runs.codec[run]
        return self.stage_optional(namespace, *frames, stored_bytes)

    def spill_pins_for(self, namespace: Namespace, need: int) -> bool:
        """Make room for a read where only written pins are left; return whether any has left."""
        full = [one for one in self.quotas.of(namespace) if not one.has_room(need)]
        return self._evictor.spill_pins(need, full[0].namespaces if full else ())

    def stage_leading(self, namespace: Namespace, parts: Sequence[Extent]) -> list[int]:
        """`stage_optional` the parts of as many leading blocks as fit; raise if none does."""
        _, frames, frame_crc32c, codecs = zip(*parts, strict=True)
        checksums = list(map(packed, frame_crc32c))
        if (runs := self._stage_all(namespace, frames)) is not None:
            self._parts.describe_many(runs, frames, checksums, codecs)
            return runs
        runs = []
        try:
            for part in zip(frames, checksums, codecs, strict=True):
                run = self.stage_optional(namespace, *part)
                runs.append(run)  # one by one, so that an error keeps the earlier ones
        except KvorumError:
            whole = len(runs) - len(runs) % namespace.parts
            self.release(namespace, runs[whole:])
            if not whole:
                raise
            return runs[:whole]
        return runs

    def stage_many(
        self,
        namespace: Namespace,
        frames: Sequence[tuple[int, ...]],
        checksums: Sequence[bytes],
        codecs: Sequence[int],
    ) -> list[int | KvorumError]:
        """Reserve runs for many parts; return a run or an error for each."""
        if (runs := self._stage_all(namespace, frames)) is not None:
            self._parts.describe_many(runs, frames, checksums, codecs)
            return list(runs)
        staged: list[int | KvorumError] = []
        for one in zip(frames, checksums, codecs, strict=True):
            try:
                staged.append(self.stage(namespace, *one))
            except KvorumError as error:
                staged.append(error)
        return staged

    def _stage_all(
        self, namespace: Namespace, frames: Sequence[tuple[int, ...]]
    ) -> list[int] | None:
        """Reserve runs for several parts at once, or return None if any limit is reached."""
        if len(frames) <= 1:
            return None
        _, _, sizes, costs = zip(*self._parts.shapes.of_many(frames), strict=True)
        need, index_cost = sum(sizes) * GRANULE_BYTES, sum(costs)
        if self.staged_bytes + need > self._settings.staged_bytes_max:
            return None
        if not self.may_write(namespace.record.id.tenant):
            return None
        for quota in self.quotas.of(namespace):
            if not quota.has_room(need):
                return None
        try:
            self._evict_for_index(index_cost)
            runs = self._runs_for_all(sizes)
        except KvorumError:
            return None  # the per-part path reports the error
        if is_uniform(sizes):
            # Eviction frees a prompt from its end. In ascending order, adjacent runs are received
            # and sent as one range.
            runs = sorted_by(self._parts.runs.start, runs)
        self.staged_bytes += need
        self.index_bytes += index_cost
        namespace.add_staged(need)
        return runs

    def _runs_for_all(self, sizes: Sequence[int]) -> list[int]:
        """Allocate a run of each size in granules, evicting as needed; raise unless all fit."""
        runs = self._allocator.allocate_many(sizes)
        try:
            while wanted := sizes[len(runs) :]:
                count = len(wanted) if is_uniform(wanted) else 1
                runs += self._evict_for_runs(wanted[0] * GRANULE_BYTES, count)
                if len(runs) < len(sizes):
                    runs += self._allocator.allocate_many(sizes[len(runs) :])
        except KvorumError:
            for run in runs:
                self._allocator.free(run)
            raise
        return runs

    def evict_ahead(self, sizes: Sequence[int], done: int) -> int | None:
        """Evict or compact one step ahead of a write of parts with `sizes`; see `EvictAhead`."""
        need = sum(map(granule_bytes, sizes))
        # Give up if other writes keep taking the freed memory; the write then evicts for itself.
        if done > _EVICT_AHEAD_FACTOR * need or not self._may_fit(need):
            return None
        allocator, store = self._allocator, self._store
        blocks = max(store.blocks - store.copies.cold_blocks, 1)
        visible_bytes = allocator.used_bytes - self.staged_bytes - store.draining_bytes
        block_bytes = max(visible_bytes // blocks, GRANULE_BYTES)
        step_bytes, largest = _STEP_BLOCKS * block_bytes, granule_bytes(max(sizes))
        if block_bytes == largest and len(sizes) <= _STEP_BLOCKS:
            return None  # each part takes the place of one victim
        # Parts that are larger than their victims need compaction, which is slow for many bytes.
        needs_holes = need > 2 * _STEP_BYTES and largest > block_bytes

        def is_ready() -> bool:
            """Whether the write can do the rest within one step."""
            if len(sizes) == 1:
                return need <= min(step_bytes, _STEP_BYTES) or allocator.fits(need)
            if needs_holes:
                return need - largest * allocator.count_fitting(largest, len(sizes)) <= _STEP_BYTES
            return need - allocator.free_bytes <= step_bytes

        if is_ready():
            return None
        if self._sweeper.reclaim(_RECLAIM_STEP):
            return done
        hole_bytes = need
        if needs_holes:  # room for one more part
            hole_bytes = min(need, (allocator.largest_free_bytes // largest + 1) * largest)
        hole = self._compactor.choose(hole_bytes, self._copy_limit(need, done))
        if hole != NO_ROW:
            step = self._compactor.grow(hole, hole_bytes, _STEP_BYTES, _STEP_BLOCKS)
        else:
            step = self._evict_step(need - done if done < need else need // 4, is_ready)
        return done + step if step and not is_ready() else None

    def _evict_step(self, enough_bytes: int, is_ready: Callable[[], bool]) -> int:
        """Evict a few blocks, and return their bytes."""
        freed, victims = self._spill_for_new(enough_bytes)
        if freed:
            return freed
        # The write itself reports the error.
        with suppress(OverloadedError):
            for victim in islice(victims, _STEP_BLOCKS):
                freed += self._store.arena_bytes(victim)
                self._evict(victim)
                if freed >= enough_bytes or is_ready():
                    break
        return freed

    def evict_to(self, size_bytes: int, blocks_max: int) -> None:
        """Evict up to `blocks_max` blocks while more than `size_bytes` are allocated."""
        allocator = self._allocator
        if allocator.used_bytes <= size_bytes or self._sweeper.reclaim(_RECLAIM_STEP):
            return
        before = allocator.used_bytes
        for victim in islice(self._victims(None), blocks_max):
            self._store.evict(victim)
            if allocator.used_bytes <= size_bytes:
                break
        if allocator.used_bytes == before:
            self._spill_any(before - size_bytes)

    def _spill_any(self, size_bytes: int) -> bool:
        """The last resort, when no block is evictable. Return whether it has freed memory."""
        return self._evictor.spill(size_bytes) or self._evictor.spill_pins(size_bytes)

    def unstage_many(self, namespace: Namespace, runs: Sequence[int]) -> None:
        """`unstage` for many runs."""
        need = sum(gather(self._parts.runs.size, runs)) * GRANULE_BYTES
        self.staged_bytes -= need
        self.index_bytes -= self._parts.cost_of_many(runs)
        namespace.add_staged(-need)

    def check_new_group(self) -> None:
        """Keep an eighth of `staged_bytes_max` for parts that complete a block.

        Otherwise one rank could fill it with parts that the other ranks can never join.

        Raises:
            OverloadedError: only that reserve is left.
        """
        self._check_staged(self._settings.staged_bytes_max // 8)

    @property
    def restorable_index_bytes(self) -> int:
        """Index memory that restored blocks may still take.

        Their cold copies do not count. They did not up to release 0.3, whose disks must open whole.
        """
        copies = len(self._store.copies) * COPY_INDEX_BYTES
        return self._settings.index_bytes_max - self.index_bytes_total + copies

    def unstage(self, namespace: Namespace, staged: Iterable[int]) -> None:
        """Stop counting runs as staged, because a visible block now owns them."""
        sizes = self._parts.runs.size
        for run in staged:
            need = sizes[run] * GRANULE_BYTES
            self.staged_bytes -= need
            self.index_bytes -= self._parts.cost_of(run)
            namespace.add_staged(-need)

    def release(self, namespace: Namespace, staged: Iterable[int]) -> None:
        """Free staged runs."""
        for run in staged:
            self.unstage(namespace, (run,))
            self._parts.free(run)

    def _check_staged(self, need: int) -> None:
        limit = self._settings.staged_bytes_max
        if need > limit:
            raise TooLargeError(
                f"part of {need} bytes exceeds the staging limit",
                field="items.frame_sizes",
                limit=f"{limit} bytes",
            )
        if self.staged_bytes + need > limit:
            self._counters.refused_overloaded += 1
            raise OverloadedError(
                f"staging is full: {self.staged_bytes} bytes in use, {need} more requested",
                field="engine.staged_bytes_max",
                limit=f"{limit} bytes",
                hint="retry; open writes may take half of the node setting `memory`",
            )

    def _evict_for_quota(self, namespace: Namespace, need: int) -> None:
        for quota in self.quotas.of(namespace):
            if quota.has_room(need):
                continue
            victims = chain.from_iterable(map(self._victims, quota.largest_first()))
            while not quota.has_room(need):
                victim = next(victims, None) if quota.could_fit(need) else None
                if victim is None:
                    raise quota.error(need)
                self._evict(victim)

    def _evict_for_index(self, need: int) -> None:
        if self.index_bytes_total + need <= self._settings.index_bytes_max:
            return
        # After a restore the index may be far above its limit, so each store lowers it by a step.
        limit = max(self._settings.index_bytes_max, self.index_bytes_total - 2 * need)
        victims = self._victims(None)
        while self.index_bytes_total + need > limit:
            if self._sweeper.reclaim(_RECLAIM_STEP):
                continue
            if self._store.drop_coldest():
                continue
            victim = next(victims, None)
            if victim is None:
                raise self._index_full()
            self._evict(victim)

    def _index_full(self) -> OverloadedError:
        self._counters.refused_overloaded += 1
        return OverloadedError(
            f"block index is full: {self.index_bytes_total} bytes in use",
            field="engine.index_bytes_max",
            limit=f"{self._settings.index_bytes_max} bytes",
            hint="raise the node setting `index_max`",
        )

    def _evict_for_runs(self, need: int, count_max: int) -> list[int]:
        """Return at least one run of `need` bytes, and more if the same eviction yields them."""
        run = self._allocator.allocate(need)
        while run is None and self._sweeper.reclaim(_RECLAIM_STEP):
            run = self._allocator.allocate(need)
        if run is not None:
            return [run]
        if self._may_fit(need) and (runs := self._evict_and_compact(need, count_max)):
            return runs
        raise ArenaFullError(
            f"cannot allocate {need} bytes: all blocks are pinned, leased, in use, "
            "or earlier blocks of the same prompt",
            field="engine.capacity_bytes",
            limit=f"{self._settings.capacity_bytes} bytes",
            hint="retry, or raise the node setting `memory`",
            retry_after_s=1.0,
        )

    def _may_fit(self, need: int) -> bool:
        """Whether eviction could free `need` bytes; avoids emptying the cache for nothing."""
        unevictable = self.staged_bytes + self._store.draining_bytes
        if not len(self._store.copies):  # otherwise pinned blocks may be able to leave
            unevictable += self._retention.pinned_bytes
        return self._settings.capacity_bytes - unevictable >= need

    def _evict_and_compact(self, need: int, count_max: int) -> list[int]:
        """Evict in policy order until `need` bytes are free, and join them into one run.

        If that would copy too much, more is evicted: holes merge, and the copy limit rises.
        """
        allocator = self._allocator
        retry_at = 0
        freed, victims = self._spill_for_new(need * count_max)
        if freed and allocator.fits(need):
            return allocator.allocate_many([need // GRANULE_BYTES])
        for victim in victims:
            if recycled := self._recycle(victim, need // GRANULE_BYTES, count_max):
                return recycled
            freed += self._store.arena_bytes(victim)
            self._evict(victim)
            limit = self._copy_limit(need, freed)
            if limit and freed >= retry_at and not allocator.fits(need):
                self._compact(need, limit)
                retry_at = freed + need // 4
            if allocator.fits(need):
                break
        else:
            self._compact(need, _EVICT_AHEAD_FACTOR * need)
        return allocator.allocate_many([need // GRANULE_BYTES])

    def _copy_limit(self, need: int, freed: int) -> int:
        """Return how many bytes a part may copy after it has evicted `freed` bytes."""
        if freed >= need:
            return need + _COPY_FACTOR * (freed - need)
        slack = self._settings.capacity_bytes >> _SLACK_SHIFT
        if self._parts.runs.recoded:  # the holes of compressed parts seldom fit a new one
            slack //= 2
        return need if self._allocator.free_bytes >= need + slack else 0

    def _compact(self, need: int, copy_bytes_max: int) -> None:
        hole = self._compactor.choose(need, copy_bytes_max)
        if hole != NO_ROW:
            self._compactor.grow(hole, need, copy_bytes_max, self._settings.evictions_max)

    def _victims(self, namespace: Namespace | None) -> Iterator[int]:
        self._retention.expire_leases(self._settings.evictions_max)
        if len(self._store.copies):
            return copied_first(self._retention, self._store.rows, namespace)
        return self._retention.victims(namespace)

    def _spill_for_new(self, size_bytes: int) -> tuple[int, Iterator[int]]:
        """Spill what goes before the next victim; return the bytes freed, and the victims."""
        free_bytes = self._allocator.free_bytes
        if self._evictor.spill_excess_pins():
            return self._allocator.free_bytes - free_bytes, self._victims(None)
        victims = self._victims(None)
        if not len(self._store.copies) or (first := next(victims, None)) is None:
            return 0, victims
        if self._evictor.spill_instead_of(first, size_bytes):
            return self._allocator.free_bytes - free_bytes, self._victims(None)
        return 0, chain((first,), victims)

    def _recycle(self, victim: int, size: int, count_max: int) -> list[int]:
        """See `Evictor.recycle`."""
        self._check_evictions(victim)
        count_max = min(count_max, self._settings.evictions_max - self._evicted)
        runs = self._evictor.recycle(victim, size, count_max)
        self._evicted += len(runs)
        return runs

    def _evict(self, victim: int) -> None:
        self._check_evictions(victim)
        self._evicted += 1
        self._store.evict(victim)

    def _check_evictions(self, victim: int) -> None:
        """Raise unless `victim` is evictable and the event is below its eviction limit."""
        if self._stamp != self._clock.stamp:
            self._stamp, self._evicted = self._clock.stamp, 0
        if self._evicted >= self._settings.evictions_max:
            self._counters.refused_overloaded += 1
            raise OverloadedError(
                f"request needs more than {self._evicted} evictions",
                field="engine.evictions_max",
                limit=f"{self._settings.evictions_max} blocks",
                retry_after_s=0.0,
            )
        if not self._retention.is_evictable(victim):
            raise InternalError(f"eviction policy returned row {victim}, which is not evictable")
