"""Accounts for the tokens and the time of requests, in metrics, bills, warnings and traces."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvorum.client import Client
from kvorum.client.cluster.usage_meter import BilledBlocks
from kvorum.client.engines.shared.settings import process_metrics
from kvorum.client.engines.shared.sources import SourceRun, count_by_source
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.planning.account import divide_prompt
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.provenance.tracker import Provenance
from kvorum.client.engines.vllm.request_state import LoadPhase, RequestState
from kvorum.client.lowlevel import access
from kvorum.client.monitoring.metrics import Unloaded
from kvorum.core.status.account import TIMED_GPU_US, TIMED_TOKENS
from kvorum.core.status.supply import Source

_LOG: Final = logging.getLogger("vllm.kvorum")

_REASONS_MAX: Final = 32
_TIMED_TOKENS_MIN: Final = 512
"""A step with fewer tokens takes about as long as one with these, so it shows no rate."""
_WARN_INTERVAL_S: Final = 10.0
_UNSAVED_WARNING: Final = "Kvorum saves skipped, because stores are too slow or fail"
_UNVERIFIED_WARNING: Final = "Kvorum saves skipped, because the origin of their KV is unknown"
_NON_FINITE_WARNING: Final = "Kvorum saves refused, because their KV has a NaN or an infinity"
_UNERASABLE_WARNING: Final = (
    "Kvorum saves skipped for requests with a user or a cache salt, because a node is too old to "
    "erase them; upgrade all members and the host node"
)
_GIVEN_UP_WARNING: Final = "Kvorum hits recomputed, because earlier loads were too slow"
_LATE_WARNING: Final = "Kvorum hits recomputed, because their lookups ended too late"


class Prefill(NamedTuple):
    """A request computed `tokens` in `seconds`, while the engine computed `all_tokens`."""

    tokens: int
    all_tokens: int
    seconds: float


@dataclass(slots=True)
class _Timing:
    """Measurements of one request, until it is first scheduled and has its first token.

    Its `cached_tokens` came from the cluster, and start at position `cached_start`. The engine had
    computed `earlier_tokens` for all requests when its prefill started, with `first_state`.
    Its `account` is complete once that has a lookup, and at the latest with its first token.
    """

    cached_tokens: int = 0
    cached_start: int = 0
    cached_blocks: BilledBlocks = ()
    cached_runs: Sequence[SourceRun] = ()
    prefill_tokens: int = 0
    prefill_started_s: float = 0.0
    earlier_tokens: int = 0
    ttft_s: float | None = None
    first_state: RequestState[Any] | None = None
    account: Counter[str] = field(default_factory=Counter)

    def supplied(self, state: RequestState[Any]) -> Counter[Source]:
        """Return the loaded tokens that a request has not computed after all, by source."""
        end = min(self.cached_start + self.cached_tokens, state.start_tokens or 0)
        return count_by_source(self.cached_runs, self.cached_start, end)

    def settle_account(self) -> None:
        if self.first_state is not None and not self.account:
            self.account = divide_prompt(self.first_state, self.supplied(self.first_state))


class RequestMeter:
    """Times the unfinished requests, and accounts for the tokens of their prompts.

    It belongs to the scheduler's thread. Lookups read only its length, the number of requests.
    """

    def __init__(self, auditor: Auditor, gpus: int) -> None:
        self._gpus = gpus
        self.computed_tokens = 0
        self.prefilling: dict[str, Request] = {}
        self._auditor = auditor
        self._timings: dict[str, _Timing] = {}

    def __len__(self) -> int:
        return len(self._timings)

    def start(self, request_id: str) -> None:
        """Add a request. It keeps its measurements after a preemption."""
        self._timings.setdefault(request_id, _Timing())

    def has_run(self, request_id: str) -> bool:
        """Return whether an unfinished request has been in a step."""
        timing = self._timings.get(request_id)
        return timing is not None and timing.prefill_started_s > 0

    def record_load(
        self, state: RequestState[Any], start: int, end: int, blocks: BilledBlocks
    ) -> None:
        """Record the positions that came from the cluster. They are billed if the request runs."""
        timing = self._timings.get(state.request.request_id)
        if timing is not None and not timing.prefill_started_s:
            timing.cached_tokens = max(0, min(end, state.request.num_tokens - 1) - start)
            timing.cached_start, timing.cached_blocks = start, blocks
            timing.cached_runs = state.sources

    def undo_load(self, request_id: str) -> None:
        """Forget a load that has not been billed."""
        if not self._timings[request_id].prefill_started_s:
            self._timings[request_id] = _Timing()

    def start_prefill(self, state: RequestState[Any], client: Client) -> None:
        """Count a request's loaded tokens, unless it has run before a preemption."""
        request = state.request
        timing = self._timings[request.request_id]
        if timing.prefill_started_s:
            return
        timing.prefill_started_s = time.monotonic()
        timing.prefill_tokens = request.num_tokens - request.num_computed_tokens
        timing.earlier_tokens = self.computed_tokens
        timing.first_state = state
        if state.lookup is not None or state.pending is None:
            timing.settle_account()
        self.prefilling[request.request_id] = request
        # Only now are the tokens used: every rank has loaded them, and the request runs.
        start = timing.cached_start
        access.record_usage(client, timing.cached_blocks, start, start + timing.cached_tokens)
        if state.load is not LoadPhase.REMOTE:  # its prefill engine has counted the prompt
            access.record_supply(client, timing.supplied(state), request.num_prompt_tokens)
        if timing.cached_tokens:
            self._auditor.policy.observe_hit(timing.cached_tokens)

    def end_prefill(self, request: Request, client: Client) -> Prefill | None:
        """Return a request's prefill in the first call after it has a token."""
        if not request.num_output_tokens or request.request_id not in self.prefilling:
            return None
        del self.prefilling[request.request_id]
        timing = self._timings[request.request_id]
        timing.ttft_s = max(0.0, time.time() - request.arrival_time)
        seconds = time.monotonic() - timing.prefill_started_s
        all_tokens = self.computed_tokens - timing.earlier_tokens
        self._report_account(timing, client)
        if timing.prefill_tokens >= _TIMED_TOKENS_MIN:
            gpu_us = round(seconds * self._gpus * 1e6)
            access.record_account(client, {TIMED_TOKENS: all_tokens, TIMED_GPU_US: gpu_us})
        return Prefill(timing.prefill_tokens, all_tokens, seconds)

    def finish(self, request: Request, client: Client) -> Mapping[str, int]:
        """Record a request's metrics, remove it, and return its account."""
        has_no_token = self.prefilling.pop(request.request_id, None) is not None
        timing = self._timings.pop(request.request_id, None) or _Timing()
        if (reason := request.get_finished_reason().name) != "ABORT":
            process_metrics().record_request(
                max(0.0, time.time() - request.arrival_time),
                request.num_prompt_tokens,
                request.num_output_tokens,
                ok=reason != "ERROR",
                cached_tokens=timing.cached_tokens,
                ttft_s=timing.ttft_s,
            )
        if has_no_token and reason not in ("ABORT", "ERROR"):  # as with pooling
            self._report_account(timing, client)
        return timing.account

    def _report_account(self, timing: _Timing, client: Client) -> None:
        """Count a prompt when vLLM does: with its first output."""
        timing.settle_account()
        state, timing.first_state = timing.first_state, None
        if state is not None and state.load is not LoadPhase.REMOTE:  # its prefill engine has
            access.record_account(client, timing.account)


