"""Reserves arena memory for writes, enforcing limits and quotas and evicting as needed.

Memory of a write that is not visible yet is *staged*. It is bounded, counts against the namespace
and tenant quotas, and is released if the write aborts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final

import numpy as np

from kvorum.core.errors import (
    ArenaFullError,
    InternalError,
    KvorumError,
    OverloadedError,
    QuotaError,
    TooLargeError,
)
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events import Miss, SetQuota
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.cleanup import Sweeper
from kvorum.node.engine.index.namespaces import Namespace, Namespaces
from kvorum.node.engine.index.store import BlockStore, MissHistory
from kvorum.node.engine.index.table import (
    CANDIDATE,
    HAS_COPY,
    LIVE,
    LOCATED,
    NO_ROW,
    ORPHANED,
    OVERWRITE,
    REACHABLE,
    TRACKED,
    BlockTable,
)
from kvorum.node.engine.memory.allocator import GRANULE_BYTES, granule_bytes
from kvorum.node.engine.memory.compaction import Compactor
from kvorum.node.engine.settings import COPY_INDEX_BYTES, EngineSettings

# Victims without a cold copy that may be skipped in favour of one with a copy.
_SKIPPED_MAX: Final = 8
_PLAIN: Final = LIVE | CANDIDATE | TRACKED | REACHABLE
_RECLAIM_STEP: Final = 64
# About one millisecond of evictions, and of copying.
_STEP_BLOCKS: Final = 64
_STEP_BYTES: Final = 4 << 20
_EVICT_AHEAD_FACTOR: Final = 16
# Bytes that a part may copy for each byte that it evicts beyond its own size.
_COPY_FACTOR: Final = 4
# Holes of up to 1/32 of the arena are tolerated, because parts that fit one need no copying.
_SLACK_SHIFT: Final = 5


@dataclass(frozen=True, slots=True)
class Quota:
    """A byte limit on a namespace or tenant.

    Attributes:
        scope: "namespace" or "tenant".
        field: the setting that defines the limit.
        namespaces: the namespaces covered, in eviction order.
    """

    scope: str
    field: str
    limit_bytes: int
    namespaces: tuple[Namespace, ...]

    def has_room(self, need: int) -> bool:
        """Whether `need` more bytes fit the quota."""
        return self._held_bytes() + need <= self.limit_bytes

    def could_fit(self, need: int) -> bool:
        """Whether `need` more bytes would fit after evicting all visible blocks."""
        staged = sum(one.staged_bytes for one in self.namespaces)
        return staged + need <= self.limit_bytes

    def error(self, need: int) -> QuotaError:
        """Return the error for a rejected request of `need` bytes."""
        return QuotaError(
            f"{self.scope} quota exceeded: {self._held_bytes()} bytes in use, {need} more "
            "requested",
            field=self.field,
            limit=f"{self.limit_bytes} bytes",
        )

    def _held_bytes(self) -> int:
        return sum(one.used_bytes + one.staged_bytes for one in self.namespaces)


class Quotas:
    """The namespace and tenant quotas of one engine."""

    def __init__(self, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        self._tenants: dict[str, int] = {}

    def set(self, event: SetQuota) -> None:
        """Set or clear a tenant's quota."""
        self._tenants.pop(event.tenant, None)
        if event.quota_bytes:
            self._tenants[event.tenant] = event.quota_bytes

    def of(self, namespace: Namespace) -> list[Quota]:
        """Return the quotas that apply to a namespace, usually none."""
        found = []
        own, tenant = namespace.record.policy.quota_bytes, namespace.record.id.tenant
        if own:
            found.append(Quota("namespace", "namespace.policy.quota_bytes", own, (namespace,)))
        if self._tenants and (limit := self._tenants.get(tenant)):
            tenant_namespaces = [
                one for one in self._namespaces.live() if one.record.id.tenant == tenant
            ]
            tenant_namespaces.sort(key=lambda one: one.used_bytes, reverse=True)
            found.append(Quota("tenant", "tenant.quota_bytes", limit, tuple(tenant_namespaces)))
        return found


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


