"""Chains: the keys of prompts that were asked for lately, bounded in bytes, for any thread.

Who looks a prompt up mostly fetches, stores or looks it up once more soon, and hashing is what a
lookup of a long prompt costs most.
"""

from __future__ import annotations

import hashlib
import threading
from typing import Final

from kvorum.core.extras import KeyExtras
from kvorum.core.keys import Chain

CHAIN_BYTES_MAX: Final = 32 << 10
"""Bytes of the token ids of the longest prompt that is kept."""

CHAINS_BYTES_MAX: Final = 2 << 20
"""Bytes of all that is kept, about."""

_ENTRY_BYTES: Final = 512
_KEY_BYTES: Final = 112


def cache_key(ids: bytes, extras: KeyExtras | None, block_tokens: int) -> bytes:
    """Return the key of a prompt in `Chains`.

    Extras add 33 bytes, so the result cannot equal the 4-byte token ids of another prompt.
    """
    if extras is None:
        return ids
    return ids + hashlib.sha3_256(b"".join(extras.suffixes(block_tokens).values())).digest() + b"x"


class Chains(dict[bytes, Chain]):
    """Chains by the `cache_key` of their prompts, the oldest first; add by `keep` alone."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.Lock()
        self._bytes = 0

    def keep(self, ids: bytes, chain: Chain) -> None:
        """Remember a chain, unless it is long; forget the oldest ones for it."""
        if len(ids) > CHAIN_BYTES_MAX:
            return
        with self._lock:
            if ids in self:
                return
            self._bytes += _weight(ids, chain)
            self[ids] = chain
            while self._bytes > CHAINS_BYTES_MAX:
                oldest = next(iter(self))
                self._bytes -= _weight(oldest, self.pop(oldest))


def _weight(ids: bytes, chain: Chain) -> int:
    return _ENTRY_BYTES + len(ids) + _KEY_BYTES * len(chain.keys)
