"""Analyses a log in two passes: as it is, and reordered by what the first pass found static."""

from __future__ import annotations

import decimal
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from kvorum.client.prompts.analysis.block_hashes import HashedRequest
from kvorum.client.prompts.analysis.layout import Break, StaticFirst
from kvorum.client.prompts.analysis.log import BadLine, read_log
from kvorum.client.prompts.analysis.requests import Request
from kvorum.client.prompts.analysis.reuse import BlockTrace, Replay
from kvorum.client.prompts.analysis.scan import Scan, add_text, scan_log
from kvorum.client.prompts.analysis.tokens import TOKEN_BYTES, Encoder
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.pricing import EXACT, PriceList

CAUSES_MAX: Final = 10_000
"""Causes that are distinguished. Further ones are grouped by kind alone."""
PERCENTS: Final = (50, 90, 99, 100)
_EXAMPLES: Final = 2
_EXCERPT_CHARS: Final = 100


class Example(NamedTuple):
    """The start of the varying text in one line of the log. It is not escaped."""

    line: int
    excerpt: str


@dataclass(slots=True)
class Cause:
    """One reason why requests do not share a prefix.

    Attributes:
        kind: what varies; see docs/reference/request-logs.md.
        place: where it is in the first example.
        fixed_by_reordering: whether its tokens are included in `Report.reordered`.
        lost_tokens: in whole blocks.
    """

    kind: str
    place: str
    fixed_by_reordering: bool
    requests: int = 0
    lost_tokens: int = 0
    examples: list[Example] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Reuse:
    """What a cache without a size limit reuses.

    Attributes:
        tokens: prompt tokens in whole blocks that an earlier request had, with all before them.
        requests: requests with at least one such block.
        cache_tokens: for some percentages of `tokens`, the smallest LRU cache that reaches it.
        saved: the list price of `tokens` minus their price as cached tokens.
    """

    tokens: int
    requests: int
    cache_tokens: dict[int, int]
    saved: Decimal


@dataclass(frozen=True, slots=True)
class Report:
    """The analysis of a log. `models` counts requests, and `causes` has the costliest first.

    Attributes:
        hashed_requests: requests with block hashes in place of text, which cannot be reordered.
        shortened_requests: requests from whose prompts the logger has removed text.
        requests_per_s: the mean rate, or None without usable timestamps.
        notes: sentences on what limits the figures.
    """

    requests: int
    tokens: int
    models: dict[str, int]
    current: Reuse
    reordered: Reuse
    causes: list[Cause]
    bad_line_count: int
    bad_lines: list[BadLine]
    hashed_requests: int = 0
    shortened_requests: int = 0
    requests_per_s: float | None = None
    notes: tuple[str, ...] = ()


def analyze(
    file: BinaryIO | Path,
    *,
    block_tokens: int = limits.BLOCK_TOKENS_DEFAULT,
    prices: PriceList | None = None,
    tokenizer: str | None = None,
    percents: Sequence[int] = PERCENTS,
) -> Report:
    """Analyse the log in a seekable file, or in the files of a directory.

    Without a `tokenizer`, token counts are estimates.
    `percents`, from 0 to 100, are the keys of `Reuse.cache_tokens`.

    Raises:
        InvalidArgumentError: an argument is invalid, or the log has no request.
    """
    encoder, layouts = Encoder(tokenizer), StaticFirst()
    scan = scan_log(file, encoder, block_tokens, layouts.count)
    reordered, causes = scan.replay, list[Cause]()
    if scan.hashed_requests < scan.requests:
        layouts.freeze()
        requests = _again(file, scan.requests)
        reordered, causes = _reorder(requests, layouts, encoder, scan, block_tokens)
    prices = prices or PriceList()
    return Report(
        requests=scan.requests,
        tokens=scan.tokens,
        models=scan.models,
        current=_reuse(scan.replay, block_tokens, prices, percents),
        reordered=_reuse(reordered, block_tokens, prices, percents),
        causes=causes,
        bad_line_count=scan.bad_line_count,
        bad_lines=scan.bad_lines,
        hashed_requests=scan.hashed_requests,
        shortened_requests=scan.shortened_requests,
        requests_per_s=scan.requests_per_s,
        notes=scan.notes,
    )


