"""Handles the anti-entropy, catch-up and slot migration events of `events.cluster`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.core.structures.columns import sorted_by
from kvorum.core.structures.set_sketch import Sketch
from kvorum.core.validation import check_range
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.events.base import Miss, Replicate, ReplicateTombstone
from kvorum.node.engine.events.cluster import (
    CLAIMS_MAX,
    COMPARED_MAX,
    DROPPED_MAX,
    IN_USE_MS,
    SEARCHED_MAX,
    USES_MIN,
    CheckClaims,
    Claim,
    ClaimResults,
    DropBlocks,
    DropOlder,
    DropSlots,
    DropSuspects,
    FindMissing,
    GetDigest,
    GetHeldSlots,
    GetSketch,
    Invalidate,
    ListBlocks,
    ListLastUse,
    ListMostUsed,
    ListOccupiedSlots,
    ListPrefixes,
    ListTombstones,
    ListVersions,
    NamespaceDigest,
    NamespaceVersion,
    Page,
    SetLastUse,
)
from kvorum.node.engine.index.namespaces import Namespace, block_hashes
from kvorum.node.engine.index.parts import rank
from kvorum.node.engine.index.table import COLD, LIVE, NO_ROW, OVERWRITE
from kvorum.node.engine.state import State

_REPAIR_USAGE_PERCENT: Final = 90
"""Usage of the arena, the index and each quota up to which a node accepts repair."""
_REPAIR_SHARES: Final = 4
_VERSION_MASK: Final = (1 << 64) - 1


class MigrationHandler:
    """Lists and drops the contents of slots that move to another node."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._store = state.store
        self._history = state.history
        self._tombstones = state.tombstones
        self._pins = state.pins
        self._leases = state.retention.leases

    def list_tombstones(self, event: ListTombstones) -> tuple[ReplicateTombstone, ...]:
        """Return the tombstones of some slots."""
        found = []
        for number, key, slot, hlc in self._tombstones.of_slots(frozenset(event.slots)):
            namespace = self._namespaces.with_number(number)
            if namespace is not None:
                record = namespace.record
                replicas = record.policy.replicas
                found.append(ReplicateTombstone(record.id, (key,), slot, replicas, hlc))
        return tuple(found)

    def drop_blocks(self, event: DropBlocks) -> int:
        """Drop blocks that were handed off."""
        namespace, rows, gone = self._namespaces.get(event.namespace), self._rows, []
        clocks = {one.key: one.clock for one in event.blocks}
        found = [row for key in clocks if (row := namespace.rows.get(key)) is not None]
        # Children first, so that a remaining block keeps its ancestors. Leased blocks wait for a
        # later call.
        for row in sorted_by(rows.index, found, reverse=True):
            key = rows.key[row]
            is_free = rows.child[row] == NO_ROW and self._leases.is_over(row)
            if is_free and rows.clock[row] == clocks[key]:
                self._store.drop(row, Miss.STALE_EPOCH)
                gone.append(key)
        self._history.forget(namespace, gone)
        return len(gone)

    def invalidate(self, event: Invalidate) -> None:
        """Drop copies of blocks that their shard has deleted or overwritten."""
        for block in event.blocks:
            namespace = self._namespaces.find(block.namespace)
            if namespace is not None:
                row = namespace.rows.get(block.key)
                for one in self._store.orphans_of(namespace, block.key) if row is None else (row,):
                    self._store.drop(one, Miss.INVALIDATED)

    def occupied_slots(self, event: ListOccupiedSlots) -> tuple[int, ...]:
        """Return the slots that have blocks."""
        return tuple(np.unique(self._rows.all_slot[self._find(event.slots)]).tolist())

    def held_slots(self, _: GetHeldSlots) -> bytes:
        """Return the slots that have blocks of host namespaces."""
        rows, namespaces = self._rows, self._namespaces.live()
        numbers = [one.number for one in namespaces if one.record.policy.on_hosts and one.rows]
        if not numbers:
            return b""
        is_held = np.zeros(limits.SLOTS, np.bool_)
        is_held[rows.all_slot[np.isin(rows.all_ns_id, numbers) & (rows.all_flags & LIVE > 0)]] = (
            True
        )
        return np.packbits(is_held, bitorder="little").tobytes()

    def _find(self, slots: Sequence[int]) -> NDArray[np.int64]:
        """Return the rows of all blocks of some slots."""
        selected = slot_mask(slots)[self._rows.all_slot]
        selected &= (self._rows.all_flags & LIVE).astype(np.bool_)
        return np.flatnonzero(selected)

    def drop(self, event: DropSlots) -> int:
        """Drop a bounded number of blocks of some slots."""
        rows, count = self._rows, 0
        for row in self._find(event.slots).tolist():
            if count >= DROPPED_MAX:
                break
            if not rows.flags[row] & LIVE:
                continue  # dropped with its parent
            namespace = self._namespaces.numbered(rows.ns_id[row])
            names = [key for key, _ in self._store.subtree_keys(row)]
            count += len(self._store.drop(row, Miss.STALE_EPOCH))
            self._history.forget(namespace, names)
        if not count:
            self._pins.forget_slots(frozenset(event.slots))
        return count


