"""Keeps an engine from storing again what was removed from the cluster on purpose.

Such KV may be wrong, and vLLM's own caches still have it. The engine learns of it in two ways:

- The members report that the namespace was invalidated or deleted: a *reset*.
- A lookup ends at a deleted block, and its request has found that block in vLLM's caches.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any, Final

from kvorum.client import KeyExtras
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.lookups import HitFinder
from kvorum.client.engines.vllm.provenance.origins import Origins
from kvorum.client.engines.vllm.request_state import Lookup, RequestState
from kvorum.client.lowlevel import access
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import KnownKeys

_LOG: Final = logging.getLogger("vllm.kvorum")

_FLUSH_INTERVAL_S: Final = 60.0
"""Least time between two deleted blocks that cost the engine its own caches."""
_RECOMPUTED_S: Final = 60.0
"""Time within which a deleted block that was computed again is normally stored."""
_RECOMPUTED_MAX: Final = 4_096


class Deletions:
    """Ends the origins that may have deleted KV. For the scheduler's thread.

    Attributes:
        resets: the value of `Auditor.resets` that has been applied.
    """

    def __init__(
        self,
        origins: Origins,
        auditor: Auditor,
        finder: HitFinder[Any],
        run_in_thread: Callable[..., object],
    ) -> None:
        self.resets = auditor.resets
        self._origins = origins
        self._auditor = auditor
        self._finder = finder
        self._run_in_thread = run_in_thread
        self._flushed_s = -math.inf
        self._recomputed: dict[int, float] = {}
        """By a hash of its prefix, when a deleted block was computed again. The oldest is first."""

    def follow_resets(self) -> bool:
        """Apply the resets since the last call, and return whether there were any."""
        resets = self._auditor.resets
        if resets == self.resets:
            return False
        self.resets = resets
        self._flush("its namespace was invalidated or deleted")
        return True

    def check_reuse(
        self, state: RequestState[Any], lookup: Lookup[Any], end: int, now_s: float
    ) -> None:
        """Before a save up to the token `end`, check the first block that the cluster lacks."""
        missing_end = lookup.deleted_end or lookup.found.tokens + limits.BLOCK_TOKENS_DEFAULT
        if state.is_reuse_checked or end < missing_end:
            return
        state.is_reuse_checked = True
        is_reused = (state.start_tokens or 0) >= missing_end
        if is_reused and not self._auditor.is_watching:  # it may be missing after a reset
            state.is_unverified = True
        if not lookup.deleted_end or state.origin is None:
            return
        prefix = state.request.all_token_ids[: lookup.deleted_end]
        block = hash((state.origin.salt, repr(lookup.extras), *prefix))
        if not is_reused:
            self._record_recomputed(block, now_s)
        elif now_s > self._recomputed.get(block, -math.inf) + _RECOMPUTED_S:
            state.is_unverified = True
            # A late lookup may have missed the block's replacement on another host.
            if not lookup.is_late and now_s > self._flushed_s + _FLUSH_INTERVAL_S:
                self._flushed_s = now_s
                self._flush("a block of them was deleted")

    def end_save(
        self, state: RequestState[Any], extras: KeyExtras, start: int, resets: int
    ) -> None:
        """Delete a save from the token `start` on, if a reset may have overtaken it.

        `resets` is the attribute's value when the save was planned.
        """
        if resets != self._auditor.resets:
            self._run_in_thread(self._delete, state.request.all_token_ids[:], extras, start)

    def _flush(self, reason: str) -> None:
        self._origins.invalidate_all()
        _LOG.info("Kvorum keeps new requests from the KV in vLLM's own caches: %s", reason)

    def _record_recomputed(self, block: int, now_s: float) -> None:
        self._recomputed.pop(block, None)
        self._recomputed[block] = now_s
        if len(self._recomputed) > _RECOMPUTED_MAX:
            del self._recomputed[next(iter(self._recomputed))]

    def _delete(self, tokens: list[int], extras: KeyExtras, start: int) -> None:
        client, keys_of = self._finder.client, self._finder.block_keys().saved
        try:
            keys = KnownKeys(tuple(keys_of(tokens, extras)), client.fingerprint.block_tokens)
            client.run(access.delete(client, keys, len(keys_of(tokens[:start], extras))))
        except KvorumError as error:
            _LOG.warning("Kvorum could not delete a save that an invalidation overtook: %s", error)
