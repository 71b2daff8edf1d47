"""Decides which of the blocks that a node finds on its drives are still current. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.fingerprint import KEYED_ADAPTER
from kvorum.core.keys import blocks_per_segment
from kvorum.core.owners import tags_of
from kvorum.core.structures.fair_record import FairShares
from kvorum.node.data.tombstone_log import (
    ALL_NAMESPACES,
    ERASURE_SLOT,
    IDLE_TTL_SLOT,
    NO_KEY,
    TTL_SLOT,
    LogWatermarks,
    namespace_digest,
)
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.engine.events.tiers import ColdRows
from kvorum.node.engine.index.tombstones import Tombstone
from kvorum.node.ipc.change_messages import ChangeKind
from kvorum.placement.hosts.changes import Action, HostChange, tag_of_key

CHANGES_MAX: Final = 1 << 20
"""Changes of each kind that are kept by key. Beyond it, a namespace's excess raises watermarks."""
ANY_CLOCK: Final = 2**64 - 1
"""The timestamp of a change that covers a block whatever its own timestamp is."""


class RestoreFilter:
    """The changes that the drives may not reflect. It exists until they are restored."""

    def __init__(self) -> None:
        # By the hash of namespace and key, which saves memory; a collision costs one block.
        self._clocks: dict[ChangeKind, dict[int, int]] = {kind: {} for kind in ChangeKind}
        self._shares = {kind: FairShares[bytes](CHANGES_MAX) for kind in ChangeKind}
        self._watermarks = {kind: LogWatermarks() for kind in ChangeKind}
        self._expired_ms: dict[tuple[bytes, int], int] = {}
        self._erased: dict[tuple[bytes, int], int] = {}  # the logs limit it
        self._overwritten: set[int] = set()  # only an overwrite of these can be current

    def add(self, kind: ChangeKind, space: bytes, change: Tombstone) -> bool:
        """Add a change in the namespace with the digest `space`; return whether it is new."""
        if change.slot == ERASURE_SLOT:
            erasure = space, tag_of_key(change.key)
            known = self._erased.get(erasure, 0)
            self._erased[erasure] = max(change.clock, known)
            return change.clock > known
        if change.slot >= limits.SLOTS:
            known_ms = self._expired_ms.get((space, change.slot), 0)
            time_ms = change.clock >> COUNTER_BITS
            self._expired_ms[space, change.slot] = max(time_ms, known_ms)
            return time_ms > known_ms
        clocks, name = self._clocks[kind], hash((space, change.key))
        if clocks.get(name, 0) >= change.clock:
            return False
        if name in clocks:
            clocks[name] = change.clock
        elif self._shares[kind].has_room(space):
            self._shares[kind].add(space)
            clocks[name] = change.clock
        else:
            self._watermarks[kind].add(space, change.slot, change.clock)
        return True

    def add_logged(self, space: bytes, change: HostChange) -> None:
        """Add a change from the hosts' logs, which covers what `HostChange.removes`."""
        if change.action is Action.DISCARD:
            self.discard({space: ANY_CLOCK})
        elif change.action is Action.ERASE:
            self._erased[space, change.tag] = ANY_CLOCK
        elif change.action is Action.EXPIRE:
            self.add(ChangeKind.OVERWRITE, space, Tombstone(NO_KEY, change.slot, change.clock, 0))
        for key in change.split_keys():
            if change.action is Action.DELETE:
                self.add(ChangeKind.DELETE, space, Tombstone(key, change.slot, ANY_CLOCK, 0))
            elif change.action is Action.OVERWRITE:
                self.add(ChangeKind.OVERWRITE, space, Tombstone(key, change.slot, change.clock, 0))
                if (name := hash((space, key))) in self._clocks[ChangeKind.OVERWRITE]:
                    self._overwritten.add(name)
                else:
                    self._watermarks[ChangeKind.OVERWRITE].add(space, change.slot, ANY_CLOCK)

    def discard(self, clocks: dict[bytes, int]) -> None:
        """Cover all blocks up to a timestamp, by namespace digest."""
        slots = dict.fromkeys(range(limits.SLOTS), ANY_CLOCK)
        self.add_watermarks(ChangeKind.DELETE, LogWatermarks(slots, clocks))

    def add_watermarks(self, kind: ChangeKind, watermarks: LogWatermarks) -> None:
        """Add missed changes whose keys are unknown."""
        self._watermarks[kind].merge(watermarks)

    def deleted(self, record: NamespaceRecord, rows: ColdRows) -> dict[bytes, int]:
        """Return the delete's timestamp for each block that was deleted, or whose ancestor was."""
        clocks, space = self._clocks[ChangeKind.DELETE], namespace_digest(record)
        found: dict[bytes, int] = {}
        if not clocks:
            return found
        segment_blocks = blocks_per_segment(record.fingerprint.block_tokens)
        for at, key in enumerate(rows.keys):
            clock = clocks.get(hash((space, key)), 0)
            if rows.indexes[at] % segment_blocks:
                clock = max(clock, clocks.get(hash((space, rows.parents[at])), 0))
            if clock >= rows.clocks[at]:
                found[key] = clock
                self.add(ChangeKind.DELETE, space, Tombstone(key, rows.slots[at], clock, 0))
        return found

    def are_unchanged(self, record: NamespaceRecord, rows: ColdRows) -> NDArray[np.bool_]:
        """Return a mask of the blocks that no change covers. Call `deleted` first."""
        space, stored = namespace_digest(record), _column(rows.clocks)
        is_keyed = record.fingerprint.adapter.startswith(KEYED_ADAPTER)
        mask = np.ones(len(stored), np.bool_)
        if self._overwritten:
            is_named = [hash((space, key)) in self._overwritten for key in rows.keys]
            mask &= np.array(rows.overwrites, np.bool_) | ~np.array(is_named, np.bool_)
        for kind in ChangeKind:
            clocks, watermarks = self._clocks[kind], self._watermarks[kind]
            if clocks:
                mask &= stored >= _column(clocks.get(hash((space, key)), 0) for key in rows.keys)
            latest = watermarks.namespaces.get(ALL_NAMESPACES, 0)
            # Engines that store by key mark every store as an overwrite, of the same prompt's KV.
            if kind is ChangeKind.DELETE or not is_keyed:
                latest = max(latest, watermarks.namespaces.get(space, 0))
            if latest:
                in_slots = (watermarks.slots.get(slot, 0) for slot in rows.slots)
                mask &= stored > _column(min(clock, latest) for clock in in_slots)
        return mask

    def erased(self, record: NamespaceRecord, rows: ColdRows) -> list[int]:
        """Return the positions of the blocks that an erasure covers."""
        if not self._erased:
            return []
        space = namespace_digest(record)
        return [
            at
            for at, owner in enumerate(rows.owners)
            if any(self._erased.get((space, tag), 0) >= rows.clocks[at] for tag in tags_of(owner))
        ]

    def are_unexpired(
        self, record: NamespaceRecord, rows: ColdRows, used_ms: Sequence[int], now_ms: int
    ) -> NDArray[np.bool_]:
        """Return a mask of the blocks that neither the idle TTL nor an earlier policy has ended."""
        space, policy = namespace_digest(record), record.policy
        idle_ms = self._expired_ms.get((space, IDLE_TTL_SLOT), -1)
        if policy.idle_ttl_ms and not policy.adaptive_ttl:
            idle_ms = max(idle_ms, now_ms - policy.idle_ttl_ms)
        is_young = np.array(rows.stored_ms) > self._expired_ms.get((space, TTL_SLOT), -1)
        return is_young & (np.array(used_ms) > idle_ms)


def _column(clocks: Iterable[int]) -> NDArray[np.uint64]:
    return np.fromiter(clocks, np.uint64)
