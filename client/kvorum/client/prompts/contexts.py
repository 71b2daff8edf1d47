"""Shared contexts: prefixes that are pinned while requests keep using them."""

from __future__ import annotations

import hashlib
import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Self

import msgspec

from kvorum.client.ops.pins.entries import Pin, Pins, contexts_of
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.records import short_name
from kvorum.client.prompts.similarity import Ids, Observed, SimilarRun, TfIdfIndex, terms_of
from kvorum.core.config.settings import INTEGER, NUMBER, check_fields, setting
from kvorum.core.errors import KvorumError, OverloadedError
from kvorum.core.extras import KeyExtras, check_extras
from kvorum.core.tokens import Tokens, token_array
from kvorum.core.validation import check_duration

_LOG: Final = logging.getLogger(__name__)

CONTEXTS_MAX: Final = 64
"""Shared contexts per namespace."""
STREAMS_MAX: Final = 256
"""Request streams that one worker tracks; the least recently used is dropped."""
_SYNC_S: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ContextSettings:
    """When contexts are pinned and released. All workers of a namespace should use the same.

    Attributes:
        requests: consecutive similar requests that create a context. The later turns of a
            conversation do not count.
        jaccard: the Jaccard index of their token sets must exceed this.
        cosine: minimum TF-IDF cosine at which a request is assigned to a context.
        quota_tokens: tokens that all contexts together may pin.
        idle_s: seconds without a request for its prefix after which a context is released.
    """

    requests: int = setting(10, INTEGER, 1, 1 << 20)
    jaccard: float = setting(0.85, NUMBER, above=0, high=1)
    cosine: float = setting(0.5, NUMBER, above=0, high=1)
    quota_tokens: int = setting(32_768, INTEGER, 1, 1 << 20)
    idle_s: float = 600.0

    def __post_init__(self) -> None:
        object.__setattr__(self, "idle_s", check_duration(self.idle_s, "idle_s"))
        check_fields(self)


@dataclass(frozen=True, slots=True)
class ContextMatch:
    """The context that a request is assigned to.

    Attributes:
        name: equal in all workers, so it can be a routing key.
        cosine: the TF-IDF cosine of the request and the context.
        prefix_tokens: the context's length if the request starts with it, else 0.
    """

    name: str
    cosine: float
    prefix_tokens: int


class Candidate(NamedTuple):
    """Internal: the common prefix of a run of similar requests, and the Unix time of its end."""

    prefix: Ids
    extras: KeyExtras
    found_at: float


