"""Room in the arena for parts that are on their way, made by evicting what may go.

Bytes of a store that is not visible yet are *staged*: they are bounded, they count against the
quotas of namespace and tenant, and they come back when the store breaks off.

Quotas: what a namespace, and a tenant with all its namespaces, may hold in the arena.

Sparing: who of those that may go has a cold copy goes before those that have none.

When blocks are stored faster than they get cold copies, evicting in the policy's order loses blocks
for ever. A victim that has a copy is only a slower read, so one is preferred if there is one among
the next few.

Turnover: a block goes, and its place in the arena is the next one's as it is.

A cache that is full stores blocks of the size of those that it evicts. Then nothing has to be
freed, merged, searched and split: the run changes hands. With all that dropping such a block takes
done in one place, making room costs half the time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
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
from kvorum.node.engine.context import Ground
from kvorum.node.engine.events import Miss, SetQuota
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.cleanup import Sweeps
from kvorum.node.engine.index.namespaces import Namespace, Namespaces
from kvorum.node.engine.index.store import History, Store
from kvorum.node.engine.index.table import (
    CANDIDATE,
    COPIED,
    KNOWN,
    LIVE,
    NOTHING,
    ORPHANED,
    OVERWRITE,
    REACHABLE,
    Rows,
)
from kvorum.node.engine.memory.allocator import GRANULE_BYTES, granule_bytes
from kvorum.node.engine.settings import EngineSettings

# So many victims without a copy are passed over in search of one that has one.
_PASSED_MAX: Final = 8
_PLAIN: Final = LIVE | CANDIDATE | KNOWN | REACHABLE
_BELOW: Final = 0
_ABOVE: Final = 1
_RECLAIM_STEP: Final = 64
# As many as go in about a millisecond.
_STEP_BLOCKS: Final = 64
_PREPARED_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class Quota:
    """A bound on what some namespaces hold together.

    Attributes:
        whose: "namespace" or "tenant".
        field: what sets it.
        limit_bytes: the bound.
        namespaces: those that it bounds; the first to give something up comes first.
    """

    whose: str
    field: str
    limit_bytes: int
    namespaces: tuple[Namespace, ...]

    def has_room(self, need: int) -> bool:
        """Whether so many bytes more are within the bound."""
        return self._held_bytes() + need <= self.limit_bytes

    def may_have(self, need: int) -> bool:
        """Whether they would be if everything visible went."""
        staged = sum(one.staged_bytes for one in self.namespaces)
        return staged + need <= self.limit_bytes

    def error(self, need: int) -> QuotaError:
        """Return the refusal of so many bytes."""
        return QuotaError(
            f"the {self.whose} holds {self._held_bytes()} bytes and {need} more are asked for",
            field=self.field,
            limit=f"{self.limit_bytes} bytes",
        )

    def _held_bytes(self) -> int:
        return sum(one.used_bytes + one.staged_bytes for one in self.namespaces)


class Quotas:
    """The quotas of one engine.

    Args:
        namespaces: which namespaces exist.
    """

    def __init__(self, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        self._tenants: dict[str, int] = {}

    def set(self, event: SetQuota) -> None:
        """Take a tenant's quota in."""
        self._tenants.pop(event.tenant, None)
        if event.quota_bytes:
            self._tenants[event.tenant] = event.quota_bytes

    def of(self, namespace: Namespace) -> list[Quota]:
        """Return what bounds a namespace now; usually nothing does."""
        found = []
        own, tenant = namespace.record.policy.quota_bytes, namespace.record.id.tenant
        if own:
            found.append(Quota("namespace", "namespace.policy.quota_bytes", own, (namespace,)))
        if self._tenants and (limit := self._tenants.get(tenant)):
            all_its = [one for one in self._namespaces.live() if one.record.id.tenant == tenant]
            all_its.sort(key=lambda one: one.used_bytes, reverse=True)
            found.append(Quota("tenant", "tenant.quota_bytes", limit, tuple(all_its)))
        return found


