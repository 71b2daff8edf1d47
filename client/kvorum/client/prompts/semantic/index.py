"""A worker's bounded index of the most recent entries. It does no I/O.

A vector is indexed by its SimHash: the signs of 512 fixed random projections. The share of bits in
which two signatures differ estimates the angle between the vectors. An entry thus takes 104 bytes
whatever the model, and a search of all entries reads a twenty-fourth of what 384 floats would take.
"""

from __future__ import annotations

import functools
import hashlib
import math
import threading
from collections import OrderedDict
from typing import Any, Final

import numpy as np
import numpy.typing as npt

SIGNATURE_BITS: Final = 512
RECORD: Final = np.dtype(
    [
        ("id", "V16"),
        ("scope", "<u8"),
        ("key", "<u8"),  # of `Verifier.key`
        ("written_s", "<f8"),  # 0 marks a deletion
        ("signature", "<u8", SIGNATURE_BITS // 64),
    ]
)
CANDIDATES_MAX: Final = 16
"""Entries with the prompt's key that one search returns."""


@functools.lru_cache(maxsize=4)
def _projections(dimensions: int) -> npt.NDArray[np.float32]:
    # From a hash, because NumPy's generators may change between versions.
    data = hashlib.shake_256(b"kvorum/simhash").digest(SIGNATURE_BITS * dimensions * 4)
    uniform = np.frombuffer(data, np.uint8).reshape(SIGNATURE_BITS, dimensions, 4)
    return np.asarray(uniform.sum(axis=2) - 4 * 127.5, np.float32)  # close to normal


def signature_of(vector: npt.NDArray[np.float32]) -> npt.NDArray[np.uint64]:
    """Return the SimHash of a vector."""
    return np.packbits(np.einsum("ij,j", _projections(vector.size), vector) > 0).view("<u8")


def distance_limit(cosine: float) -> float:
    """Return the Hamming distance that vectors this similar exceed less than once in 10,000."""
    share = math.acos(cosine) / math.pi
    return SIGNATURE_BITS * share + 4 * math.sqrt(SIGNATURE_BITS * share * (1 - share)) + 2


class SignatureIndex:
    """The `capacity` most recently written records. It is thread-safe."""

    def __init__(self, capacity: int) -> None:
        self._lock = threading.Lock()
        self._rows: OrderedDict[bytes, int] = OrderedDict()  # oldest first
        self._free = list(reversed(range(capacity)))
        self._ids = [b""] * capacity
        self._scopes = np.zeros(capacity, np.uint64)
        self._keys = np.zeros(capacity, np.uint64)
        self._written_s = np.zeros(capacity)
        self._signatures = np.zeros((SIGNATURE_BITS // 64, capacity), np.uint64)

    def __len__(self) -> int:
        return len(self._rows)

    def apply(self, records: bytes) -> None:
        """Add, replace or delete entries, evicting the oldest when the index is full."""
        entries: list[Any] = np.frombuffer(records, RECORD).tolist()
        with self._lock:
            for entry_id, scope, key, written_s, signature in entries:
                if (row := self._rows.pop(entry_id, None)) is not None:
                    self._written_s[row] = 0
                    self._free.append(row)
                if written_s:
                    row = self._free.pop() if self._free else self._rows.popitem(last=False)[1]
                    self._rows[entry_id], self._ids[row] = row, entry_id
                    self._scopes[row], self._keys[row], self._written_s[row] = scope, key, written_s
                    self._signatures[:, row] = signature

    def search(self, query: np.void, distance_max: float, since_s: float) -> list[bytes]:
        """Return the ids of entries near the record `query` in its scope.

        First comes its own id, then entries with its key, nearest first, and last the nearest with
        another key. So no number of entries that the verifier rejects by key hides one it accepts.
        """
        with self._lock:
            distances = np.zeros(len(self._ids), np.uint16)
            for column, word in zip(self._signatures, query["signature"], strict=True):
                distances += np.bitwise_count(column ^ word)
            eligible = (self._scopes == query["scope"]) & (self._written_s > max(since_s, 0))
            rows = np.flatnonzero(eligible & (distances <= distance_max))
            rows = rows[np.argsort(distances[rows], kind="stable")]
            has_key = self._keys[rows] == query["key"]
            own = self._rows.get(query["id"].tobytes())
            found = [own] if own is not None and eligible[own] else []
            found += [*rows[has_key][:CANDIDATES_MAX], *rows[~has_key][:1]]
            return list(dict.fromkeys(self._ids[row] for row in found))
