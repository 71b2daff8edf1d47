"""Handles lookups, touches and leases, and builds Bloom filters of the present blocks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

import numpy as np

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import slot_of
from kvorum.core.lookups.block_states import STATE, count_present, pack_missing, with_cold_flags
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.status.tally import Tally, saturating_add
from kvorum.core.structures.bloom import BITS_PER_KEY, FILTER_BYTES_MAX, HASHES, Bloom
from kvorum.core.structures.columns import gather, union, with_flag
from kvorum.native import accelerated
from kvorum.node.engine.clock import Clock
from kvorum.node.engine.events.base import BlockView, FilterView, Miss, NamespaceId, ReadAhead
from kvorum.node.engine.events.blocks import (
    LocatedParts,
    LocateParts,
    Lookup,
    LookupReply,
    PartSpan,
    Touch,
)
from kvorum.node.engine.events.load import AddTally
from kvorum.node.engine.eviction.retention import LEASE_MS_END
from kvorum.node.engine.eviction.segment_links import PromptPath
from kvorum.node.engine.handlers.validation import check_keys
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import COLD, LIVE, NO_ROW, REACHABLE, UNREADABLE, BlockTable
from kvorum.node.engine.memory.allocator import GRANULE_BYTES
from kvorum.node.engine.state import State
from kvorum.placement.tenancy import EVENTUAL

_MISSES: Final = {int(reason): reason for reason in Miss}
_NOT_OWNED: Final = bytes([Miss.STALE_EPOCH])
_VECTORIZE_MIN: Final = 12
"""From this many rows on, NumPy is faster than a loop."""
_PEEK: Final = LookupMode.PEEK  # an enum member lookup costs 0.3 µs
_LOCATED_PARTS_MAX: Final = 16_384
"""Later blocks are omitted. This covers 256k tokens of eight ranks."""
FILTERS_MAX: Final = 64
"""Namespaces with a filter at one time; the least recently requested is discarded."""
FILTER_IDLE_MS: Final = 60_000
"""How long a filter keeps being rebuilt after it was last requested."""
REBUILD_PAUSE_MS: Final = 1_000
"""Pause between rebuilds."""
_HEADROOM_PERCENT: Final = 125
_VISIBLE: Final = LIVE | REACHABLE


_NO_FILTER: Final = FilterView(0, HASHES, b"", 0)


@accelerated()
def pack_present(
    rows: list[int], columns: tuple[Sequence[int], ...], shard: int, parts: int, raw_bytes: int
) -> bytes:
    """Return the states of present blocks; their size is `raw_bytes` unless that is 0.

    `columns` are the group and first run of each row, and the length and successor of each run.
    """
    groups, first_runs, lengths, next_runs = columns
    states = []
    for row in rows:
        size = raw_bytes
        run = NO_ROW if raw_bytes else first_runs[row]
        while run != NO_ROW:
            size += lengths[run]
            run = next_runs[run]
        states.append(STATE.pack(0, shard, parts, size, groups[row]))
    return b"".join(states)


class LookupHandler:
    """Handles `Lookup`, `LocateParts`, `Touch` and `AddTally`.

    A reply needs only the blocks' states. Counters, accesses and leases follow it, in the
    `AccessBuffer`: nothing can evict a block before that is flushed.
    """

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._unread = state.unread
        self._retention = state.retention
        self._access_buffer = state.access_buffer
        self._history = state.history
        self._clock = state.clock
        self._counters = state.counters
        self._slot_reads = state.slot_reads
        self._hot_misses = state.hot_misses
        self._effects = state.effects
        self._reuse = state.reuse
        self._defer = state.access_buffer.defer
        runs = state.parts.runs
        self._columns = state.rows.group, state.rows.run, runs.length, runs.next

    def lookup(self, event: Lookup) -> LookupReply:
        """Look up a prompt's blocks. Only builtins, NumPy and C loop over many blocks."""
        namespace, keys = self._namespaces.get(event.namespace), event.keys
        count = len(keys)
        if count > limits.LOOKUP_BLOCKS_MAX or count != len(event.owned) or event.mode > _PEEK:
            _check(event)  # raises unless the reason was the mode
            return self._follow_up(namespace, event)
        if namespace.has_ttl:
            self._drop_expired(namespace, keys)
        rows: list[Any] = [*map(namespace.rows.get, keys)]  # int or None
        if None in rows or False in event.owned or namespace.digest != event.fingerprint_digest:
            _check(event)  # the keys of present blocks need no check
            reply = self._report_segments(namespace, event, rows)
        else:
            self._defer(partial(self._record, namespace, event, rows))
            until_ms = self._lease_found(namespace, event, rows, count) if event.lease_ms else None
            spans = self._locate(namespace, rows) if event.locate else ()
            states = self._present_states(namespace, rows, event.shard)
            reply = LookupReply(count, (), until_ms, spans, states)
        if event.describe:
            reply.blocks = _views(reply.states)
        return reply

    def lookup_one(
        self, name: NamespaceId, fingerprint_digest: bytes, key: bytes, lease_ms: int
    ) -> tuple[PartSpan, int] | None:
        """Fast path for one resident block: return its location and lease expiry (0 for none).

        Returns None, without side effects, if the caller must use `lookup`.
        """
        namespace = self._namespaces.find(name)
        if (
            namespace is None
            or not namespace.has_fast_path
            or namespace.digest != fingerprint_digest
        ):
            return None
        row, table = namespace.rows.get(key), self._rows
        if row is None or table.flags[row] & UNREADABLE:
            return None
        span = self._parts.span(table.run[row], table.group[row])
        if span.codec and namespace.raw_bytes:  # encoded, so its size is not the one to report
            return None
        event = Lookup(name, fingerprint_digest, (key,), (True,), lease_ms)
        self._defer(partial(self._record, namespace, event, [row]))
        until_ms = 0
        if lease_ms:
            until_ms = self._clock.now_ms + lease_ms
            self._retention.leases.extend(row, until_ms)
            self._retention.locate((row,))
        return span, until_ms

    def touch(self, event: Touch) -> tuple[tuple[Miss | None, ...], int | None]:
        """Count an access to blocks and lease them."""
        namespace = self._namespaces.get(event.namespace)
        check_keys(event.keys, limits.BATCH_ITEMS_MAX)
        is_mismatch = namespace.digest != event.fingerprint_digest
        misses: list[Miss | None] = []
        found: list[int] = []
        for key in event.keys:
            row = None if is_mismatch else self._store.find(namespace, key)
            if row is not None:
                misses.append(None)
                found.append(row)
            elif is_mismatch:
                misses.append(Miss.FINGERPRINT)
            else:
                misses.append(self._history.reason(namespace, key))
        self._use(found, is_end=True)
        self._reuse.refresh(event.keys)
        until_ms = self._lease(namespace, found, event.lease_ms)
        if event.for_reader and until_ms is not None:
            self._defer(partial(self._retention.leases.uncount, np.array(found)))
        return tuple(misses), until_ms

    def locate_parts(self, event: LocateParts) -> LocatedParts:
        """Return where the parts of present blocks are. Only NumPy loops over them."""
        namespace, table = self._namespaces.get(event.namespace), self._parts.runs
        keys = event.keys[: max(_LOCATED_PARTS_MAX // namespace.parts, 1)]
        rows = list(map(namespace.rows.get, keys))
        present = np.array(rows[: rows.index(None)] if None in rows else rows, np.int64)
        runs = np.empty((len(present), namespace.parts), np.int32)
        runs[:, 0] = self._rows.all_run[present]
        for part in range(1, namespace.parts):
            runs[:, part] = table.all_older[runs[:, part - 1]]  # the column of `next`
        is_plain = table.all_codec[runs] == 0
        is_plain[self._rows.all_flags[present] & UNREADABLE != 0] = False
        if table.crcs and not table.crcs.keys().isdisjoint(runs.ravel().tolist()):
            is_plain[:] = False  # they have several frames
        if self._unread.rows and len(present):  # held for a read that the node can see
            is_plain[[row in self._unread.rows for row in rows[: len(present)]]] = False
        offsets = table.all_start[runs].astype(np.uint64) * GRANULE_BYTES
        sizes = table.all_length[runs] * is_plain
        return LocatedParts(offsets * is_plain, sizes, table.all_crc[runs], event.until_ms)

    def add_tally(self, event: AddTally) -> None:
        """Count the results that a client sent."""
        counters, tally = self._counters, event.tally
        counters.delivered_bytes = saturating_add(counters.delivered_bytes, tally.restored_bytes)
        counters.located_bytes = saturating_add(counters.located_bytes, tally.located_bytes)
        counters.read_hits = saturating_add(counters.read_hits, tally.located_blocks)
        for name, tokens in tally.supply.items():
            setattr(counters, name, saturating_add(getattr(counters, name), tokens))
        self._count_lookups(self._namespaces.find(event.namespace), tally)

    def _present_states(self, namespace: Namespace, rows: list[int], shard: int) -> bytes:
        states = pack_present(rows, self._columns, shard, namespace.parts, namespace.raw_bytes)
        if not self._store.copies.cold_blocks or not union(self._rows.flags, rows) & COLD:
            return states
        is_cold = self._rows.all_flags[rows] & COLD != 0
        return with_cold_flags(states, is_cold.tobytes())

    def _report_segments(
        self, namespace: Namespace, event: Lookup, rows: list[int | None]
    ) -> LookupReply:
        """Reply to a lookup that has a miss: each segment is present up to its first one."""
        if namespace.digest != event.fingerprint_digest:
            return self._reject_fingerprint(namespace, event)
        keys, size, shard = event.keys, namespace.blocks_per_segment, event.shard
        served = self._served(namespace, event) if self._hot_misses.mirrored else event.owned
        found: list[int] = []
        pieces: list[bytes] = []
        missed: list[bytes] = []
        is_end = True
        for begin in range(0, len(keys), size):
            segment = rows[begin : begin + size]
            count = segment.index(None) if None in segment else len(segment)
            if not served[begin]:
                count = 0
            if count:
                leading = cast("list[int]", segment[:count])
                found += leading
                pieces.append(self._present_states(namespace, leading, shard))
            is_end = count == len(segment) or not served[begin]
            if count == len(segment):
                continue
            reasons = _NOT_OWNED * (len(segment) - count)  # only the owner knows why
            if event.owned[begin]:
                reasons = self._reasons(namespace, keys[begin + count : begin + size])
                missed.append(reasons)
            pieces.append(pack_missing(shard, reasons))
        self._defer(partial(self._record, namespace, event, found, b"".join(missed), is_end=is_end))
        if self._hot_misses.slots or self._hot_misses.mirrored:
            self._hot_misses.record_lookup(namespace, keys, served, rows)
        states = b"".join(pieces)
        present = count_present(states)
        until_ms = self._lease_found(namespace, event, found, present)
        return LookupReply(present, (), until_ms, (), states)

    def _reject_fingerprint(self, namespace: Namespace, event: Lookup) -> LookupReply:
        reasons = bytes([Miss.FINGERPRINT if owned else Miss.STALE_EPOCH for owned in event.owned])
        self._record(namespace, event, [], reasons.replace(_NOT_OWNED, b""))
        return LookupReply(0, (), None, (), pack_missing(event.shard, reasons))

    def _follow_up(self, namespace: Namespace, event: Lookup) -> LookupReply:
        """Handle the modes that report no state; the reply counts all blocks that were retained."""
        check_keys(event.successors, len(event.keys))
        if namespace.digest != event.fingerprint_digest:
            return LookupReply(0, (), None)
        keys, size = event.keys, namespace.blocks_per_segment
        if event.mode == LookupMode.RELEASE:
            for row in _present_rows(namespace, keys):
                if self._retention.leases.release(row):
                    self._retention.unpark(row)
            return LookupReply(0, (), None)
        segments = [keys[begin : begin + size] for begin in range(0, len(keys), size)]
        path = PromptPath(namespace, segments, event.successors)
        if event.mode == LookupMode.ANNOUNCE:
            self._retention.links.announce(path)
            return LookupReply(0, (), None)
        if namespace.has_ttl:
            self._drop_expired(namespace, keys)
        self._retention.links.connect(path)
        self._reuse.refresh(keys)
        rows = _present_rows(namespace, keys)
        if rows:
            self._retention.use_many(np.array(rows), is_end=False)
        return LookupReply(len(rows), (), self._lease(namespace, rows, event.lease_ms))

    def _drop_expired(self, namespace: Namespace, keys: Sequence[bytes]) -> None:
        if (
            0
            < self._first_expiry_ms(namespace, _present_rows(namespace, keys))
            <= self._clock.now_ms
        ):
            for key in keys:
                self._store.find(namespace, key)  # drops it if it has expired

    def _first_expiry_ms(self, namespace: Namespace, rows: list[int]) -> int:
        """Return when the first of these blocks expires; 0 for never."""
        if not rows:
            return 0
        if namespace.adaptive:
            ends = [self._store.expires_ms(namespace, row) for row in rows]
            return min(filter(None, ends), default=0)
        stored_ms = min(gather(self._rows.stored_ms, rows))
        used_ms = min(gather(self._rows.used_ms, rows))
        return namespace.expires_ms(stored_ms, used_ms)

    def _served(self, namespace: Namespace, event: Lookup) -> list[bool]:
        """Return for each block whether its slot is owned or mirrored."""
        size, served = namespace.blocks_per_segment, list(event.owned)
        for first in range(0, len(served), size):
            if self._hot_misses.serves_mirror(slot_of(event.keys[first]), self._clock.now_ms):
                served[first : first + size] = [True] * min(size, len(served) - first)
        return served

    def _reasons(self, namespace: Namespace, keys: Sequence[bytes]) -> bytes:
        """Return why a segment's blocks miss, given their keys from its first absent block on."""
        reasons = self._history.reasons(namespace, keys)
        if namespace.rows.keys().isdisjoint(keys):
            return reasons
        # A present block is unreachable, for the reason of the first one.
        pairs = zip(keys, reasons, strict=True)
        return bytes([reasons[0] if key in namespace.rows else reason for key, reason in pairs])

    def _locate(self, namespace: Namespace, rows: list[int]) -> tuple[PartSpan, ...]:
        """Return the locations for a client that reads the arena, or () if it must not."""
        if namespace.has_ttl:  # it could read a block after its TTL
            return ()
        spans = self._spans(namespace, rows)
        if spans:
            self._defer(partial(self._count_reads, rows))
        return spans

    def _spans(self, namespace: Namespace, rows: list[int]) -> tuple[PartSpan, ...]:
        """Return the locations of single-part blocks, or () if any is cold or compressed."""
        table, parts = self._rows, self._parts
        if namespace.parts > 1 or union(table.flags, rows) & UNREADABLE:
            return ()
        if len(rows) == 1:
            return (parts.span(table.run[rows[0]], table.group[rows[0]]),)
        return tuple(parts.spans(gather(table.run, rows), gather(table.group, rows)))

    def _count_reads(self, rows: list[int]) -> None:
        """Count a read of each row: clients read located blocks without another request."""
        self._retention.locate(rows)
        if len(rows) >= _VECTORIZE_MIN:
            self._slot_reads.add_many(self._rows.all_slot[np.array(rows)])
            return
        for row in rows:
            self._slot_reads.add(self._rows.slot[row])

    def _record(
        self,
        namespace: Namespace,
        event: Lookup,
        found: list[int],
        missed: bytes = b"",
        *,
        is_end: bool = True,
    ) -> None:
        """Count a lookup and its accesses; `missed` has the reason of each miss in owned slots."""
        self._reuse.look_up(namespace, event.keys, is_repeated=event.is_repeated)
        if event.mode != _PEEK:
            self._use(found, is_end=is_end)
        if not event.is_tallied:
            misses = {reason: missed.count(reason) for reason in set(missed)}
            self._count_lookups(namespace, Tally(len(found), missed_blocks=misses))

    def _count_lookups(self, namespace: Namespace | None, tally: Tally) -> None:
        counters, hits, misses = self._counters, tally.hit_blocks, sum(tally.missed_blocks.values())
        counters.lookup_hits = saturating_add(counters.lookup_hits, hits)
        counters.lookup_misses = saturating_add(counters.lookup_misses, misses)
        for number, blocks in tally.missed_blocks.items():
            reason = _MISSES[number]
            counters.misses[reason] = saturating_add(counters.misses[reason], blocks)
        if namespace is None:
            return
        namespace.lookup_hits = saturating_add(namespace.lookup_hits, hits)
        namespace.lookup_misses = saturating_add(namespace.lookup_misses, misses)
        size = namespace.record.fingerprint.block_tokens
        hit_tokens, missed_tokens = (hits - tally.edge_blocks) * size, misses * size
        counters.hit_tokens = saturating_add(counters.hit_tokens, hit_tokens)
        counters.missed_tokens = saturating_add(counters.missed_tokens, missed_tokens)
        if namespace.record.policy.tier == EVENTUAL:
            self._reuse.count(hit_tokens, missed_tokens)

    def _use(self, rows: list[int], *, is_end: bool) -> None:
        if len(rows) >= _VECTORIZE_MIN:
            self._retention.use_many(np.array(rows), is_end=is_end)
            return
        # Deepest first, because an access to a row covers its ancestors.
        for row in reversed(rows):
            self._retention.use(row, is_end=is_end)

    def _lease_found(
        self, namespace: Namespace, event: Lookup, found: list[int], present: int
    ) -> int | None:
        """Lease what a lookup found, of which the first `present` rows precede any miss."""
        if event.mode != _PEEK:
            return self._lease(namespace, found, event.lease_ms)
        rows = found[:present]
        # The `RETAIN` that the client then sends extends an idle TTL, and so gets a longer lease.
        until_ms = self._clock.now_ms + event.lease_ms
        if namespace.has_ttl and 0 < self._first_expiry_ms(namespace, rows) < until_ms:
            return None
        return self._lease(namespace, rows, event.lease_ms)

    def _lease(self, namespace: Namespace, rows: list[int], lease_ms: int) -> int | None:
        """Lease blocks; return the earliest expiry."""
        if not lease_ms or not rows:
            return None
        until_ms = self._clock.now_ms + lease_ms
        if lease_ms >= LEASE_MS_END:
            self._extend_leases(rows, until_ms)  # raises, which a deferred update must not
        self._defer(partial(self._extend_leases, rows, until_ms))
        may_be_unreadable = self._store.copies.cold_blocks or self._parts.runs.recoded
        if may_be_unreadable and (unreadable := with_flag(self._rows.flags, rows, UNREADABLE)):
            keys = tuple(gather(self._rows.key, unreadable))
            self._effects.append(ReadAhead(namespace.record.id, keys))
        if not namespace.has_ttl:
            return until_ms
        # A lease does not extend a block's TTL, but the access that was deferred may.
        self._access_buffer.flush()
        return min(until_ms, self._first_expiry_ms(namespace, rows) or until_ms)

    def _extend_leases(self, rows: list[int], until_ms: int) -> None:
        if len(rows) >= _VECTORIZE_MIN:
            self._retention.lease_many(np.array(rows), until_ms)
        else:
            self._retention.lease(rows, until_ms)


def _check(event: Lookup) -> None:
    check_keys(event.keys, limits.LOOKUP_BLOCKS_MAX)
    if len(event.owned) != len(event.keys):
        raise InvalidArgumentError(
            f"expected one owned flag per key, got {len(event.owned)} for {len(event.keys)} keys",
            field="owned",
        )


def _present_rows(namespace: Namespace, keys: Sequence[bytes]) -> list[int]:
    rows = list(map(namespace.rows.get, keys))
    if None in rows:
        return [row for row in rows if row is not None]
    return cast("list[int]", rows)


def _views(states: bytes) -> tuple[BlockView, ...]:
    return tuple(
        BlockView(_MISSES.get(miss), size_bytes, parts, group)
        for miss, _, parts, size_bytes, group in STATE.iter_unpack(states)
    )


@dataclass(slots=True)
class _Subscription:
    requested_ms: int
    view: FilterView = _NO_FILTER


class FilterBuilder:
    """Rebuilds Bloom filters incrementally for recently requested namespaces.

    Each round scans the block table a few rows per tick. Writes and drops never update a filter, so
    a client with a stale filter sees newer blocks as misses.
    """

    def __init__(self, rows: BlockTable, clock: Clock) -> None:
        self._rows = rows
        self._clock = clock
        self._wanted: dict[int, _Subscription] = {}
        self._building: dict[int, Bloom] = {}
        self._next_row = 0
        self._began_ms = 0
        self._paused_until_ms = 0

    def get(self, namespace: Namespace, version: int) -> FilterView:
        """Return a namespace's filter and schedule rebuilds for it."""
        wanted = self._wanted.pop(namespace.number, None) or _Subscription(0)
        wanted.requested_ms = self._clock.now_ms
        self._wanted[namespace.number] = wanted
        while len(self._wanted) > FILTERS_MAX:
            del self._wanted[next(iter(self._wanted))]
        view = wanted.view
        if view.version and view.version == version:
            return FilterView(view.version, view.hashes, b"", view.built_ms)
        return view

    def step(self, rows_max: int) -> int:
        """Scan at most `rows_max` rows; return how many were scanned."""
        if not self._building and not self._begin():
            return 0
        rows = self._rows
        start, stop = self._next_row, min(self._next_row + rows_max, len(rows.flags))
        found: dict[int, list[bytes]] = {ns_id: [] for ns_id in self._building}
        for row in range(start, stop):
            if rows.flags[row] & _VISIBLE == _VISIBLE:
                keys = found.get(rows.ns_id[row])
                if keys is not None:
                    keys.append(rows.key[row])
        for ns_id, keys in found.items():
            self._building[ns_id].add(keys)
        self._next_row = stop
        if stop == len(rows.flags):
            self._finish()
        return stop - start

    def _begin(self) -> bool:
        now_ms = self._clock.now_ms
        if now_ms < self._paused_until_ms:
            return False
        for ns_id, one in tuple(self._wanted.items()):
            if one.requested_ms + FILTER_IDLE_MS <= now_ms:
                del self._wanted[ns_id]
        if not self._wanted:
            return False
        # Size for the whole table plus headroom, so that writes during the scan do not overfill it.
        keys = (len(self._rows) + 1) * _HEADROOM_PERCENT // 100
        keys = min(keys, FILTER_BYTES_MAX * 8 // BITS_PER_KEY)
        self._building = {ns_id: Bloom.for_keys(keys) for ns_id in self._wanted}
        self._next_row = 0
        self._began_ms = now_ms
        return True

    def _finish(self) -> None:
        for ns_id, bloom in self._building.items():
            wanted = self._wanted.get(ns_id)
            if wanted is not None:
                version = wanted.view.version + 1
                wanted.view = FilterView(version, bloom.hashes, bytes(bloom.bits), self._began_ms)
        self._building = {}
        self._paused_until_ms = self._clock.now_ms + REBUILD_PAUSE_MS
