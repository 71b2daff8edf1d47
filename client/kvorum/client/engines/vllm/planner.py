"""The scheduler side of both routes: background lookups, break-even, admission and accounting.

vLLM's scheduler thread calls it. It blocks for at most `_FRESH_WAIT_S` per engine step.
"""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from concurrent import futures
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from vllm import tracing

from kvorum.client import Client, Fingerprint, KeyExtras
from kvorum.client.engines.connector.admission import SaveAdmission
from kvorum.client.engines.connector.break_even import BreakEven
from kvorum.client.engines.connector.request_params import RequestParams
from kvorum.client.engines.connector.settings import ConnectorSettings, process_metrics
from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.identity import RequestKeys
from kvorum.client.engines.vllm.requests import BlockKeys, RequestActions
from kvorum.client.metrics import Unloaded
from kvorum.client.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError

_LOG: Final = logging.getLogger(__name__)

_LOOKUP_THREADS: Final = 4
_LOOKUP_WAIT_S_MAX: Final = 5.0
"""Longest delay of a request by its lookup, including the wait for a thread."""
_FRESH_WAIT_S: Final = 0.005
"""Time that a step waits for a new lookup. Otherwise the request loses a step, 15 ms or more."""
_REFRESH_S: Final = limits.LEASE_S_DEFAULT / 2
"""Age at which the lookup of a waiting request is repeated, which renews its lease."""
_LOAD_BASE_S: Final = 1.0
BYTES_PER_S_MIN: Final = 100 << 20
"""Slowest transfer that the time limits allow for."""
SAVE_QUEUE_S_MAX: Final = 60.0
"""A save that waited this long for a thread is dropped."""
_REASONS_MAX: Final = 32
_DEFAULT_PARAMS: Final = RequestParams()
_UNSAVED_PARAMS: Final = RequestParams(save=False)
_WARN_INTERVAL_S: Final = 10.0
_UNSAVED_WARNING: Final = "Kvorum saves skipped, because stores are too slow or fail"
_UNLOADED_WARNINGS: Final = {
    Unloaded.HOST_CACHE: "Kvorum hits recomputed, because the host cache has no room",
    Unloaded.LOOKUP_LATE: "Kvorum hits recomputed, because their lookups ended too late",
}


class _Prefix(Protocol):
    @property
    def tokens(self) -> int: ...


Found = TypeVar("Found", bound=_Prefix)


class Lookup(NamedTuple, Generic[Found]):
    """What the cluster had of a request's tokens at the time `started_s`."""

    found: Found
    extras: KeyExtras
    started_s: float


@dataclass(slots=True)
class RequestState(Generic[Found]):
    """The progress of one request since it arrived or was last preempted.

    Attributes:
        is_remote: whether another connector loads its KV from a prefill engine, which saves it.
        usable_tokens: its tokens but the last, which vLLM must compute itself.
        params: what its caller asked for.
        error: why that is ignored.
        pending: the lookup in progress. Its result is None if the request bypasses the cache.
        lookup: the latest finished lookup.
        may_load: False once the request has pages, so that a failed load is not repeated.
        is_loaded: whether it has pages for a load by this connector.
        is_outdated: whether it must start again with a lookup.
        worthwhile: the break-even decision for its hit.
        unloaded: why it computes tokens that could be loaded, unless `has_failed_load`.
        found_tokens: end of the stored tokens that it could use.
        loadable_tokens: end of those that also have a window or state, if the model needs one.
        start_tokens: where its computation started; None until then.
        local_tokens: tokens found in vLLM's own cache.
        hit_tokens: end of the tokens that were offered to vLLM.
        saved_tokens: leading tokens that the cluster holds or that are being saved.
        complete_tokens: leading tokens that were ready to be saved.
    """

    request: Any
    preemptions: int
    is_remote: bool
    usable_tokens: int
    params: RequestParams = _DEFAULT_PARAMS
    error: str | None = None
    pending: futures.Future[Lookup[Found] | None] | None = None
    pending_since_s: float = 0.0
    lookup: Lookup[Found] | None = None
    may_load: bool = True
    may_save: bool = True
    is_loaded: bool = False
    is_outdated: bool = False
    worthwhile: bool | None = None
    unloaded: Unloaded = Unloaded.NOT_REQUESTED
    has_failed_load: bool = False
    found_tokens: int = 0
    loadable_tokens: int = 0
    start_tokens: int | None = None
    local_tokens: int = 0
    hit_tokens: int = 0
    saved_tokens: int = 0
    complete_tokens: int = 0


