"""The tokens that engines have loaded from the cache, and their sources.

A lookup's hit does not show that: the engine may have the tokens itself, or the fetch may fail.
So engines count what they have loaded, and send that in their tallies.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Any, Final


class Source(enum.StrEnum):
    """Where a block was when an engine looked it up."""

    MEMORY = "memory"
    """In the memory of a node on the engine's host."""
    DISK = "disk"
    """Only on the drives of the engine's host node, or of a member that it reads from."""
    REMOTE = "remote"
    """On another host node, or in the memory of a member or an edge on another host."""

    @property
    def counter(self) -> str:
        """The name of its tokens in a tally and in a node's counters."""
        return f"supplied_{self}_tokens"


SUPPLY_COUNTS: Final = (
    "prompt_tokens",
    *(source.counter for source in Source),
    "prefetched_tokens",
)
"""Fields of `kvorum.v1.TallyRequest`, in the order of a TALLY frame, and counters of a node."""


def add_supply(counters: Iterable[Mapping[str, int]]) -> dict[str, int]:
    """Add up the `SUPPLY_COUNTS` of nodes."""
    nodes = list(counters)
    return {name: sum(node.get(name, 0) for node in nodes) for name in SUPPLY_COUNTS}


def supply_status(counters: Iterable[Mapping[str, int]]) -> dict[str, Any] | None:
    """Return what some nodes have supplied; None, not 0, if no engine has reported to them."""
    total = add_supply(counters)
    if not any(total.values()):
        return None
    by_source = {f"{source}_tokens": total[source.counter] for source in Source}
    tokens, prompt_tokens = sum(by_source.values()), total["prompt_tokens"]
    # The prompts of prefetched tokens are unknown.
    used_tokens = tokens - total["prefetched_tokens"]
    return {
        "tokens": tokens,
        **by_source,
        "prefetched_tokens": total["prefetched_tokens"],
        "prompt_tokens": prompt_tokens,
        "share": used_tokens / prompt_tokens if prompt_tokens else None,
    }