class TokenReport:
    """Counts and logs the tokens that were not loaded or not saved, in the scheduler's thread."""

    def __init__(self, provenance: Provenance, auditor: Auditor) -> None:
        self._provenance = provenance
        self._auditor = auditor
        self._unlogged: Counter[str] = Counter()
        self._warn_at_s = 0.0

    def count_unloaded(self, state: RequestState[Any]) -> None:
        """Count the stored tokens that a request has computed."""
        if state.start_tokens is None:
            return
        has_failed = state.load in (LoadPhase.FAILED, LoadPhase.GIVEN_UP)
        has_failed |= state.prefetch.is_given_up
        reason = Unloaded.LOAD_FAILED if has_failed else state.unloaded
        loadable_end = max(state.start_tokens, state.loadable_tokens)
        if tokens := loadable_end - state.start_tokens:
            process_metrics().record_unloaded(tokens, reason)
            if state.prefetch.is_given_up:
                self._warn(_GIVEN_UP_WARNING, tokens)
            elif reason is Unloaded.LOOKUP_LATE:
                self._warn(_LATE_WARNING, tokens)
        if state.found_tokens > loadable_end:
            process_metrics().record_unloaded(state.found_tokens - loadable_end, Unloaded.NO_STATE)

    def count_unverified(self, state: RequestState[Any], *, would_save: bool) -> bool:
        """Count a request's computed tokens if their origin is unknown; return whether it is."""
        has_lookup = state.lookup is not None or state.pending is not None
        has_keys = has_lookup and not state.unknown_param
        if state.start_tokens is None or (has_keys and self._provenance.is_known(state)):
            return False
        tokens = state.end_tokens - max(state.start_tokens, state.saved_tokens)
        if would_save and state.load is not LoadPhase.REMOTE and tokens > 0:
            if has_keys:
                self.count_refused(state, tokens)
            else:  # the log has the reason for its bypass
                process_metrics().record_unverified(tokens)
        return True

    def count_refused(self, state: RequestState[Any], tokens: int) -> None:
        """Count tokens whose KV has an unknown origin, or is not finite."""
        process_metrics().record_unverified(tokens)
        self._warn(_UNVERIFIED_WARNING if state.is_finite else _NON_FINITE_WARNING, tokens)
        if not state.is_finite:
            self._auditor.observe_non_finite(state)

    def count_unsaved(self, tokens: int) -> None:
        """Count tokens whose save was skipped or has failed."""
        if tokens > 0:
            process_metrics().record_unsaved(tokens)
            self._warn(_UNSAVED_WARNING, tokens)

    def count_unerasable(self, tokens: int) -> None:
        """Count tokens that were not saved, because a node would not have kept their owner."""
        process_metrics().record_unsaved(tokens)
        self._warn(_UNERASABLE_WARNING, tokens)

    def warn_given_up(self, state: RequestState[Any]) -> None:
        """Warn of a load that waited too long. `count_unloaded` has its metric."""
        self._warn(_GIVEN_UP_WARNING, max(0, state.hit_tokens - state.local_tokens))

    def log(self) -> None:
        """Log the warnings since the last call."""
        for warning, tokens in self._unlogged.items():
            _LOG.warning("%s: tokens=%d", warning, tokens)
        self._unlogged.clear()
        self._warn_at_s = time.monotonic() + _WARN_INTERVAL_S

    def _warn(self, warning: str, tokens: int) -> None:
        self._unlogged[warning] += tokens
        if time.monotonic() >= self._warn_at_s:
            self.log()


