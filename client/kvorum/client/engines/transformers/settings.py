"""Time and memory limits of `CachedGenerator` and `KvorumCache`."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.core import limits
from kvorum.core.config.settings import (
    DURATION,
    NUMBER,
    check_fields,
    require_order,
    setting,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneratorSettings:
    """Limits on the time and memory that a generator spends on the cache.

    Attributes:
        lookup_budget_s: time limit of a lookup in seconds; None uses the client's budget.
        lease_s: seconds for which found blocks are leased until they are fetched.
        fetch_min_s: minimum fetch deadline in seconds; None for 0.5 s plus 1 s per 100 MiB.
        fetch_deadline_s: maximum fetch deadline in seconds.
        fetch_share: fetch deadline as a fraction of the prefix's recompute time, above 0 and at
            most 1; applies when that exceeds `fetch_min_s`.
        store_generated: whether to also store full blocks of generated tokens, for multi-turn
            conversations. Only `CachedGenerator` does.
        store_deadline_s: time limit in seconds for storing one window of up to 128 MiB; None uses
            the client's.
        store_jobs_max: maximum prompts in the store queue.
        store_bytes_max: maximum KV bytes in the store queue; a prompt that does not fit is
            truncated. None for 1 GiB, not counting the largest prompt.
        verify_weights: whether each request checksums the base weights, which reads them once.
            False relies on torch's version counters, which miss writes through `.data`.
        break_even: whether to skip a fetch that, by the measured speeds, would be slower than
            recomputing the prefix.

    Raises:
        InvalidArgumentError: a value is out of range.
    """

    lookup_budget_s: float | None = setting(None, DURATION, above=0, high=limits.CALL_S_MAX)
    lease_s: float = setting(limits.LEASE_S_DEFAULT, DURATION, above=0, high=limits.LEASE_S_MAX)
    fetch_min_s: float | None = setting(None, DURATION, above=0)
    fetch_deadline_s: float = setting(limits.CALL_S_MAX, DURATION, above=0, high=limits.CALL_S_MAX)
    fetch_share: float = setting(0.25, NUMBER, above=0, high=1)
    store_generated: bool = True
    store_deadline_s: float | None = setting(30.0, DURATION, above=0, high=limits.CALL_S_MAX)
    store_jobs_max: int = 8
    store_bytes_max: int | None = None
    verify_weights: bool = True
    break_even: bool = True

    def __post_init__(self) -> None:
        check_fields(self, "settings.")
        if self.fetch_min_s is not None:
            require_order(self, "settings.fetch_min_s", "fetch_deadline_s")
