"""Which blocks may be evicted at present: those that nothing continues, reads, leases or pins.

The eviction policy holds these, and some that are leased or read: a lease or a read does not take
a block out, because most end before anybody needs room. When the policy names such a block it is
put aside until its lease or its last read ends, so each is looked past once, however many stay.

Blocks that no lookup can find, because one before them in their segment is absent, are the first
to go and no business of the policy: it hears of them when they can be found.

Until when blocks are promised to stay, in four bytes a row.

A lease ends a minute after it began at most, so its end is kept as milliseconds since a moment
that all rows share. When that moment lies too far back for four bytes, it moves on: once in weeks,
with one operation over the column.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core.errors import InternalError, InvalidArgumentError, OverloadedError
from kvorum.node.engine.clock import Clock
from kvorum.node.engine.context import Ground
from kvorum.node.engine.eviction.policy import EvictionPolicy
from kvorum.node.engine.eviction.segment_links import SegmentLinks
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import (
    CANDIDATE,
    COLD,
    KNOWN,
    LINKED,
    LIVE,
    NOTHING,
    ORPHANED,
    PARKED,
    PINNED,
    REACHABLE,
    Rows,
)
from kvorum.node.engine.timers import Deadlines

_END: Final = 1 << 32
LEASE_MS_END: Final = _END >> 1
"""First length of a lease that is too long, in milliseconds."""
_STAMP_MASK: Final = 0xFFFF_FFFF
_NAME_BYTES: Final = 8
_SLACK: Final = 64


class Leases:
    """The ends of leases; the longest promise of a row stands."""

    def __init__(self, rows: Rows, clock: Clock) -> None:
        self._rows = rows
        self._ends = rows.leased  # the same array for ever, as `Columns` says
        self._clock = clock
        self._since_ms = 0

    def extend(self, row: int, until_ms: int) -> None:
        """Promise to keep a row until then; raises as `extend_many` does."""
        ends, until = self._ends, self._offset(until_ms)
        ends[row] = max(ends[row], until)

    def extend_many(self, rows: NDArray[np.int64], until_ms: int) -> None:
        """Promise to keep rows until then.

        Raises:
            InvalidArgumentError: that is too far away.
        """
        until = self._offset(until_ms)
        ends = self._rows.all_leased
        ends[rows] = np.maximum(ends[rows], until)

    def is_over(self, row: int) -> bool:
        """Whether a row has no lease now."""
        return self._ends[row] <= self._clock.now_ms - self._since_ms

    def are_over(self, rows: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return for each row whether it has no lease now."""
        passed = min(self._clock.now_ms - self._since_ms, _END - 1)
        over: NDArray[np.bool_] = self._rows.all_leased[rows] <= passed
        return over

    def end_ms(self, row: int) -> int:
        """Return when the lease of a row ends or ended; some time in the past if it had none."""
        return self._since_ms + self._ends[row]

    def _offset(self, until_ms: int) -> int:
        now_ms = self._clock.now_ms
        if until_ms - now_ms >= LEASE_MS_END:
            raise InvalidArgumentError(
                f"a lease of {until_ms - now_ms} ms is too long",
                field="lease_ms",
                limit=f"{LEASE_MS_END - 1} ms",
            )
        if until_ms - self._since_ms >= _END:
            self._move(now_ms)
        return max(until_ms - self._since_ms, 0)

    def _move(self, since_ms: int) -> None:
        """Count from `since_ms` on; a lease that ended before is none."""
        passed = min(since_ms - self._since_ms, _END - 1)
        ends = self._rows.all_leased
        np.subtract(np.maximum(ends, passed), passed, out=ends)
        self._since_ms = since_ms


