"""Bloom filter over block keys, used to answer certain misses without a request.

A block key is already a hash, so its bytes serve as the hash functions. With `a` and `b` the
little-endian 64-bit words at bytes 16 and 24 of the key, and `m` bits in the filter, the key sets
the bits `((a + i · (b | 1)) mod 2 ** 64) mod m` for `i` from 0 (Bloom, CACM 13/7, 1970; double
hashing: Kirsch and Mitzenmacher, ESA 2006). Bit `n` is bit `n % 8` of byte `n // 8`. The first
bytes of a key select the slot and are correlated within a shard, so they are not used.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from kvorum.core.errors import InvalidArgumentError

HASHES: Final = 11
BITS_PER_KEY: Final = 16
"""Gives a false-positive rate of 0.05 % at the design load."""
HASHES_MAX: Final = 32
FILTER_BYTES_MAX: Final = 3 << 20
"""The largest filter that fits in one message: 1,572,864 keys at the design load."""
_KEY_BYTES: Final = 64
_FIRST: Final = 16
_SECOND: Final = 24
_BYTES_MIN: Final = 1 << 10
"""Double hashing collides too often in a smaller filter."""
_WORD_MASK: Final = (1 << 64) - 1


class Bloom:
    """An insert-only Bloom filter in which each key sets `hashes` bits."""

    __slots__ = ("bits", "hashes")

    def __init__(self, bits: bytearray, hashes: int = HASHES) -> None:
        """Take ownership of `bits`.

        Raises:
            InvalidArgumentError: the size or the number of hashes is out of range.
        """
        if not 0 < len(bits) <= FILTER_BYTES_MAX:
            raise InvalidArgumentError(
                f"invalid filter size: {len(bits)} bytes",
                field="bits",
                limit=f"{FILTER_BYTES_MAX} bytes",
            )
        if not 0 < hashes <= HASHES_MAX:
            raise InvalidArgumentError(
                f"invalid hash count {hashes}", field="hashes", limit=f"{HASHES_MAX} hashes"
            )
        self.bits = bits
        self.hashes = hashes

    @classmethod
    def for_keys(cls, keys: int) -> Bloom:
        """Return an empty filter sized for `keys` keys.

        Raises:
            InvalidArgumentError: the filter would exceed `FILTER_BYTES_MAX`.
        """
        return cls(bytearray(max(_BYTES_MIN, -(-keys * BITS_PER_KEY // 8))))

    def add(self, keys: Sequence[bytes]) -> None:
        """Add 64-byte keys in one vectorized pass."""
        if not keys:
            return
        words = np.frombuffer(b"".join(keys), np.dtype("<u8")).reshape(len(keys), _KEY_BYTES // 8)
        step = words[:, _SECOND // 8] | np.uint64(1)
        turns = np.arange(self.hashes, dtype=np.uint64)
        # Unsigned arithmetic wraps, as the module docstring specifies.
        places = words[:, _FIRST // 8, None] + turns * step[:, None]
        places %= np.uint64(len(self.bits) * 8)
        masks = np.left_shift(np.uint8(1), (places & np.uint64(7)).astype(np.uint8))
        table = np.frombuffer(self.bits, np.uint8)
        np.bitwise_or.at(table, (places >> np.uint64(3)).astype(np.int64).ravel(), masks.ravel())

    def __contains__(self, key: bytes) -> bool:
        """Return False only if `key` was never added."""
        place = int.from_bytes(key[_FIRST:_SECOND], "little")
        step = int.from_bytes(key[_SECOND : _SECOND + 8], "little") | 1
        bits, size = self.bits, len(self.bits) * 8
        for _ in range(self.hashes):
            bit = place % size
            if not bits[bit >> 3] >> (bit & 7) & 1:
                return False
            place = (place + step) & _WORD_MASK
        return True
