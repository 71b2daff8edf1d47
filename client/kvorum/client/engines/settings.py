"""GeneratorSettings: what a generator may spend on the cache, frozen and checked."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneratorSettings:
    """Bounds of what a generator may spend on the cache.

    Attributes:
        lookup_budget_s: seconds that a lookup may take; None for the client's own budget.
        lease_s: seconds for which found blocks are to stay readable until they are fetched.
        fetch_min_s: seconds that a fetch may always take; None for 0.5 s plus 1 s per 100 MiB.
        fetch_deadline_s: seconds that a fetch may take at most.
        fetch_share: share of the time to recompute a prefix that its fetch may take, above 0 and
            at most 1; applies where that is more than `fetch_min_s`.
        store_generated: whether full blocks that hold generated tokens are stored too, for
            conversations that go on.
        store_deadline_s: seconds that storing one window of up to 128 MiB may take.
        store_jobs_max: prompts whose blocks may wait to be stored.
        store_bytes_max: bytes of KV that those prompts may hold; a prompt that does not fit keeps
            its beginning. None for 1 GiB, not counting the largest prompt.
        verify_weights: whether each request checksums the base weights, which reads them once.
            False relies on torch's version counters, which miss writes through `.data`.

    Raises:
        InvalidArgumentError: a value is out of its range.
    """

    lookup_budget_s: float | None = None
    lease_s: float = limits.LEASE_S_DEFAULT
    fetch_min_s: float | None = None
    fetch_deadline_s: float = limits.CALL_S_MAX
    fetch_share: float = 0.25
    store_generated: bool = True
    store_deadline_s: float = 30.0
    store_jobs_max: int = 8
    store_bytes_max: int | None = None
    verify_weights: bool = True

    def __post_init__(self) -> None:
        bounds = {
            "lease_s": limits.LEASE_S_MAX,
            "fetch_deadline_s": limits.CALL_S_MAX,
            "fetch_min_s": self.fetch_deadline_s,
            "fetch_share": 1.0,
            "store_deadline_s": limits.CALL_S_MAX,
            "lookup_budget_s": limits.CALL_S_MAX,
        }
        for name, high in bounds.items():
            value = getattr(self, name)
            if value is not None and not 0 < value <= high:
                raise InvalidArgumentError(
                    f"{name} is {value!r}", field=f"settings.{name}", limit=f"above 0 to {high:g}"
                )