class CatchUpHandler:
    """Applies what has happened to blocks while this node was away."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._store = state.store
        self._clock = state.clock

    def drop_older(self, event: DropOlder) -> bool:
        """Drop a copy from before a change, with its descendants."""
        namespace = self._namespaces.get(event.namespace)
        if event.clock > self._clock.limit:  # its writer restamps it
            return False
        self._clock.advance_past(event.clock)
        found = list(self._store.orphans_of(namespace, event.key)) if event.is_delete else []
        if event.key in namespace.rows:
            found.append(namespace.rows[event.key])
        older = [row for row in found if self._rows.clock[row] < event.clock]
        for row in older:
            self._store.drop(row, Miss.INVALIDATED)
        return bool(older)

    def drop_suspects(self, event: DropSuspects) -> int:
        """Drop a bounded number of blocks from before their slot's timestamp."""
        namespace, table = self._namespaces.find(event.namespace), self._rows
        if namespace is None or not namespace.rows:
            return 0
        clocks = np.zeros(limits.SLOTS, np.uint64)
        clocks[list(event.slots)] = np.array(event.clocks, np.uint64)
        selected = (table.all_ns_id == namespace.number) & (table.all_flags & LIVE > 0)
        selected &= table.all_clock <= clocks[table.all_slot]
        count = 0
        for row in np.flatnonzero(selected)[:DROPPED_MAX].tolist():
            if table.flags[row] & LIVE:  # otherwise it was dropped with its parent
                count += len(self._store.drop(row, Miss.INVALIDATED))
        return count

    def list_last_use(self, _event: ListLastUse) -> tuple[bytes, bytes]:
        """Return the blocks whose idle TTL started later than their store."""
        numbers = [one.number for one in self._namespaces.live() if one.record.policy.idle_ttl_ms]
        if not numbers:
            return b"", b""
        table = self._rows
        selected = np.isin(table.all_ns_id, numbers)
        selected &= table.all_flags & LIVE > 0
        selected &= table.all_used_ms > table.all_stored_ms
        return table.all_group[selected].tobytes(), table.all_used_ms[selected].tobytes()

    def set_last_use(self, event: SetLastUse) -> None:
        """Let the idle TTLs of restored blocks continue."""
        namespace = self._namespaces.get(event.namespace)
        for key, time_ms in event.times_ms.items():
            if (row := namespace.rows.get(key)) is not None:
                self._rows.used_ms[row] = min(time_ms, self._clock.now_ms)
                self._store.schedule_expiry(namespace, row)


def slot_mask(slots: Sequence[int]) -> NDArray[np.bool_]:
    """Return a boolean mask over all slots; raise `InvalidArgumentError` for an invalid slot."""
    if slots and not 0 <= min(slots) <= max(slots) < limits.SLOTS:
        raise InvalidArgumentError(
            f"slots {min(slots)} to {max(slots)} are out of range",
            field="slots",
            limit=f"0 to {limits.SLOTS - 1}",
        )
    found = np.zeros(limits.SLOTS, np.bool_)
    found[np.array(slots, np.int64)] = True
    return found


def _is_full(used_bytes: int, limit_bytes: int) -> bool:
    return 100 * used_bytes > _REPAIR_USAGE_PERCENT * limit_bytes


