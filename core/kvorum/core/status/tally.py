"""The results of a client's lookups and fetches, which nodes add to their counters.

A node sees only requests. It cannot tell whether another replica had a block, whether an earlier
segment was missing, which hedge won, whether a client read the shared memory that it located, or
whether an engine used a hit.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.status.supply import SUPPLY_COUNTS, Source
from kvorum.core.validation import check_range

COUNT_MAX: Final = (1 << 48) - 1
_TOTAL_MAX: Final = 1 << 59
_COUNTS: Final = (
    "hit_blocks",
    "edge_blocks",
    "restored_bytes",
    "located_blocks",
    "located_bytes",
)


@dataclass(slots=True)
class Tally:
    """Counts for one node and namespace; see `kvorum.v1.TallyRequest` for the fields."""

    hit_blocks: int = 0
    edge_blocks: int = 0
    restored_bytes: int = 0
    located_blocks: int = 0
    located_bytes: int = 0
    missed_blocks: dict[int, int] = field(default_factory=dict)
    supply: dict[str, int] = field(default_factory=dict)
    """Those of `SUPPLY_COUNTS` that are not 0."""

    def counts(self) -> list[int]:
        """Return the fields before `missed_blocks`, in order."""
        return [getattr(self, name) for name in _COUNTS]

    def add_misses(self, reason: int, blocks: int) -> None:
        """Count blocks that a lookup did not return."""
        self.missed_blocks[reason] = self.missed_blocks.get(reason, 0) + blocks

    def add_supply(self, counts: Iterable[tuple[str, int]]) -> None:
        """Add tokens to those of `SUPPLY_COUNTS` with these names."""
        for name, tokens in counts:
            if tokens:
                self.supply[name] = self.supply.get(name, 0) + tokens

    def validate(self) -> None:
        """Raise `InvalidArgumentError` if a count or a reason is out of range."""
        for name in _COUNTS:
            check_range(getattr(self, name), 0, COUNT_MAX, name)
        check_range(self.edge_blocks, 0, self.hit_blocks, "edge_blocks")
        for reason, blocks in self.missed_blocks.items():
            check_range(reason, 1, len(MissReason), "missed_blocks.reason")
            check_range(blocks, 0, COUNT_MAX, "missed_blocks")
        for name in SUPPLY_COUNTS:
            check_range(self.supply.get(name, 0), 0, COUNT_MAX, name)
        supplied = sum(self.supply.get(source.counter, 0) for source in Source)
        check_range(self.supply.get("prefetched_tokens", 0), 0, supplied, "prefetched_tokens")


def saturating_add(total: int, count: int) -> int:
    """Add a client's count to a total, which must fit in 64 bits whatever clients claim."""
    return total if total > _TOTAL_MAX else min(total + count, _TOTAL_MAX)
