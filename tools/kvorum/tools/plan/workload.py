"""A model on a fleet of engines with its traffic, and what their own caches achieve. No I/O."""

from __future__ import annotations

import bisect
import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

import numpy as np

from kvorum.tools.plan.rates import Route
from kvorum.tools.plan.reuse import ReuseCurve, Traffic
from kvorum.tools.plan.routing import Hits, RoutedCaches

ZONES: Final = 3
_PREFILL_SHARE_MAX: Final = 0.5
"""Of a derived fleet's time; the rest is for decoding and peaks."""
_NEW_SHARE_MIN: Final = 0.01


@dataclass(frozen=True, kw_only=True)
class Workload:
    """Sizes count each byte of KV once, however many ranks hold a copy of it.

    Attributes:
        token_bytes: KV per token in the layers with full attention.
        state_bytes: the window and recurrent state of one prompt.
        gpus: of one engine.
        prefill_s: time for one engine to compute a whole prompt.
        prefix_cost: time for a token of a reused prefix over that for a mean token. Attention makes
            later tokens cost more.
        engine_cache_bytes: the prefix caches of all engines together.
        running_requests: requests that a prefill delays, itself included.
        sticky: share of the reuse that a sticky router sends to the engine that has it.
        same_zone: share of the reuse that happens in the zone that computed the prefix.
    """

    token_bytes: int
    state_bytes: float
    route: Route
    gpus: int
    gpu_price: float
    prefill_s: float
    prefix_cost: float
    engines: int
    engine_cache_bytes: float
    running_requests: float
    link_bytes_per_s: float
    break_even: bool
    traffic: Traffic
    requests_per_s: float
    sticky: float
    same_zone: float

    def kv_bytes(self, share: float, states: float) -> float:
        """Return the size of a share of a prompt's tokens and of a number of states."""
        return share * self.traffic.prompt_tokens * self.token_bytes + states * self.state_bytes

    @property
    def prompt_bytes(self) -> float:
        """KV of a whole prompt."""
        return self.kv_bytes(1.0, 1.0)

    @property
    def new_share(self) -> float:
        """The share of the prompt tokens that no cache can have."""
        return max(1 - self.traffic.reuse, _NEW_SHARE_MIN)

    @property
    def busy_gpus(self) -> float:
        """The GPUs that prefill would keep busy without any cache."""
        return self.requests_per_s * self.prefill_s * self.gpus

    def computed_share(self, added_hit_ratio: float = 0.0) -> float:
        """Return the share of the prefill time that is left by the engines' hits and these."""
        return 1 - self.prefix_cost * (self.engine_hit_ratio + added_hit_ratio)

    @property
    def same_engine(self) -> float:
        """The share of the reuse that is routed to its engine, which `same_zone` limits."""
        return max(min(self.sticky, (ZONES * self.same_zone - 1) / (ZONES - 1)), 0.0)

    @cached_property
    def _engine_hits(self) -> Hits:
        caches = RoutedCaches(self.traffic.lru, self.engines, self.same_engine)
        return self.hits(caches, self.engine_cache_bytes)

    @property
    def engine_hit_ratio(self) -> float:
        """The share of the tokens that the engines' prefix caches have."""
        return self._engine_hits.local

    def fetched_bytes(self, hit: float) -> float:
        """Return the mean per request. A request that has all of its reuse fetches one state."""
        return self.kv_bytes(hit, hit / (self.traffic.reuse or 1))

    def stored_bytes_per_s(self, hit_ratio: float) -> float:
        """Return the KV that all engines compute."""
        return self.requests_per_s * self.kv_bytes(1 - hit_ratio, 1.0)

    def ttft_s(self, hit: float, fetch_bytes_per_s: float) -> float:
        """Return the mean time to the first token with these added hits."""
        prefill_s = self.computed_share(hit) * self.prefill_s
        return prefill_s + self.fetched_bytes(hit) / fetch_bytes_per_s

    def skips_fetches(self, fetch_bytes_per_s: float) -> bool:
        """Return whether connectors would rather compute than fetch at this rate."""
        # A prefill delays every running request, and a fetch only its own.
        fetch_s = self.fetched_bytes(1.0) / fetch_bytes_per_s
        return self.break_even and fetch_s > self.running_requests * self.prefill_s

    def _tokens_in(self, size_bytes: float) -> float:
        # Each request adds its new tokens and one state.
        new_tokens = self.new_share * self.traffic.prompt_tokens
        return size_bytes / self.kv_bytes(self.new_share, 1.0) * new_tokens

    def hits(self, caches: RoutedCaches, size_bytes: float) -> Hits:
        """Return the hits of separate caches of this total size."""
        return caches.hits(self._tokens_in(size_bytes), self.traffic.prompt_tokens)

    def hit_ratio(self, curve: ReuseCurve, size_bytes: float) -> float:
        """Return the hits of one cache that sees every request."""
        tokens = self._tokens_in(size_bytes)
        above = bisect.bisect_right(curve.tokens, tokens)
        near = slice(max(above - 1, 0), above + 1)
        return float(np.interp(tokens, curve.tokens[near], curve.hit_ratios[near]))

    def shared_hit_ratio(self, near: float, far: float) -> float:
        """Return the hits of the engines' caches together with a shared one.

        That has the hit ratio `near` in the zone that computed a prefix, and `far` in the others.
        """
        pooled, scattered, _ = self._engine_hits
        same_engine = self.same_engine
        return (
            same_engine * max(pooled, near)
            + (self.same_zone - same_engine) * max(scattered, near)
            + (1 - self.same_zone) * max(scattered, far)
        )

    def with_enough_engines(self, cache_bytes_each: float | None) -> Workload:
        """Return the workload on the smallest fleet that has time left for decoding.

        With None, the size of all caches together stays as it is.
        """

        def fleet(engines: int) -> Workload:
            if cache_bytes_each is None:
                return replace(self, engines=engines)
            return replace(self, engines=engines, engine_cache_bytes=engines * cache_bytes_each)

        def is_enough(engines: int) -> bool:
            busy_gpus = self.busy_gpus * fleet(engines).computed_share()
            return busy_gpus <= _PREFILL_SHARE_MAX * engines * self.gpus

        without_hits = math.ceil(self.busy_gpus / self.gpus / _PREFILL_SHARE_MAX)
        sizes = range(1, min(without_hits, 10**12))
        return fleet(1 + bisect.bisect_left(sizes, True, key=is_enough))


def in_whole_blocks(curve: ReuseCurve, prompt_tokens: int, block_tokens: int) -> ReuseCurve:
    """Return a curve without the half block that a hit loses on average at its end."""
    # An engine computes the last token of a prompt, so a prompt of one block has no hit.
    kept = 1 - block_tokens / (2 * prompt_tokens) if prompt_tokens > block_tokens else 0.0
    return ReuseCurve(curve.tokens, [kept * ratio for ratio in curve.hit_ratios])
