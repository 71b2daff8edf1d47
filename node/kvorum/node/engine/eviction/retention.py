"""Tracks accesses, leases, holds and pins, and from them which blocks are evictable.

A block is a *candidate* if it is resident, has no resident child, and is not held or pinned. Leases
and reads do not remove a candidate from the policy, because most end before memory is needed. If
the policy picks such a block, it is set aside until its lease or last read ends. A lease does not
keep a block with a cold copy in the arena, because the block stays readable.
Orphans, which no lookup can reach, are evicted first and are unknown to the policy.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import error_fields
from kvorum.core.errors import InternalError, InvalidArgumentError, OverloadedError
from kvorum.core.structures.columns import ends, gather
from kvorum.node.engine.clock import Clock
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.eviction.policy import EvictionPolicy
from kvorum.node.engine.eviction.segment_links import SegmentLinks
from kvorum.node.engine.index.namespaces import Namespace, key_words
from kvorum.node.engine.index.parts import DISK_PAGE_BYTES
from kvorum.node.engine.index.table import (
    CANDIDATE,
    COLD,
    HAS_COPY,
    LINKED,
    LIVE,
    LOCATED,
    NO_ROW,
    ORPHANED,
    PARKED,
    PINNED,
    TRACKED,
    BlockTable,
)
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.timers import RowTimerHeap

_END: Final = 1 << 32
LEASE_MS_END: Final = _END >> 1
"""Exclusive upper bound of a lease duration."""
_STAMP_MASK: Final = 0xFFFF_FFFF
_HITS_MAX: Final = 255
_LESSEES_MAX: Final = 255
_SLACK: Final = 64
_PIN_INDEX_BYTES: Final = 256
"""Index memory of a pinned block's mark in `PinTable`."""
_INDEX_BYTES_PER_PIN: Final = 2_048
"""Pins beyond `pinned_bytes_max` need this much of the index each, so they leave most of it."""


