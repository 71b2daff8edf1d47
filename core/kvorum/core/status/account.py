"""The account of prompt tokens: where an engine got each one, or why it computed it.

docs/reference/status.md defines the entries. Engines add them up, and send them with their usage.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any, Final

from kvorum.core.status.supply import Source


class Cause(enum.StrEnum):
    """Why an engine computed tokens."""

    NEW = "new"
    EVICTED = "evicted"
    REMOVED = "removed"
    NOT_WORTH_LOADING = "not_worth_loading"
    TOO_SLOW = "too_slow"
    UNREACHABLE = "unreachable"
    BYPASSED = "bypassed"
    AUDITED = "audited"


GPU: Final = "gpu"
"""The engine's own prefix cache."""
OTHER_CACHE: Final = "other_cache"
"""Another connector of the engine."""
ENTRIES: Final = (GPU, OTHER_CACHE, *map(str, Source), *map(str, Cause))
"""Their sum is the prompt tokens."""

RECENTLY_EVICTED: Final = "recently_evicted"
"""The evicted tokens that hosts of twice the size would still have had."""
TIMED_TOKENS: Final = "timed_tokens"
"""Tokens of the prefills that an engine has timed."""
TIMED_GPU_US: Final = "timed_gpu_us"
"""Their time, multiplied by the engine's GPUs."""
COUNTS: Final = (*ENTRIES, RECENTLY_EVICTED, TIMED_TOKENS, TIMED_GPU_US)
"""All that an engine reports. The names are stored."""

RECENT_S: Final = 3_600


def gpu_s_per_token(counts: Mapping[str, int]) -> float | None:
    """Return the measured cost of a prefill; None if none was timed."""
    tokens = counts.get(TIMED_TOKENS, 0)
    return counts.get(TIMED_GPU_US, 0) / 1e6 / tokens if tokens else None


def account_status(counts: Mapping[str, int], cost_s: float | None) -> dict[str, Any] | None:
    """Return the JSON form of `COUNTS`, at `cost_s` of a GPU per token; None without a prompt."""
    tokens = {name: counts.get(name, 0) for name in ENTRIES}
    prompt_tokens = sum(tokens.values())
    if not prompt_tokens:
        return None
    supplied = sum(tokens[source] for source in Source)
    return {
        "prompt_tokens": prompt_tokens,
        "tokens": tokens,
        "supplied_tokens": supplied,
        "supplied_share": supplied / prompt_tokens,
        "saved_gpu_s": None if cost_s is None else supplied * cost_s,
        "doubling_gain": counts.get(RECENTLY_EVICTED, 0) / prompt_tokens,
    }
