"""Lists the finished requests that name a conversation in the `ConversationIndex`."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from kvorum.client import KeyExtras
from kvorum.client.engines.vllm.planning.lookups import HitFinder
from kvorum.client.engines.vllm.request_state import RequestState
from kvorum.client.prompts import ConversationIndex, PinnedPrefixes, PromptStore
from kvorum.core.errors import KvorumError, OutcomeUnknownError

_LOG: Final = logging.getLogger("vllm.kvorum")

_BACKLOG_MAX: Final = 256
"""Requests that wait to be listed. Further ones are skipped."""
_RETRY_S: Final = 0.25
_RETRY_S_MAX: Final = 30.0
"""From a request's end. That covers an election, and the creation of the index's namespace."""
_WARN_INTERVAL_S: Final = 60.0


class ConversationLabels:
    """No save and no erasure depends on a label. Only `close` blocks.

    Its thread starts with the first label. A write waits for the members' quorum, so it must not
    take a thread of the lookups.
    """

    def __init__(self, finder: HitFinder[Any], open_store: Callable[[], PromptStore]) -> None:
        self._finder = finder
        self._open_store = open_store
        self._store: PromptStore | None = None
        self._thread = ThreadPoolExecutor(1, "kvorum-labels")
        self._room = threading.BoundedSemaphore(_BACKLOG_MAX)
        self._closed = threading.Event()
        self._has_given_up = False
        self._warn_at_s = 0.0

    def submit(self, state: RequestState[Any], extras: KeyExtras) -> None:
        """Queue a finished request that has a user."""
        params, tokens = state.params, state.request.all_token_ids[:]
        client, spans = self._finder.client, self._finder.spans()
        keys_of = spans.keys if spans else self._finder.block_keys().saved

        def label(store: PromptStore) -> None:
            if keys := keys_of(tokens, extras):
                index = ConversationIndex(PinnedPrefixes(store, client))
                index.label(str(params.user), params.conversation_id, keys, len(tokens))

        if self._room.acquire(blocking=False):
            self._thread.submit(self._write, label, time.monotonic() + _RETRY_S_MAX)
        else:
            self._warn(f"{_BACKLOG_MAX} others are waiting")

    def close(self) -> None:
        """Write the queued labels until one fails, and stop."""
        self._closed.set()
        self._thread.shutdown()
        if self._store is not None:
            self._store.close()

    def _write(self, label: Callable[[PromptStore], None], deadline_s: float) -> None:
        try:
            while not self._has_given_up:
                try:
                    self._store = self._store or self._open_store()
                    label(self._store)
                except KvorumError as error:
                    may_retry = error.retryable or isinstance(error, OutcomeUnknownError)
                    is_late = time.monotonic() > deadline_s
                    if not may_retry or is_late or self._closed.wait(_RETRY_S):
                        raise
                else:
                    return
        except Exception as error:  # noqa: BLE001  # a future would hide it
            self._has_given_up = self._closed.is_set()
            self._warn(str(error))
        finally:
            self._room.release()

    def _warn(self, reason: str) -> None:
        if (now_s := time.monotonic()) >= self._warn_at_s:
            self._warn_at_s = now_s + _WARN_INTERVAL_S
            _LOG.warning("Kvorum did not list a conversation: %s", reason)
