"""Handles pins, deletes, pruning, tombstones and block metadata queries."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import repeat
from operator import sub
from typing import Final

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import InvalidArgumentError, KvorumError, QuotaError
from kvorum.core.structures.columns import gather, group_sums, grouped, records, sorted_by, take
from kvorum.core.validation import check_range
from kvorum.node.engine.events.base import RUN_KEYS_MAX, BlockInfo, Miss, ReplicateTombstone
from kvorum.node.engine.events.blocks import ApplyTombstone, Delete, Pin, Prune, Stat
from kvorum.node.engine.events.cluster import PinMark, StampPins
from kvorum.node.engine.handlers.validation import check_keys
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import NO_ROW
from kvorum.node.engine.index.tombstones import RestoreTombstones
from kvorum.node.engine.state import State

_ABSENT: Final = {reason: BlockInfo(reason) for reason in Miss}


class AdminHandler:
    """Handles `Pin`, `Delete`, `Prune`, `ApplyTombstone` and `Stat`."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._store = state.store
        self._rows = state.rows
        self._parts = state.parts
        self._retention = state.retention
        self._pins = state.pins
        self._quotas = state.reservations.quotas
        self._history = state.history
        self._tombstones = state.tombstones
        self._clock = state.clock
        self._effects = state.effects
        self._counters = state.counters
        self._evictions_max = state.settings.evictions_max

    def pin(self, event: Pin) -> tuple[Miss | None, ...] | KvorumError:
        """Pin or unpin blocks. An orphan reports the miss reason of its absent ancestor."""
        try:
            namespace = self._namespaces.for_writing(event.namespace, event.fingerprint_digest)
            check_keys(event.keys, limits.BATCH_ITEMS_MAX)
            for slot in event.slots:
                check_range(slot, 0, limits.SLOTS - 1, "blocks.slot")
            found = [self._reachable(namespace, key) for key in event.keys]
            rows = [one for one in found if not isinstance(one, Miss)]
            if event.pinned:
                check_range(event.ttl_ms, 0, limits.PIN_TTL_MS_MAX, "ttl_ms")
                self._check_room(namespace, rows)
                self._pins.pin(rows, self._clock.tick(), self._pins.end_of(event.ttl_ms))
        except KvorumError as error:
            return error
        if not event.pinned:
            held = ((self._rows.key[row], self._rows.slot[row]) for row in rows)
            hlc = self._clock.tick()
            for key, slot in zip(event.keys, event.slots, strict=True) if event.slots else held:
                self._pins.unpin(namespace, key, slot, hlc)
        return tuple(one if isinstance(one, Miss) else None for one in found)

    def _check_room(self, namespace: Namespace, rows: list[int]) -> None:
        more_bytes, more_blocks = self._retention.unprotected(rows)
        self._retention.check_pin_room(more_bytes, more_blocks)
        for quota in self._quotas.of(namespace):
            if not self._pins.fits_in(quota, more_bytes):
                raise QuotaError(
                    f"cannot pin {more_bytes} more bytes: pins fill the {quota.scope} quota",
                    field=quota.field,
                    limit=f"{quota.limit_bytes} bytes",
                    hint="unpin blocks, or raise the quota",
                )

    def stamp_pins(self, event: StampPins) -> tuple[int, list[PinMark | Miss]]:
        """A block that `pin` would not pin gets its miss reason instead of a mark."""
        namespace, table = self._namespaces.get(event.namespace), self._rows
        check_keys(event.keys, limits.BATCH_ITEMS_MAX)
        check_range(event.ttl_ms, 0, limits.PIN_TTL_MS_MAX, "ttl_ms")
        hlc = self._clock.tick()

        def mark(key: bytes) -> PinMark | Miss:
            row = self._reachable(namespace, key)
            if isinstance(row, Miss):
                return row
            size_bytes = self._parts.full_bytes(table.run[row])
            return PinMark(key, table.slot[row], hlc, True, size_bytes, event.ttl_ms)

        return hlc, list(map(mark, event.keys))

    def delete(self, event: Delete) -> tuple[int, ...]:
        """Delete blocks and their descendants within the segment."""
        namespace = self._namespaces.for_writing(event.namespace, event.fingerprint_digest)
        check_keys(event.keys, limits.BATCH_ITEMS_MAX)
        if len(event.slots) != len(event.keys):
            raise InvalidArgumentError(
                f"expected one slot per key, got {len(event.slots)} slots for {len(event.keys)} "
                "keys",
                field="blocks.slot",
            )
        for slot in set(event.slots):
            check_range(slot, 0, limits.SLOTS - 1, "blocks.slot")
        hlc = self._clock.tick()
        deleted: dict[bytes, int] = {}  # the slot of each key
        counts = []
        for key, slot in zip(event.keys, event.slots, strict=True):
            if key in deleted:  # most of a prompt has gone with the first block of its segment
                counts.append(0)
                continue
            gone = self._delete(namespace, key, slot, hlc)
            # A block that is absent here needs a tombstone too: a peer may have it.
            deleted[key] = slot
            deleted.update(gone)
            counts.append(len(gone))
        self._add_tombstones(namespace, deleted, hlc)
        return tuple(counts)

    def prune(self, event: Prune) -> None:
        """Evict segments that no lookup can reach, at most `evictions_max` blocks."""
        namespace, rows = self._namespaces.get(event.namespace), self._rows
        check_keys(event.keys, limits.BATCH_ITEMS_MAX)
        cutoff_ms = self._clock.now_ms - event.age_ms
        pending = [row for row in map(namespace.rows.get, event.keys) if row is not None]
        unreachable: set[int] = set()
        while pending and len(unreachable) < self._evictions_max:
            row = pending.pop()
            if row not in unreachable and rows.used_ms[row] <= cutoff_ms:
                unreachable.add(row)
                pending += rows.children(row)
                pending += self._retention.links.heads.get(row, ())
        for row in sorted_by(rows.index, unreachable, reverse=True):
            is_needed = rows.child[row] != NO_ROW or rows.holds[row] or rows.pins[row]
            if not is_needed and self._retention.leases.is_over(row):
                self._store.drop(row, Miss.EVICTED)
                self._counters.pruned_blocks += 1

    def apply_tombstone(self, event: ApplyTombstone) -> None:
        """Apply a peer's delete, unless the block was stored again later."""
        namespace = self._namespaces.get(event.namespace)
        check_keys(event.keys, limits.BATCH_ITEMS_MAX)
        check_range(event.slot, 0, limits.SLOTS - 1, "block.slot")
        self._clock.observe(event.clock)
        self._tombstones.record_remote(namespace, event.keys, event.slot, event.clock)
        self._pins.delete(namespace, zip(event.keys, repeat(event.slot)), event.clock)
        for key in event.keys:
            row = namespace.rows.get(key)
            for one in self._store.orphans_of(namespace, key) if row is None else (row,):
                # Newer descendants are dropped too: they would be unreachable, and their origin
                # has them.
                if self._rows.clock[one] <= event.clock:
                    if self._rows.pins[one]:
                        self._pins.delete(namespace, self._store.subtree_keys(one), event.clock)
                    self._store.drop(one, Miss.INVALIDATED)

    def restore_tombstones(self, event: RestoreTombstones) -> None:
        """Load tombstones persisted before the restart."""
        self._tombstones.restore(self._namespaces.get(event.namespace), event)

    def stat(self, event: Stat) -> tuple[BlockInfo, ...]:
        """Return the metadata of blocks."""
        namespace = self._namespaces.get(event.namespace)
        check_keys(event.keys, limits.BATCH_ITEMS_MAX)
        if namespace.digest != event.fingerprint_digest:
            return (BlockInfo(Miss.FINGERPRINT),) * len(event.keys)
        found = self._store.find_many(namespace, event.keys)
        rows = [row for row in found if row is not None]
        present = iter(self._describe(namespace, rows) if rows else ())
        return tuple(
            _ABSENT[self._history.reason(namespace, key)] if row is None else next(present)
            for key, row in zip(event.keys, found, strict=True)
        )

    def _reachable(self, namespace: Namespace, key: bytes) -> int | Miss:
        row = self._store.find(namespace, key)
        if row is None:
            return self._history.reason(namespace, key)
        if self._store.is_reachable(row):
            return row
        return self._history.reason(namespace, self._rows.parent[self._rows.root_of(row)])

    def _delete(
        self, namespace: Namespace, key: bytes, slot: int, hlc: int
    ) -> list[tuple[bytes, int]]:
        """Drop a block and its descendants; return the key and slot of those that were here."""
        row = self._store.find(namespace, key)
        targets = self._store.orphans_of(namespace, key) if row is None else (row,)
        gone: list[tuple[bytes, int]] = []
        for one in targets:
            gone += self._store.subtree_keys(one)
        self._pins.delete(namespace, ((key, slot), *gone), hlc)
        for one in targets:
            self._store.drop(one, Miss.INVALIDATED)
        return gone

    def _add_tombstones(self, namespace: Namespace, slots: dict[bytes, int], hlc: int) -> None:
        by_slot = defaultdict[int, list[bytes]](list)
        for key, slot in slots.items():
            by_slot[slot].append(key)
        name, replicas = namespace.record.id, namespace.record.policy.replicas
        for slot, keys in by_slot.items():
            self._tombstones.record(namespace, keys, slot, hlc)
            for start in range(0, len(keys), RUN_KEYS_MAX):
                run = tuple(keys[start : start + RUN_KEYS_MAX])
                self._effects.append(ReplicateTombstone(name, run, slot, replicas, hlc))

    def _describe(self, namespace: Namespace, rows: list[int]) -> list[BlockInfo]:
        table, parts, now_ms = self._rows, self._parts, self._clock.now_ms
        runs = parts.runs_of_many(gather(table.run, rows))
        sizes = group_sums(gather(parts.runs.length, runs), namespace.parts)
        checksums = grouped(parts.checksums_of_many(runs), namespace.parts)
        saved_bytes: Iterable[int] = repeat(0)
        if parts.runs.recoded or self._store.copies.saved_bytes:
            saved_bytes = map(sub, sizes, map(self._store.stored_bytes, rows))
        pins = gather(table.pins, rows)
        fields: dict[str, Iterable[object]] = {
            "miss": repeat(None),
            "size_bytes": repeat(namespace.raw_bytes) if namespace.raw_bytes else sizes,
            "parts": repeat(namespace.parts),
            "group": gather(table.group, rows),
            "age_ms": [now_ms - stored_ms for stored_ms in gather(table.stored_ms, rows)],
            "idle_ms": [now_ms - used_ms for used_ms in gather(table.used_ms, rows)],
            "lease_ms": self._retention.leases.left_ms(rows),
            "pinned": map(bool, pins),
            "digest": map(crc32c, map(b"".join, checksums)),
            "saved_bytes": saved_bytes,
            "pin_s": [
                self._pins.left_s(namespace, table.key[row]) if count else 0.0
                for row, count in zip(rows, pins, strict=True)
            ],
        }
        return records(BlockInfo, zip(*take(fields, BlockInfo._fields), strict=False))
