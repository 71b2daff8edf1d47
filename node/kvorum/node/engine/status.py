"""Engine counters and the status snapshot shown to operators."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from kvorum.node.engine.events.base import Event, Miss, NamespaceId


@dataclass(slots=True)
class Counters:
    """Counts since startup. The field names appear in status output and must not change.

    Attributes:
        lookup_hits: blocks that lookups found, from tallies and from requests without one.
        lookup_misses: blocks that they did not find.
        hit_tokens: tokens of `lookup_hits`, except those that an edge node counts.
        missed_tokens: tokens of `lookup_misses`.
        delivered_bytes: the restored bytes of tallies.
        located_bytes: those that were read from shared memory without a request.
        prompt_tokens: from tallies, like the next four; see `kvorum.v1.TallyRequest`.
        supplied_memory_tokens: tokens that engines loaded from memory on their own host.
        supplied_disk_tokens: those from disk.
        supplied_remote_tokens: those from another host.
        prefetched_tokens: the supplied tokens whose requests are not in `prompt_tokens`.
        read_hits: parts read, counted when the read ends.
        read_misses: parts requested but not returned.
        misses: lookup and read misses by reason.
        stored_blocks: new blocks written locally.
        overwritten_blocks: blocks replaced by a local or replicated write.
        already_stored: parts whose block was already present.
        staged_parts: parts committed before their group was complete.
        staged_restarts: groups restarted because a part was resent with other bytes.
        staged_expired: groups that timed out incomplete.
        aborted_writes: aborted parts and replica transfers.
        corrupt_writes: aborts caused by a checksum failure.
        replica_blocks: new blocks received from peers.
        replica_kept: replicated blocks that lost to the local copy or a tombstone.
        replica_doubtful: those of them rejected by a tombstone watermark.
        replica_pins_refused: times that a peer's pin did not fit in the pin limit.
        replica_refused: replicated blocks rejected with an error.
        restamped: blocks and tombstones whose future timestamp was corrected.
        evicted_blocks: blocks dropped to free memory.
        evicted_bytes: their bytes in the arena, or else in the cold tier.
        compacted_bytes: arena bytes moved to make contiguous room for a larger part.
        pruned_blocks: evictions caused by the eviction of a prefix.
        chilled_blocks: blocks evicted from the arena that remain in the cold tier.
        mended_blocks: corrupt resident blocks that fell back to their cold copy.
        promoted_blocks: blocks read from the cold tier into the arena.
        buffered_blocks: blocks read from the cold tier into a read buffer.
        recoded_blocks: blocks encoded by the warm tier.
        restored_blocks: cold blocks registered at startup.
        expired_blocks: blocks dropped by TTL.
        deleted_blocks: blocks deleted locally or by a peer.
        departed_blocks: blocks dropped after migration or handoff.
        corrupt_blocks: blocks dropped because no local copy was intact.
        scrubbed_blocks: blocks checked by the scrubber.
        unnamed_blocks: blocks dropped with their namespace.
        refused_arena_full: parts rejected because eviction could not free enough memory.
        refused_quota: parts rejected by a namespace or tenant quota.
        refused_overloaded: requests rejected by any other limit.
    """

    lookup_hits: int = 0
    lookup_misses: int = 0
    hit_tokens: int = 0
    missed_tokens: int = 0
    delivered_bytes: int = 0
    located_bytes: int = 0
    prompt_tokens: int = 0
    supplied_memory_tokens: int = 0
    supplied_disk_tokens: int = 0
    supplied_remote_tokens: int = 0
    prefetched_tokens: int = 0
    read_hits: int = 0
    read_misses: int = 0
    misses: Counter[Miss] = field(default_factory=Counter)
    stored_blocks: int = 0
    overwritten_blocks: int = 0
    already_stored: int = 0
    staged_parts: int = 0
    staged_restarts: int = 0
    staged_expired: int = 0
    aborted_writes: int = 0
    corrupt_writes: int = 0
    replica_blocks: int = 0
    replica_kept: int = 0
    replica_doubtful: int = 0
    replica_pins_refused: int = 0
    replica_refused: int = 0
    restamped: int = 0
    evicted_blocks: int = 0
    evicted_bytes: int = 0
    compacted_bytes: int = 0
    pruned_blocks: int = 0
    chilled_blocks: int = 0
    mended_blocks: int = 0
    promoted_blocks: int = 0
    buffered_blocks: int = 0
    recoded_blocks: int = 0
    restored_blocks: int = 0
    expired_blocks: int = 0
    deleted_blocks: int = 0
    departed_blocks: int = 0
    corrupt_blocks: int = 0
    scrubbed_blocks: int = 0
    unnamed_blocks: int = 0
    refused_arena_full: int = 0
    refused_quota: int = 0
    refused_overloaded: int = 0

    def drop(self, reason: Miss, blocks: int, size_bytes: int, *, is_named: bool) -> None:
        """Count dropped blocks; `is_named` is false if their namespace was deleted."""
        if not is_named:
            self.unnamed_blocks += blocks
        elif reason is Miss.EVICTED:
            self.evicted_blocks += blocks
            self.evicted_bytes += size_bytes
        elif reason is Miss.EXPIRED:
            self.expired_blocks += blocks
        elif reason is Miss.CHECKSUM:
            self.corrupt_blocks += blocks
        elif reason is Miss.STALE_EPOCH:
            self.departed_blocks += blocks
        else:
            self.deleted_blocks += blocks

    def by_name(self) -> dict[str, int]:
        """Return the integer counters by name."""
        return {
            name: value for name in self.__slots__ if isinstance(value := getattr(self, name), int)
        }


@dataclass(frozen=True, slots=True)
class NamespaceUsage:
    """Usage of one namespace on this node."""

    id: NamespaceId
    blocks: int
    used_bytes: int
    staged_bytes: int
    lookup_hits: int
    lookup_misses: int
    disk_bytes: int = 0


@dataclass(frozen=True, slots=True)
class ListUsage(Event["list[NamespaceUsage]"]):
    """Return the usage of up to `count_max` namespaces with blocks or lookups, the largest first.

    With `namespace`, no other one is considered.
    """

    count_max: int
    namespace: NamespaceId | None = None


@dataclass(frozen=True, slots=True)
class EngineStatus:
    """A snapshot of the engine's usage and counters.

    Attributes:
        used_bytes: allocated arena bytes, rounded up to the granule.
        largest_free_bytes: size of the largest free extent.
        pinned_bytes: arena bytes of pinned blocks and their ancestors.
        pinned_blocks: the number of those, with the ones that are only on disk.
        staged_bytes: arena bytes of writes that are not visible yet.
        draining_bytes: arena bytes of dropped or replaced payloads that are still being read.
        index_bytes: estimated memory of block metadata.
        blocks: visible blocks.
        cold_blocks: visible blocks that are only in the cold tier.
        candidates: blocks in the eviction policy's order.
        open_writes: open write, replica, promotion and recode grants.
        history_blocks: dropped blocks whose miss reason is remembered.
        tombstones_overflowed: tombstones discarded before their TTL.
        misses: lookup and read misses by reason.
        counters: the integer fields of `Counters`.
        hot_slots: (slot, decayed read count) of the most read slots.
        recent_reads: decayed read count of all slots.
        recent_slots: number of slots with recent reads.
        namespaces: the usage of each; empty in `totals`.
    """

    arena_bytes: int
    used_bytes: int
    largest_free_bytes: int
    pinned_bytes: int
    pinned_blocks: int
    staged_bytes: int
    draining_bytes: int
    index_bytes: int
    blocks: int
    cold_blocks: int
    candidates: int
    open_reads: int
    open_writes: int
    history_blocks: int
    tombstones: int
    tombstones_overflowed: int
    lookup_hits: int
    lookup_misses: int
    misses: Mapping[Miss, int]
    counters: Mapping[str, int]
    hot_slots: tuple[tuple[int, int], ...]
    recent_reads: int
    recent_slots: int
    namespaces: tuple[NamespaceUsage, ...]
