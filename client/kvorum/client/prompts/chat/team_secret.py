"""The secret behind the teams' salts, for an application that has not chosen one.

It is derived from the tenant's key salt, so all workers that reach the cluster have the same. Any
other worker has a random one: it then shares no KV with its peers, but its salts stay unguessable.
"""

from __future__ import annotations

import hmac
import logging
import math
import secrets
import threading
import time
from typing import Final
from weakref import WeakKeyDictionary

from kvorum.client.prompts.store import PromptStore
from kvorum.core.errors import KvorumError
from kvorum.system.forks import reset_after_fork

_LOG: Final = logging.getLogger(__name__)

_FIRST_WAIT_S: Final = 2.0
_RETRY_S: Final = 30.0
_RANDOM: Final = secrets.token_bytes(32)
"""Chosen at import, so that forked workers share it."""


class _ClusterSecret:
    """Fetches one cluster's secret in the background. `_lock` guards the times."""

    def __init__(self) -> None:
        self._secret = b""
        self._has_warned = False
        reset_after_fork(self, _ClusterSecret._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._has_tried = threading.Event()
        self._first_ends_s = math.inf
        self._retry_s = -math.inf

    def get(self, store: PromptStore | None) -> bytes:
        if self._secret:
            return self._secret
        with self._lock:
            now_s = time.monotonic()
            self._first_ends_s = min(self._first_ends_s, now_s + _FIRST_WAIT_S)
            if now_s >= self._retry_s:
                self._retry_s = now_s + _RETRY_S
                threading.Thread(target=self._fetch, args=(store,), daemon=True).start()
        # Only a process's first requests wait, so that an outage does not slow the others.
        self._has_tried.wait(max(self._first_ends_s - now_s, 0.0))
        return self._secret or _RANDOM

    def _fetch(self, store: PromptStore | None) -> None:
        try:
            self._secret = hmac.digest((store or PromptStore()).key_salt(), b"teams", "sha256")
        except KvorumError as error:
            if not self._has_warned:
                _LOG.warning(
                    "this process shares no team's KV with other workers until it reaches the "
                    "cluster; or give all of them the same secret=: %s",
                    error,
                )
            self._has_warned = True
        finally:
            self._has_tried.set()


_OF_ENVIRONMENT: Final = _ClusterSecret()
_OF_STORES: Final = WeakKeyDictionary[PromptStore, _ClusterSecret]()


def default_secret(store: PromptStore | None) -> bytes:
    """Return the secret of a store's cluster; with None, of the one that the environment names."""
    if store is None:
        return _OF_ENVIRONMENT.get(None)
    return (_OF_STORES.get(store) or _OF_STORES.setdefault(store, _ClusterSecret())).get(store)