class Retention:
    """Use, holds, leases and pins of the visible blocks.

    Attributes:
        policy: the order among what may go.
        pinned_bytes: arena bytes of blocks that are pinned or continued by one that is.
        orphans: candidates that no lookup can find.
        leases: until when blocks are promised to stay.
        links: the order of the segments of long prompts.
    """

    def __init__(self, ground: Ground, policy: EvictionPolicy, pinned_bytes_max: int) -> None:
        self._rows = ground.rows
        self._parts = ground.parts
        self._namespaces = ground.namespaces
        self._clock = ground.clock
        self._lifespans = ground.lifespans
        self._counters = ground.counters
        self.policy = policy
        self._pinned_bytes_max = pinned_bytes_max
        self.leases = Leases(ground.rows, ground.clock)
        self.links = SegmentLinks(ground.rows, policy, self.hold, self.release)
        self._parked = Deadlines()
        self._loose: dict[int, Namespace] = {}
        self.orphans = 0
        self.pinned_bytes = 0

    @property
    def candidates(self) -> int:
        """Blocks that the policy, or the queue of orphans, holds."""
        return len(self.policy) + self.orphans

    # ------------------------------------------------------------ use

    def touch(self, row: int) -> bool:
        """Mark `row` and all that it continues as used; return whether this event had not yet."""
        rows = self._rows
        stamp, now_ms = self._clock.stamp & _STAMP_MASK, self._clock.now_ms
        stamps, used_ms, above = rows.stamp, rows.used_ms, rows.above
        if stamps[row] == stamp:
            return False
        spans = self._lifespans if rows.space[row] in self._lifespans.spaces else None
        # A block that this event has used already has had its whole line used.
        while row != NOTHING and stamps[row] != stamp:
            stamps[row] = stamp
            if spans is not None:
                spans.use(row, now_ms)
            used_ms[row] = now_ms
            row = above[row]
        return True

    def use(self, row: int, *, is_end: bool) -> None:
        """Count a use of `row` and of all that it continues; once for each event."""
        if self.touch(row):
            self.tell(row, is_end=is_end)

    def use_many(self, rows: NDArray[np.int64], *, is_end: bool, is_read: bool = False) -> None:
        """Count a use of each row, one event's. `is_read`: but for leased ones, see `read`."""
        table, stamp, now_ms = self._rows, self._clock.stamp & _STAMP_MASK, self._clock.now_ms
        above = table.all_above[rows]
        # A row that the next one in the batch continues is used by way of that one.
        tips = np.ones(len(rows), np.bool_)
        np.not_equal(above[1:], rows[:-1], out=tips[:-1])
        heads = np.ones(len(rows), np.bool_)
        heads[1:] = tips[:-1]
        is_fresh = tips & (table.all_stamp[rows] != stamp)
        if is_read:
            is_fresh &= self.leases.are_over(rows)
        for row in above[heads].tolist():
            if row != NOTHING:
                self.touch(row)
        spaces = self._lifespans.spaces
        if spaces and len(rows) and table.space[rows[0]] in spaces:
            for row in rows[table.all_stamp[rows] != stamp].tolist():
                self._lifespans.use(row, now_ms)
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
        self._tell_many(used, is_end=is_end)

    def read(self, row: int) -> None:
        """Count a use by a read: of a leased block it ends what a lookup began, no new request."""
        if self.touch(row) and self.leases.is_over(row) and row not in self.links.heads:
            self.tell(row, is_end=True)

    def lease_many(self, rows: NDArray[np.int64], until_ms: int) -> None:
        """Promise to keep `rows` until then; a longer promise stands."""
        self.leases.extend_many(rows, until_ms)

    def _tell_many(self, rows: list[int], *, is_end: bool) -> None:
        """`tell`, without a call for each."""
        flags, index, now_ms = self._rows.flags, self._rows.index, self._clock.now_ms
        remove, use, insert = self.policy.remove, self.policy.use, self.policy.insert
        for row in rows:
            known = flags[row]
            if known & KNOWN:
                if known & CANDIDATE:
                    remove(row)
                    use(now_ms, row, is_end=is_end)
                    insert(row, index[row] + 1)
                else:
                    use(now_ms, row, is_end=is_end)

    def tell(self, row: int, *, is_end: bool) -> None:
        """Tell the policy of a use. A candidate is taken out for it: its order changes."""
        flags = self._rows.flags[row]
        if not flags & KNOWN:
            return
        policy = self.policy
        if flags & CANDIDATE:
            policy.remove(row)
            policy.use(self._clock.now_ms, row, is_end=is_end)
            policy.insert(row, self._rows.index[row] + 1)
        else:
            policy.use(self._clock.now_ms, row, is_end=is_end)

    def meet(self, row: int) -> None:
        """Let the policy know of a block that lookups can find from now on."""
        self.meet_chain(self._namespaces.numbered(self._rows.space[row]), [row])

    def adopt(self, row: int) -> None:
        """Take a block, now that lookups can find it, from the queue of orphans to the policy."""
        self._withdraw(row)
        self.meet(row)
        self.settle(row)

    def meet_chain(self, namespace: Namespace, chain: Sequence[int]) -> None:
        """Let the policy know of blocks, each of which the next continues."""
        rows = self._rows
        above = rows.above[chain[0]]
        if above != NOTHING and not rows.flags[above] & KNOWN:
            above = NOTHING
        key = rows.key
        names = [int.from_bytes(key[row][:_NAME_BYTES], "little") for row in chain]
        for row in chain:
            rows.flags[row] |= KNOWN
        self.policy.store(self._clock.now_ms, namespace.number, above, chain, names)
        self.links.arrived(namespace, chain)

    # ------------------------------------------------------------ holds and leases

    def lease(self, rows: Iterable[int], until_ms: int) -> None:
        """Promise to keep `rows` until then; a longer promise stands."""
        for row in rows:
            self.leases.extend(row, until_ms)

    def hold(self, row: int) -> None:
        """Keep `row` until `release`."""
        self._rows.holds[row] += 1
        self._withdraw(row)

    def prefix_of(self, namespace: Namespace, key: bytes, parent: bytes) -> list[int]:
        """Return the blocks to hold while block `key` is stored, so that its prefix stays."""
        rows = self.links.ancestors(namespace, key)
        if (above := namespace.rows.get(parent)) is not None:
            rows.append(above)
        return rows

    def release(self, row: int) -> None:
        """End one `hold`; the block may have been dropped since."""
        rows = self._rows
        rows.holds[row] -= 1
        if rows.holds[row]:
            return
        if rows.flags[row] & LIVE:
            self.settle(row)
        else:
            rows.close(row)

    def settle(self, row: int) -> None:
        """Give `row` to the policy, or take it back, after something changed."""
        rows = self._rows
        flags = rows.flags[row]
        if not flags & LIVE or flags & COLD or rows.hot[row] or rows.holds[row] or rows.pins[row]:
            if flags & CANDIDATE:
                self._withdraw(row)
        elif not flags & (CANDIDATE | PARKED):
            self._offer(row)

    def end_leases(self, count_max: int) -> int:
        """Make candidates of at most `count_max` blocks whose lease is over; return how many."""
        count = 0
        while count < count_max:
            row = self._parked.pop_due(self._clock.now_ms)
            if row is None:
                break
            self._rows.flags[row] &= ~PARKED
            if not self.leases.is_over(row):
                self._park(row)
            else:
                self.settle(row)
            count += 1
        return count

    # ------------------------------------------------------------ victims

    def victims(self, namespace: Namespace | None) -> Iterator[int]:
        """Yield what is to go next, of one namespace or of all.

        The caller drops each before it asks for the next.
        """
        yield from self._loose_ones(namespace)
        space = None if namespace is None else namespace.number
        flags, readers = self._rows.flags, self._rows.readers
        for row in self.policy.victims(self._clock.now_ms, space):
            if flags[row] & CANDIDATE and not self._may_go(row):
                self._withdraw(row)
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
                raise InternalError("the eviction policy named a block that must stay")
            self._withdraw(row)
            found.append(row)
        for row in found:
            self.settle(row)
        ends = (end for row in found for end in (row, *self.links.exclusive_anchors(row)))
        return list(islice(ends, count_max))

    def is_free(self, row: int) -> bool:
        """Whether a block may be evicted now."""
        return bool(self._rows.flags[row] & CANDIDATE) and self._may_go(row)

    def _may_go(self, row: int) -> bool:
        return not self._rows.readers[row] and self.leases.is_over(row)

    def _loose_ones(self, namespace: Namespace | None) -> Iterator[int]:
        for one in tuple(self._loose.values()) if namespace is None else (namespace,):
            kept = []
            while one.loose:
                row = one.loose.popleft()
                if not self._is_loose(one, row):
                    continue
                if self._may_go(row):
                    one.loose.appendleft(row)
                    yield row
                else:
                    kept.append(row)
            one.loose.extend(kept)
            if not one.loose:
                self._loose.pop(one.number, None)

    def _is_loose(self, namespace: Namespace, row: int) -> bool:
        rows = self._rows
        return bool(rows.flags[row] & ORPHANED) and rows.space[row] == namespace.number

    def _park(self, row: int) -> None:
        rows = self._rows
        if rows.flags[row] & LIVE:
            rows.flags[row] |= PARKED
            self._parked.set(row, self.leases.end_ms(row))

    def _offer(self, row: int) -> None:
        rows = self._rows
        if rows.flags[row] & KNOWN:
            rows.flags[row] |= CANDIDATE
            self.policy.insert(row, rows.index[row] + 1)
            return
        rows.flags[row] |= CANDIDATE | ORPHANED
        namespace = self._namespaces.numbered(rows.space[row])
        self._loose[namespace.number] = namespace
        namespace.loose.append(row)
        self.orphans += 1
        if len(namespace.loose) > 2 * self.orphans + _SLACK:
            still = dict.fromkeys(one for one in namespace.loose if self._is_loose(namespace, one))
            namespace.loose = deque(still)

    def _withdraw(self, row: int) -> None:
        flags = self._rows.flags[row]
        if not flags & CANDIDATE:
            return
        self._rows.flags[row] = flags & ~(CANDIDATE | ORPHANED)
        if flags & ORPHANED:
            self.orphans -= 1
        else:
            self.policy.remove(row)

    # ------------------------------------------------------------ pins

    def pin(self, pinned: Sequence[int]) -> None:
        """Pin blocks; each keeps all that it continues. Pinning again changes nothing.

        Raises:
            OverloadedError: the pins would pass their limit; then none is pinned.
        """
        rows = self._rows
        fresh: set[int] = set()
        for row in pinned:
            for one in rows.line(row):
                if rows.pins[one] or one in fresh:
                    break
                fresh.add(one)
        self._check_pinned(sum(self._parts.arena_bytes(rows.run[one]) for one in fresh))
        for row in pinned:
            if not rows.flags[row] & PINNED:
                rows.flags[row] |= PINNED
                self._weigh(row, 1)
                self.links.unlink(rows.top(row))

    def unpin(self, row: int) -> None:
        """End the pin of a block, if it has one."""
        if self._rows.flags[row] & PINNED:
            self._rows.flags[row] &= ~PINNED
            self._weigh(row, -1)

    def check_growth(self, row: int, arena_bytes: int) -> None:
        """Check whether a block may occupy so many bytes more.

        Raises:
            OverloadedError: it is pinned, and the pins would pass their limit.
        """
        if self._rows.pins[row] and arena_bytes > 0:
            self._check_pinned(arena_bytes)

    def grow(self, row: int, arena_bytes: int) -> None:
        """Note that a block occupies so many bytes more (or less, below 0)."""
        if self._rows.pins[row]:
            self.pinned_bytes += arena_bytes

    def forget(self, row: int) -> None:
        """Let go of a block that is being dropped and that nothing continues any more."""
        rows = self._rows
        self.unpin(row)
        self.chill(row)
        flags = rows.flags[row]
        if flags & PARKED:
            self._parked.discard(row)
        rows.flags[row] = flags & ~(LIVE | KNOWN | PARKED | REACHABLE)

    def chill(self, row: int) -> None:
        """Let go of a block that stays visible but leaves the arena."""
        self._withdraw(row)
        rows = self._rows
        flags = rows.flags[row]
        if not flags & KNOWN:
            return
        rows.flags[row] = flags & ~KNOWN
        if flags & LINKED:
            rows.holds[row] += 1  # losing its last link must not make it a candidate
            self.links.drop(row)
            rows.holds[row] -= 1
        else:
            self.policy.drop(row)

    def _check_pinned(self, more_bytes: int) -> None:
        if self.pinned_bytes + more_bytes > self._pinned_bytes_max:
            self._counters.refused_overloaded += 1
            raise OverloadedError(
                f"pins hold {self.pinned_bytes} bytes and {more_bytes} more are asked for",
                field="engine.pinned_bytes_max",
                limit=f"{self._pinned_bytes_max} bytes",
            )

    def _weigh(self, row: int, pins: int) -> None:
        rows = self._rows
        for one in rows.line(row):
            was_pinned = rows.pins[one] > 0
            rows.pins[one] += pins
            if was_pinned != (rows.pins[one] > 0):
                arena_bytes = self._parts.arena_bytes(rows.run[one])
                self.pinned_bytes += arena_bytes if rows.pins[one] else -arena_bytes
                self.settle(one)
