"""Describes the traffic that a plan is made for: its hit ratio at every cache size."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from kvorum.cli.commands.analyze import open_log
from kvorum.client.prompts.analysis import analyze


class ReuseCurve(NamedTuple):
    """The share of prompt tokens that hit, by cache size in tokens. Both ascend from 0."""

    tokens: Sequence[float]
    hit_ratios: Sequence[float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """The requests of all engines.

    Attributes:
        lru: the hits of an LRU cache, such as the engines' own.
        kvorum: the hits of the nodes' default eviction policy.
        prompt_tokens: the mean length of a prompt.
        reuse: the hit ratio of a cache without a size limit.
        requests_per_s: None for a log without usable timestamps.
        notes: warnings about the log, as sentences.
    """

    lru: ReuseCurve
    kvorum: ReuseCurve
    prompt_tokens: int
    reuse: float
    requests_per_s: float | None
    bad_line_count: int = 0
    notes: tuple[str, ...] = ()


def curve_of_rates(tokens_per_s: float, reuse: float, reuse_after_s: float) -> ReuseCurve:
    """Return the LRU curve of traffic whose times between uses are exponentially distributed.

    A cache that keeps a block for T after its last use holds what was used in that time.
    """
    kept_s = reuse_after_s * np.concatenate(([0.0], np.geomspace(1e-3, 10, 200)))
    hit_ratios = -reuse * np.expm1(-kept_s / reuse_after_s)
    tokens = tokens_per_s * ((1 - reuse) * kept_s + reuse_after_s * hit_ratios)
    return ReuseCurve(tokens.tolist(), hit_ratios.tolist())


def traffic_of_rates(
    requests_per_s: float, prompt_tokens: int, reuse: float, reuse_after_s: float
) -> Traffic:
    """Return traffic of assumed rates. They leave a policy nothing to learn, so both are LRU."""
    curve = curve_of_rates(requests_per_s * prompt_tokens, reuse, reuse_after_s)
    return Traffic(
        lru=curve,
        kvorum=curve,
        prompt_tokens=prompt_tokens,
        reuse=reuse,
        requests_per_s=requests_per_s,
    )


def traffic_of_log(path: str, tokenizer: str | None, block_tokens: int) -> Traffic:
    """Return the traffic of a log, or of standard input for "-". Only whole blocks hit."""
    with open_log(path) as file:
        found = analyze(file, block_tokens=block_tokens, tokenizer=tokenizer, percents=range(101))
    reuse, sizes = found.current.tokens / max(found.tokens, 1), found.current.cache_tokens
    curve = ReuseCurve(list(sizes.values()), [reuse * percent / 100 for percent in sizes])
    return Traffic(
        lru=curve,
        kvorum=curve,
        prompt_tokens=max(found.tokens // found.requests, 1),
        reuse=reuse,
        requests_per_s=None,
        bad_line_count=found.bad_line_count,
    )
