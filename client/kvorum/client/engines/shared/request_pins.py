"""Makes the pins that an engine's requests ask for, and releases expired ones."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.ops.pins.entries import REQUEST_PREFIX, UNNAMED, Pins
from kvorum.client.ops.pins.registry import is_out_of_room
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.records import hashed_name, short_name
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    QuotaError,
    UnavailableError,
)

_LOG: Final = logging.getLogger(__name__)

REQUEST_PINS_MAX: Final = 256
"""Pins that requests hold in one namespace."""
REQUEST_PIN_KEYS_MAX: Final = 32_768
"""The sum of their lengths in blocks, which bounds the size of the registry."""
_QUEUE_MAX: Final = 1_024
_STORED_WAIT_S: Final = 30.0
_POLL_S: Final = 0.05
_POLL_S_MAX: Final = 2.0
_SWEEP_S: Final = 5.0
_ABANDONED_S: Final = 60.0
_WARN_INTERVAL_S: Final = 10.0


class PinLimits(NamedTuple):
    """The longest TTL, and the size of all blocks that requests pin in a namespace.

    With `has_contexts`, the engine pins shared contexts, which count too but make way.
    """

    ttl_s: float
    size_bytes: int
    has_contexts: bool = False


@dataclass(slots=True)
class _Job:
    """A pin until its blocks are stored. `siblings` are the names of its request's pins."""

    keys: list[bytes]
    ttl_s: float
    siblings: frozenset[str]
    started_s: float
    names_no_user: bool
    due_s: float = 0.0
    is_done: bool = False


class PinBudget:
    """Checks a namespace's registry against `PinLimits`, for one thread at a time."""

    def __init__(self, pins: PinnedPrefixes, limits: PinLimits, block_bytes: int) -> None:
        self._pins = pins
        self._limits = limits
        self._block_bytes = block_bytes
        self._sizes: dict[bytes, int] = {}
        """Of the pinned blocks, as far as `_size_bytes` has needed them."""

    def admit(self, pins: Pins) -> Pins:
        """Return a registry, or raise `QuotaError` if it exceeds the limits."""
        chains = [
            pin.keys
            for name, pin in pins.items()
            if name.startswith(REQUEST_PREFIX)
            or (self._limits.has_contexts and pin.used_at is not None)
        ]
        if (size_bytes := self._size_bytes(chains)) > self._limits.size_bytes:
            raise QuotaError(
                f"requests would pin {size_bytes} bytes",
                field="pin_bytes_max",
                limit=f"{self._limits.size_bytes} bytes",
            )
        if len(chains) > REQUEST_PINS_MAX or sum(map(len, chains)) > REQUEST_PIN_KEYS_MAX:
            raise QuotaError(
                "requests hold too many pins",
                limit=f"{REQUEST_PINS_MAX} pins with {REQUEST_PIN_KEYS_MAX} blocks",
            )
        return pins

    def _size_bytes(self, chains: list[list[bytes]]) -> int:
        """Return the size of the blocks, or an upper bound if that is within the limit."""
        distinct = {key for keys in chains for key in keys}
        if (bound := len(distinct) * self._block_bytes) <= self._limits.size_bytes:
            return bound
        sizes = self._sizes = {key: size for key, size in self._sizes.items() if key in distinct}
        for keys in chains:
            if not all(key in sizes for key in keys):
                for stat in self._pins.chains.stat(keys):
                    sizes[stat.key] = min(stat.size_bytes, self._block_bytes) or self._block_bytes
        return sum(sizes.values())


