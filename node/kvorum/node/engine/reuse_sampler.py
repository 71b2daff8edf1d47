"""Estimates the miss-ratio curve from a sample of the blocks.

This is SHARDS (Waldspurger et al., FAST 2015) with a sampling probability proportional to a
block's size: about 512 blocks represent one arena. They form an LRU stack that outlives eviction.
The *reuse distance* of a lookup is the memory that the entries above its block represent, scaled
from the slots that this node owns to all slots. It therefore does not depend on the number of
shards.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from kvorum.core import limits
from kvorum.core.status.reuse import ReuseSample, bucket_of
from kvorum.core.structures.columns import present
from kvorum.node.engine.index.namespaces import Namespace

ENTRIES_MAX: Final = 4_096
"""Sampled blocks, resident or evicted, at about 300 bytes each."""
ARENAS_MAX: Final = 8
"""Longest reuse distance that is measured, in arenas, unless `depth_bytes_min` is longer."""
HALF_LIFE_MS: Final = 300_000
FRESH_MS: Final = 10_000
"""A block that is older on arrival comes from a repair or a migration, not from a client."""
_DECAY_STEP_MS: Final = 5_000
_HASH: Final = slice(56, 60)
_HASH_END: Final = 1 << 32
_TOKENS_MIN: Final = 0.01


@dataclass(slots=True)
class _Entry:
    key: bytes
    slot: int
    size_bytes: int
    stamp: int = 0


class ReuseSampler:
    """Counts looked-up tokens and samples their reuse distances."""

    def __init__(self, capacity_bytes: int, depth_bytes_min: int = 0) -> None:
        self._depth_bytes_max = max(capacity_bytes * ARENAS_MAX, depth_bytes_min)
        self._unit_bytes = max(self._depth_bytes_max // ENTRIES_MAX, 1)
        self._owned = b"\x01" * limits.SLOTS
        self._scale = 1.0
        self._entries: dict[bytes, _Entry] = {}
        # The stack, oldest first. An entry with an unknown last use represents 0 bytes.
        self._stack: list[_Entry] = []
        self._stamps: list[int] = []
        self._represented: list[int] = []
        self._depth_bytes = 0
        self._stamp = 0
        self._reused: defaultdict[int, float] = defaultdict(float)
        self._tokens = self._compulsory = self._samples = 0.0
        self._decayed_ms = 0

    def __len__(self) -> int:
        return len(self._entries)

    def set_owned(self, owned: bytes) -> None:
        """Set the slots that are measured: one byte per slot, 1 or 0."""
        self._owned, self._scale = owned, limits.SLOTS / max(owned.count(1), 1)
        self._represented = [
            size * owned[entry.slot]
            for entry, size in zip(self._stack, self._represented, strict=True)
        ]
        self._depth_bytes = sum(self._represented)

    def add(self, key: bytes, slot: int, size_bytes: int, *, is_fresh: bool) -> None:
        """Record a block that entered the arena; `is_fresh` if a client just stored it."""
        if int.from_bytes(key[_HASH]) * self._unit_bytes >= size_bytes * _HASH_END:
            return
        if key in self._entries and not is_fresh:
            return
        self.forget((key,))
        self._entries[key] = entry = _Entry(key, slot, size_bytes)
        self._push(entry, is_use=is_fresh)

    def add_many(
        self,
        keys: Sequence[bytes],
        slots: Sequence[int],
        sizes_bytes: Sequence[int],
        are_fresh: Callable[[int], bool],
    ) -> None:
        """`add` for many blocks; `are_fresh` takes a block's position."""
        # Most blocks are not sampled, which a comparison of bytes shows.
        limit = min(max(sizes_bytes) * _HASH_END // self._unit_bytes, _HASH_END - 1).to_bytes(4)
        for at, key in enumerate(keys):
            if key[_HASH] <= limit:
                self.add(key, slots[at], sizes_bytes[at], is_fresh=are_fresh(at))

    def forget(self, keys: Iterable[bytes]) -> None:
        """Remove blocks that more memory would not have kept, such as deleted ones."""
        for key in present(self._entries, keys):
            self._remove(bisect_left(self._stamps, self._entries.pop(key).stamp))

    def count(self, hit_tokens: int, missed_tokens: int) -> None:
        """Record the result of lookups. A miss is compulsory unless `look_up` sampled its reuse."""
        self._tokens += hit_tokens + missed_tokens
        self._compulsory += missed_tokens

    def refresh(self, keys: Sequence[bytes]) -> None:
        """Record a use of blocks that is no lookup."""
        for entry in filter(None, map(self._entries.get, keys)):
            self._remove(bisect_left(self._stamps, entry.stamp))
            self._push(entry, is_use=True)

    def look_up(self, namespace: Namespace, keys: Sequence[bytes], *, is_repeated: bool) -> None:
        """Sample the reuse distances of a lookup; if it `is_repeated`, only of present blocks."""
        tokens = namespace.record.fingerprint.block_tokens
        for entry in filter(None, map(self._entries.get, keys)):
            at = bisect_left(self._stamps, entry.stamp)
            if self._represented[at] and (not is_repeated or entry.key in namespace.rows):
                weight = tokens * self._represented[at] / entry.size_bytes
                distance_bytes = sum(self._represented[at + 1 :]) * self._scale + entry.size_bytes
                self._reused[bucket_of(distance_bytes)] += weight
                self._samples += 1
                if entry.key not in namespace.rows:
                    self._compulsory -= weight
            self._remove(at)
            self._push(entry, is_use=True)

    def decay(self, now_ms: int) -> None:
        """Reduce the weight of the lookups so far."""
        if now_ms - self._decayed_ms < _DECAY_STEP_MS:
            return
        kept = 0.5 ** ((now_ms - self._decayed_ms) / HALF_LIFE_MS) if self._decayed_ms else 1.0
        self._decayed_ms = now_ms
        self._tokens *= kept
        self._compulsory *= kept
        self._samples *= kept
        self._reused = defaultdict(
            float, {at: n * kept for at, n in self._reused.items() if n * kept > _TOKENS_MIN}
        )

    def sample(self) -> ReuseSample:
        """Return the histogram. Sampling error can make `compulsory_tokens` negative."""
        reused = self._reused
        buckets = range(min(reused), max(reused) + 1) if reused else range(0)
        tokens = tuple(reused.get(bucket, 0.0) for bucket in buckets)
        return ReuseSample(self._tokens, self._compulsory, self._samples, buckets.start, tokens)

    def _push(self, entry: _Entry, *, is_use: bool) -> None:
        self._stamp = entry.stamp = self._stamp + 1
        is_known = is_use and self._owned[entry.slot]
        represented = max(entry.size_bytes, self._unit_bytes) if is_known else 0
        self._stack.append(entry)
        self._stamps.append(entry.stamp)
        self._represented.append(represented)
        self._depth_bytes += represented
        while len(self._stack) > ENTRIES_MAX or self._depth_bytes > self._depth_bytes_max:
            del self._entries[self._stack[0].key]
            self._remove(0)

    def _remove(self, at: int) -> None:
        self._depth_bytes -= self._represented.pop(at)
        del self._stack[at], self._stamps[at]