class AntiEntropyHandler:
    """Computes digests and sketches, and compares them with a peer's."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._tombstones = state.tombstones
        self._clock = state.clock
        self._retention = state.retention
        self._reservations = state.reservations
        self._capacity_bytes = state.settings.capacity_bytes
        self._index_bytes_max = state.settings.index_bytes_max
        self._tombstone_ttl_ms = state.settings.tombstone_ttl_ms
        self._mirrored = state.context.mirrored
        self._pins = state.pins

    def versions(self, event: ListVersions) -> tuple[NamespaceVersion, ...]:
        """Return the version of every namespace, in a few microseconds each."""
        node_room = (
            _is_full(self._reservations.index_bytes_total, self._index_bytes_max),
            _is_full(self._parts.allocator.used_bytes, self._capacity_bytes),
            event.disk_state,
        )
        quota_room = self._quota_room()
        namespaces: Sequence[Namespace] = self._namespaces.live()
        if event.wanted is not None:
            wanted, marked = frozenset(event.wanted), self._pins.last_serials()
            namespaces = [
                one
                for one in namespaces
                if one.rows or one.number in marked or one.record.id in wanted
            ]
        found = []
        for namespace in namespaces:
            record, pins = namespace.record, self._pins.version(namespace)
            # With local placement, the most used blocks are copied to other zones.
            hits = namespace.lookup_hits if record.policy.local else 0
            contents = sum(namespace.sums.buckets), namespace.deletes, pins, hits
            # Any pin changes this room, so it counts only where a pin waits for it.
            pin_room = self._retention.pinnable_bytes if namespace.has_refused_pins else -1
            room = node_room, pin_room, quota_room.get(namespace.number, ())
            version = hash((namespace.number, record.revision, contents, room)) & _VERSION_MASK
            found.append(NamespaceVersion(record.id, version, not namespace.rows and not pins))
        return tuple(found)

    def _quota_room(self) -> dict[int, tuple[bool, ...]]:
        """Return, by namespace number, whether each of its quotas is full in memory and on disk."""
        room: dict[int, tuple[bool, ...]] = {}
        for quota in self._reservations.quotas.all():
            in_memory = _is_full(quota.usage.used_bytes, quota.limit_bytes)
            on_disk = _is_full(quota.disk_bytes, quota.disk_limit_bytes)
            for namespace in quota.namespaces:
                room[namespace.number] = (*room.get(namespace.number, ()), in_memory, on_disk)
        return room

    def digest(self, event: GetDigest) -> NamespaceDigest:
        """Return the digest of a namespace."""
        namespace = self._namespaces.get(event.namespace)
        room_bytes = self._room_bytes(namespace, event.disk_room_bytes)
        return NamespaceDigest(
            tuple(namespace.sums.buckets), len(namespace.rows), room_bytes > 0, room_bytes
        )

    def _room_bytes(self, namespace: Namespace, disk_room_bytes: int) -> int:
        """Return how much repair may add; 0 near any limit that makes this node lose blocks."""
        if _is_full(self._reservations.index_bytes_total, self._index_bytes_max):
            return 0
        quotas = self._reservations.quotas.of(namespace)
        usages = [(quota.usage.used_bytes, quota.limit_bytes) for quota in quotas]
        usages.append((self._parts.allocator.used_bytes, self._capacity_bytes))
        in_memory = min(0 if _is_full(used, limit) else limit - used for used, limit in usages)
        # Blocks reach the disk through memory, so a round must not displace its own blocks.
        through_memory = min(limit for _, limit in usages) // _REPAIR_SHARES
        for quota in quotas:
            if limit := quota.disk_limit_bytes:
                share_room = 0 if _is_full(quota.disk_bytes, limit) else limit - quota.disk_bytes
                disk_room_bytes = min(disk_room_bytes, share_room)
                if limit > quota.limit_bytes:  # free memory, as after a restart, then adds no room
                    in_memory = min(in_memory, share_room)
        return max(in_memory, min(disk_room_bytes, through_memory))

    def sketch(self, event: GetSketch) -> bytes:
        """Return a sketch of some slots."""
        sketch = Sketch(event.width)
        sketch.add(self._find(self._namespaces.get(event.namespace), event.slots)[1])
        return sketch.encode()

    def compare(self, event: FindMissing) -> tuple[Replicate, ...] | None:
        """Return the local blocks missing from a peer's sketch."""
        theirs = Sketch.decode(event.sketch)
        namespace = self._namespaces.get(event.namespace)
        rows, numbers = self._find(namespace, event.slots)
        if any(event.sketch):  # an all-zero sketch is an empty peer, which lacks everything
            ours = Sketch(theirs.width)
            ours.add(numbers)
            found = ours.difference(theirs)
            if found is None:
                return None
            rows = rows[np.isin(numbers, np.array(found.here, np.uint64))]
        oldest_ms = 0 if event.aged else self._repairable_since_ms(namespace)
        clock = self._rows.clock
        return tuple(
            self._effect(namespace, row)
            for row in rows.tolist()
            if clock[row] >> COUNTER_BITS >= oldest_ms
        )

    def _repairable_since_ms(self, namespace: Namespace) -> int:
        """Return the time of the oldest store that a peer cannot have dropped on purpose.

        An older block may have been deleted by a tombstone that this node missed and that has
        expired. Or its idle TTL ended there: a new copy would start it again, and the two nodes
        would keep repairing each other.
        """
        age_ms = self._tombstone_ttl_ms
        if idle_ttl_ms := namespace.record.policy.idle_ttl_ms:
            age_ms = min(age_ms, idle_ttl_ms)
        return self._clock.now_ms + self._clock.skew_ms - age_ms

    def page(self, event: ListBlocks) -> Page:
        """Return the next blocks of some slots, in the order of their rows."""
        namespace, end = self._namespaces.get(event.namespace), event.start + SEARCHED_MAX
        rows = event.start + self._select(namespace, event.slots, slice(event.start, end))
        if event.in_use_only:
            is_used = self._retention.are_in_use(rows, self._clock.now_ms - IN_USE_MS)
            rows = rows[is_used | (self._rows.all_flags[rows] & COLD == 0)]
        if len(rows) > CLAIMS_MAX:
            rows, end = rows[:CLAIMS_MAX], int(rows[CLAIMS_MAX])
        return Page(
            tuple(self._effect(namespace, row) for row in rows.tolist()),
            tuple(self._rows.all_group[rows].tolist()),
            end if end < len(self._rows.all_slot) else 0,
        )

    def prefixes(self, event: ListPrefixes) -> tuple[Replicate, ...]:
        """Return the blocks that are still present and their ancestors, parents first."""
        namespace, table, found = self._namespaces.get(event.namespace), self._rows, set[int]()
        for key in event.keys:
            row = namespace.rows.get(key, NO_ROW)
            while row != NO_ROW and row not in found:
                found.add(row)
                row = table.parent_row[row]
        rows = sorted_by(table.index, found)
        return tuple(self._effect(namespace, row) for row in rows)

    def most_used(self, event: ListMostUsed) -> tuple[Replicate, ...]:
        """Return the blocks with the most lookups; of equal ones, those nearer a prompt's start."""
        namespace, table = self._namespaces.get(event.namespace), self._rows
        rows = np.flatnonzero(table.all_hits >= USES_MIN)
        rows = rows[
            (table.all_ns_id[rows] == namespace.number) & (table.all_flags[rows] & LIVE > 0)
        ]
        rows = rows[~slot_mask([*self._mirrored])[table.all_slot[rows]]]
        order = np.lexsort((table.all_index[rows], -table.all_hits[rows].astype(np.int64)))
        return tuple(self._effect(namespace, row) for row in rows[order[:CLAIMS_MAX]].tolist())

    def check(self, event: CheckClaims) -> ClaimResults:
        """Compare a peer's claims with local blocks and tombstones."""
        namespace, found = self._namespaces.get(event.namespace), ClaimResults({}, [], [])
        for at, claim in enumerate(event.claims):
            check_range(claim.slot, 0, limits.SLOTS - 1, "claims.slot")
            row = namespace.rows.get(claim.key)
            if row is not None and self._rows.group[row] == claim.group:
                continue
            if (deleted := self._tombstones.latest(namespace, claim.key)) >= claim.clock:
                found.deleted[at] = deleted
                continue
            # A delete after the claim would also have removed an earlier version.
            has_earlier = row is not None and self._rows.clock[row] < claim.clock
            if self._tombstones.may_cover(namespace, claim.slot, claim.clock) and not has_earlier:
                found.doubtful.append(at)
            elif row is not None and self._wins(namespace, claim, row):
                found.better.append(at)
        return found

    def _wins(self, namespace: Namespace, claim: Claim, row: int) -> bool:
        """Whether a peer's group must replace the local one."""
        group, clock, overwrite = self._store.rank(row)
        if namespace.record.policy.at_writer:  # each zone keeps the group that it computed
            # Earlier releases marked every keyed store as an overwrite.
            return claim.overwrite and claim.clock > clock and not namespace.is_keyed_per_zone
        ours = rank(group, clock, overwrite=overwrite)
        return rank(claim.group, claim.clock, overwrite=claim.overwrite) > ours

    def _select(self, namespace: Namespace, slots: Sequence[int], rows: slice) -> NDArray[np.int64]:
        """Return the offsets within `rows` of the blocks in `slots`."""
        table = self._rows
        selected = slot_mask(slots)[table.all_slot[rows]]
        selected &= table.all_ns_id[rows] == namespace.number
        selected &= (table.all_flags[rows] & LIVE).astype(np.bool_)
        return np.flatnonzero(selected)

    def _find(
        self, namespace: Namespace, slots: Sequence[int]
    ) -> tuple[NDArray[np.int64], NDArray[np.uint64]]:
        """Return the rows and hashes of the blocks in `slots`, at most `COMPARED_MAX`."""
        table = self._rows
        rows = self._select(namespace, slots, slice(None))
        if len(rows) > COMPARED_MAX:
            raise TooLargeError(
                f"too many blocks to compare: {len(rows)} in {len(slots)} slots",
                field="slots",
                limit=f"{COMPARED_MAX} blocks",
            )
        keys = [table.key[row] for row in rows.tolist()]
        return rows, block_hashes(keys, table.all_group[rows])

    def _effect(self, namespace: Namespace, row: int) -> Replicate:
        rows, record = self._rows, namespace.record
        return Replicate(
            record.id,
            rows.key[row],
            rows.slot[row],
            record.policy.replicas,
            rows.clock[row],
            self._parts.size_bytes(rows.run[row]),
            bool(rows.flags[row] & OVERWRITE),
        )