class RunReuse:
    """Eviction fast path that hands the victim's run directly to the new part.

    A full cache mostly replaces blocks with blocks of the same size. Skipping free, merge, search
    and split, with the drop inlined, halves the cost.
    """

    def __init__(
        self, context: EngineContext, retention: Retention, history: MissHistory, store: BlockStore
    ) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._namespaces = context.namespaces
        self._counters = context.counters
        self._adaptive_ttl = context.adaptive_ttl
        self._retention = retention
        self._history = history
        self._store = store

    def take(self, row: int, size: int) -> int:
        """Evict a block and return its run, still allocated.

        Returns `NO_ROW`, without side effects, unless the block is a leaf with one run of `size`
        granules and no cold copy.
        """
        rows, runs = self._rows, self._parts.runs
        flags, run = rows.flags[row], rows.run[row]
        if (
            flags & ~(OVERWRITE | LOCATED) != _PLAIN
            or runs.size[run] != size
            or runs.next[run] != NO_ROW
        ):
            return NO_ROW
        if rows.child[row] != NO_ROW or rows.holds[row]:
            return NO_ROW
        namespace, store = self._namespaces.numbered(rows.ns_id[row]), self._store
        if namespace.deleted:
            return NO_ROW
        self._parts.allocator.bump_generation(run)
        key, parent_row = rows.key[row], rows.parent_row[row]
        del namespace.rows[key]
        policy = self._retention.policy
        policy.remove(row)
        policy.drop(row)
        rows.flags[row] = flags & ~_PLAIN
        if namespace.has_ttl:
            store.expiry.discard(row)
            self._adaptive_ttl.end(row, 0, is_over=False)
        self._counters.evicted_blocks += 1
        self._counters.evicted_bytes += size * GRANULE_BYTES
        namespace.used_bytes -= size * GRANULE_BYTES
        namespace.sums.remove(key, rows.slot[row], rows.group[row])
        store.blocks -= 1
        store.index_bytes -= self._parts.cost_of(run)
        if runs.crcs or runs.packed:
            runs.strip(run)
        self._history.record(namespace, key, Miss.EVICTED)
        if parent_row != NO_ROW:
            rows.unlink(row)
            rows.hot[parent_row] -= 1
        rows.close(row)
        if parent_row != NO_ROW:
            self._retention.refresh(parent_row)
        return run


