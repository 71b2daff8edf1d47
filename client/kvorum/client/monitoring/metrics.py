"""Optional Prometheus metrics of clients and of the inference service that uses them."""

from __future__ import annotations

import threading
import time
import weakref
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from enum import StrEnum
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, runtime_checkable

from kvorum.client.monitoring.stats import ClientStats
from kvorum.core.status.histogram import Histogram
from kvorum.system.exposition import Metric, Series, families

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry
    from prometheus_client.metrics_core import Metric as Family


class _Driver(Protocol):
    stats: ClientStats
    metrics: ClientMetrics | None


class _AsyncClient(Protocol):
    @property
    def namespace(self) -> str: ...
    @property
    def operations(self) -> _Driver: ...


@runtime_checkable
class _Client(Protocol):
    @property
    def core(self) -> _AsyncClient: ...


PROMPT_TOKENS: Final = tuple(256 << power for power in range(10))
"""Upper bounds of the classes of prompt length, from 256 to 131,072 tokens."""

_PROMPT_LABELS: Final = (*map(str, PROMPT_TOKENS), "+Inf")


@dataclass(slots=True)
class _Counts:
    """Everything that is exported. `stats` has the sums of all clients, by namespace."""

    stats: dict[str, ClientStats] = field(default_factory=dict)
    durations: defaultdict[tuple[str, str], Histogram] = field(
        default_factory=lambda: defaultdict(Histogram)
    )
    ttfts: defaultdict[str, Histogram] = field(default_factory=lambda: defaultdict(Histogram))
    failures: Counter[str] = field(default_factory=Counter)
    tokens: Counter[str] = field(default_factory=Counter)
    audits: Counter[str] = field(default_factory=Counter)
    audit_distances: tuple[float, ...] = (0.0, 0.0)
    has_audit_failed: bool = False


class AuditResult(StrEnum):
    """Internal: how a hit compared with the KV that its engine computed."""

    MATCH = "match"
    DIFFERENCE = "difference"
    INCOMPLETE = "incomplete"


class Unloaded(StrEnum):
    """Internal: why an engine computed tokens that the cluster had; see docs/reference/vllm.md."""

    AUDIT = "audit"
    BREAK_EVEN = "break_even"
    DISPUTED = "disputed"
    LOAD_FAILED = "load_failed"
    LOOKUP_LATE = "lookup_late"
    NO_STATE = "no_state"
    NOT_REQUESTED = "not_requested"


class _Request(NamedTuple):
    duration_s: float
    tokens: dict[str, int]
    ttft_s: float | None
    ok: bool


