"""Reads traces that have a prompt's length and one id for each run of tokens, but no text.

This is Mooncake's format. Traces differ in the tokens per id, in whether the last, partial run has
an id, and in whether an id stands for its whole prefix or only for its own tokens.
"""

from __future__ import annotations

import contextlib
import math
from array import array
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.client.prompts.analysis.times import time_of
from kvorum.core.errors import InvalidArgumentError, shown

TOKENS_MAX: Final = 1 << 24
"""The longest prompt that a record may state."""

_LENGTHS: Final = ("input_length", "input_len", "input_tokens", "prompt_tokens")
_USUAL_ID_TOKENS: Final = (512, 16, 64, *(1 << shift for shift in range(14)))
"""In the order of preference, for a trace that fits several."""
_MASK: Final = (1 << 64) - 1
# Odd constants of SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
_STEP: Final = np.uint64(0x9E3779B97F4A7C15)
_MULTIPLIERS: Final = (np.uint64(0xBF58476D1CE4E5B9), np.uint64(0x94D049BB133111EB))
_SHIFT: Final = np.uint64(31)


class HashedRequest(NamedTuple):
    """A request of a trace. `id_tokens` is 0 until it is known.

    A request of a session has that session's number, from 1, and may lack its last ids.
    """

    line: int
    model: str
    scope: int
    time: float
    tokens: int
    ids: NDArray[np.uint64]
    id_tokens: int
    session: int = 0

    @property
    def lacks_ids(self) -> bool:
        """Whether a whole run of tokens has no id."""
        return len(self.ids) < self.tokens // self.id_tokens


def parse_hashed(line: int, model: str, record: Mapping[str, object]) -> HashedRequest:
    """Return the request of a record with `hash_ids`; raises `InvalidArgumentError`."""
    name = next(filter(record.__contains__, _LENGTHS), _LENGTHS[0])
    tokens = required_count(record, name)
    id_tokens = required_count(record, "block_size") if record.get("block_size") else 0
    time = time_of(record)
    if "parent_chat_id" in record:  # Alibaba's Qwen traces are in seconds
        time *= 1_000
    scope = hash((model, str(record.get("cache_salt") or "")))
    return HashedRequest(line, model, scope, time, tokens, parse_ids(record, "hash_ids"), id_tokens)


def token_count(value: object) -> int | None:
    """Return a number of tokens, which an export may have made a float or a string, or None."""
    if isinstance(value, int | float | str) and not isinstance(value, bool):
        with contextlib.suppress(ValueError, OverflowError):
            number = float(value)
            if number.is_integer() and 0 <= number <= TOKENS_MAX:
                return int(number)
    return None


def required_count(record: Mapping[str, object], name: str, minimum: int = 0) -> int:
    """Return a field's number of tokens; raises `InvalidArgumentError`."""
    value = record.get(name)
    if (count := token_count(value)) is None or count < minimum:
        raise unexpected(name, value, f"{minimum} to {TOKENS_MAX} tokens")
    return count


def parse_ids(record: Mapping[str, object], name: str) -> NDArray[np.uint64]:
    """Return a field's ids; raises `InvalidArgumentError`."""
    value = record.get(name)
    if isinstance(value, list):
        with contextlib.suppress(TypeError, OverflowError):
            return np.frombuffer(array("Q", value), np.uint64)
        if all(isinstance(one, int | float | str) for one in value):
            # The hash of a whole float, such as 7.0, is its integer.
            numbers = (one if isinstance(one, int) else hash(one) for one in value)
            return np.array([number & _MASK for number in numbers], np.uint64)
    raise unexpected(name, value, "a list of numbers or strings")


def unexpected(place: str, value: object, expected: str) -> InvalidArgumentError:
    """Return the error for a field of a record that is missing or invalid."""
    found = "missing" if value is None else shown(value)
    return InvalidArgumentError(f"{place} is {found}, expected {expected}")


def infer_id_tokens(requests: Sequence[HashedRequest]) -> int:
    """Return the tokens per id that explain the number of ids in the most requests."""
    tokens = np.array([one.tokens for one in requests])
    counts = np.array([len(one.ids) for one in requests])
    candidates = list(_USUAL_ID_TOKENS)
    longest = counts.argmax()
    if counts[longest] > 1:
        # Any other size that fits the longest request is between these two.
        low = tokens[longest] // (counts[longest] + 1) + 1
        high = tokens[longest] // (counts[longest] - 1)
        sizes = np.linspace(low, max(low, high), 256).astype(int).tolist()
        candidates += sorted(sizes, key=lambda size: -math.gcd(size, 1_024))  # round ones first

    def explained(size: int) -> int:
        with_partial = np.count_nonzero(counts == -(-tokens // size))
        without_partial = np.count_nonzero(counts == tokens // size)
        return int(max(with_partial, without_partial))

    return max(candidates, key=explained)


def with_id_tokens(request: HashedRequest, inferred: int) -> HashedRequest:
    """Set the tokens per id, unless the record did; raises `InvalidArgumentError`."""
    size = request.id_tokens or inferred
    expected = -(-request.tokens // size)
    if not request.session and len(request.ids) not in (expected, request.tokens // size):
        raise InvalidArgumentError(
            f"{request.tokens} tokens need {expected} hash_ids of {size} tokens, "
            f"found {len(request.ids)}"
        )
    return request._replace(id_tokens=size)


def prefix_hashes(request: HashedRequest) -> NDArray[np.uint64]:
    """Return for each id a hash of the scope and of all ids through it."""
    ends = np.arange(1, len(request.ids) + 1, dtype=np.uint64) * np.uint64(request.id_tokens)
    # A partial run equals only one of the same length.
    ends[-1:] = min(len(ends) * request.id_tokens, request.tokens)
    mixed = request.ids ^ (ends * _STEP + np.uint64(request.scope & _MASK))
    for multiplier in _MULTIPLIERS:
        mixed ^= mixed >> _SHIFT
        mixed *= multiplier
    mixed ^= mixed >> _SHIFT
    return mixed.cumsum(dtype=np.uint64)