class Reservations:
    """Reserves and releases arena runs for parts being written.

    Invariant: `staged_bytes` is the size of all staged runs, and at most `staged_bytes_max`.

    Attributes:
        staged_bytes: arena bytes of writes that are not visible yet.
        index_bytes: index memory of those writes.
    """

    def __init__(
        self,
        settings: EngineSettings,
        context: EngineContext,
        retention: Retention,
        store: BlockStore,
        sweeper: Sweeper,
        run_reuse: RunReuse,
    ) -> None:
        self._settings = settings
        self._parts = context.parts
        self._allocator = context.parts.allocator
        self._clock = context.clock
        self._counters = context.counters
        self._retention = retention
        self._store = store
        self._sweeper = sweeper
        self._run_reuse = run_reuse
        self._compactor = Compactor(context, retention)
        self._stamp = 0
        self._evicted = 0
        self.quotas = Quotas(context.namespaces)
        self.staged_bytes = 0
        self.index_bytes = 0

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
        need = granule_bytes(sum(frame_sizes))
        while True:
            try:
                return self.stage_optional(namespace, frame_sizes, checksums, codec)
            except ArenaFullError:
                if not (self._may_fit(need) and self._store.spill(need)):
                    self._counters.refused_arena_full += 1
                    raise
            except QuotaError:
                full = next(one for one in self.quotas.of(namespace) if not one.has_room(need))
                if not (full.could_fit(need) and self._store.spill(need, full.namespaces)):
                    self._counters.refused_quota += 1
                    raise

    def stage_optional(
        self, namespace: Namespace, frame_sizes: tuple[int, ...], checksums: bytes, codec: int
    ) -> int:
        """Like `stage`, but evict only candidates, and do not count a lack of room as a refusal."""
        need = granule_bytes(sum(frame_sizes))
        index_cost = self._parts.cost(frame_sizes)
        run = self._spare_run(namespace, need, index_cost)
        if run is None:
            self._check_staged(need)
            self._evict_for_quota(namespace, need)
            self._evict_for_index(index_cost)
            run = self._evict_for_run(need)
        self._parts.describe(run, frame_sizes, checksums, codec)
        self.staged_bytes += need
        self.index_bytes += index_cost
        namespace.staged_bytes += need
        return run

    def stage_many(
        self,
        namespace: Namespace,
        frames: Sequence[tuple[int, ...]],
        checksums: Sequence[bytes],
        codecs: Sequence[int],
    ) -> list[int | KvorumError]:
        """Reserve runs for many parts; return a run or an error for each."""
        shapes = {one: -(-sum(one) // GRANULE_BYTES) for one in set(frames)}
        costs = {one: self._parts.cost(one) for one in shapes}
        sizes = list(map(shapes.__getitem__, frames))
        runs = self._stage_all(namespace, sizes, sum(map(costs.__getitem__, frames)))
        if runs is not None:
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
        self, namespace: Namespace, sizes: list[int], index_cost: int
    ) -> list[int] | None:
        """Reserve runs for all parts at once, or return None if any limit is reached."""
        need = sum(sizes) * GRANULE_BYTES
        if self.staged_bytes + need > self._settings.staged_bytes_max:
            return None
        if not all(quota.has_room(need) for quota in self.quotas.of(namespace)):
            return None
        try:
            self._evict_for_index(index_cost)
            runs = self._runs_for_all(sizes)
        except OverloadedError:
            return None  # the per-part path reports the error
        if runs is not None:
            if min(sizes) == max(sizes):
                # Eviction frees a prompt from its end. In ascending order, adjacent runs are
                # received and sent as one range.
                runs.sort(key=self._parts.runs.start.__getitem__)
            self.staged_bytes += need
            self.index_bytes += index_cost
            namespace.staged_bytes += need
        return runs

    def _runs_for_all(self, sizes: list[int]) -> list[int] | None:
        """Allocate a run of each size in granules, evicting as needed; None unless all fit."""
        runs = self._allocator.allocate_many(sizes)
        victims = self._victims(None) if len(runs) < len(sizes) else iter(())
        try:
            while len(runs) < len(sizes):
                lacking = sum(sizes[len(runs) :]) * GRANULE_BYTES
                before = self._allocator.free_bytes
                while self._allocator.free_bytes - before < lacking:
                    if self._sweeper.reclaim(_RECLAIM_STEP):
                        continue
                    victim, size = next(victims), sizes[len(runs)]
                    run = self._reuse_run(victim, size)
                    if run == NO_ROW:
                        self._evict(victim)
                    else:
                        runs.append(run)
                        lacking -= size * GRANULE_BYTES
                if len(runs) == len(sizes):
                    break
                more = self._allocator.allocate_many(sizes[len(runs) :])
                if not more:
                    break
                runs += more
        except (StopIteration, OverloadedError):
            pass  # the per-part path reports the error
        if len(runs) == len(sizes):
            return runs
        for run in runs:
            self._allocator.free(run)
        return None

    def evict_ahead(self, sizes: Sequence[int], done: int) -> int | None:
        """Evict or compact one step ahead of a write of parts with `sizes`; see `EvictAhead`."""
        need = sum(map(granule_bytes, sizes))
        # Give up if other writes keep taking the freed memory; the write then evicts for itself.
        if done > _EVICT_AHEAD_FACTOR * need or not self._may_fit(need):
            return None
        allocator, store = self._allocator, self._store
        blocks = max(store.blocks - store.copies.cold_blocks, 1)
        step_bytes = _STEP_BLOCKS * max(allocator.used_bytes // blocks, GRANULE_BYTES)

        def is_ready() -> bool:
            """Whether the write can do the rest within one step."""
            if len(sizes) > 1:
                return need - allocator.free_bytes <= step_bytes
            return need <= min(step_bytes, _STEP_BYTES) or allocator.fits(need)

        if is_ready():
            return None
        if self._sweeper.reclaim(_RECLAIM_STEP):
            return done
        hole = self._compactor.choose(need, self._copy_limit(need, done))
        if hole != NO_ROW:
            step = self._compactor.grow(hole, need, _STEP_BYTES, _STEP_BLOCKS)
        else:
            step = self._evict_step(need - done if done < need else need // 4, is_ready)
        return done + step if step and not is_ready() else None

    def _evict_step(self, enough_bytes: int, is_ready: Callable[[], bool]) -> int:
        """Evict a few blocks, and return their bytes."""
        freed = 0
        # The write itself reports the error.
        with suppress(OverloadedError):
            for victim in islice(self._victims(None), _STEP_BLOCKS):
                freed += self._store.arena_bytes(victim)
                self._evict(victim)
                if freed >= enough_bytes or is_ready():
                    break
        return freed

    def unstage_many(self, namespace: Namespace, runs: Sequence[int]) -> int:
        """Vectorised `unstage`; return the index memory of the runs."""
        need = int(self._parts.runs.all_size[np.array(runs)].sum()) * GRANULE_BYTES
        self.staged_bytes -= need
        index_cost = self._parts.cost_of_many(runs)
        self.index_bytes -= index_cost
        namespace.staged_bytes -= need
        return index_cost

    def check_new_group(self) -> None:
        """Keep an eighth of `staged_bytes_max` for parts that complete a block.

        Otherwise one rank could fill it with parts that the other ranks can never join.

        Raises:
            OverloadedError: only that reserve is left.
        """
        self._check_staged(self._settings.staged_bytes_max // 8)

    def check_index(self, need: int) -> None:
        """Raise `OverloadedError` unless restored blocks with `need` bytes of index memory fit.

        Their cold copies do not count. They did not up to release 0.3, whose disks must open whole.
        """
        copies = len(self._store.copies) * COPY_INDEX_BYTES
        if self.index_bytes_total - copies + need > self._settings.index_bytes_max:
            raise self._index_full()

    def unstage(self, namespace: Namespace, staged: Iterable[int]) -> None:
        """Stop counting runs as staged, because a visible block now owns them."""
        sizes = self._parts.runs.size
        for run in staged:
            need = sizes[run] * GRANULE_BYTES
            self.staged_bytes -= need
            self.index_bytes -= self._parts.cost_of(run)
            namespace.staged_bytes -= need

    def release(self, namespace: Namespace, staged: Iterable[int]) -> None:
        """Free staged runs."""
        for run in staged:
            self.unstage(namespace, (run,))
            self._parts.free(run)

    def _spare_run(self, namespace: Namespace, need: int, index_cost: int) -> int | None:
        """Fast path: allocate a run if no limit or quota applies and no eviction is needed."""
        settings = self._settings
        is_over = self.staged_bytes + need > settings.staged_bytes_max
        is_over |= index_cost + self.index_bytes_total > settings.index_bytes_max
        if is_over or self.quotas.of(namespace):
            return None
        return self._allocator.allocate(need)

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
            victims = chain.from_iterable(map(self._victims, quota.namespaces))
            while not quota.has_room(need):
                victim = next(victims, None) if quota.could_fit(need) else None
                if victim is None:
                    raise quota.error(need)
                self._evict(victim)

    def _evict_for_index(self, need: int) -> None:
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

    def _evict_for_run(self, need: int) -> int:
        run = self._allocator.allocate(need)
        while run is None and self._sweeper.reclaim(_RECLAIM_STEP):
            run = self._allocator.allocate(need)
        if run is not None:
            return run
        if self._may_fit(need) and (run := self._evict_and_compact(need)) is not None:
            return run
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
        unevictable = self._retention.pinned_bytes + self.staged_bytes + self._store.draining_bytes
        return self._settings.capacity_bytes - unevictable >= need

    def _evict_and_compact(self, need: int) -> int | None:
        """Evict in policy order until `need` bytes are free, and join them into one run.

        If that would copy too much, more is evicted: holes merge, and the copy limit rises.
        """
        allocator = self._allocator
        freed = retry_at = 0
        for victim in self._victims(None):
            run = self._reuse_run(victim, need // GRANULE_BYTES)
            if run != NO_ROW:
                return run
            freed += self._store.arena_bytes(victim)
            self._evict(victim)
            limit = self._copy_limit(need, freed)
            if limit and freed >= retry_at and not allocator.fits(need):
                self._compact(need, limit)
                retry_at = freed + need // 4
            if allocator.fits(need):
                return allocator.allocate(need)
        self._compact(need, _EVICT_AHEAD_FACTOR * need)
        return allocator.allocate(need)

    def _copy_limit(self, need: int, freed: int) -> int:
        """Return how many bytes a part may copy after it has evicted `freed` bytes."""
        if freed >= need:
            return need + _COPY_FACTOR * (freed - need)
        slack = self._settings.capacity_bytes >> _SLACK_SHIFT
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

    def _reuse_run(self, victim: int, size: int) -> int:
        """Evict `victim` and return its run if the size matches, else `NO_ROW`."""
        self._check_evictions(victim)
        run = self._run_reuse.take(victim, size)
        self._evicted += run != NO_ROW
        return run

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