class ClientMetrics:
    """A Prometheus collector for any number of clients. Create one per process.

    Args:
        registry: where to register; None for `prometheus_client`'s default registry.

    Example:
        >>> metrics = ClientMetrics()  # doctest: +SKIP
        >>> metrics.track(client)  # doctest: +SKIP
        >>> prometheus_client.start_http_server(9400)  # doctest: +SKIP
    """

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        from prometheus_client import REGISTRY  # noqa: PLC0415  # 3 MB, unused by most clients

        self._lock = threading.Lock()
        self._counts = _Counts()
        self._live: dict[int, tuple[str, ClientStats]] = {}
        self._collected: deque[int] = deque()  # no lock: finalizers run in any thread, at any time
        self._requests: deque[_Request] = deque()  # likewise
        (REGISTRY if registry is None else registry).register(self)

    def track(self, client: _Client | _AsyncClient) -> None:
        """Export the counters of a `Client` or `AsyncClient`, and time its calls from now on.

        Its counts remain in the totals after it is closed.
        """
        core = client.core if isinstance(client, _Client) else client
        driver = core.operations
        with self._lock:
            self._retire()
            if id(driver.stats) not in self._live:
                self._live[id(driver.stats)] = core.namespace, driver.stats
                weakref.finalize(driver, self._collected.append, id(driver.stats))
        driver.metrics = self

    def record_request(
        self,
        duration_s: float,
        prompt_tokens: int,
        output_tokens: int = 0,
        *,
        ok: bool = True,
        cached_tokens: int = 0,
        ttft_s: float | None = None,
    ) -> None:
        """Count one inference request as the operation "generate".

        Kvorum's connectors call this. With another engine, call it after each request.
        It never waits for a lock, so a finalizer may call it.

        Args:
            duration_s: seconds from the request's arrival until its last token.
            prompt_tokens: length of the prompt.
            output_tokens: number of generated tokens.
            ok: whether the request succeeded; only then are its tokens and TTFT counted.
            cached_tokens: prompt tokens that were restored instead of computed.
            ttft_s: seconds until the first token; None if unknown.
        """
        tokens = {"prompt": prompt_tokens, "output": output_tokens, "cached": cached_tokens}
        self._requests.append(_Request(duration_s, tokens, ttft_s, ok))
        if self._lock.acquire(blocking=False):
            try:
                self._count_requests()
            finally:
                self._lock.release()

    def _count_requests(self) -> None:
        while self._requests:
            duration_s, tokens, ttft_s, ok = self._requests.popleft()
            self._count("generate", duration_s, tokens["prompt"], ok=ok)
            if ok:
                self._counts.tokens.update(tokens)
            if ok and ttft_s is not None:
                self._counts.ttfts["hit" if tokens["cached"] else "miss"].observe(ttft_s)

    def record_skipped_fetch(self, tokens: int) -> None:
        """Count stored tokens that were not fetched, because recomputing them was faster."""
        self.record_unloaded(tokens, Unloaded.BREAK_EVEN)

    def record_unloaded(self, tokens: int, reason: Unloaded) -> None:
        """Internal: count stored tokens that an engine computed again."""
        with self._lock:
            self._counts.tokens[reason] += tokens

    def record_unsaved(self, tokens: int) -> None:
        """Internal: count computed tokens that a connector did not store."""
        with self._lock:
            self._counts.tokens["unsaved"] += tokens

    def record_unverified(self, tokens: int) -> None:
        """Internal: count computed tokens that were not stored, because their origin is unknown."""
        with self._lock:
            self._counts.tokens["unverified"] += tokens

    def record_audit(
        self, result: AuditResult, distances: tuple[float, float] = (0.0, 0.0), *, has_failed: bool
    ) -> None:
        """Internal: count an audit, with the distances of its closest and its farthest layer."""
        with self._lock:
            self._counts.audits[result] += 1
            self._counts.audit_distances = tuple(map(max, self._counts.audit_distances, distances))
            self._counts.has_audit_failed = has_failed

    def record_audit_state(self, *, has_failed: bool) -> None:
        """Internal: set whether audits keep the engine from using the cache, or would."""
        with self._lock:
            self._counts.has_audit_failed = has_failed

    def record_call(self, operation: str, started_s: float, tokens: int, *, ok: bool) -> None:
        """Internal: count a call that started at `time.perf_counter()` value `started_s`."""
        duration_s = time.perf_counter() - started_s
        with self._lock:
            self._count(operation, duration_s, tokens, ok=ok)

    def _count(self, operation: str, duration_s: float, tokens: int, *, ok: bool) -> None:
        length = _PROMPT_LABELS[bisect_left(PROMPT_TOKENS, tokens)]
        self._counts.durations[operation, length].observe(duration_s)
        if not ok:
            self._counts.failures[operation] += 1

    def collect(self) -> Iterator[Family]:
        """Return the current values; Prometheus's registry calls this at each scrape."""
        now = _Counts()
        with self._lock:
            self._retire()
            self._count_requests()
            for namespace, stats in (*self._counts.stats.items(), *self._live.values()):
                _add(now.stats, namespace, stats.snapshot())
            for labels, histogram in self._counts.durations.items():
                now.durations[labels] = Histogram.merged([histogram])
            for result, histogram in self._counts.ttfts.items():
                now.ttfts[result] = Histogram.merged([histogram])
            now.failures, now.tokens = self._counts.failures.copy(), self._counts.tokens.copy()
            now.audits = self._counts.audits.copy()
            now.audit_distances = self._counts.audit_distances
            now.has_audit_failed = self._counts.has_audit_failed
        return families(METRICS, now, {})

    def _retire(self) -> None:
        """Move the counts of garbage-collected clients to the totals."""
        while self._collected:
            _add(self._counts.stats, *self._live.pop(self._collected.popleft()))


def _add(totals: dict[str, ClientStats], namespace: str, stats: ClientStats) -> None:
    total = totals.setdefault(namespace, ClientStats())
    for one in fields(ClientStats):
        setattr(total, one.name, getattr(total, one.name) + getattr(stats, one.name))


def _stat(name: str, text: str, source: str) -> Metric[_Counts]:
    return Metric(
        f"kvorum_client_{name}",
        "counter",
        text,
        ("cache_namespace",),
        lambda now: {(space,): getattr(stats, source) for space, stats in now.stats.items()},
    )


def _stats(name: str, text: str, label: str, source: str) -> Metric[_Counts]:
    """Export a counter of `ClientStats` that has keys."""
    normalize: Callable[[str], str] = str if label in ("node_zone", "error") else str.lower

    def read(now: _Counts) -> Series:
        return {
            (space, normalize(key)): count
            for space, stats in now.stats.items()
            for key, count in getattr(stats, source).items()
        }

    return Metric(f"kvorum_client_{name}", "counter", text, ("cache_namespace", label), read)


def _calls(now: _Counts) -> Mapping[tuple[str, ...], int]:
    calls: Counter[tuple[str, ...]] = Counter()
    for (operation, _), histogram in now.durations.items():
        calls[operation, "success"] += sum(histogram.counts)
    for operation, _ in list(calls):
        calls[operation, "failure"] = now.failures[operation]
        calls[operation, "success"] -= now.failures[operation]
    return calls


