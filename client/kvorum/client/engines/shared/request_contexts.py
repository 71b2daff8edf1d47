"""Pins the shared contexts of an engine's requests, within the limits of its request pins."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from kvorum.client.engines.shared.request_pins import PinBudget
from kvorum.client.ops.pins.entries import Pin, Pins
from kvorum.client.prompts.contexts import Candidate, SharedContexts
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.similarity import Observed
from kvorum.core.errors import KvorumError, OverloadedError
from kvorum.core.extras import KeyExtras
from kvorum.core.tokens import token_array

_LOG: Final = logging.getLogger(__name__)

_BACKLOG_MAX: Final = 64
"""Prompts that wait to be observed. Further ones are skipped."""
_STORED_WAIT_S: Final = 30.0
"""Time for a context's saves. After that, the leading part that is stored is pinned."""
_WARN_INTERVAL_S: Final = 60.0


class StoredPrefix(NamedTuple):
    """The longest hit within a prefix: its tokens, its blocks, and whether saves could add any."""

    tokens: int
    keys: list[bytes]
    is_complete: bool


class ContextBlocks(NamedTuple):
    """How an engine stores a context.

    Attributes:
        step_tokens: a hit ends at a multiple of this.
        find: looks a prefix up; it blocks, and raises `KvorumError`.
    """

    step_tokens: int
    find: Callable[[Sequence[int], KeyExtras], StoredPrefix]


class RequestContexts(SharedContexts):
    """The shared contexts of one engine. Only `close` blocks the engine's thread.

    A context ends where a stored hit does, because a sliding window or a recurrent state exists
    only at a few positions.
    """

    _sync_gap_s = 1.0

    def __init__(self, pins: PinnedPrefixes, blocks: ContextBlocks, budget: PinBudget) -> None:
        self._blocks = blocks
        self._budget = budget
        self._observer = ThreadPoolExecutor(1, "kvorum-observe")
        self._room = threading.BoundedSemaphore(_BACKLOG_MAX)
        self._warn_at_s = 0.0
        super().__init__(pins)

    def submit(
        self,
        prompt: Sequence[int],
        stored_tokens: int,
        user: str | None,
        extras: Callable[[], KeyExtras],
    ) -> None:
        """Queue up to `tokens_max` tokens of a request. `extras` may block."""
        if self._room.acquire(blocking=False):
            self._observer.submit(self._observe, prompt, stored_tokens, user, extras)

    def sync(self) -> None:
        """Like the inherited method, but an error neither ends the thread nor stops the engine."""
        try:
            super().sync()
        except Exception as error:  # noqa: BLE001  # later contexts must still be pinned and released
            self._warn(repr(error))

    def close(self) -> None:
        """Try the waiting contexts once more, and stop."""
        self._observer.shutdown()
        super().close()
        if self._candidates:
            self.sync()

    @property
    def _block_tokens(self) -> int:
        return self._blocks.step_tokens

    def _observe(
        self,
        prompt: Sequence[int],
        stored_tokens: int,
        user: str | None,
        extras: Callable[[], KeyExtras],
    ) -> None:
        try:
            request = Observed(token_array(prompt), stored_tokens, user)
            self._record(request, extras(), "", self._sizes)
        except KvorumError as error:  # its lookup has logged why it bypasses the cache
            _LOG.debug("request is not part of a shared context: %s", error)
        except Exception:  # noqa: BLE001  # a future would hide it
            _LOG.exception("Kvorum failed to observe a request")
        finally:
            self._room.release()

    def _pin_candidate(self, candidate: Candidate) -> None:
        prefix, extras, found_at = candidate
        try:
            stored = self._blocks.find(prefix.tolist(), extras)
            if not stored.is_complete and time.time() < found_at + _STORED_WAIT_S:
                with self._lock:
                    self._propose(candidate)
            elif not stored.is_complete and not stored.keys:
                self._warn("it is not stored")
            elif stored.keys and not self._pin(prefix[: stored.tokens], extras, stored.keys):
                self._warn("the namespace has as many contexts, or tokens in them, as it may")
        except OverloadedError as error:
            self._warn(str(error))

    def _with_context(self, name: str, pin: Pin, pins: Pins) -> Pins:
        changed = super()._with_context(name, pin, pins)
        return changed if changed.keys() == pins.keys() else self._budget.admit(changed)

    def _warn(self, reason: str) -> None:
        if (now := time.monotonic()) >= self._warn_at_s:
            self._warn_at_s = now + _WARN_INTERVAL_S
            _LOG.warning("Kvorum did not pin a shared context: %s", reason)