def copied_first(retention: Retention, rows: Rows, namespace: Namespace | None) -> Iterator[int]:
    """Yield victims as `Retention.victims` does, but those that have a copy before a few others.

    The caller drops each before it asks for the next.
    """
    passed: list[int] = []
    for row in retention.victims(namespace):
        is_kept = not rows.flags[row] & (COPIED | ORPHANED)
        if is_kept:
            retention.hold(row)
            passed.append(row)
            if len(passed) <= _PASSED_MAX:
                continue
        chosen = passed[0] if is_kept else row
        for one in passed:
            retention.release(one)
        passed = []
        yield chosen
    for one in passed:
        retention.release(one)
    for one in passed:
        if retention.is_free(one):  # it may have gone as another one's neighbour
            yield one


class Turnover:
    """Evicts blocks whose runs fit."""

    def __init__(
        self, ground: Ground, retention: Retention, history: History, store: Store
    ) -> None:
        self._rows = ground.rows
        self._parts = ground.parts
        self._namespaces = ground.namespaces
        self._counters = ground.counters
        self._lifespans = ground.lifespans
        self._retention = retention
        self._history = history
        self._store = store

    def take(self, row: int, size: int) -> int:
        """Evict a block that may go, and return its run, which stays handed out.

        It must be the block's only one, of `size` granules, and the block one that nothing
        continues and that has no cold copy; otherwise nothing happens, and it is `NOTHING`.
        """
        rows, runs = self._rows, self._parts.runs
        flags, run = rows.flags[row], rows.run[row]
        if flags & ~OVERWRITE != _PLAIN or runs.size[run] != size or runs.next[run] != NOTHING:
            return NOTHING
        if rows.child[row] != NOTHING or rows.holds[row]:
            return NOTHING
        namespace, store = self._namespaces.numbered(rows.space[row]), self._store
        if namespace.gone:
            return NOTHING
        self._parts.allocator.renounce(run)
        key, above = rows.key[row], rows.above[row]
        del namespace.rows[key]
        policy = self._retention.policy
        policy.remove(row)
        policy.drop(row)
        rows.flags[row] = flags & ~_PLAIN
        if namespace.mortal:
            store.expiry.discard(row)
            self._lifespans.end(row, 0, is_over=False)
        self._counters.evicted_blocks += 1
        self._counters.evicted_bytes += size * GRANULE_BYTES
        namespace.used_bytes -= size * GRANULE_BYTES
        namespace.sums.take(key, rows.slot[row], rows.group[row])
        store.blocks -= 1
        store.index_bytes -= self._parts.cost_of(run)
        if runs.crcs or runs.packed:
            runs.strip(run)
        self._history.record(namespace, key, Miss.EVICTED)
        if above != NOTHING:
            rows.unlink(row)
            rows.hot[above] -= 1
        rows.close(row)
        if above != NOTHING:
            self._retention.settle(above)
        return run