class SharedContexts:
    """Detects common prefixes of similar requests and pins them. It is thread-safe.

    A background thread does all cluster calls, so `observe` never waits for the cluster.
    """

    _sync_gap_s = 0.0
    """Least time between two syncs of the background thread."""

    def __init__(self, pins: PinnedPrefixes, settings: ContextSettings | None = None) -> None:
        self._pins = pins
        self._settings = settings or ContextSettings()
        self._lock = threading.Lock()
        self._runs: dict[tuple[str, KeyExtras], SimilarRun] = {}
        self._candidates: dict[str, Candidate] = {}
        self._used_at: dict[str, float] = {}
        self._sizes: dict[str, int] = {}
        self._index = TfIdfIndex({})
        self._sync_lock = threading.Lock()
        self._wakeup = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kvorum-contexts", daemon=True)
        self._thread.start()

    def observe(
        self, tokens: Tokens, *, extras: KeyExtras | str | bytes | None = None, stream: str = ""
    ) -> ContextMatch | None:
        """Record a request whose KV the engine stores, and return its context, if any.

        Requests are consecutive among those with equal `stream` and `extras`.
        """
        ids, checked = token_array(tokens), check_extras(extras) or KeyExtras()
        with self._lock:
            sizes, index = self._sizes, self._index
        prefixes = self._record(Observed(ids, ids.size), checked, stream, sizes)
        if not sizes:
            return None
        scope = _scope(checked)
        candidates = prefixes or [name for name in sizes if name.startswith(scope)]
        cosine, name = index.nearest(terms_of(ids), candidates)
        if not prefixes and cosine < self._settings.cosine:
            return None
        return ContextMatch(name, cosine, sizes[name] if name in prefixes else 0)

    def sync(self) -> None:
        """Publish uses, release idle contexts and pin new ones now, instead of within seconds."""
        with self._sync_lock, self._pins.store.best_effort():
            with self._lock:
                candidates, self._candidates = self._candidates, {}
                used_at = dict(self._used_at)
            self._pins.release_expired()
            before = self._pins.read()
            pins = self._pins.update(partial(self._with_uses, used_at))
            for name, pin in contexts_of(pins).items():
                if name in used_at and pin != before.get(name):
                    with suppress(OverloadedError):  # it stays pinned until its earlier expiry
                        self._pins.renew(pin)
            for name in [name for name, pin in pins.items() if self._is_idle(pin)]:
                self._pins.release(name, self._is_idle)
            for candidate in candidates.values():
                self._pin_candidate(candidate)
            self._load(contexts_of(self._pins.read()))

    def close(self) -> None:
        """Stop the background thread. Contexts stay pinned while other workers use them."""
        self._closed.set()
        self._wakeup.set()
        self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _block_tokens(self) -> int:
        """A context's length is a multiple of this."""
        return self._pins.chains.block_tokens

    @property
    def tokens_max(self) -> int:
        """Internal: the leading tokens of a request that matter.

        Beyond the longest context, they show whether requests differ after it.
        """
        return 2 * self._settings.quota_tokens

    def _record(
        self, request: Observed, extras: KeyExtras, stream: str, sizes: dict[str, int]
    ) -> set[str]:
        """Record a request, and return those of the contexts in `sizes` that it starts with."""
        ids = request.tokens[: request.stored_tokens]
        prefixes = {self._name(ids[:size], extras) for size in set(sizes.values())} & sizes.keys()
        with self._lock:
            self._extend_run(request, extras, stream)
            self._used_at.update(dict.fromkeys(prefixes, time.time()))
        return prefixes

    def _pin_candidate(self, candidate: Candidate) -> None:
        prefix, extras, _ = candidate
        with suppress(OverloadedError):  # a context that does not fit is ignored
            self._pin(prefix, extras, self._pins.chains.keys(prefix, extras))

    def _pin(self, prefix: Ids, extras: KeyExtras, keys: list[bytes]) -> bool:
        """Register a context and pin its blocks; return whether it is within the settings."""
        name = self._name(prefix, extras)
        pin = Pin(keys, terms=terms_of(prefix))
        register = partial(self._with_context, name, self._used(pin, time.time()))
        return self._pins.hold_context(name, register)

    def _extend_run(self, request: Observed, extras: KeyExtras, stream: str) -> None:
        settings = self._settings
        run = self._runs.pop((stream, extras), None)
        if run is None:
            run = SimilarRun(settings.jaccard, 2 * settings.requests, self.tokens_max)
        stored_tokens = min(request.stored_tokens, settings.quota_tokens)
        run.add(request._replace(stored_tokens=stored_tokens))
        if run.length < settings.requests:
            self._runs[stream, extras] = run
            if len(self._runs) > STREAMS_MAX:
                del self._runs[next(iter(self._runs))]
            return
        prefix = run.prefix[: run.prefix.size - run.prefix.size % self._block_tokens]
        if prefix.size:
            self._propose(Candidate(prefix, extras, time.time()))

    def _propose(self, candidate: Candidate) -> None:
        """Queue a candidate for the next sync. The caller holds `_lock`."""
        if len(self._candidates) < CONTEXTS_MAX:
            name = self._name(candidate.prefix, candidate.extras)
            # A known context is pinned again, in case its blocks were stored late or replaced.
            known = self._candidates.get(name, candidate)
            self._candidates[name] = min(known, candidate, key=lambda one: one.found_at)
            if name not in self._sizes:
                self._wakeup.set()

    def _name(self, prefix: Ids, extras: KeyExtras) -> str:
        digest = hashlib.sha256(prefix.tobytes())
        for block, suffix in sorted(extras.suffixes(self._block_tokens).items()):
            if block * self._block_tokens < prefix.size:
                digest.update(suffix)
        return _scope(extras) + short_name(digest.digest())

    def _is_idle(self, pin: Pin) -> bool:
        # The margin covers the uses that workers have not published yet.
        idle_s = 1.25 * self._settings.idle_s
        return pin.used_at is not None and time.time() - pin.used_at > idle_s

    def _used(self, pin: Pin, used_at: float) -> Pin:
        """Record a use. The expiry only matters if no worker is left to release the context."""
        expires_at = used_at + 2 * self._settings.idle_s
        return msgspec.structs.replace(pin, used_at=used_at).until(expires_at)

    def _with_uses(self, used_at: dict[str, float], pins: Pins) -> Pins:
        interval_s = self._settings.idle_s / 8
        return pins | {
            name: self._used(pins[name], at)
            for name, at in used_at.items()
            if name in pins and at > (pins[name].used_at or 0) + interval_s
        }

    def _with_context(self, name: str, pin: Pin, pins: Pins) -> Pins:
        contexts = {name: pin} | contexts_of(pins)
        # A block that contexts share counts once. Blocks with opaque keys differ in length.
        tokens = {key: _tokens(x) / len(x.keys) for x in contexts.values() for key in x.keys}
        fits = round(sum(tokens.values())) <= self._settings.quota_tokens
        return pins | contexts if fits and len(contexts) <= CONTEXTS_MAX else pins

    def _load(self, contexts: Pins) -> None:
        if contexts.keys() == self._sizes.keys():
            return
        index = TfIdfIndex({name: pin.terms for name, pin in contexts.items()})
        with self._lock:
            self._sizes = {name: _tokens(pin) for name, pin in contexts.items()}
            self._index = index
            self._used_at = {name: at for name, at in self._used_at.items() if name in contexts}

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                self.sync()
            except KvorumError as error:  # the store or the client was closed
                _LOG.warning("shared contexts stopped: %s", error)
                return
            if self._closed.wait(self._sync_gap_s):
                return
            self._wakeup.wait(min(_SYNC_S, self._settings.idle_s / 8))
            self._wakeup.clear()


def _scope(extras: KeyExtras) -> str:
    """Return how the names of the contexts with this cache salt and adapter start."""
    suffix = KeyExtras(extras.cache_salt, extras.adapter).suffixes(1).get(0, b"")
    return f"context/{short_name(hashlib.sha256(suffix).digest())}/"


def _tokens(context: Pin) -> int:
    """Return a context's length. It has a term of two bytes for each pair of adjacent tokens."""
    return len(context.terms) // 2 + 1
