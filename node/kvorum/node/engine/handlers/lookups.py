"""Handles lookups, touches and leases, and builds Bloom filters of the present blocks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from typing import Final

import numpy as np

from kvorum.core import limits
from kvorum.core.bloom import BITS_PER_KEY, FILTER_BYTES_MAX, HASHES, Bloom
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import slot_of
from kvorum.core.lookup_mode import LookupMode
from kvorum.node.engine.clock import Clock
from kvorum.node.engine.events import (
    BlockView,
    FilterView,
    Lookup,
    LookupReply,
    Miss,
    NamespaceId,
    PartSpan,
    Touch,
)
from kvorum.node.engine.events.base import ReadAhead
from kvorum.node.engine.eviction.segment_links import PromptPath
from kvorum.node.engine.handlers.validation import check_keys
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import COLD, LIVE, REACHABLE, BlockTable
from kvorum.node.engine.state import State

_ABSENT: Final = {reason: BlockView(reason) for reason in Miss}
_NOT_OWNED: Final = _ABSENT[Miss.STALE_EPOCH]
_NEW_VIEW: Final = partial(tuple.__new__, BlockView)
# From this many rows on, NumPy is faster than a loop.
_VECTORIZE_MIN: Final = 12
_PEEK: Final = LookupMode.PEEK
FILTERS_MAX: Final = 64
"""Namespaces with a filter at one time; the least recently requested is discarded."""
FILTER_IDLE_MS: Final = 60_000
"""How long a filter keeps being rebuilt after it was last requested."""
REBUILD_PAUSE_MS: Final = 1_000
"""Pause between rebuilds."""
_HEADROOM_PERCENT: Final = 125
_VISIBLE: Final = LIVE | REACHABLE


_NO_FILTER: Final = FilterView(0, HASHES, b"", 0)


class LookupHandler:
    """Handles `Lookup` and `Touch`."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._retention = state.retention
        self._access_buffer = state.access_buffer
        self._history = state.history
        self._clock = state.clock
        self._counters = state.counters
        self._slot_reads = state.slot_reads
        self._hot_misses = state.hot_misses
        self._effects = state.effects

    def lookup(self, event: Lookup) -> LookupReply:
        """Look up a prompt's blocks, segment by segment."""
        namespace = self._namespaces.get(event.namespace)
        check_keys(event.keys, limits.LOOKUP_BLOCKS_MAX)
        if len(event.owned) != len(event.keys):
            raise InvalidArgumentError(
                f"expected one owned flag per key, got {len(event.owned)} for {len(event.keys)} "
                "keys",
                field="owned",
            )
        if event.mode > _PEEK:
            return self._record_path(namespace, event)
        if namespace.digest != event.fingerprint_digest:
            views = self._fingerprint_misses(event)
            self._count(namespace, 0, views, event)
            return LookupReply(0, tuple(views), None)
        found: list[int | None] = list(map(namespace.rows.get, event.keys))
        if namespace.has_ttl or None in found or not all(event.owned):
            return self._walk(namespace, event, found)
        rows = [row for row in found if row is not None]
        count = len(rows)
        used = [] if event.mode == _PEEK else rows
        if count < _VECTORIZE_MIN:
            self._access_buffer.use(used)
        else:
            self._use(used, is_end=True)
        self._access_buffer.sample(namespace, event.keys, count, 0)
        self._counters.lookup_hits += count
        namespace.lookup_hits += count
        views = self._views(namespace, rows) if event.describe else []
        until_ms = self._lease(namespace, used, event.lease_ms) if event.lease_ms else None
        spans = self._spans(namespace, rows) if event.locate else ()
        if spans:
            self._count_reads(rows)
            self._retention.locate(rows)
        return LookupReply(count, tuple(views), until_ms, spans)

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
        if row is None or table.flags[row] & COLD:
            return None
        span = self._parts.span(table.run[row], table.group[row])
        if span[5] and namespace.raw_bytes:  # encoded, so its size is not the one to report
            return None
        self._access_buffer.use((row,))
        self._access_buffer.sample(namespace, (key,), 1, 0)
        self._counters.lookup_hits += 1
        namespace.lookup_hits += 1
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
        self._access_buffer.sample(namespace, event.keys, 0, 0)
        return tuple(misses), self._lease(namespace, found, event.lease_ms)

    def _record_path(self, namespace: Namespace, event: Lookup) -> LookupReply:
        """Handle `ANNOUNCE` and `RETAIN`; the reply counts all blocks that were retained."""
        check_keys(event.successors, len(event.keys))
        if namespace.digest != event.fingerprint_digest:
            return LookupReply(0, (), None)
        keys, size = event.keys, namespace.blocks_per_segment
        segments = [keys[begin : begin + size] for begin in range(0, len(keys), size)]
        path = PromptPath(namespace, segments, event.successors)
        if event.mode == LookupMode.ANNOUNCE:
            self._retention.links.announce(path)
            return LookupReply(0, (), None)
        if namespace.has_ttl:
            for key in keys:
                self._store.find(namespace, key)  # drops it if it has expired
        self._retention.links.connect(path)
        self._access_buffer.sample(namespace, keys, 0, 0)
        rows = [row for row in map(namespace.rows.get, keys) if row is not None]
        if rows:
            self._retention.use_many(np.array(rows), is_end=False)
        return LookupReply(len(rows), (), self._lease(namespace, rows, event.lease_ms))

    def _walk(self, namespace: Namespace, event: Lookup, rows: Sequence[int | None]) -> LookupReply:
        found: list[int] = []
        views: list[BlockView] = []
        broken: BlockView | None = None
        served = self._served(namespace, event) if self._hot_misses.mirrored else event.owned
        for index, known in enumerate(rows):
            if namespace.first_in_segment(index):
                broken = None
            if not served[index]:
                views.append(_NOT_OWNED)
                continue
            row = known
            if row is not None and namespace.has_ttl:
                row = self._store.find(namespace, event.keys[index])
            if row is None:
                view = _NOT_OWNED  # only the owner knows why a block is missing
                if event.owned[index]:
                    view = _ABSENT[self._history.reason(namespace, event.keys[index])]
                broken = broken or view
            elif broken is not None:
                view = broken
            else:
                view = self._store.view(namespace, row)
                found.append(row)
            views.append(view)
        used = [] if event.mode == _PEEK else found
        self._use(used, is_end=broken is None)
        self._count(namespace, len(found), views, event)
        if self._hot_misses.slots or self._hot_misses.mirrored:
            self._hot_misses.record_lookup(namespace, event.keys, served, rows)
        present = 0
        while present < len(views) and views[present].miss is None:
            present += 1
        return LookupReply(present, tuple(views), self._lease(namespace, used, event.lease_ms))

    def _served(self, namespace: Namespace, event: Lookup) -> list[bool]:
        """Return for each block whether its slot is owned or mirrored."""
        size, served = namespace.blocks_per_segment, list(event.owned)
        for first in range(0, len(served), size):
            if self._hot_misses.serves_mirror(slot_of(event.keys[first]), self._clock.now_ms):
                served[first : first + size] = [True] * min(size, len(served) - first)
        return served

    def _views(self, namespace: Namespace, rows: list[int]) -> list[BlockView]:
        if namespace.parts > 1:
            return [self._store.view(namespace, row) for row in rows]
        raw = namespace.raw_bytes
        if len(rows) < _VECTORIZE_MIN:
            lengths, run, group = self._parts.runs.length, self._rows.run, self._rows.group
            return [_NEW_VIEW((None, raw or lengths[run[row]], 1, group[row])) for row in rows]
        many = np.array(rows)
        lengths = self._parts.runs.all_length[self._rows.all_run[many]].tolist()
        groups = self._rows.all_group[many].tolist()
        return list(
            map(_NEW_VIEW, zip(repeat(None), repeat(raw) if raw else lengths, repeat(1), groups))
        )

    def _spans(self, namespace: Namespace, rows: list[int]) -> tuple[PartSpan, ...]:
        """Return the locations of single-part blocks, or () if any is cold."""
        table, parts = self._rows, self._parts
        if namespace.parts > 1:
            return ()
        if len(rows) >= _VECTORIZE_MIN:
            many = np.array(rows)
            if (table.all_flags[many] & COLD).any():
                return ()
            return tuple(parts.spans(table.all_run[many], table.all_group[many].tolist()))
        spans = []
        for row in rows:
            if table.flags[row] & COLD:
                return ()
            spans.append(parts.span(table.run[row], table.group[row]))
        return tuple(spans)

    def _count_reads(self, rows: list[int]) -> None:
        """Count a read of each row: clients read located blocks without another request."""
        if len(rows) >= _VECTORIZE_MIN:
            self._slot_reads.add_many(self._rows.all_slot[np.array(rows)])
            return
        for row in rows:
            self._slot_reads.add(self._rows.slot[row])

    @staticmethod
    def _fingerprint_misses(event: Lookup) -> list[BlockView]:
        other = _ABSENT[Miss.FINGERPRINT]
        return [other if owned else _NOT_OWNED for owned in event.owned]

    def _count(
        self, namespace: Namespace, hits: int, views: Sequence[BlockView], event: Lookup
    ) -> None:
        missed = [
            view.miss
            for view, mine in zip(views, event.owned, strict=True)
            if mine and view.miss is not None
        ]
        misses = len(missed)
        self._access_buffer.sample(namespace, event.keys, hits, misses)
        self._counters.lookup_hits += hits
        namespace.lookup_hits += hits
        if not misses:
            return
        self._counters.lookup_misses += misses
        namespace.lookup_misses += misses
        for miss in missed:
            self._counters.misses[miss] += 1

    def _use(self, rows: list[int], *, is_end: bool) -> None:
        if len(rows) >= _VECTORIZE_MIN:
            self._retention.use_many(np.array(rows), is_end=is_end)
            return
        for row in reversed(rows):
            self._retention.use(row, is_end=is_end)

    def _lease(self, namespace: Namespace, rows: list[int], lease_ms: int) -> int | None:
        """Lease blocks; return the earliest expiry."""
        if not lease_ms or not rows:
            return None
        until_ms = self._clock.now_ms + lease_ms
        if len(rows) >= _VECTORIZE_MIN:
            self._retention.lease_many(np.array(rows), until_ms)
        else:
            self._retention.lease(rows, until_ms)
        if self._store.copies.cold_blocks:
            flags, key = self._rows.flags, self._rows.key
            if cold := tuple([key[row] for row in rows if flags[row] & COLD]):
                self._effects.append(ReadAhead(namespace.record.id, cold))
        # A lease does not extend a block's TTL.
        if namespace.has_ttl:
            ends = (self._store.expires_ms(namespace, row) for row in rows)
            until_ms = min([until_ms, *(end for end in ends if end)])
        return until_ms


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