class Leases:
    """Lease expiry per row, as a 4-byte offset from a shared base time.

    The base is moved, in one vectorised step, when offsets would overflow (every few weeks). Leases
    have no owner, so they are counted: a lease ends early only if all who took it release it.
    """

    def __init__(self, rows: BlockTable, clock: Clock) -> None:
        self._rows = rows
        self._ends = rows.leased  # stable across growth; see `ColumnTable`
        self._clock = clock
        self._since_ms = 0

    def extend(self, row: int, until_ms: int) -> None:
        """Extend a row's lease to at least `until_ms`; raises as `extend_many` does."""
        ends, until = self._ends, self._offset(until_ms)
        lessees = self._rows.lessees
        lessees[row] = 1 if self.is_over(row) else min(lessees[row] + 1, _LESSEES_MAX)
        ends[row] = max(ends[row], until)

    def extend_many(self, rows: NDArray[np.int64], until_ms: int) -> None:
        """Extend the leases of `rows` to at least `until_ms`.

        Raises:
            InvalidArgumentError: the lease is too long.
        """
        until = self._offset(until_ms)
        ends, lessees = self._rows.all_leased, self._rows.all_lessees
        earlier = np.minimum(lessees[rows], _LESSEES_MAX - 1)
        earlier[self.are_over(rows)] = 0
        lessees[rows] = earlier + 1
        ends[rows] = np.maximum(ends[rows], until)

    def uncount(self, rows: NDArray[np.int64]) -> None:
        """Keep the last lease of `rows`, but expect no release of it."""
        lessees = self._rows.all_lessees
        counts = lessees[rows]
        lessees[rows] = counts - ((counts > 0) & (counts < _LESSEES_MAX))

    def release(self, row: int) -> bool:
        """Undo one `extend`; return whether that ended the lease."""
        lessees = self._rows.lessees
        if self.is_over(row) or lessees[row] in (0, _LESSEES_MAX):  # the maximum may be too low
            return False
        lessees[row] -= 1
        if lessees[row]:
            return False
        self._ends[row] = 0
        return True

    def is_over(self, row: int) -> bool:
        """Whether a row has no lease now."""
        return self._ends[row] <= self._clock.now_ms - self._since_ms

    def are_over(self, rows: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return for each row whether it has no lease now."""
        passed = min(self._clock.now_ms - self._since_ms, _END - 1)
        over: NDArray[np.bool_] = self._rows.all_leased[rows] <= passed
        return over

    def end_ms(self, row: int) -> int:
        """Return the row's lease expiry; a past time if it has no lease."""
        return self._since_ms + self._ends[row]

    def left_ms(self, rows: Sequence[int]) -> list[int]:
        """Return how long each row's lease still lasts."""
        passed = self._clock.now_ms - self._since_ms
        return [end - passed if end > passed else 0 for end in gather(self._ends, rows)]

    def _offset(self, until_ms: int) -> int:
        now_ms = self._clock.now_ms
        if until_ms - now_ms >= LEASE_MS_END:
            raise InvalidArgumentError(
                f"lease of {until_ms - now_ms} ms is too long",
                field="lease_ms",
                limit=f"{LEASE_MS_END - 1} ms",
            )
        if until_ms - self._since_ms >= _END:
            self._move(now_ms)
        return max(until_ms - self._since_ms, 0)

    def _move(self, since_ms: int) -> None:
        """Move the base time to `since_ms`, clamping expired leases to it."""
        passed = min(since_ms - self._since_ms, _END - 1)
        ends = self._rows.all_leased
        np.subtract(np.maximum(ends, passed), passed, out=ends)
        self._since_ms = since_ms


class Retention:
    """Keeps the eviction policy in step with accesses, holds, leases and pins.

    Invariant: a candidate is a block in the arena that has no child there, no pin and no hold.
    Every such block is a candidate, unless it is leased or being read. A block's pins are its own
    and those of its descendants.

    On a member, the disk limits the pins, and `pinned_bytes_max` is only their share of the arena:
    see `Evictor.spill_pins`. Elsewhere it is their limit.

    Attributes:
        pinned_bytes: arena bytes of pinned blocks and their ancestors.
        pinned_blocks: their number, with those that are only on disk.
        pinned_full_bytes: the `Parts.full_bytes` of all those, which count toward the limit.
        pin_disk_bytes: what a member's disks can hold of pins; None on other nodes.
        pin_index_bytes: index memory of the pins.
        copies_only_pins: see `EngineSettings`. A copy then never stands in for a leased block,
            because clients map those.
        on_unpin: called with each row that loses its pin, for whatever reason.
        orphans: number of candidates that no lookup can reach.
    """

    def __init__(
        self, context: EngineContext, policy: EvictionPolicy, settings: EngineSettings
    ) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._namespaces = context.namespaces
        self._clock = context.clock
        self._adaptive_ttl = context.adaptive_ttl
        self._counters = context.counters
        self.policy = policy
        self._pinned_bytes_max = settings.pinned_bytes_max
        self._pinned_blocks_max = settings.index_bytes_max // _INDEX_BYTES_PER_PIN
        self.copies_only_pins = settings.copies_only_pins
        self.leases = Leases(context.rows, context.clock)
        self.links = SegmentLinks(context.rows, policy, self.hold, self.release)
        self._parked = RowTimerHeap()
        self._with_orphans: dict[int, Namespace] = {}
        self.orphans = 0
        self.pinned_bytes = 0
        self.pinned_blocks = 0
        self.pinned_full_bytes = 0
        self.pin_disk_bytes: int | None = None
        self.pin_index_bytes = 0
        self.on_unpin: Callable[[int], None] = lambda _: None

    @property
    def pinnable_bytes(self) -> int:
        """What can still be pinned."""
        return max(self.pin_limit_bytes - self.pinned_full_bytes, 0)

    @property
    def pin_limit_bytes(self) -> int:
        """The limit on `pinned_full_bytes`."""
        if self.pin_disk_bytes is None:
            return self._pinned_bytes_max
        # Each copy has a header, and so has that of the next pin.
        limit_bytes = max(self.pin_disk_bytes - (self.pinned_blocks + 1) * DISK_PAGE_BYTES, 0)
        if self.pinned_blocks >= self._pinned_blocks_max:
            return min(limit_bytes, self._pinned_bytes_max)
        return limit_bytes

    @property
    def pinned_excess_bytes(self) -> int:
        """By how much the pinned blocks exceed their share of the arena; negative below it."""
        return self.pinned_bytes - self._pinned_bytes_max

    @property
    def candidates(self) -> int:
        """Number of candidates, including orphans."""
        return len(self.policy) + self.orphans

    def set_policy(self, policy: EvictionPolicy) -> None:
        """Replace the policy with one that knows the same rows, links and candidates."""
        self.policy = self.links.policy = policy

    # Accesses

    def touch(self, row: int) -> bool:
        """Stamp `row` and its ancestors as used; return False if this event already did."""
        rows = self._rows
        stamp, now_ms = self._clock.stamp & _STAMP_MASK, self._clock.now_ms
        stamps, used_ms, parent_row = rows.stamp, rows.used_ms, rows.parent_row
        if stamps[row] == stamp:
            return False
        spans = self._adaptive_ttl if rows.ns_id[row] in self._adaptive_ttl.namespaces else None
        # The ancestors of a row stamped in this event are stamped already.
        while row != NO_ROW and stamps[row] != stamp:
            stamps[row] = stamp
            if spans is not None:
                spans.use(row, now_ms)
            used_ms[row] = now_ms
            row = parent_row[row]
        return True

    def use(self, row: int, *, is_end: bool) -> None:
        """Count an access to `row` and its ancestors, at most once per event."""
        if (hits := self._rows.hits)[row] < _HITS_MAX:
            hits[row] += 1
        if self.touch(row):
            self.report_use(row, is_end=is_end)

    def use_many(self, rows: NDArray[np.int64], *, is_end: bool, is_read: bool = False) -> None:
        """Vectorised `use`, or vectorised `read` if `is_read`."""
        table, stamp, now_ms = self._rows, self._clock.stamp & _STAMP_MASK, self._clock.now_ms
        parent_row = table.all_parent_row[rows]
        # Only the last row of each chain is reported to the policy.
        tips = np.ones(len(rows), np.bool_)
        np.not_equal(parent_row[1:], rows[:-1], out=tips[:-1])
        heads = np.ones(len(rows), np.bool_)
        heads[1:] = tips[:-1]
        is_fresh = tips & (table.all_stamp[rows] != stamp)
        if is_read:
            is_fresh &= self.leases.are_over(rows)
        else:
            table.all_hits[rows] = np.minimum(table.all_hits[rows], _HITS_MAX - 1) + 1
        for row in parent_row[heads].tolist():
            if row != NO_ROW:
                self.touch(row)
        spaces = self._adaptive_ttl.namespaces
        if spaces and len(rows) and table.ns_id[rows[0]] in spaces:
            for row in rows[table.all_stamp[rows] != stamp].tolist():
                self._adaptive_ttl.use(row, now_ms)
        table.all_stamp[rows] = stamp
        table.all_used_ms[rows] = now_ms
        used = rows[is_fresh].tolist()
        if self.links.anchors:
            # An anchor inherits the use of the segment that is linked to it.
            inner = (
                self.links.heads
                if is_read
                else {*map(self.links.anchors.get, rows[heads].tolist())}
            )
            used = [row for row in used if row not in inner]
        self._report_uses(used, is_end=is_end)

    def read(self, row: int) -> None:
        """Count a read; a read under a lease belongs to the lookup and is not reported again."""
        if self.touch(row) and self.leases.is_over(row) and row not in self.links.heads:
            self.report_use(row, is_end=True)

    def lease_many(self, rows: NDArray[np.int64], until_ms: int) -> None:
        """Extend the leases of `rows` to at least `until_ms`."""
        self.leases.extend_many(rows, until_ms)

    def _report_uses(self, rows: list[int], *, is_end: bool) -> None:
        """Inlined `report_use` for many rows."""
        flags, index, now_ms = self._rows.flags, self._rows.index, self._clock.now_ms
        remove, use, insert = self.policy.remove, self.policy.use, self.policy.insert
        for row in rows:
            known = flags[row]
            if known & TRACKED:
                if known & CANDIDATE:
                    remove(row)
                    use(now_ms, row, is_end=is_end)
                    insert(row, index[row] + 1)
                else:
                    use(now_ms, row, is_end=is_end)

    def report_use(self, row: int, *, is_end: bool) -> None:
        """Report an access to the policy, reinserting a candidate so that it is reordered."""
        flags = self._rows.flags[row]
        if not flags & TRACKED:
            return
        policy = self.policy
        if flags & CANDIDATE:
            policy.remove(row)
            policy.use(self._clock.now_ms, row, is_end=is_end)
            policy.insert(row, self._rows.index[row] + 1)
        else:
            policy.use(self._clock.now_ms, row, is_end=is_end)

    def track(self, chain: list[int]) -> None:
        """Register a chain of blocks that have become reachable or resident with the policy."""
        rows = self._rows
        for row in chain:
            rows.flags[row] |= TRACKED
        self.report_store(chain, key_words(gather(rows.key, chain), 0))
        self.links.arrived(self._namespaces.numbered(rows.ns_id[chain[0]]), ends(chain))

    def adopt(self, row: int) -> None:
        """Move a newly reachable block from the orphan queue to the policy."""
        self._remove_candidate(row)
        self.track([row])
        self.refresh(row)

    def report_store(self, chain: Sequence[int], names: Sequence[int]) -> None:
        """Report a chain of newly `TRACKED` blocks and their `policy_key`s to the policy."""
        rows = self._rows
        parent_row = rows.parent_row[chain[0]]
        if parent_row != NO_ROW and not rows.flags[parent_row] & TRACKED:
            parent_row = NO_ROW
        self.policy.store(self._clock.now_ms, rows.ns_id[chain[0]], parent_row, chain, names)

    # Holds and leases

    def lease(self, rows: Iterable[int], until_ms: int) -> None:
        """Extend the leases of `rows` to at least `until_ms`."""
        for row in rows:
            self.leases.extend(row, until_ms)

    def locate(self, rows: Iterable[int]) -> None:
        """Record that a client knows the offsets of `rows`."""
        flags = self._rows.flags
        for row in rows:
            flags[row] |= LOCATED

    def is_accessed(self, row: int) -> bool:
        """Whether a read, or a view under a lease, may be using the block's arena bytes."""
        if self._rows.readers[row]:
            return True
        return bool(self._rows.flags[row] & LOCATED) and not self.leases.is_over(row)

    def are_in_use(self, rows: NDArray[np.int64], since_ms: int) -> NDArray[np.bool_]:
        """Return for each row whether it is *in use*: pinned, leased, or hit since `since_ms`."""
        return self.last_use_ms(rows) >= min(max(since_ms, 0), self._clock.now_ms)

    def last_use_ms(self, rows: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return when each block was last in use: now if it is pinned or leased, -1 for never."""
        table = self._rows
        # A block that was only stored or restored has a recent time, but no hits.
        hit_ms = np.where(table.all_hits[rows] > 0, table.all_used_ms[rows], -1)
        is_kept = (table.all_pins[rows] > 0) | ~self.leases.are_over(rows)
        return np.where(is_kept, self._clock.now_ms, hit_ms)

    def hold(self, row: int) -> None:
        """Protect `row` from eviction until `release`."""
        self._rows.holds[row] += 1
        self._remove_candidate(row)

    def hold_many(self, rows: Iterable[int]) -> None:
        """`hold` many blocks, of which few are candidates."""
        holds, flags = self._rows.holds, self._rows.flags
        for row in rows:
            holds[row] += 1
            if flags[row] & CANDIDATE:
                self._remove_candidate(row)

    def release_many(self, rows: Iterable[int]) -> None:
        """`release` many blocks, of which most have a child in the arena or another hold."""
        holds, hot = self._rows.holds, self._rows.hot
        for row in rows:
            if holds[row] > 1 or hot[row]:  # so it is visible, and no candidate
                holds[row] -= 1
            else:
                self.release(row)

    def prefix_of(self, namespace: Namespace, key: bytes, parent: bytes) -> list[int]:
        """Return the blocks to hold while block `key` is stored, so that its prefix stays."""
        rows = self.links.ancestors(namespace, key)
        if (parent_row := namespace.rows.get(parent)) is not None:
            rows.append(parent_row)
        return rows

    def release(self, row: int) -> None:
        """End one `hold`; the block may have been dropped since."""
        rows = self._rows
        rows.holds[row] -= 1
        if rows.holds[row]:
            return
        if rows.flags[row] & LIVE:
            self.refresh(row)
        else:
            rows.release(row)

    def refresh(self, row: int) -> None:
        """Re-evaluate whether `row` is a candidate."""
        rows = self._rows
        flags = rows.flags[row]
        if not flags & LIVE or flags & COLD or rows.hot[row] or rows.holds[row] or rows.pins[row]:
            if flags & CANDIDATE:
                self._remove_candidate(row)
        elif not flags & (CANDIDATE | PARKED):
            self._add_candidate(row)

    def expire_leases(self, count_max: int) -> int:
        """Re-evaluate up to `count_max` parked blocks whose lease was due; return how many."""
        count = 0
        while count < count_max:
            row = self._parked.pop_due(self._clock.now_ms)
            if row is None:
                break
            self._rows.flags[row] &= ~PARKED
            if not self.leases.is_over(row):
                self._park(row)
            else:
                self.refresh(row)
            count += 1
        return count

    def unpark(self, row: int) -> None:
        """Re-evaluate a block that may be set aside for a lease that no longer keeps it."""
        if self._rows.flags[row] & PARKED:
            self._parked.discard(row)
            self._rows.flags[row] &= ~PARKED
            self.refresh(row)

    # Victims

    def victims(self, namespace: Namespace | None) -> Iterator[int]:
        """Yield victims of one namespace or of all; the caller evicts each before advancing."""
        yield from self._orphan_victims(namespace)
        ns_id = None if namespace is None else namespace.number
        flags, readers = self._rows.flags, self._rows.readers
        for row in self.policy.victims(self._clock.now_ms, ns_id):
            if flags[row] & CANDIDATE and not self._is_unused(row):
                self._remove_candidate(row)
                if not readers[row]:
                    self._park(row)
            else:
                yield row

    def coldest(self, count_max: int) -> list[int]:
        """Return the last blocks of the segments that would be evicted next, without orphans."""
        found: list[int] = []
        for row in self.policy.victims(self._clock.now_ms):
            if len(found) == count_max:
                break
            if not self._rows.flags[row] & CANDIDATE:
                raise InternalError(f"eviction policy returned row {row}, which is not a candidate")
            self._remove_candidate(row)
            found.append(row)
        for row in found:
            self.refresh(row)
        last = (end for row in found for end in (row, *self.links.exclusive_anchors(row)))
        return list(islice(last, count_max))

    def is_evictable(self, row: int) -> bool:
        """Whether a block may be evicted now."""
        return bool(self._rows.flags[row] & CANDIDATE) and self._is_unused(row)

    def _is_unused(self, row: int) -> bool:
        if self._rows.readers[row]:
            return False
        if self.leases.is_over(row):
            return True
        return bool(self._rows.flags[row] & HAS_COPY) and not self.copies_only_pins

    def _orphan_victims(self, namespace: Namespace | None) -> Iterator[int]:
        for one in tuple(self._with_orphans.values()) if namespace is None else (namespace,):
            kept = []
            while one.orphan_queue:
                row = one.orphan_queue.popleft()
                if not self._is_queued_orphan(one, row):
                    continue
                if self._is_unused(row):
                    one.orphan_queue.appendleft(row)
                    yield row
                else:
                    kept.append(row)
            one.orphan_queue.extend(kept)
            if not one.orphan_queue:
                self._with_orphans.pop(one.number, None)

    def _is_queued_orphan(self, namespace: Namespace, row: int) -> bool:
        rows = self._rows
        return bool(rows.flags[row] & ORPHANED) and rows.ns_id[row] == namespace.number

    def _park(self, row: int) -> None:
        rows = self._rows
        if rows.flags[row] & LIVE:
            rows.flags[row] |= PARKED
            self._parked.set(row, self.leases.end_ms(row))

    def _add_candidate(self, row: int) -> None:
        rows = self._rows
        if rows.flags[row] & TRACKED:
            rows.flags[row] |= CANDIDATE
            self.policy.insert(row, rows.index[row] + 1)
            return
        rows.flags[row] |= CANDIDATE | ORPHANED
        namespace = self._namespaces.numbered(rows.ns_id[row])
        self._with_orphans[namespace.number] = namespace
        namespace.orphan_queue.append(row)
        self.orphans += 1
        if len(namespace.orphan_queue) > 2 * self.orphans + _SLACK:
            still = dict.fromkeys(
                one for one in namespace.orphan_queue if self._is_queued_orphan(namespace, one)
            )
            namespace.orphan_queue = deque(still)

    def _remove_candidate(self, row: int) -> None:
        flags = self._rows.flags[row]
        if not flags & CANDIDATE:
            return
        self._rows.flags[row] = flags & ~(CANDIDATE | ORPHANED)
        if flags & ORPHANED:
            self.orphans -= 1
        else:
            self.policy.remove(row)

    # Pins

    def pin(self, pinned: Collection[int]) -> None:
        """Pin blocks, which also protects their ancestors. Idempotent; see `check_pin_room`."""
        rows = self._rows
        for row in pinned:
            if not rows.flags[row] & PINNED:
                rows.flags[row] |= PINNED
                self.pin_index_bytes += _PIN_INDEX_BYTES
                self._add_pins(row, 1)
                self.links.unlink(rows.root_of(row))

    def unprotected(self, pinned: Iterable[int]) -> tuple[int, int]:
        """Return what pinning some blocks would add to `pinned_full_bytes` and `pinned_blocks`."""
        rows = self._rows
        fresh: set[int] = set()
        for row in pinned:
            for one in rows.ancestry(row):
                if rows.pins[one] or one in fresh:
                    break
                fresh.add(one)
        return sum(self._parts.full_bytes(rows.run[one]) for one in fresh), len(fresh)

    def unpin(self, row: int) -> None:
        """Unpin a block if it is pinned."""
        if self._rows.flags[row] & PINNED:
            self._rows.flags[row] &= ~PINNED
            self.pin_index_bytes -= _PIN_INDEX_BYTES
            self._add_pins(row, -1)
            self.on_unpin(row)

    def check_replacement(self, row: int, runs: Sequence[int]) -> None:
        """Raise `OverloadedError` if new runs for a pinned block would exceed the pin limit."""
        if self._rows.pins[row]:
            old_bytes = self._parts.full_bytes(self._rows.run[row])
            self.check_pin_room(self._parts.arena_bytes_of_many(runs) - old_bytes, 0)

    def replace_runs(self, row: int, old: int, new: int) -> None:
        """Count a block's new payload in place of the old one, given their first runs."""
        if self._rows.pins[row]:
            self._count_pinned(old, -1)
            self._count_pinned(new, 1)

    def grow(self, row: int, arena_bytes: int) -> None:
        """Adjust `pinned_bytes` for a block that has entered or left the arena."""
        if self._rows.pins[row]:
            self.pinned_bytes += arena_bytes

    def remove(self, subtree: Sequence[int]) -> None:
        """Remove all state of a subtree that is being dropped, given leaves first."""
        flags = self._rows.flags
        for row in subtree:
            if flags[row] & PINNED:
                self.unpin(row)
            if flags[row] & PARKED:
                self._parked.discard(row)
        self.untrack(subtree)

    def untrack(self, rows: Iterable[int]) -> None:
        """Remove blocks from the eviction policy, given leaves first; they stay visible."""
        table, drop = self._rows, self.policy.drop
        for row in rows:
            flags = table.flags[row]
            if flags & CANDIDATE:
                self._remove_candidate(row)
            if not flags & TRACKED:
                continue
            table.flags[row] &= ~TRACKED
            if flags & LINKED:
                table.holds[row] += 1  # losing its last link must not make it a candidate
                self.links.drop(row)
                table.holds[row] -= 1
            else:
                drop(row)

    def has_pin_room(self, more_bytes: int, more_blocks: int) -> bool:
        """Return whether that much more can be pinned."""
        if self.pin_disk_bytes is not None and more_blocks:
            more_bytes += (more_blocks - 1) * DISK_PAGE_BYTES
        return more_bytes <= self.pinnable_bytes

    def check_pin_room(self, more_bytes: int, more_blocks: int) -> None:
        """Raise `OverloadedError` unless that much more can be pinned."""
        if self.has_pin_room(more_bytes, more_blocks):
            return
        self._counters.refused_overloaded += 1
        advice = "give the members' disks more space"
        if self.pin_limit_bytes == self._pinned_bytes_max:
            advice = "raise the node setting `pinned_max`"
        raise OverloadedError(
            f"cannot pin {more_bytes} more bytes: {self.pinned_full_bytes} bytes are pinned",
            field=error_fields.PINNED_MAX,
            limit=f"{self.pin_limit_bytes} bytes",
            hint=f"unpin blocks, or {advice}",
        )

    def _add_pins(self, row: int, pins: int) -> None:
        rows = self._rows
        for one in rows.ancestry(row):
            was_pinned = rows.pins[one] > 0
            rows.pins[one] += pins
            if was_pinned != (rows.pins[one] > 0):
                self._count_pinned(rows.run[one], 1 if rows.pins[one] else -1)
                self.refresh(one)

    def _count_pinned(self, run: int, sign: int) -> None:
        self.pinned_bytes += sign * self._parts.arena_bytes(run)
        self.pinned_full_bytes += sign * self._parts.full_bytes(run)
        self.pinned_blocks += sign