class OnceLog:
    """Logs each of a limited number of reasons once. Threads that race may repeat one."""

    def __init__(self) -> None:
        self._reasons: set[str] = set()

    def warn(self, message: str, reason: str) -> None:
        """Log `message`, which is formatted with `reason`."""
        if reason not in self._reasons and len(self._reasons) < _REASONS_MAX:
            self._reasons.add(reason)
            _LOG.warning(message, reason)


@dataclass(slots=True, kw_only=True)
class Tracer:
    """Adds spans to the traces of requests, if vLLM exports those. For any thread."""

    is_enabled: bool

    def span(
        self, name: str, request: Request, started_s: float, ended_s: float, **values: int
    ) -> None:
        """Export a span. The times are monotonic."""
        if self.is_enabled:
            tracing = releases.tracing()
            offset_ns = time.time_ns() - time.monotonic_ns()
            attributes = {f"kvorum.{key}": value for key, value in values.items()}
            tracing.instrument_manual(
                f"kvorum.{name}",
                offset_ns + int(started_s * 1e9),
                offset_ns + int(ended_s * 1e9),
                attributes | {"gen_ai.request.id": request.request_id},
                # Without a context, the span would join the trace of the engine's start.
                tracing.extract_trace_context(request.trace_headers or {"traceparent": ""}),
            )