@dataclass(slots=True)
class Timing:
    """Measurements of one request, until it is first scheduled and has its first token.

    Its `cached_tokens` came from the cluster, and start at position `cached_start`.
    """

    cached_tokens: int = 0
    cached_start: int = 0
    cached_blocks: tuple[LocatedBlock, ...] = ()
    prefill_tokens: int = 0
    prefill_started_s: float = 0.0
    ttft_s: float | None = None


class Planner(ABC, Generic[Found]):
    """Tracks the requests of one engine. A route adds its transfers.

    Attributes:
        actions: set if requests may have parameters for Kvorum.
        is_traced: whether vLLM exports spans.
        is_paused: returns whether a caller has paused the engine, and so waits for the saves.
    """

    def __init__(self, settings: ConnectorSettings, client: Client, keys: RequestKeys) -> None:
        self.client = client
        self.actions: RequestActions | None = None
        self.is_traced = False
        self.is_paused: Callable[[], bool] = lambda: False
        self.break_even = BreakEven()
        self._admission = SaveAdmission()
        self._settings = settings
        self._uses_break_even = settings.break_even
        self._keys = keys
        self._threads = futures.ThreadPoolExecutor(_LOOKUP_THREADS, "kvorum-lookup")
        self._states: dict[str, RequestState[Found]] = {}
        self._timings: dict[str, Timing] = {}
        self._prefilling: dict[str, Any] = {}
        self._waited_s = 0.0
        self._logged_reasons: set[str] = set()
        self._tokens_to_log: Counter[str] = Counter()
        self._warn_at_s = 0.0

    @abstractmethod
    def _find(self, tokens: list[int], extras: KeyExtras, budget_s: float | None = None) -> Found:
        """Look tokens up. Runs in a thread."""

    @abstractmethod
    def _extent(self, found: Found, usable_tokens: int) -> tuple[int, int]:
        """Return a request's `found_tokens` and `loadable_tokens`."""

    @abstractmethod
    def block_keys(self) -> BlockKeys:
        """Return how tokens map to blocks."""

    @abstractmethod
    def connect(self, fingerprint: Fingerprint) -> None:
        """Replace `client` while no transfer runs; raises `KvorumError` and then keeps it."""

    def state(self, request: Any) -> RequestState[Found]:
        """Return a request's state. A new or preempted request starts its lookup."""
        state = self._states.get(request.request_id)
        if state is None or state.is_outdated or state.preemptions != request.num_preemptions:
            given = (
                request.kv_transfer_params if isinstance(request.kv_transfer_params, dict) else {}
            )
            is_remote, earlier = bool(given.get("do_remote_prefill")), state
            state = RequestState(
                request, request.num_preemptions, is_remote, request.num_tokens - 1
            )
            if earlier is not None:
                self._count_unloaded(earlier)
                state.params, state.error = earlier.params, earlier.error
            elif given.get("kvorum") is not None and not is_remote:
                state.params, state.error = self._parse(given["kvorum"])
            self._states[request.request_id] = state
            self._timings.setdefault(request.request_id, Timing())
            if is_remote:
                state.may_load = False
            else:
                self._start_lookup(state)
        return state

    def observe_step(self, output: Any) -> None:
        """Take the measurements of the step that `output` describes."""
        self._waited_s = 0.0
        for request in list(self._prefilling.values()):
            self._observe_first_token(request)
        for request_id in output.num_scheduled_tokens:
            self._observe_scheduled(self._states[request_id])

    def finished(self, request: Any) -> dict[str, Any] | None:
        """Record a request's metrics, file it, and return the `kv_transfer_params` to respond."""
        self._observe_first_token(request)
        self._prefilling.pop(request.request_id, None)
        timing = self._timings.pop(request.request_id, None) or Timing()
        if (reason := request.get_finished_reason().name) != "ABORT":
            process_metrics().record_request(
                max(0.0, time.time() - request.arrival_time),
                request.num_prompt_tokens,
                request.num_output_tokens,
                ok=reason != "ERROR",
                cached_tokens=timing.cached_tokens,
                ttft_s=timing.ttft_s,
            )
        if (state := self._states.get(request.request_id)) is None:
            return None
        self._file(state, timing)
        return {"kvorum": {"error": state.error}} if state.error else None

    def forget(self, request_id: str) -> None:
        """Drop the state of a request that will start no further transfer."""
        if (state := self._states.pop(request_id, None)) is not None:
            self._count_unloaded(state)
            if state.pending is not None:
                state.pending.cancel()
            self._count_unsaved(state.complete_tokens - state.saved_tokens)

    def undo_loads(self, free_pages: Callable[[Any], bool]) -> None:
        """Make waiting requests give up their loaded pages, and load them again before they run."""
        for request_id, state in self._states.items():
            if state.is_loaded and state.start_tokens is None and free_pages(state.request):
                state.is_loaded = False
                state.is_outdated = True
                if not self._timings[request_id].prefill_started_s:
                    self._timings[request_id] = Timing()

    @property
    def is_suspended(self) -> bool:
        """Whether every request bypasses the cache until `resume`."""
        return self._keys.suspended is not None

    def resume(self, variant: str) -> None:
        """Look waiting and later requests up with the keys of a variant of the weights."""
        self._keys.variant = variant
        self._keys.suspended = None

    def suspend(self, reason: str) -> None:
        """Start no more transfers under the present keys."""
        for request_id, state in self._states.items():
            if self._poll(state):  # without a lookup it has saved nothing
                self._file(state, self._timings.get(request_id))
            state.pending = state.lookup = None
            state.may_load = state.may_save = False
            state.is_outdated = True
        self._keys.suspended = reason

    def close(self) -> None:
        """End the lookups and close the client."""
        self._threads.shutdown(cancel_futures=True)
        self._log_tokens()
        if self.actions:
            self.actions.close()
        self.client.close()

    def _file(self, state: RequestState[Found], timing: Timing | None) -> None:
        """File the blocks that a request may have saved under its user."""
        has_run = timing is not None and timing.prefill_started_s
        is_filed = state.params.user is not None and state.params.save
        if self.actions and is_filed and has_run and (extras := self._extras(state)):
            self.actions.file(state.request, state.params, extras)

    def _parse(self, given: object) -> tuple[RequestParams, str | None]:
        """Return a request's parameters, and why they are ignored."""
        if self.actions is None:
            error = "the connector's option request_params is off"
            self._warn_once("Kvorum ignores a request's parameters: %s", error)
            return _DEFAULT_PARAMS, error
        try:
            params = RequestParams.parse(given)
        except InvalidArgumentError as invalid:  # it may have been meant for a user, or not to save
            self._warn_once("Kvorum does not save a request with an invalid %s", str(invalid.field))
            return _UNSAVED_PARAMS, str(invalid)
        if params.user is not None and not self.actions.filing.is_working:
            return _UNSAVED_PARAMS, "not saved, because the conversation index is unavailable"
        return params, None

    def _extras(self, state: RequestState[Found]) -> Callable[[], KeyExtras] | None:
        """Return a blocking function for a request's key extras; None if it bypasses the cache."""
        if lookup := self._poll(state):
            return lambda: lookup.extras
        return (lambda: self._keys.extras(state.request)) if state.pending else None

    def _warn_once(self, message: str, reason: str) -> None:
        if reason not in self._logged_reasons and len(self._logged_reasons) < _REASONS_MAX:
            self._logged_reasons.add(reason)
            _LOG.warning(message, reason)

    def _trace(
        self, name: str, request: Any, started_s: float, ended_s: float, **values: int
    ) -> None:
        """Export a span in the trace of a request. The times are monotonic."""
        if self.is_traced:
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

    def _needs_lookup(self, state: RequestState[Found], usable_tokens: int) -> bool:
        """Return whether the cluster could extend vLLM's own hit towards `usable_tokens`."""
        is_short = state.local_tokens >= usable_tokens
        return state.may_load and not is_short and not releases.skips_loads(state.request)

    def _is_waiting(self, state: RequestState[Found]) -> bool:
        """Return whether the request must wait for its lookup until a later step."""
        lookup, now = self._poll(state), time.monotonic()
        if lookup is not None and state.pending is None and now > lookup.started_s + _REFRESH_S:
            self._start_lookup(state)
        if state.pending is not None:
            wait_s = _FRESH_WAIT_S - max(now - state.pending_since_s, self._waited_s)
            if wait_s > 0:
                futures.wait([state.pending], wait_s)
                self._waited_s += time.monotonic() - now
        is_pending = self._poll(state) is None and state.pending is not None
        state.unloaded = Unloaded.LOOKUP_LATE if is_pending else Unloaded.NOT_REQUESTED
        return is_pending and now < state.pending_since_s + _LOOKUP_WAIT_S_MAX

    def _start_lookup(self, state: RequestState[Found]) -> None:
        state.pending_since_s = time.monotonic()
        tokens = state.request.all_token_ids[:]
        # The default budget is about one prefill. In a busy engine, a miss delays the others too.
        budget_s = limits.LOOKUP_BUDGET_S_CAP if len(self._states) > 1 else None
        state.pending = self._threads.submit(self._look_up, state.request, tokens, budget_s)

    def _look_up(
        self, request: Any, tokens: list[int], budget_s: float | None
    ) -> Lookup[Found] | None:
        """Run in a thread. None means that the request bypasses the cache."""
        try:
            extras, started_s = self._keys.extras(request), time.monotonic()
            found = self._find(tokens, extras, budget_s)
            self._trace("lookup", request, started_s, time.monotonic(), hit_tokens=found.tokens)
            return Lookup(found, extras, started_s)
        except (KvorumError, OSError) as error:
            if not self.is_suspended:  # the connector has logged that
                self._warn_once("request bypasses Kvorum: %s", str(error))
        except Exception:  # noqa: BLE001  # raising it in the scheduler would stop the engine
            _LOG.exception("Kvorum lookup failed")
        return None

    def _poll(self, state: RequestState[Found]) -> Lookup[Found] | None:
        """Return the request's latest finished lookup."""
        if state.pending is not None and state.pending.done():
            state.lookup, state.pending = state.pending.result(), None
            found_tokens = state.lookup.found.tokens if state.lookup else 0
            state.saved_tokens = max(found_tokens, min(state.saved_tokens, state.complete_tokens))
            if state.lookup is not None:
                extent = self._extent(state.lookup.found, state.usable_tokens)
                state.found_tokens, state.loadable_tokens = extent
        return state.lookup

    def _is_worthwhile(self, state: RequestState[Found], tokens: int) -> bool:
        if state.worthwhile is None:  # once, although vLLM may repeat its question at every step
            others = len(self._timings) - 1
            state.worthwhile = not self._uses_break_even or self.break_even.should_fetch(
                tokens, others
            )
        if not state.worthwhile:
            state.unloaded = Unloaded.BREAK_EVEN
        return state.worthwhile

    def _start_load(self, state: RequestState[Found], size_bytes: int) -> float:
        """Record that the request waits for its hit from now on; return the load's time limit."""
        if state.pending is not None:  # a refresh would undo what a failed load records
            state.pending.cancel()
            state.pending = None
        prefill_s = self.break_even.prefill_s(state.hit_tokens - state.local_tokens) or 0.0
        return max(_LOAD_BASE_S + size_bytes / BYTES_PER_S_MIN, prefill_s)

    def _observe_load(
        self, state: RequestState[Found], seconds: float, arrived: int, wanted: int
    ) -> None:
        """Record a load's own time. Its request may wait much longer for its turn to run."""
        tokens = state.hit_tokens - state.local_tokens
        state.has_failed_load |= arrived < wanted
        self.break_even.observe_fetch(tokens, seconds * wanted / max(arrived, 1))

    def _record_cached(
        self, state: RequestState[Found], start: int, end: int, blocks: tuple[LocatedBlock, ...]
    ) -> None:
        """Record the positions that came from the cluster. They are billed if the request runs."""
        timing = self._timings.get(state.request.request_id)
        if timing is not None and not timing.prefill_started_s:
            timing.cached_tokens = max(0, min(end, state.request.num_tokens - 1) - start)
            timing.cached_start, timing.cached_blocks = start, blocks

    def _count_unloaded(self, state: RequestState[Found]) -> None:
        """Count the stored tokens that a request has computed."""
        if state.start_tokens is None:
            return
        self._poll(state)
        reason = Unloaded.LOAD_FAILED if state.has_failed_load else state.unloaded
        loadable_end = max(state.start_tokens, state.loadable_tokens)
        if tokens := loadable_end - state.start_tokens:
            process_metrics().record_unloaded(tokens, reason)
            if warning := _UNLOADED_WARNINGS.get(reason):
                self._warn_of_tokens(warning, tokens)
        if state.found_tokens > loadable_end:
            process_metrics().record_unloaded(state.found_tokens - loadable_end, Unloaded.NO_STATE)

    def _count_unsaved(self, tokens: int) -> None:
        if tokens > 0:
            process_metrics().record_unsaved(tokens)
            self._warn_of_tokens(_UNSAVED_WARNING, tokens)

    def _warn_of_tokens(self, warning: str, tokens: int) -> None:
        self._tokens_to_log[warning] += tokens
        if time.monotonic() >= self._warn_at_s:
            self._log_tokens()

    def _log_tokens(self) -> None:
        for warning, tokens in self._tokens_to_log.items():
            _LOG.warning("%s: tokens=%d", warning, tokens)
        self._tokens_to_log.clear()
        self._warn_at_s = time.monotonic() + _WARN_INTERVAL_S

    def _observe_scheduled(self, state: RequestState[Found]) -> None:
        request = state.request
        if state.start_tokens is None:
            state.start_tokens = request.num_computed_tokens
        timing = self._timings[request.request_id]
        if timing.prefill_started_s:
            return
        timing.prefill_started_s = time.monotonic()
        timing.prefill_tokens = request.num_tokens - request.num_computed_tokens
        self._prefilling[request.request_id] = request
        # Only now are the tokens used: every rank has loaded them, and the request runs.
        start, usage = timing.cached_start, self.client.core.operations.usage
        usage.record(timing.cached_blocks, start, start + timing.cached_tokens)

    def _observe_first_token(self, request: Any) -> None:
        if request.num_output_tokens and self._prefilling.pop(request.request_id, None):
            timing = self._timings[request.request_id]
            timing.ttft_s = max(0.0, time.time() - request.arrival_time)
            prefill_s = time.monotonic() - timing.prefill_started_s
            self.break_even.observe_prefill(timing.prefill_tokens, prefill_s)
            state = self._states.get(request.request_id)
            if self.actions and state and state.params.pins and (extras := self._extras(state)):
                self.actions.pin(request, state.params, extras)
