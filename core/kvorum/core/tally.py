"""The results of a client's lookups and fetches, which nodes add to their counters.

A node sees only requests. It cannot tell whether another replica had a block, whether an earlier
segment was missing, which hedge won, or whether a client read the shared memory that it located.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kvorum.core.miss_reason import MissReason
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

    def counts(self) -> list[int]:
        """Return the fields before `missed_blocks`, in order."""
        return [getattr(self, name) for name in _COUNTS]

    def add_misses(self, reason: int, blocks: int) -> None:
        """Count blocks that a lookup did not return."""
        self.missed_blocks[reason] = self.missed_blocks.get(reason, 0) + blocks

    def validate(self) -> None:
        """Raise `InvalidArgumentError` if a count or a reason is out of range."""
        for name in _COUNTS:
            check_range(getattr(self, name), 0, COUNT_MAX, name)
        check_range(self.edge_blocks, 0, self.hit_blocks, "edge_blocks")
        for reason, blocks in self.missed_blocks.items():
            check_range(reason, 1, len(MissReason), "missed_blocks.reason")
            check_range(blocks, 0, COUNT_MAX, "missed_blocks")


def saturating_add(total: int, count: int) -> int:
    """Add a client's count to a total, which must fit in 64 bits whatever clients claim."""
    return total if total > _TOTAL_MAX else min(total + count, _TOTAL_MAX)