METRICS: Final[tuple[Metric[_Counts], ...]] = (
    Metric(
        "kvorum_client_call_duration_seconds",
        "histogram",
        "Duration of a lookup, fetch, store or generate. prompt_tokens is the length rounded up "
        "to 256, 512, 1024 and so on to 131072, or +Inf; a fetch has the length of its hit.",
        ("operation", "prompt_tokens"),
        lambda now: dict(now.durations.items()),
    ),
    Metric(
        "kvorum_client_calls_total",
        "counter",
        "The same calls, as success or failure. A miss is a success unless a node failed, timed "
        "out or refused; a store fails if any block is refused.",
        ("operation", "result"),
        _calls,
    ),
    Metric(
        "kvorum_client_served_tokens_total",
        "counter",
        "Prompt and output tokens of successful generate calls.",
        ("kind",),
        lambda now: {(kind,): now.tokens[kind] for kind in ("prompt", "output")},
    ),
    Metric(
        "kvorum_client_cached_tokens_total",
        "counter",
        "Prompt tokens of those calls that were restored instead of computed.",
        (),
        lambda now: {(): now.tokens["cached"]},
    ),
    Metric(
        "kvorum_client_skipped_fetch_tokens_total",
        "counter",
        "Tokens that were found but not fetched, because recomputing them was faster.",
        (),
        lambda now: {(): now.tokens[Unloaded.BREAK_EVEN]},
    ),
    Metric(
        "kvorum_client_unloaded_tokens_total",
        "counter",
        f"Tokens that were found but computed again. reason is one of {', '.join(Unloaded)}.",
        ("reason",),
        lambda now: {(reason.value,): now.tokens[reason] for reason in Unloaded},
    ),
    Metric(
        "kvorum_client_unsaved_tokens_total",
        "counter",
        "Tokens that vLLM computed but did not store, because stores failed or were too slow.",
        (),
        lambda now: {(): now.tokens["unsaved"]},
    ),
    Metric(
        "kvorum_client_unverified_tokens_total",
        "counter",
        "Tokens that an engine computed but did not store, because the weights, adapter or inputs "
        "behind them or their prefix are not known, or their KV is not finite.",
        (),
        lambda now: {(): now.tokens["unverified"]},
    ),
    Metric(
        "kvorum_client_audits_total",
        "counter",
        "Hits that vLLM computed again, whole or their last block, to compare the stored KV. "
        f"result is one of {', '.join(AuditResult)}.",
        ("result",),
        lambda now: {(result.value,): now.audits[result] for result in AuditResult},
    ),
    Metric(
        "kvorum_client_audit_distance_max",
        "gauge",
        "The largest distance of any audit so far, from 0 to 1. layer is closest or farthest.",
        ("layer",),
        lambda now: {("closest",): now.audit_distances[0], ("farthest",): now.audit_distances[1]},
    ),
    Metric(
        "kvorum_client_audit_failed",
        "gauge",
        "1 while audits have paused or stopped the engine's loads and saves. "
        "If the audit only reports, 1 after repeated differences.",
        (),
        lambda now: {(): int(now.has_audit_failed)},
    ),
    Metric(
        "kvorum_client_time_to_first_token_seconds",
        "histogram",
        "TTFT of successful generate calls. cache is hit if any token was restored, or else miss.",
        ("cache",),
        lambda now: {(result,): histogram for result, histogram in now.ttfts.items()},
    ),
    _stat("lookup_tokens_total", "Tokens of the prompts that were looked up.", "lookup_tokens"),
    _stat("hit_tokens_total", "Tokens of the prefixes that were found.", "hit_tokens"),
    _stats("missed_blocks_total", "Blocks that lookups missed.", "reason", "missing_blocks"),
    _stats("unfetched_blocks_total", "Blocks that fetches missed.", "reason", "unfetched_blocks"),
    _stat("fetched_blocks_total", "Blocks that fetches delivered.", "fetched_blocks"),
    _stat("fetched_edge_blocks_total", "Those from edge nodes.", "fetched_edge_blocks"),
    _stats("stored_blocks_total", "Blocks of stores.", "outcome", "stored_blocks"),
    _stats("fetched_bytes_total", "Payload received.", "node_zone", "fetched_bytes_by_zone"),
    _stats("stored_bytes_total", "Payload sent.", "node_zone", "stored_bytes_by_zone"),
    _stat("codec_raw_bytes_total", "Bytes that a codec encoded.", "encoded_raw_bytes"),
    _stat("codec_encoded_bytes_total", "Their size after encoding.", "encoded_bytes"),
    _stat("views_total", "Zero-copy views.", "views"),
    _stat("hedges_total", "Requests also sent to a second replica.", "hedges"),
    _stat("failovers_total", "Requests sent to another replica after the first.", "failovers"),
    _stat("breaker_opens_total", "Times that a node's circuit breaker opened.", "breaker_opens"),
    _stat("corrupt_blocks_total", "Received blocks that failed their checksum.", "corrupt_blocks"),
    _stats("errors_total", "Failed requests to nodes.", "error", "errors"),
)
