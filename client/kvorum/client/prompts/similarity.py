"""Similarity of token sequences: runs by Jaccard index, and TF-IDF cosine. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

Ids: TypeAlias = npt.NDArray[np.uint32]

_TERMS: Final = 1 << 16
_OPENING_TOKENS: Final = 16
"""Different questions may start with almost this many equal tokens."""


def jaccard(first: Ids, second: Ids) -> float:
    """Return the Jaccard index of two arrays of distinct ids."""
    shared = np.intersect1d(first, second, assume_unique=True).size
    return shared / max(first.size + second.size - shared, 1)


class Observed(NamedTuple):
    """A request: its tokens, how many of them are stored, and its user if that is known."""

    tokens: Ids
    stored_tokens: int
    user: str | None = None


class SimilarRun:
    """Consecutive requests of which each is similar to the one before.

    The turns of one conversation are similar too, but their prefix serves no one else. So a request
    counts only if it parts from the one before where their common prefix ends, and has another
    user. Requests also count while all are equal. After `uncounted_max` in a row that do not count,
    the run starts again. Only `tokens_max` tokens are compared.

    Attributes:
        length: the number of requests that count.
        prefix: the common prefix of all requests.
    """

    def __init__(self, threshold: float, uncounted_max: int, tokens_max: int) -> None:
        self._threshold = threshold
        self._uncounted_max = uncounted_max
        self._tokens_max = tokens_max
        self._uncounted = 0
        self._are_all_equal = True
        self.length = 0
        self.prefix: Ids = np.empty(0, np.uint32)
        self._distinct = self.prefix
        self._last = Observed(self.prefix, 0)
        self._shared_tokens = 0  # like the size of `prefix`, but also beyond what is stored

    def add(self, request: Observed) -> None:
        """Extend the run, or start a new one with a dissimilar request."""
        request = request._replace(tokens=request.tokens[: self._tokens_max].copy())
        stored = request.tokens[: request.stored_tokens]
        distinct = np.unique(stored)
        is_similar = jaccard(distinct, self._distinct) > self._threshold
        if is_similar and self._uncounted < self._uncounted_max:
            self._extend(request)
            self.prefix = stored[: min(self.prefix.size, self._shared_tokens)]
        else:
            self.prefix, self._shared_tokens = stored, request.tokens.size
            self.length, self._uncounted = 1, 0
            self._are_all_equal = True
        self._last, self._distinct = request, distinct

    def _extend(self, request: Observed) -> None:
        last = self._last
        size = min(last.tokens.size, request.tokens.size)
        differences = np.flatnonzero(last.tokens[:size] != request.tokens[:size])
        shared = int(differences[0]) if differences.size else size
        self._shared_tokens = min(self._shared_tokens, shared)
        # A chat template may drop the end of the last turn, so a next turn can differ from it too.
        is_branch = shared < size and shared < self._shared_tokens + _OPENING_TOKENS
        is_same_user = request.user is not None and request.user == last.user
        is_repeat = shared == last.tokens.size == request.tokens.size < self._tokens_max
        self._are_all_equal = self._are_all_equal and is_repeat
        if (is_branch or self._are_all_equal) and not is_same_user:
            self.length += 1
            self._uncounted = 0
        else:
            self._uncounted += 1


def terms_of(tokens: Ids) -> bytes:
    """Return the pairs of adjacent tokens, hashed to 16 bits and sorted."""
    pairs = tokens[:-1].astype(np.uint64) << np.uint64(32) | tokens[1:]
    hashed = (pairs * np.uint64(0x9E3779B97F4A7C15)) >> np.uint64(48)
    terms: bytes = np.sort(hashed.astype("<u2")).tobytes()
    return terms


class TfIdfIndex:
    """Finds the document with the highest cosine, by logarithmic TF and smoothed IDF."""

    def __init__(self, documents: Mapping[str, bytes]) -> None:
        frequency = np.zeros(_TERMS)
        for terms in documents.values():
            frequency[np.frombuffer(terms, "<u2")] += 1  # once per distinct term
        self._idf = np.log((1 + len(documents)) / (1 + frequency)) + 1
        self._vectors = {name: self._vector(terms) for name, terms in documents.items()}

    def nearest(self, terms: bytes, among: Iterable[str]) -> tuple[float, str]:
        """Return the best cosine of these documents and its name; (0, "") if there is none."""
        query = np.zeros(_TERMS)
        distinct, weights = self._vector(terms)
        query[distinct] = weights
        vectors = ((name, *self._vectors[name]) for name in among)
        cosines = ((float(query[at] @ values), name) for name, at, values in vectors)
        return max(cosines, default=(0.0, ""))

    def _vector(self, terms: bytes) -> tuple[npt.NDArray[np.uint16], npt.NDArray[np.float64]]:
        distinct, counts = np.unique(np.frombuffer(terms, "<u2"), return_counts=True)
        weights = (1 + np.log(counts)) * self._idf[distinct]
        return distinct, weights / (np.linalg.norm(weights) or 1.0)
