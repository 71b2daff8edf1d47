"""Similarity of token sequences: runs by Jaccard index, and TF-IDF cosine. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

Ids: TypeAlias = npt.NDArray[np.uint32]

_TERMS: Final = 1 << 16


def jaccard(first: Ids, second: Ids) -> float:
    """Return the Jaccard index of two arrays of distinct ids."""
    shared = np.intersect1d(first, second, assume_unique=True).size
    return shared / max(first.size + second.size - shared, 1)


class SimilarRun:
    """Consecutive requests of which each is similar to the one before.

    Attributes:
        length: the number of requests.
        prefix: their common prefix.
    """

    def __init__(self, threshold: float) -> None:
        self._threshold = threshold
        self._last: Ids = np.empty(0, np.uint32)
        self.length = 0
        self.prefix = self._last

    def add(self, tokens: Ids) -> None:
        """Extend the run, or start a new one with a dissimilar request."""
        distinct = np.unique(tokens)
        if jaccard(distinct, self._last) > self._threshold:
            size = min(self.prefix.size, tokens.size)
            differences = np.flatnonzero(self.prefix[:size] != tokens[:size])
            self.prefix = self.prefix[: differences[0] if differences.size else size]
            self.length += 1
        else:
            self.prefix, self.length = tokens.copy(), 1
        self._last = distinct


def terms_of(tokens: Ids) -> bytes:
    """Return the pairs of adjacent tokens, hashed to 16 bits and sorted."""
    pairs = tokens[:-1].astype(np.uint64) << np.uint64(32) | tokens[1:]
    hashed = (pairs * np.uint64(0x9E3779B97F4A7C15)) >> np.uint64(48)
    return np.sort(hashed.astype("<u2")).tobytes()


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