def _again(file: BinaryIO | Path, count: int) -> Iterator[Request | HashedRequest]:
    """Yield the requests of the first pass again. The log may have grown since."""
    for request in islice((one for one in read_log(file) if not isinstance(one, BadLine)), count):
        count -= 1
        yield request
    if count:
        raise InvalidArgumentError("the log was truncated while it was read", field="log")


def _reorder(
    requests: Iterator[Request | HashedRequest],
    layouts: StaticFirst,
    encoder: Encoder,
    scan: Scan,
    block_tokens: int,
) -> tuple[Replay, list[Cause]]:
    """Replay the reordered log, and attribute each request's gain to what was moved in it."""
    trace, causes, moved = BlockTrace(block_tokens), _Causes(), list[Cause | None]()
    for request in requests:
        if isinstance(request, HashedRequest):
            trace.add_hashed(request)
            moved.append(None)
            continue
        layout = layouts.arrange(request)
        add_text(trace, request, encoder.encode(layout.sections))
        moved.append(layout.moved and causes.find(layout.moved, request.line, is_fixed=True))
        if layout.unmoved is not None:
            blocks = len(encoder.encode(layout.repeated)) // TOKEN_BYTES // block_tokens
            if blocks:
                _charge(
                    causes.find(layout.unmoved, request.line, is_fixed=False), blocks * block_tokens
                )
    current, reordered = scan.replay, trace.replay(scan.order)
    if reordered.hits.sum() <= current.hits.sum():
        reordered = current
    gains = (reordered.hits - current.hits).tolist()
    for number, gain in zip(scan.order.tolist(), gains, strict=True):
        if (cause := moved[number]) is not None and gain > 0:
            _charge(cause, gain * block_tokens)
    costly = (cause for cause in causes.by_key.values() if cause.lost_tokens)
    return reordered, sorted(costly, key=lambda cause: -cause.lost_tokens)


class _Causes:
    def __init__(self) -> None:
        self.by_key: dict[tuple[object, ...], Cause] = {}

    def find(self, found: Break, line: int, *, is_fixed: bool) -> Cause:
        """Return the cause of a break, and keep the break as an example if it needs one."""
        key: tuple[object, ...] = (
            found.kind,
            is_fixed,
            found.place.partition(",")[0],
            found.context,
        )
        if key not in self.by_key and len(self.by_key) >= CAUSES_MAX:
            key = key[:2]
        cause = self.by_key.setdefault(key, Cause(found.kind, found.place, is_fixed))
        if len(cause.examples) < _EXAMPLES:
            text = found.excerpt.replace("\ufffc", "").strip()
            text = text if len(text) <= _EXCERPT_CHARS else f"{text[:_EXCERPT_CHARS]}..."
            if all(text != one.excerpt for one in cause.examples):
                cause.examples.append(Example(line, text))
        return cause


def _charge(cause: Cause, tokens: int) -> None:
    cause.requests += 1
    cause.lost_tokens += tokens


def _reuse(replay: Replay, block_tokens: int, prices: PriceList, percents: Sequence[int]) -> Reuse:
    hits: Sequence[int] = [blocks * block_tokens for blocks in replay.hits.tolist() if blocks]
    wanted = [-(-int(replay.hits.sum()) * percent // 100) for percent in percents]
    sizes = [replay.lru.smallest_size(blocks) * block_tokens for blocks in wanted]
    with decimal.localcontext(EXACT):
        cost = sum(count * prices.cached_cost(tokens) for tokens, count in Counter(hits).items())
        saved = prices.list_cost(sum(hits)) - cost
    return Reuse(sum(hits), len(hits), dict(zip(percents, sizes, strict=True)), saved)