class RequestPins:
    """The pins of one engine's requests. A background thread makes all calls to the cluster."""

    def __init__(self, pins: PinnedPrefixes, limits: PinLimits, block_bytes: int) -> None:
        self._pins = pins
        self._limits = limits
        self._budget = PinBudget(pins, limits, block_bytes)
        self._queue: deque[Callable[[], None]] = deque(maxlen=_QUEUE_MAX)
        self._jobs: dict[str, _Job] = {}  # a finished one stays briefly, to absorb its repeats
        self._warn_at_s = 0.0
        self._closed = False
        self._wakeup = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kvorum-pins", daemon=True)
        self._thread.start()

    def submit(
        self, params: RequestParams, salt: object, keys: Callable[[], list[list[bytes]]]
    ) -> None:
        """Queue a request's pins without blocking. `keys` computes the block keys of each."""
        self._queue.append(partial(self._accept, params, salt, keys))
        self._wakeup.set()

    def close(self) -> None:
        """Try the waiting pins once more, and stop."""
        self._closed = True
        self._wakeup.set()
        self._thread.join()

    def _run(self) -> None:
        swept_s, visited_s, is_last = 0.0, time.monotonic(), False
        while not is_last:
            self._wakeup.wait(_POLL_S if self._jobs else _SWEEP_S)
            self._wakeup.clear()
            is_last = self._closed
            for _ in range(len(self._queue)):
                with self._logging_failures():
                    self._queue.popleft()()
            self._advance(is_last=is_last)
            if not is_last and (now := time.monotonic()) >= swept_s + _SWEEP_S:
                swept_s = now
                with self._logging_failures():
                    self._pins.release_expired()
                    if now >= visited_s + _ABANDONED_S:  # as after an upgrade of the engines
                        visited_s = now
                        self._pins.release_abandoned(_ABANDONED_S)

    def _accept(
        self, params: RequestParams, salt: object, keys: Callable[[], list[list[bytes]]]
    ) -> None:
        scope = f"{REQUEST_PREFIX}{hashed_name(repr((salt, str(params.owner))), 'owner')}/"
        wanted = {}
        for pin, blocks in zip(params.pins, keys(), strict=True):
            if not (ttl_s := min(pin.lifetime_s, self._limits.ttl_s)):
                wanted[f"{scope}{pin.name}"] = list[bytes](), ttl_s
            elif blocks:
                name = pin.name or f"{UNNAMED}{short_name(blocks[-1])}-{ttl_s:g}"
                wanted[scope + name] = blocks, ttl_s
        for name, (blocks, ttl_s) in wanted.items():
            known = self._jobs.get(name)
            if known is None and len(self._jobs) >= _QUEUE_MAX:
                raise QuotaError("too many pins are waiting", limit=f"{_QUEUE_MAX} pins")
            names_no_user = params.user is None
            is_repeat = known is not None and (known.keys, known.ttl_s) == (blocks, ttl_s)
            if known is None or not is_repeat or (names_no_user and not known.names_no_user):
                siblings, now = frozenset(wanted), time.monotonic()
                self._jobs[name] = _Job(blocks, ttl_s, siblings, now, names_no_user)

    def _advance(self, *, is_last: bool) -> None:
        for name, job in list(self._jobs.items()):
            if (now := time.monotonic()) < job.due_s and not is_last:
                continue
            if job.is_done:
                del self._jobs[name]
                continue
            job.is_done = is_last or now > job.started_s + _STORED_WAIT_S
            with self._logging_failures():
                self._attempt(name, job)
            if is_last and time.monotonic() > now + _POLL_S_MAX:
                return  # a slow cluster must not delay the shutdown once per pin
            pause_s = min(job.ttl_s / 20, _SWEEP_S) if job.is_done else (now - job.started_s) / 2
            job.due_s = now + (pause_s if job.is_done else min(pause_s, _POLL_S_MAX))

    def _attempt(self, name: str, job: _Job) -> None:
        """Pin the blocks if all are stored. The last attempt pins the leading ones that are."""
        if not job.ttl_s:
            self._pins.unpin(name)
            job.is_done = True
            return
        stats = self._pins.chains.stat(job.keys)
        keys = job.keys[: next((x.index for x in stats if x.reason is not None), None)]
        if len(keys) < len(job.keys) and not job.is_done:
            return
        if not keys:
            raise UnavailableError("a prefix was not stored, and therefore not pinned")
        step_s = max(job.ttl_s / 20, 0.001)  # so that most renewals change nothing
        expires_at = ((time.time() + job.ttl_s) // step_s + 2) * step_s
        try:
            self._pins.hold(
                name, keys, expires_at, self._budget.admit, names_no_user=job.names_no_user
            )
        except OverloadedError as error:
            job.is_done |= is_out_of_room(error)  # each attempt would displace the contexts again
            raise
        except InvalidArgumentError:
            job.is_done = True
            raise
        job.is_done = True
        # A conversation marks a longer prefix in each turn, which makes the last one redundant.
        unnamed = name.rpartition("/")[0] + "/" + UNNAMED
        for other, pin in self._pins.read().items():
            is_covered = pin.expires_at <= expires_at and keys[: len(pin.keys)] == pin.keys
            if is_covered and other.startswith(unnamed) and other not in job.siblings:
                self._pins.release(other, lambda found: found.expires_at <= expires_at)

    @contextmanager
    def _logging_failures(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  # the thread must keep releasing pins
            if (now := time.monotonic()) >= self._warn_at_s:
                self._warn_at_s, is_expected = (
                    now + _WARN_INTERVAL_S,
                    isinstance(error, KvorumError),
                )
                _LOG.warning("Kvorum pin or unpin failed: %s", error, exc_info=not is_expected)
