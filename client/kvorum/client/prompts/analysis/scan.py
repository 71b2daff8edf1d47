"""The first pass over a log: its totals, its warnings, and its reuse as it was logged."""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

import numpy as np
from numpy.typing import NDArray

from kvorum.client.prompts.analysis.block_hashes import TOKENS_MAX, HashedRequest
from kvorum.client.prompts.analysis.frontend import CAVEATS
from kvorum.client.prompts.analysis.log import BadLine, read_log
from kvorum.client.prompts.analysis.requests import Request
from kvorum.client.prompts.analysis.reuse import BlockTrace, Ints, Replay
from kvorum.client.prompts.analysis.shortened import KINDS
from kvorum.client.prompts.analysis.times import arrival_times_ms
from kvorum.client.prompts.analysis.tokens import TOKEN_BYTES, Encoder
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_range

BAD_LINES_MAX: Final = 100
"""Bad lines that are listed; all are counted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scan:
    """What a log contains.

    Attributes:
        models: the requests of each model, the most used first.
        hashed_requests: requests with block hashes in place of text.
        unknown_tokens: tokens of shortened prompts that count as misses.
        order: the requests' numbers in the order of arrival, which is that of `replay`.
        times_ms: their times since the first, or None without usable timestamps.
        requests_per_s: the mean rate, or None unless those times are on one clock.
        notes: sentences on what limits the figures.
    """

    requests: int
    tokens: int
    models: dict[str, int]
    hashed_requests: int
    shortened_requests: int
    unknown_tokens: int
    bad_line_count: int
    bad_lines: list[BadLine]
    order: Ints
    times_ms: NDArray[np.float64] | None
    requests_per_s: float | None
    replay: Replay
    notes: tuple[str, ...]


class _Caveats:
    """Counts the requests whose real reuse or time may differ from what the log shows."""

    def __init__(self) -> None:
        self._requests = Counter[str]()
        self._first_options: dict[str, int] = {}
        self._lacking_ids = 0
        self._sessions_from_zero: set[int] = set()

    def add(self, request: Request | HashedRequest) -> None:
        if isinstance(request, HashedRequest):
            self._lacking_ids += request.lacks_ids
            if request.session and request.time == 0:
                self._sessions_from_zero.add(request.session)
            return
        self._requests.update(request.caveats)
        model, options = request.model[: limits.NAME_CHARS_MAX], request.template_options
        if self._first_options.setdefault(model, options) != options:
            self._requests["options"] += 1

    @property
    def has_one_clock(self) -> bool:
        return len(self._sessions_from_zero) <= 1

    def notes(self) -> Iterator[str]:
        for kind, text in CAVEATS.items():
            if self._requests[kind]:
                yield f"{self._requests[kind]:,} of the requests {text}"
        if self._lacking_ids:
            yield (
                f"{self._lacking_ids:,} of the requests have too few hash_ids for their length. "
                "The rest of each counts as a miss."
            )
        if not self.has_one_clock:
            yield (
                f"{len(self._sessions_from_zero):,} sessions count their times from their own "
                "starts. So the log has no request rate, and the cache sizes are those for all of "
                "them at once."
            )


def scan_log(
    file: BinaryIO | Path,
    encoder: Encoder,
    block_tokens: int,
    on_text: Callable[[Request], None] | None = None,
) -> Scan:
    """Read a log once, and call `on_text` with each request that has text.

    Raises:
        InvalidArgumentError: `block_tokens` is invalid, or the log has no request.
    """
    check_range(block_tokens, 1, limits.BLOCK_TOKENS_MAX, "block_tokens")
    trace, times, tokens = BlockTrace(block_tokens), array("d"), 0
    models, id_sizes = Counter[str](), Counter[int]()
    shortened, unknown_tokens = Counter[str](), Counter[str]()
    bad_lines, bad_count = list[BadLine](), 0
    caveats = _Caveats()
    for entry in read_log(file):
        if isinstance(entry, BadLine):
            bad_count += 1
            bad_lines += [entry][: BAD_LINES_MAX - len(bad_lines)]
            continue
        models[entry.model[: limits.NAME_CHARS_MAX]] += 1
        caveats.add(entry)
        times.append(entry.time)
        if isinstance(entry, HashedRequest):
            trace.add_hashed(entry)
            id_sizes[entry.id_tokens] += 1
            tokens += entry.tokens
            continue
        known, unknown = add_text(trace, entry, encoder.encode(entry.sections))
        tokens += known + unknown
        if entry.cut is not None:
            shortened[entry.cut.kind] += 1
            unknown_tokens[entry.cut.kind] += unknown
        if on_text is not None:
            on_text(entry)
    if not models:
        raise _no_request(bad_lines)
    times_ms = arrival_times_ms(times, is_trace=id_sizes.total() == len(times))
    order = np.arange(len(times)) if times_ms is None else np.argsort(times_ms, kind="stable")
    notes = [
        _shortened_note(kind, count, unknown_tokens[kind] / max(tokens, 1))
        for kind, count in shortened.most_common()
    ]
    notes += caveats.notes()
    if id_sizes:
        notes.append(_hashed_note(id_sizes, len(times), block_tokens))
    rate = None if times_ms is None else 1_000 * (len(times) - 1) / float(times_ms.max())
    return Scan(
        requests=len(times),
        tokens=tokens,
        models=dict(models.most_common()),
        hashed_requests=id_sizes.total(),
        shortened_requests=shortened.total(),
        unknown_tokens=unknown_tokens.total(),
        bad_line_count=bad_count,
        bad_lines=bad_lines,
        order=order,
        times_ms=None if times_ms is None else times_ms[order],
        requests_per_s=rate if caveats.has_one_clock else None,
        replay=trace.replay(order),
        notes=tuple(notes),
    )


def add_text(trace: BlockTrace, request: Request, encoded: bytes) -> tuple[int, int]:
    """Append a request to a trace; return its numbers of known and of unknown tokens."""
    if request.cut is None and request.kept_tokens != slice(None):
        encoded = memoryview(encoded).cast("q")[request.kept_tokens].tobytes()
    known, unknown = len(encoded) // TOKEN_BYTES, 0
    if (cut := request.cut) is not None:
        unknown = cut.prompt_tokens - known
        if unknown <= 0:
            unknown = min(cut.tokens, TOKENS_MAX)
    trace.add(request.scope, encoded, unknown)
    return known, unknown


def _no_request(bad_lines: list[BadLine]) -> InvalidArgumentError:
    first = "".join(f"; line {line}: {reason}" for line, reason in bad_lines[:3])
    return InvalidArgumentError(
        f"the log has no request{first}",
        field="log",
        hint="expected one JSON request per line, a JSON array of requests, or a trace; "
        "that of Dynamo needs its request_end events",
    )


def _shortened_note(kind: str, requests: int, share: float) -> str:
    event, advice = KINDS[kind]
    return (
        f"Shortened prompts: {event} in {requests:,} of the requests. From there on a prompt "
        f"counts as a miss ({share:.1%} of all tokens), so the real reuse may be higher. {advice}"
    )


def _hashed_note(id_sizes: Counter[int], requests: int, block_tokens: int) -> str:
    size = id_sizes.most_common(1)[0][0]
    note = f"The log has block hashes of {size:,} tokens in place of text"
    if id_sizes.total() < requests:
        note += f" in {id_sizes.total():,} of the requests, which share nothing with the others"
    if size > block_tokens:
        note += f". A hit may be up to {size - block_tokens:,} tokens longer than they show"
    return f"{note}."
