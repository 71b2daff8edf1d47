"""Whether a removal can concern the KV in an engine's own caches."""

from __future__ import annotations

from typing import Final

import numpy as np

from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.core.audit.ledger import Ledger
from kvorum.core.audit.stamps import UNKNOWN_ENGINE

_BITS: Final = 1 << 26
"""8 MiB. After a million different keys, 1.5 % of all others count as loaded too."""


class Exposure:
    """The keys on which the KV that an engine has loaded from other engines depends.

    Invariant: it may report a key that was not loaded, but forgets none before `clear`.
    """

    def __init__(self, engine: int) -> None:
        self._engine = engine
        self._bits = np.zeros(0, np.uint8)
        """One for each hash of a key. It is empty until the first load."""

    def add(self, blocks: HitBlocks) -> None:
        """Record a hit that is loaded, even in part."""
        foreign = np.flatnonzero(blocks.writers != self._engine)
        if not len(foreign):
            return
        if not len(self._bits):
            self._bits = np.zeros(_BITS // 8, np.uint8)
        places, shifts = np.divmod(blocks.short_keys[: foreign[-1] + 1] % _BITS, 8)
        np.bitwise_or.at(self._bits, places, (1 << shifts).astype(np.uint8))

    def clear(self) -> None:
        """Record that the engine no longer uses any KV that it had."""
        self._bits = np.zeros(0, np.uint8)

    def is_affected(self, ledger: Ledger, since_epoch: int) -> bool:
        """Return whether a removal after an epoch may have hit KV that the engine has."""
        if ledger.epoch < since_epoch:  # the namespace was created again
            return True
        if ledger.last_unlisted(ledger.epoch) > since_epoch and len(self._bits):
            return True
        return any(
            finding.writer in (self._engine, UNKNOWN_ENGINE) or self._has(finding.key)
            for finding in ledger.removals()
            if finding.epoch > since_epoch
        )

    def _has(self, short_key: int) -> bool:
        place, shift = divmod(short_key % _BITS, 8)
        return place < len(self._bits) and bool(self._bits[place] >> shift & 1)
