"""Analyses a log in two passes: as it is, and reordered by what the first pass found static."""

from __future__ import annotations

import decimal
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import islice
from typing import BinaryIO, Final, NamedTuple

import numpy as np

from kvorum.client.prompts.analysis.layout import Break, StaticFirst
from kvorum.client.prompts.analysis.log import BadLine, read_log
from kvorum.client.prompts.analysis.requests import Request
from kvorum.client.prompts.analysis.reuse import BlockTrace, Replay
from kvorum.client.prompts.analysis.tokens import TOKEN_BYTES, Encoder
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.pricing import EXACT, PriceList
from kvorum.core.validation import check_range

BAD_LINES_MAX: Final = 100
"""Bad lines that are listed; all are counted."""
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
        kind: what varies; see docs/guides/analyze.md.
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
    """The analysis of a log. `models` counts requests, and `causes` has the costliest first."""

    requests: int
    tokens: int
    models: dict[str, int]
    current: Reuse
    reordered: Reuse
    causes: list[Cause]
    bad_line_count: int
    bad_lines: list[BadLine]


def analyze(
    file: BinaryIO,
    *,
    block_tokens: int = limits.BLOCK_TOKENS_DEFAULT,
    prices: PriceList | None = None,
    tokenizer: str | None = None,
    percents: Sequence[int] = PERCENTS,
) -> Report:
    """Analyse the log in a seekable file. Without a `tokenizer`, token counts are estimates.

    `percents`, from 0 to 100, are the keys of `Reuse.cache_tokens`.

    Raises:
        InvalidArgumentError: an argument is invalid, or the log has no request.
    """
    check_range(block_tokens, 1, limits.BLOCK_TOKENS_MAX, "block_tokens")
    encoder, layouts, trace = Encoder(tokenizer), StaticFirst(), BlockTrace(block_tokens)
    models, tokens, bad_lines, bad_count = Counter[str](), 0, list[BadLine](), 0
    for entry in read_log(file):
        if isinstance(entry, BadLine):
            bad_count += 1
            bad_lines += [entry][: BAD_LINES_MAX - len(bad_lines)]
            continue
        encoded = encoder.encode(entry.sections)
        trace.add(entry.scope, encoded)
        layouts.count(entry)
        models[entry.model[: limits.NAME_CHARS_MAX]] += 1
        tokens += len(encoded) // TOKEN_BYTES
    if not models:
        first = "".join(f"; line {line}: {reason}" for line, reason in bad_lines[:3])
        raise InvalidArgumentError(
            f"the log has no request{first}",
            field="log",
            hint="expected one JSON request per line, or a JSON array of requests",
        )
    layouts.freeze()
    current = trace.replay()
    reordered, causes = _reorder(
        _again(file, models.total()), layouts, encoder, current, block_tokens
    )
    reuse = (
        _reuse(one, block_tokens, prices or PriceList(), percents) for one in (current, reordered)
    )
    return Report(
        models.total(),
        tokens,
        dict(models.most_common()),
        next(reuse),
        next(reuse),
        causes,
        bad_count,
        bad_lines,
    )


def _again(file: BinaryIO, count: int) -> Iterator[Request]:
    """Yield the requests of the first pass again. The log may have grown since."""
    for request in islice((one for one in read_log(file) if isinstance(one, Request)), count):
        count -= 1
        yield request
    if count:
        raise InvalidArgumentError("the log was truncated while it was read", field="log")


def _reorder(
    requests: Iterator[Request],
    layouts: StaticFirst,
    encoder: Encoder,
    current: Replay,
    block_tokens: int,
) -> tuple[Replay, list[Cause]]:
    """Replay the reordered log, and attribute each request's gain to what was moved in it."""
    trace, causes, moved = BlockTrace(block_tokens), _Causes(), list[Cause | None]()
    for request in requests:
        layout = layouts.arrange(request)
        trace.add(request.scope, encoder.encode(layout.sections))
        moved.append(layout.moved and causes.find(layout.moved, request.line, is_fixed=True))
        if layout.unmoved is not None:
            blocks = len(encoder.encode(layout.repeated)) // TOKEN_BYTES // block_tokens
            if blocks:
                _charge(
                    causes.find(layout.unmoved, request.line, is_fixed=False), blocks * block_tokens
                )
    reordered = trace.replay()
    if sum(reordered.hits) <= sum(current.hits):
        reordered = current
    for cause, before, after in zip(moved, current.hits, reordered.hits, strict=True):
        if cause is not None and after > before:
            _charge(cause, (after - before) * block_tokens)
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
    hits: Sequence[int] = [blocks * block_tokens for blocks in replay.hits if blocks]
    wanted = [-(-sum(replay.hits) * percent // 100) for percent in percents]
    sizes = (np.searchsorted(replay.hits_by_size, wanted) * block_tokens).tolist()
    with decimal.localcontext(EXACT):
        cost = sum(count * prices.cached_cost(tokens) for tokens, count in Counter(hits).items())
        saved = prices.list_cost(sum(hits)) - cost
    return Reuse(sum(hits), len(hits), dict(zip(percents, sizes, strict=True)), saved)