class Room:
    """Places parts in the arena.

    Attributes:
        staged_bytes: arena bytes of stores that are not visible yet.
        index_bytes: memory that describes these.
        quotas: what bounds namespaces and tenants.
    """

    def __init__(
        self,
        settings: EngineSettings,
        ground: Ground,
        retention: Retention,
        store: Store,
        sweeps: Sweeps,
        turnover: Turnover,
    ) -> None:
        self._settings = settings
        self._parts = ground.parts
        self._allocator = ground.parts.allocator
        self._clock = ground.clock
        self._counters = ground.counters
        self._retention = retention
        self._store = store
        self._sweeps = sweeps
        self._turnover = turnover
        self._stamp = 0
        self._evicted = 0
        self.quotas = Quotas(ground.namespaces)
        self.staged_bytes = 0
        self.index_bytes = 0

    @property
    def index_bytes_total(self) -> int:
        """Index memory of visible blocks, staged parts and segment links."""
        return self._store.index_bytes + self.index_bytes + self._retention.links.index_bytes

    def stage(
        self, namespace: Namespace, frame_sizes: tuple[int, ...], checksums: bytes, codec: int
    ) -> int:
        """Return a run for one part, after evicting what had to go for it.

        Raises:
            TooLargeError: the part is larger than all that may be staged.
            OverloadedError: too much is staged, or described, or would have to be evicted at once.
            QuotaError: namespace or tenant are at their quota, and nothing of theirs may go.
            ArenaFullError: nothing that may be evicted makes room.
        """
        need = granule_bytes(sum(frame_sizes))
        described = self._parts.cost(frame_sizes)
        run = self._spare_run(namespace, need, described)
        if run is None:
            self._check_staged(need)
            self._make_quota(namespace, need)
            self._make_index(described)
            run = self._make_run(need)
        self._parts.describe(run, frame_sizes, checksums, codec)
        self.staged_bytes += need
        self.index_bytes += described
        namespace.staged_bytes += need
        return run

    def stage_many(
        self,
        namespace: Namespace,
        frames: Sequence[tuple[int, ...]],
        checksums: Sequence[bytes],
        codecs: Sequence[int],
    ) -> list[int | KvorumError]:
        """Return a run, or the reason why there is none, for each of many parts."""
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
        self, namespace: Namespace, sizes: list[int], described: int
    ) -> list[int] | None:
        """Return runs for all parts if no bound is in the way; None otherwise."""
        need = sum(sizes) * GRANULE_BYTES
        if self.staged_bytes + need > self._settings.staged_bytes_max:
            return None
        if not all(quota.has_room(need) for quota in self.quotas.of(namespace)):
            return None
        try:
            self._make_index(described)
            runs = self._runs_for_all(sizes)
        except OverloadedError:
            return None  # part by part it is said which, and why
        if runs is not None:
            self.staged_bytes += need
            self.index_bytes += described
            namespace.staged_bytes += need
        return runs

    def _runs_for_all(self, sizes: list[int]) -> list[int] | None:
        runs = self._allocator.allocate_many(sizes)
        victims = self._victims(None) if len(runs) < len(sizes) else iter(())
        try:
            while len(runs) < len(sizes):
                short = sum(sizes[len(runs) :]) * GRANULE_BYTES
                before = self._allocator.free_bytes
                while self._allocator.free_bytes - before < short:
                    if self._sweeps.reclaim(_RECLAIM_STEP):
                        continue
                    victim, size = next(victims), sizes[len(runs)]
                    run = self._take_over(victim, size)
                    if run == NOTHING:
                        self._evict(victim)
                    else:
                        runs.append(run)
                        short -= size * GRANULE_BYTES
                if len(runs) == len(sizes):
                    break
                more = self._allocator.allocate_many(sizes[len(runs) :])
                if not more:
                    break
                runs += more
        except (StopIteration, OverloadedError):
            pass  # nothing more may go now; part by part it is said why
        if len(runs) == len(sizes):
            return runs
        for run in runs:
            self._allocator.free(run)
        return None

    def prepare(self, sizes: Sequence[int], freed: int) -> int | None:
        """Evict some of what parts of these sizes will have to evict; see `MakeRoom`.

        A single part needs its bytes in a row. When more than them went and no row came of it,
        the blocks next to each other go, in one step: less would not end up in one place.
        """
        need, is_one = sum(map(granule_bytes, sizes)), len(sizes) == 1
        if is_one and self._allocator.fits(need):
            return None
        return self._evict_ahead(need, freed, is_one=is_one)

    def _evict_ahead(self, need: int, freed: int, *, is_one: bool) -> int | None:
        allocator, store = self._allocator, self._store
        blocks = max(store.blocks - store.copies.cold_blocks, 1)
        average = max(allocator.used_bytes // blocks, GRANULE_BYTES)
        short = need if is_one else need - allocator.free_bytes
        # Past the bound others take what goes, and the store itself sees to its room.
        is_lost = freed > _PREPARED_MAX * need or not self._may_fit(need)
        if is_lost or short <= _STEP_BLOCKS * average:
            return None
        if self._sweeps.reclaim(_RECLAIM_STEP):
            return freed
        before = freed
        try:
            for victim in islice(self._victims(None), _STEP_BLOCKS):
                freed += self._store.arena_bytes(victim)
                run = self._evict_for(victim, need, in_a_row=is_one and freed > need)
                if run is not None:
                    allocator.free(run)
                    return None
                if not is_one and need - allocator.free_bytes <= _STEP_BLOCKS * average:
                    return None
        except OverloadedError:
            return None  # too many at once: the store itself says so
        return freed if freed > before else None

    def unstage_many(self, namespace: Namespace, runs: Sequence[int]) -> int:
        """Note that many staged runs belong to visible blocks now; return what describes them."""
        need = int(self._parts.runs.all_size[np.array(runs)].sum()) * GRANULE_BYTES
        self.staged_bytes -= need
        described = self._parts.cost_of_many(runs)
        self.index_bytes -= described
        namespace.staged_bytes -= need
        return described

    def check_new_group(self) -> None:
        """Keep an eighth of `staged_bytes_max` for parts that complete a block.

        Otherwise one rank could fill it with parts that the other ranks can never join.

        Raises:
            OverloadedError: only that reserve is left.
        """
        self._check_staged(self._settings.staged_bytes_max // 8)

    def check_index(self, need: int) -> None:
        """Check whether so many bytes more of description fit as things are.

        Raises:
            OverloadedError: they do not.
        """
        if self.index_bytes_total + need > self._settings.index_bytes_max:
            raise self._no_index()

    def unstage(self, namespace: Namespace, staged: Iterable[int]) -> None:
        """Note that staged runs belong to a visible block now."""
        sizes = self._parts.runs.size
        for run in staged:
            need = sizes[run] * GRANULE_BYTES
            self.staged_bytes -= need
            self.index_bytes -= self._parts.cost_of(run)
            namespace.staged_bytes -= need

    def give_back(self, namespace: Namespace, staged: Iterable[int]) -> None:
        """Take the memory of staged runs back."""
        for run in staged:
            self.unstage(namespace, (run,))
            self._parts.free(run)

    def _spare_run(self, namespace: Namespace, need: int, described: int) -> int | None:
        """Return a run if no bound is near and nothing has to go for it; None otherwise."""
        settings = self._settings
        is_over = self.staged_bytes + need > settings.staged_bytes_max
        is_over |= described + self.index_bytes_total > settings.index_bytes_max
        if is_over or self.quotas.of(namespace):
            return None
        return self._allocator.allocate(need)

    def _check_staged(self, need: int) -> None:
        limit = self._settings.staged_bytes_max
        if need > limit:
            raise TooLargeError(
                f"a part occupies {need} bytes", field="items.frame_sizes", limit=f"{limit} bytes"
            )
        if self.staged_bytes + need > limit:
            self._counters.refused_overloaded += 1
            raise OverloadedError(
                f"stores under way hold {self.staged_bytes} bytes and {need} more are asked for",
                field="engine.staged_bytes_max",
                limit=f"{limit} bytes",
            )

    def _make_quota(self, namespace: Namespace, need: int) -> None:
        for quota in self.quotas.of(namespace):
            victims = chain.from_iterable(map(self._victims, quota.namespaces))
            while not quota.has_room(need):
                victim = next(victims, None) if quota.may_have(need) else None
                if victim is None:
                    self._counters.refused_quota += 1
                    raise quota.error(need)
                self._evict(victim)

    def _make_index(self, need: int) -> None:
        limit = self._settings.index_bytes_max
        victims = self._victims(None)
        while self.index_bytes_total + need > limit:
            if self._sweeps.reclaim(_RECLAIM_STEP):
                continue
            if self._store.forget_coldest():
                continue
            victim = next(victims, None)
            if victim is None:
                raise self._no_index()
            self._evict(victim)

    def _no_index(self) -> OverloadedError:
        self._counters.refused_overloaded += 1
        return OverloadedError(
            "what describes the blocks has no more room",
            field="engine.index_bytes_max",
            limit=f"{self._settings.index_bytes_max} bytes",
        )

    def _make_run(self, need: int) -> int:
        run = self._allocator.allocate(need)
        while run is None and self._sweeps.reclaim(_RECLAIM_STEP):
            run = self._allocator.allocate(need)
        if run is not None:
            return run
        if self._may_fit(need):
            freed = 0
            for victim in self._victims(None):
                run = self._take_over(victim, need // GRANULE_BYTES)
                if run != NOTHING:
                    return run
                freed += self._store.arena_bytes(victim)
                in_a_row = freed > need or self._evicted > self._settings.evictions_max // 4
                run = self._evict_for(victim, need, in_a_row=in_a_row)
                if run is not None:
                    return run
        self._counters.refused_arena_full += 1
        raise ArenaFullError(
            f"no room for {need} bytes: all blocks are pinned, leased, in use, "
            "or earlier blocks of the same prompt",
            field="engine.capacity_bytes",
            limit=f"{self._settings.capacity_bytes} bytes",
            retry_after_s=1.0,
        )

    def _may_fit(self, need: int) -> bool:
        """Whether evicting all that is not known to stay would free enough.

        Without this look a store that cannot succeed would empty the cache first.
        """
        stays = self._retention.pinned_bytes + self.staged_bytes + self._store.draining_bytes
        return self._settings.capacity_bytes - stays >= need

    def _evict_for(self, victim: int, need: int, *, in_a_row: bool) -> int | None:
        """Evict `victim`; return a run of `need` bytes if there is one now.

        When as many bytes as needed went and lie scattered, `in_a_row` evicts the victim's
        neighbours in the arena as well: going on by age alone could empty the arena before two
        holes meet.
        """
        start = self._store.rows.run[victim]
        ends = [self._beyond(start, side, victim) for side in (_BELOW, _ABOVE)] if in_a_row else []
        self._evict(victim)
        run = self._allocator.allocate(need)
        for side in (_ABOVE, _BELOW) if in_a_row else ():
            while run is None and (neighbour := self._free_owner(ends[side])) != NOTHING:
                ends[side] = self._beyond(ends[side], side, neighbour)
                self._evict(neighbour)
                run = self._allocator.allocate(need)
        return run

    def _free_owner(self, run: int) -> int:
        """Return the block that has a run if it may be evicted, and `NOTHING` otherwise."""
        owner = NOTHING if run == NOTHING else self._parts.runs.owner[run]
        return owner if owner != NOTHING and self._retention.is_free(owner) else NOTHING

    def _beyond(self, run: int, side: int, owner: int) -> int:
        """Return the live run next to `run` on one side that is not a part of block `owner`."""
        while run != NOTHING and self._parts.runs.owner[run] == owner:
            run = self._allocator.neighbours(run)[side]
        return run

    def _victims(self, namespace: Namespace | None) -> Iterator[int]:
        self._retention.end_leases(self._settings.evictions_max)
        if len(self._store.copies):
            return copied_first(self._retention, self._store.rows, namespace)
        return self._retention.victims(namespace)

    def _take_over(self, victim: int, size: int) -> int:
        """Evict `victim` if its run is right as it is; return that, or `NOTHING`."""
        self._check_evictions(victim)
        run = self._turnover.take(victim, size)
        self._evicted += run != NOTHING
        return run

    def _evict(self, victim: int) -> None:
        self._check_evictions(victim)
        self._evicted += 1
        self._store.evict(victim)

    def _check_evictions(self, victim: int) -> None:
        """Check that one more block may be evicted.

        Raises:
            OverloadedError: this request has evicted too many.
            InternalError: the block must stay.
        """
        if self._stamp != self._clock.stamp:
            self._stamp, self._evicted = self._clock.stamp, 0
        if self._evicted >= self._settings.evictions_max:
            self._counters.refused_overloaded += 1
            raise OverloadedError(
                "one request would evict too many blocks at once",
                field="engine.evictions_max",
                limit=f"{self._settings.evictions_max} blocks",
                retry_after_s=0.0,
            )
        if not self._retention.is_free(victim):
            raise InternalError("the eviction policy named a block that must stay")
