"""Describes the traffic that a plan is made for: its hit ratio at every cache size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from kvorum.client.prompts.analysis.reuse import Ints
from kvorum.client.prompts.analysis.scan import Scan, scan_log
from kvorum.client.prompts.analysis.tokens import Encoder
from kvorum.tools.errors import UsageError
from kvorum.tools.inputs import open_log
from kvorum.tools.plan.policy_curve import policy_curve

_LRU_POINTS: Final = 1_000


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
    is_directory = path not in ("", "-") and Path(path).is_dir()
    with nullcontext(Path(path)) if is_directory else open_log(path) as file:
        scan = scan_log(file, Encoder(tokenizer), block_tokens)
    if scan.shortened_requests and scan.unknown_tokens == scan.tokens:
        raise UsageError("the log has no text of a prompt", field="log", hint=" ".join(scan.notes))
    block_share = block_tokens / max(scan.tokens, 1)
    sizes, hits = _thinned(*scan.replay.lru)
    own_sizes, own_hits = policy_curve(scan.replay, scan.times_ms)
    return Traffic(
        lru=ReuseCurve((sizes * block_tokens).tolist(), (hits * block_share).tolist()),
        kvorum=ReuseCurve((own_sizes * block_tokens).tolist(), (own_hits * block_share).tolist()),
        prompt_tokens=max(scan.tokens // scan.requests, 1),
        reuse=float(hits[-1] * block_share),
        requests_per_s=scan.requests_per_s,
        bad_line_count=scan.bad_line_count,
        notes=(*scan.notes, *_notes(scan, tokenizer)),
    )


def _thinned(sizes: Ints, hits: Ints) -> tuple[Ints, Ints]:
    """Keep the points of a curve on both sides of each of `_LRU_POINTS` equal steps in hits."""
    above = np.searchsorted(hits, np.linspace(0, hits[-1], _LRU_POINTS))
    kept = np.union1d(above, np.maximum(above - 1, 0))
    return sizes[kept], hits[kept]


def _notes(scan: Scan, tokenizer: str | None) -> Iterator[str]:
    if len(scan.models) > 1:
        yield (
            f"The log has requests for {len(scan.models):,} models. The plan counts all of them "
            "as requests for this one, with no reuse between them."
        )
    if tokenizer is None and scan.hashed_requests < scan.requests:
        yield "The log's tokens are estimated; --tokenizer counts them."
