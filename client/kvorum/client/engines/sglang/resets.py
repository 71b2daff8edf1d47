"""Keeps a server from continuing KV that it loaded before its namespace was invalidated or deleted.

That KV may be wrong, and SGLang's own caches still have it. SGLang does not say which prefix a new
page continues, so the server stores nothing until those caches are flushed.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable
from concurrent import futures
from typing import Any, Final, NamedTuple

from kvorum.client import Client
from kvorum.client.lowlevel.audit_calls import AuditCalls
from kvorum.core.errors import KvorumError

_LOG: Final = logging.getLogger(__name__)

_READ_INTERVAL_S: Final = 1.0
_READ_WAIT_S: Final = 0.5
"""How long a backup waits for the members. Without their response, the last one counts."""


class _FirstLoad(NamedTuple):
    flushes: int
    resets: int


class Resets:
    """Compares the namespace's generation with that of the first load since the last flush.

    It reads the generation only while pages move, so an idle server sends nothing.
    """

    def __init__(self, client: Client, count_flushes: Callable[[], int]) -> None:
        self._client = client
        self._calls = AuditCalls(client)
        self._count_flushes = count_flushes
        self._first_load: _FirstLoad | None = None
        self._warned_of: _FirstLoad | None = None
        self._reading: futures.Future[Any] | None = None
        self._read_s = -math.inf
        self.refresh(_READ_WAIT_S)

    def refresh(self, wait_s: float = 0.0) -> None:
        """Read the generation in the background, unless that has just happened."""
        now_s = time.monotonic()
        is_idle = self._reading is None or self._reading.done()
        if is_idle and now_s >= self._read_s + _READ_INTERVAL_S:
            self._read_s = now_s
            with contextlib.suppress(KvorumError):  # the client is closed
                self._reading = self._client.submit(self._calls.watch(None))
        if self._reading is not None:
            futures.wait([self._reading], max(0.0, self._read_s + wait_s - now_s))

    def record_load(self) -> None:
        """Note that SGLang's caches have pages from the cluster."""
        flushes = self._count_flushes()
        if self._first_load is None or self._first_load.flushes != flushes:
            self._first_load = _FirstLoad(flushes, self._calls.resets)

    def may_store(self) -> bool:
        """Return False if new pages may continue some that were removed. It may block briefly."""
        load = self._first_load
        if load is None or load.flushes != self._count_flushes():
            return True
        self.refresh(_READ_WAIT_S)
        if load.resets == self._calls.resets:
            return True
        if self._warned_of is not load:
            self._warned_of = load
            _LOG.warning(
                "the namespace was invalidated or deleted after this server loaded from it, "
                "so it stores nothing until /flush_cache is called: namespace=%s",
                self._client.namespace,
            )
        return False
