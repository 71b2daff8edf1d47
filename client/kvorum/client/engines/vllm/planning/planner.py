"""The scheduler side of both routes: background lookups, break-even, admission and accounting.

vLLM's scheduler thread calls it. It blocks for at most `_FRESH_WAIT_S` per engine step, unless the
engine has nothing to compute. The calls for one request are, in order:

1. `arrived` starts its lookup, and that the copy of its remote blocks to the host node.
2. `before_step` precedes every step, and undoes its load if its adapter or the weights changed,
   or audits have found wrong KV.
3. The route's `match` is repeated in each step until vLLM has room, and decides what to load.
4. The route's `allocated` follows when it has pages, and again after a load.
5. `observe_step` follows every step in which it runs. After a preemption, it is back at 3.
6. `finished` is for its end, and `forget` for that of its last copy.
"""

from __future__ import annotations

import functools
import logging
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from concurrent import futures
from typing import Any, Final, Generic, NamedTuple, Protocol

from kvorum.client import Client, Fingerprint, KeyExtras
from kvorum.client.engines.shared.admission import SaveAdmission
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.engines.shared.break_even import PREFILL_TOKENS_MIN, BreakEven
from kvorum.client.engines.shared.load_queue import LoadQueue
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.engines.shared.request_pins import PinLimits
from kvorum.client.engines.shared.settings import ConnectorSettings, process_metrics
from kvorum.client.engines.shared.sources import count_by_source
from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.auditor import Auditor
from kvorum.client.engines.vllm.identity import RequestKeys
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.planning.actions import BlockKeys, RequestActions, Spans
from kvorum.client.engines.vllm.provenance.origins import Origin
from kvorum.client.engines.vllm.provenance.tracker import Provenance
from kvorum.client.engines.vllm.provenance.transfer_params import unknown_param
from kvorum.client.engines.vllm.request_state import (
    Audit,
    Found,
    LoadPhase,
    Lookup,
    Phase,
    RequestState,
    Timing,
)
from kvorum.client.engines.vllm.waiting.idle import IdleWait
from kvorum.client.engines.vllm.waiting.prefetch import DELAYED_REQUESTS_MAX, Prefetch, Prefetcher
from kvorum.client.lowlevel import access
from kvorum.client.monitoring.metrics import Unloaded
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.core.status.supply import Source

_LOG: Final = logging.getLogger("vllm.kvorum")

_LOOKUP_THREADS: Final = 4
_LOOKUP_WAIT_S_MAX: Final = 5.0
"""Longest delay of a request by its lookup, including the wait for a thread."""
_LOOKUP_BUDGET_S_MAX: Final = 3.0
"""Of a lookup in a busy engine. The rest of `_LOOKUP_WAIT_S_MAX` is for the wait for a thread."""
_LATE_SHARE: Final = 0.75
"""A lookup that takes this share of its budget has timed out: a host node stops searching early."""
_FRESH_WAIT_S: Final = 0.005
"""Time that a step waits for a new lookup. Otherwise the request loses a step, 15 ms or more."""
_REFRESH_S: Final = limits.LEASE_S_DEFAULT / 2
"""Age at which the lookup of a waiting request is repeated, which renews its lease."""
RETRY_STEPS: Final = 2
"""The step that is being planned, and the one in which vLLM asks again."""
_LOAD_BASE_S: Final = 1.0
SAVE_QUEUE_S_MAX: Final = 60.0
"""A save that waited this long for a thread is dropped."""
_REASONS_MAX: Final = 32
_OWN_WAITS: Final = frozenset({"WAITING", "WAITING_FOR_REMOTE_KVS", "PREEMPTED", "RUNNING"})
"""The statuses in which a request that gets no tokens waits for the cache, or for pages."""
_DEFAULT_PARAMS: Final = RequestParams()
_UNSAVED_PARAMS: Final = RequestParams(save=False)
_WARN_INTERVAL_S: Final = 10.0
_UNSAVED_WARNING: Final = "Kvorum saves skipped, because stores are too slow or fail"
_UNVERIFIED_WARNING: Final = "Kvorum saves skipped, because the origin of their KV is unknown"
_NON_FINITE_WARNING: Final = "Kvorum saves refused, because their KV has a NaN or an infinity"
_UNKNOWN_PARAM_WARNING: Final = (
    "Kvorum does not save or audit requests with the key %s in kv_transfer_params, "
    "because it may change their KV"
)
_GIVEN_UP_WARNING: Final = "Kvorum hits recomputed, because earlier loads were too slow"
_UNLOADED_WARNINGS: Final = {
    Unloaded.HOST_CACHE: "Kvorum hits recomputed, because the host cache has no room",
    Unloaded.LOOKUP_LATE: "Kvorum hits recomputed, because their lookups ended too late",
}


class Checks(NamedTuple):
    """What keeps an engine from using or saving wrong KV."""

    keys: RequestKeys
    provenance: Provenance
    auditor: Auditor


class Announcer(Protocol):
    """Tells a router which KV the engine's host has."""

    def finished(self, state: RequestState[Any]) -> None:
        """Announce the KV of a request that has ended."""

    def withdraw(self) -> None:
        """Remove all that was announced."""

    def close(self) -> None:
        """Stop using the client."""


class Planner(ABC, Generic[Found]):
    """Tracks the requests of one engine. A route adds its transfers.

    Attributes:
        actions: set if requests may have parameters for Kvorum, or shared contexts are pinned.
        announcer: set if the engine publishes KV events.
        may_save: False if the engine only loads.
        may_load: False if it only saves.
        idle: where the engine waits instead of taking empty steps.
        is_traced: whether vLLM exports spans.
        is_paused: returns whether a caller has paused the engine, and so waits for the saves.
    """

    def __init__(self, settings: ConnectorSettings, client: Client, checks: Checks) -> None:
        self.client = client
        self.actions: RequestActions | None = None
        self.announcer: Announcer | None = None
        self.may_save = True
        self.may_load = True
        self.idle = IdleWait(checks.provenance.steps)
        self.is_traced = False
        self.is_paused: Callable[[], bool] = lambda: False
        self.break_even = BreakEven()
        self._admission = SaveAdmission()
        self._accepts_params = True
        self._has_contexts = False
        self._settings = settings
        self._uses_break_even = settings.break_even
        self.provenance = checks.provenance
        self.auditor = checks.auditor
        self.auditor.connect(client)
        self._is_stopped = False
        """Whether `Auditor.must_stop` has been applied."""
        self._keys = checks.keys
        self._load_queue = LoadQueue(_LOAD_BASE_S, uses_break_even=settings.break_even)
        waits = LoadQueue(_LOAD_BASE_S, uses_break_even=settings.break_even)
        self._prefetcher = Prefetcher(waits, self.idle.wake)
        self._computed_tokens = 0
        self._threads = futures.ThreadPoolExecutor(_LOOKUP_THREADS, "kvorum-lookup")
        self._states: dict[str, RequestState[Found]] = {}
        self._timings: dict[str, Timing] = {}
        self._prefilling: dict[str, Request] = {}
        self._waited_s = 0.0
        self._logged_reasons: set[str] = set()
        self._logged_params: set[str] = set()
        self._tokens_to_log: Counter[str] = Counter()
        self._warn_at_s = 0.0

    @abstractmethod
    def _find(self, tokens: list[int], extras: KeyExtras, budget_s: float | None = None) -> Found:
        """Look tokens up. Runs in a thread."""

    @abstractmethod
    def _extent(self, found: Found, usable_tokens: int) -> tuple[int, int]:
        """Return a request's `found_tokens` and `loadable_tokens`."""

    @abstractmethod
    def _list_blocks(self, found: Found, epoch: int) -> HitBlocks:
        """Return the blocks that a lookup has found."""

    @abstractmethod
    def _without(self, found: Found, keys: set[bytes]) -> Found:
        """Return what a lookup would have found if the blocks with these keys were missing."""

    @abstractmethod
    def _at_home(self, found: Found) -> int:
        """Return the leading tokens of a hit that no other host node has to provide."""

    @abstractmethod
    def block_keys(self) -> BlockKeys:
        """Return how tokens map to blocks."""

    @abstractmethod
    def spans(self) -> Spans | None:
        """Return how full attention is stored; None if the model has none."""

    @abstractmethod
    def saving_requests(self) -> set[str]:
        """Return the ids of at least those finished requests whose saves have not all ended."""

    @abstractmethod
    def connect(self, fingerprint: Fingerprint) -> None:
        """Replace `client` while no transfer runs; raises `KvorumError` and then keeps it."""

    @abstractmethod
    def _blocks_to_load(self, found: Found, usable_tokens: int) -> Sequence[LocatedBlock]:
        """Return the blocks that a load of a hit would fetch here, in order. Runs in a thread."""

    @abstractmethod
    def _has_transfers(self) -> bool:
        """Return whether any transfer is running."""

    def start_actions(self, pin_limits: PinLimits, *, accepts_params: bool) -> None:
        """Set `actions` for the present client, if the options need them."""
        if self.actions is None and (accepts_params or pin_limits.has_contexts):
            self._accepts_params = accepts_params
            self._has_contexts = pin_limits.has_contexts
            store = self._settings.open_store()
            self.actions = RequestActions(store, self.client, self.block_keys(), pin_limits)

    def arrived(self, request: Request) -> None:
        """Start the lookup of a new request."""
        self.idle.stay_awake()
        self._follow_audits()  # an idle engine takes no steps
        state = self.state(request)
        if state.origin is None and state.adapter.done():
            self.provenance.assign(state)  # in `match`, new hashes would cost a step

    def state(self, request: Request) -> RequestState[Found]:
        """Return a request's state. A new, preempted or outdated request starts its lookup."""
        state = self._states.get(request.request_id)
        if state is None or state.preemptions != request.num_preemptions:
            return self._start(request, state, restarts=0)
        if state.phase is Phase.OUTDATED:
            return self._start(request, state, state.restarts + 1)
        return state

    def hit_sources(self, request: Request, external_tokens: int) -> Counter[Source]:
        """Divide the tokens for which a request has just got pages by their source."""
        state = self._states[request.request_id]
        start = state.local_tokens
        return count_by_source(state.sources, start, start + external_tokens)

    def before_step(self, free_pages: Callable[[Request], bool]) -> None:
        """Wait if the step would be empty, and undo the loads whose KV must not be used."""
        if self.idle.may_wait and self._awaits_cache():
            self.idle.wait(has_other_events=self._has_other_events())
        self._follow_audits()

        def free_if_outdated(request: Request) -> bool:
            state = self._states[request.request_id]
            return self.provenance.is_outdated(state) and free_pages(request)

        self.undo_loads(free_pages if self.is_suspended else free_if_outdated)

    def observe_step(self, output: Any) -> None:
        """Check the adapters and take the measurements of the step that `output` describes."""
        self._waited_s = 0.0
        self.provenance.steps.plan(output)
        has_given_up = self._prefetcher.step(time.monotonic(), output.total_num_scheduled_tokens)
        if has_given_up or output.total_num_scheduled_tokens:
            self.idle.stay_awake()
        for request in list(self._prefilling.values()):
            self._observe_first_token(request)
        for request_id, tokens in output.num_scheduled_tokens.items():
            self._observe_scheduled(self._states[request_id], tokens)
        self._computed_tokens += output.total_num_scheduled_tokens
        self.provenance.observe_step(self._states[at] for at in output.num_scheduled_tokens)

    def finished(self, request: Request) -> dict[str, Any] | None:
        """Record a request's metrics, file it, and return the `kv_transfer_params` to respond."""
        self.provenance.adapters.confirm()  # an in-process engine may take no further step
        self.idle.stay_awake()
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
        if self.announcer:
            self.announcer.finished(state)
        return {"kvorum": {"error": state.error}} if state.error else None

    def forget(self, request_id: str) -> None:
        """Drop the state of a request that will start no further transfer."""
        if (state := self._states.pop(request_id, None)) is not None:
            self._release_state(state)
        self.provenance.foreign.requests.discard(request_id)

    def origin_of(self, request: Request) -> Origin | None:
        """Return the origin of an unfinished request, once it has one."""
        state = self._states.get(request.request_id)
        return state.origin if state else None

    def host_tokens(self, state: RequestState[Found]) -> int:
        """Return the leading tokens of a finished request that its host may have for a next one."""
        if state.lookup is None or state.is_disputed or not self.provenance.is_known(state):
            return 0
        if state.unknown_param:
            return 0
        found = state.lookup.found
        at_home = self._at_home(found)
        # What vLLM had itself was neither copied from another host nor saved.
        if at_home < min(found.tokens, state.local_tokens):
            return at_home
        return state.end_tokens

    def undo_loads(self, free_pages: Callable[[Request], bool]) -> None:
        """Make waiting requests give up their loaded pages, and load them again before they run."""
        for request_id, state in self._states.items():
            if state.phase is Phase.LOADING and free_pages(state.request):
                state.advance(Phase.OUTDATED)
                if not self._timings[request_id].prefill_started_s:
                    self._timings[request_id] = Timing()

    @property
    def is_suspended(self) -> bool:
        """Whether every request bypasses the cache for now."""
        return self._keys.suspended is not None or self._is_stopped

    def resume(self, variant: str) -> None:
        """Look waiting and later requests up with the keys of a variant of the weights."""
        self._keys.variant = variant
        self._keys.suspended = None

    def suspend(self, reason: str) -> None:
        """Start no more transfers under the present keys."""
        if self.announcer:
            self.announcer.withdraw()
        self._drop_lookups()
        self._keys.suspended = reason

    def close(self) -> None:
        """End the lookups and close the client."""
        self._threads.shutdown(cancel_futures=True)
        self._log_tokens()
        if self.announcer:
            self.announcer.close()
        if self.actions:
            self.actions.close()
        self.auditor.close()
        self.client.close()
        self.idle.close()

    def _awaits_cache(self) -> bool:
        if self._prefetcher.is_awaited or self._has_transfers():
            return True
        return any(state.pending and not state.pending.done() for state in self._states.values())

    def _has_other_events(self) -> bool:
        """Return whether a request may wait for another connector, a grammar or more input."""
        statuses = {state.request.status.name for state in self._states.values()}
        return self.provenance.foreign.has_other_connectors or not statuses <= _OWN_WAITS

    def _follow_audits(self) -> None:
        if self.auditor.refresh():
            self.provenance.origins.invalidate_all()  # vLLM's own caches have the earlier hits
        if self.auditor.must_stop and not self._is_stopped:
            self._drop_lookups()
        self._is_stopped = self.auditor.must_stop

    def _drop_lookups(self) -> None:
        for request_id, state in self._states.items():
            if self._poll(state):  # without a lookup it has saved nothing
                self._file(state, self._timings.get(request_id))
            state.drop_lookup()
            self._prefetcher.release(state.prefetch)
            if state.phase is Phase.WAITING:
                state.advance(Phase.OUTDATED)

    def _start(
        self, request: Request, earlier: RequestState[Found] | None, restarts: int
    ) -> RequestState[Found]:
        """Create the state of a request that has no pages."""
        if earlier is not None:
            self._prefetcher.release(earlier.prefetch)
            self._count_unloaded(earlier)
            self._count_unverified(earlier)
            if request.lora_request and earlier.start_tokens is not None:  # its keys may change
                self._file(earlier, self._timings.get(request.request_id))
        state: RequestState[Found] = RequestState(
            request,
            request.num_preemptions,
            restarts,
            usable_tokens=request.num_tokens - 1,
            adapter=self.provenance.expect(request, restarts, self._threads),
            pending_since_s=time.monotonic(),
            prefetch=Prefetch((request.priority, request.arrival_time)),
            # Other connectors add keys of their own while the request runs.
            unknown_param=earlier.unknown_param if earlier else unknown_param(request),
        )
        self._states[request.request_id] = state
        self._timings.setdefault(request.request_id, Timing())
        given = request.kv_transfer_params if isinstance(request.kv_transfer_params, dict) else {}
        if given.get("do_remote_prefill"):
            state.load = LoadPhase.REMOTE
            return state
        if earlier is not None:
            state.params, state.error = earlier.params, earlier.error
        elif given.get("kvorum") is not None:
            state.params, state.error = self._parse(given["kvorum"])
        if state.unknown_param:
            self._ignore_params(state, state.unknown_param)
        self._start_lookup(state)
        return state

    def _ignore_params(self, state: RequestState[Found], name: str) -> None:
        """Keep a request with an unknown transfer parameter from pinning and filing."""
        if state.params.pins or state.params.user is not None:
            state.error = f"not saved, because of the key {name} in kv_transfer_params"
        state.params = RequestParams(save=state.params.save)
        # Callers choose the names, so they must not use up the limit of `_warn_once`.
        if name not in self._logged_params and len(self._logged_params) < _REASONS_MAX:
            self._logged_params.add(name)
            _LOG.warning(_UNKNOWN_PARAM_WARNING, name)

    def _release_state(self, state: RequestState[Found]) -> None:
        """Count what a finished request has not loaded or saved, and cancel its lookup."""
        self._prefetcher.release(state.prefetch)
        self._count_unloaded(state)
        if not self._count_unverified(state):
            self._count_unsaved(state.complete_tokens - state.saved_tokens)
        if state.pending is not None:
            state.pending.cancel()

    def _prepare_match(self, request: Request, local_tokens: int) -> RequestState[Found] | None:
        """Return the state of a request without pages; None if vLLM must ask again."""
        state = self.state(request)
        if self.provenance.is_outdated(state):
            state.advance(Phase.OUTDATED)
            state = self.state(request)
        state.local_tokens = local_tokens
        if state.origin is not None:
            return state
        if self._wait_briefly(state, state.adapter):
            return None
        if not self.provenance.assign(state):
            return state
        # With other hashes, vLLM's own hit is no longer `local_tokens`.
        self.idle.stay_awake(RETRY_STEPS)
        return None

    def _allocated(self, request: Request, external_tokens: int) -> RequestState[Found]:
        state = self.state(request)
        state.advance(Phase.LOADING if external_tokens else Phase.ALLOCATED)
        self._prefetcher.release(state.prefetch)
        if external_tokens:
            self.provenance.foreign.claim_load(request.request_id)
        return state

    def _starts_whole_audit(self, state: RequestState[Found], end: int) -> bool:
        """Choose whether to compute a hit up to `end` without any cache; vLLM then asks again.

        It also asks again while the request waits for another one's audit.
        """
        state.is_disputed = self.auditor.is_disputed(state)
        would_load = state.loadable_tokens > state.local_tokens
        if state.load is not LoadPhase.UNDECIDED or not (would_load or (state.is_disputed and end)):
            return False
        if self._waits_for_audit(state):
            return True
        # Many may run at once to verify suspects, because those requests cannot load in any case.
        if not self.auditor.consider_suspects(state):
            others = self._states.values()
            if any(other.audit and other.load is LoadPhase.AUDITED for other in others):
                return False
            if not self.auditor.consider_whole(state, end):
                return False
        state.load = LoadPhase.AUDITED
        self.provenance.isolate(state)
        self.idle.stay_awake(RETRY_STEPS)
        return True

    def _waits_for_audit(self, state: RequestState[Found]) -> bool:
        """An audit of a shared prefix ends sooner than a prefill of all that follows it."""
        if state.lookup and self.auditor.is_outdated(state.lookup):
            state.drop_lookup()
            self._start_lookup(state)
            return True
        if not self.auditor.is_verifying(state.lookup):
            return False
        now_s = time.monotonic()
        state.audit_wait_s = state.audit_wait_s or now_s
        return now_s < state.audit_wait_s + _LOOKUP_WAIT_S_MAX

    def _end_audit(self, state: RequestState[Found], audit: Audit) -> None:
        if state.lookup is not None and self.provenance.is_known(state):
            self.auditor.conclude(state.request.request_id, audit)

    def _may_save(self, state: RequestState[Found]) -> bool:
        return self._would_save(state) and not state.unknown_param

    def _would_save(self, state: RequestState[Found]) -> bool:
        return self.may_save and state.params.save and not state.is_disputed

    def _file(self, state: RequestState[Found], timing: Timing | None) -> None:
        """File the blocks that a request may have saved under its user."""
        has_run = timing is not None and timing.prefill_started_s
        is_filed = state.params.user is not None and state.params.save
        if self.actions and is_filed and has_run and (extras := self._extras(state)):
            self.actions.file(state.request, state.params, extras)

    def _parse(self, given: object) -> tuple[RequestParams, str | None]:
        """Return a request's parameters, and why they are ignored."""
        if self.actions is None or not self._accepts_params:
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
        return (lambda: self._compute_extras(state)) if state.pending else None

    def _compute_extras(self, state: RequestState[Found]) -> KeyExtras:
        if self._is_stopped:
            raise UnavailableError("audits have stopped this engine's use of the cache")
        return self._keys.extras(state.request, state.adapter.result().identity)

    def _warn_once(self, message: str, reason: str) -> None:
        if reason not in self._logged_reasons and len(self._logged_reasons) < _REASONS_MAX:
            self._logged_reasons.add(reason)
            _LOG.warning(message, reason)

    def _trace(
        self, name: str, request: Request, started_s: float, ended_s: float, **values: int
    ) -> None:
        """Export a span in the trace of a request. The times are monotonic."""
        if self.is_traced:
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

    def _needs_lookup(self, state: RequestState[Found], usable_tokens: int) -> bool:
        """Return whether the cluster could extend vLLM's own hit towards `usable_tokens`."""
        is_short = state.local_tokens >= usable_tokens
        may_load = state.phase is Phase.WAITING and state.load is not LoadPhase.REMOTE
        return may_load and not is_short and not releases.skips_loads(state.request)

    def _is_waiting(self, state: RequestState[Found]) -> bool:
        """Return whether the request must wait for its lookup until a later step."""
        lookup, now = self._poll(state), time.monotonic()
        if lookup is not None and state.pending is None and now > lookup.started_s + _REFRESH_S:
            self._start_lookup(state)
        may_wait = state.pending is not None and self._wait_briefly(state, state.pending)
        is_pending = self._poll(state) is None and state.pending is not None
        state.unloaded = Unloaded.LOOKUP_LATE if is_pending else Unloaded.NOT_REQUESTED
        return is_pending and may_wait

    def _expects_lookup(self, state: RequestState[Found]) -> bool:
        """Return whether a request's first lookup is running, and not yet overdue."""
        is_pending = self._poll(state) is None and state.pending is not None
        return is_pending and time.monotonic() < state.pending_since_s + _LOOKUP_WAIT_S_MAX

    def _wait_briefly(self, state: RequestState[Found], task: futures.Future[Any]) -> bool:
        """Wait for a task of a new lookup; return whether to wait on in a later step."""
        now = time.monotonic()
        wait_s = _FRESH_WAIT_S - max(now - state.pending_since_s, self._waited_s)
        if wait_s > 0:
            futures.wait([task], wait_s)
            self._waited_s += time.monotonic() - now
        return not task.done() and now < state.pending_since_s + _LOOKUP_WAIT_S_MAX

    def _start_lookup(self, state: RequestState[Found]) -> None:
        state.pending_since_s = time.monotonic()
        tokens = state.request.all_token_ids[:]
        budget_s = self._lookup_budget_s(state)
        state.pending = self._threads.submit(self._look_up, state, tokens, budget_s)
        state.pending.add_done_callback(self.idle.wake)

    def _lookup_budget_s(self, state: RequestState[Found]) -> float | None:
        """Return the cost of recomputing, within limits; None for the client's default.

        The default is about one prefill. In a busy engine, a miss delays the other requests too.
        And no request waits for a repeated lookup.
        """
        if len(self._states) == 1 and state.lookup is None:
            return None
        prefill_s = self.break_even.prefill_s(state.request.num_tokens) or 0.0
        cost_s = prefill_s * min(len(self._states), DELAYED_REQUESTS_MAX)
        return max(limits.LOOKUP_BUDGET_S_CAP, min(cost_s, _LOOKUP_BUDGET_S_MAX))

    def _look_up(
        self, state: RequestState[Found], tokens: list[int], budget_s: float | None
    ) -> Lookup[Found] | None:
        """Run in a thread. None means that the request bypasses the cache."""
        request = state.request
        try:
            extras, started_s = self._compute_extras(state), time.monotonic()
            client = self.client
            self._prefetcher.connect(client)
            found = self._find(tokens, extras, budget_s)
            ended_s = time.monotonic()
            self._trace("lookup", request, started_s, ended_s, hit_tokens=found.tokens)
            is_late = budget_s is not None and ended_s - started_s > _LATE_SHARE * budget_s
            lookup = self._screen(request, found, extras, started_s)._replace(is_late=is_late)
            if self._expects_load(state, lookup):
                blocks = self._blocks_to_load(lookup.found, state.usable_tokens)
                self._prefetcher.start(state.prefetch, client, blocks)
        except (KvorumError, OSError) as error:
            if not self.is_suspended:  # the connector has logged that
                self._warn_once("request bypasses Kvorum: %s", str(error))
        except Exception:  # noqa: BLE001  # raising it in the scheduler would stop the engine
            _LOG.exception("Kvorum lookup failed")
        else:
            return lookup
        return None

    def _expects_load(self, state: RequestState[Found], lookup: Lookup[Found]) -> bool:
        """Run in a thread. A copy of a hit that is then computed would only load the network."""
        if not self.may_load or lookup.suspects or releases.skips_loads(state.request):
            return False
        tokens = self._extent(lookup.found, state.usable_tokens)[1] - state.local_tokens
        if tokens <= 0 or not self._uses_break_even:
            return True
        return not self.break_even.is_slower(tokens, max(len(self._timings) - 1, 0))

    def _screen(
        self, request: Request, found: Found, extras: KeyExtras, started_s: float
    ) -> Lookup[Found]:
        """Run in a thread. Cut off and delete the blocks that audits have removed."""
        ledger = self.auditor.ledger(is_needed=self._extent(found, limits.PROMPT_TOKENS_MAX)[1] > 0)
        if not ledger.epoch:
            blocks = functools.cache(lambda: self._list_blocks(found, 0))
            return Lookup(found, extras, started_s, 0, blocks)
        left = self.auditor.screen(request, self._list_blocks(found, ledger.epoch), ledger)
        usable = self._without(found, left.unusable) if left.unusable else found
        return Lookup(usable, extras, started_s, ledger.epoch, lambda: left.blocks, left.suspects)

    def _poll(self, state: RequestState[Found]) -> Lookup[Found] | None:
        """Return the request's latest finished lookup."""
        if state.pending is not None and state.pending.done():
            lookup, state.pending = state.pending.result(), None
            if lookup is not None and state.lookup and not lookup.replaces(state.lookup):
                return state.lookup
            state.lookup = lookup
            found_tokens = lookup.found.tokens if lookup else 0
            state.saved_tokens = max(found_tokens, min(state.saved_tokens, state.complete_tokens))
            if lookup is not None:
                extent = self._extent(lookup.found, state.usable_tokens)
                state.found_tokens, state.loadable_tokens = extent
        return state.lookup

    def _is_worthwhile(self, state: RequestState[Found], tokens: int) -> bool:
        if state.load is LoadPhase.AUDITED and state.audit:
            state.unloaded = state.audit.reason
            return False
        if state.is_disputed or (state.lookup and state.lookup.suspects):
            state.audit = None
            state.unloaded = Unloaded.DISPUTED
            return False
        if state.load is LoadPhase.UNDECIDED:  # vLLM may repeat its question at every step
            others = len(self._timings) - 1
            is_faster = not self._uses_break_even or self.break_even.should_fetch(tokens, others)
            state.load = LoadPhase.WANTED if is_faster else LoadPhase.DECLINED
        # That is not final: the queue may be empty by the time that the request has room.
        is_behind = state.load is LoadPhase.WANTED and self._load_queue.is_too_slow_for(tokens)
        if is_behind or state.load is LoadPhase.DECLINED:
            state.unloaded = Unloaded.BREAK_EVEN
            return False
        return state.load is not LoadPhase.GIVEN_UP

    def _start_load(self, state: RequestState[Found], key: Hashable, size_bytes: int) -> float:
        """Record that the request waits for its hit from now on; return the load's time limit."""
        if state.pending is not None:  # a refresh would undo what a failed load records
            state.pending.cancel()
            state.pending = None
        if state.load is LoadPhase.WANTED:
            state.load = LoadPhase.QUEUED
        if state.lookup is not None:
            self.auditor.observe_load(state.lookup)
        tokens = max(0, state.hit_tokens - state.local_tokens)
        return self._load_queue.add(key, tokens, size_bytes, time.monotonic())

    def _observe_load(
        self, state: RequestState[Found], seconds: float, arrived: int, wanted: int
    ) -> None:
        """Record a load's own time. Its request may wait much longer for its turn to run."""
        tokens = state.hit_tokens - state.local_tokens
        if arrived < wanted:
            state.load = LoadPhase.FAILED
        seconds += state.prefetch.waited_s
        self.break_even.observe_fetch(tokens, seconds * wanted / max(arrived, 1))

    def _observe_given_up(self, state: RequestState[Found]) -> None:
        state.load = LoadPhase.GIVEN_UP
        state.audit = None
        self._warn_of_tokens(_GIVEN_UP_WARNING, max(0, state.hit_tokens - state.local_tokens))

    def _record_cached(
        self, state: RequestState[Found], start: int, end: int, blocks: tuple[LocatedBlock, ...]
    ) -> None:
        """Record the positions that came from the cluster. They are billed if the request runs."""
        timing = self._timings.get(state.request.request_id)
        if timing is not None and not timing.prefill_started_s:
            timing.cached_tokens = max(0, min(end, state.request.num_tokens - 1) - start)
            timing.cached_start, timing.cached_blocks = start, blocks
            end = start + timing.cached_tokens
            timing.cached_sources = count_by_source(state.sources, start, end)

    def _count_unloaded(self, state: RequestState[Found]) -> None:
        """Count the stored tokens that a request has computed."""
        if state.start_tokens is None:
            return
        self._poll(state)
        has_failed = state.load in (LoadPhase.FAILED, LoadPhase.GIVEN_UP)
        has_failed |= state.prefetch.is_given_up
        reason = Unloaded.LOAD_FAILED if has_failed else state.unloaded
        loadable_end = max(state.start_tokens, state.loadable_tokens)
        if tokens := loadable_end - state.start_tokens:
            process_metrics().record_unloaded(tokens, reason)
            warning = _UNLOADED_WARNINGS.get(reason)
            if warning := _GIVEN_UP_WARNING if state.prefetch.is_given_up else warning:
                self._warn_of_tokens(warning, tokens)
        if state.found_tokens > loadable_end:
            process_metrics().record_unloaded(state.found_tokens - loadable_end, Unloaded.NO_STATE)

    def _count_unverified(self, state: RequestState[Found]) -> bool:
        """Count a request's computed tokens if their origin is unknown; return whether it is."""
        has_lookup = self._poll(state) is not None or state.pending is not None
        has_keys = has_lookup and not state.unknown_param
        if state.start_tokens is None or (has_keys and self.provenance.is_known(state)):
            return False
        tokens = state.end_tokens - max(state.start_tokens, state.saved_tokens)
        is_wanted = self._would_save(state) and state.load is not LoadPhase.REMOTE
        if is_wanted and tokens > 0:
            if has_keys:
                self._count_refused(state, tokens)
            else:  # the log has the reason for its bypass
                process_metrics().record_unverified(tokens)
        return True

    def _count_refused(self, state: RequestState[Found], tokens: int) -> None:
        process_metrics().record_unverified(tokens)
        warning = _UNVERIFIED_WARNING if state.is_finite else _NON_FINITE_WARNING
        self._warn_of_tokens(warning, tokens)
        if not state.is_finite:
            self.auditor.observe_non_finite(state)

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

    def _observe_scheduled(self, state: RequestState[Found], tokens: int) -> None:
        request = state.request
        state.end_tokens = request.num_computed_tokens + tokens
        if state.start_tokens is None:
            state.advance(Phase.RUNNING)
            state.start_tokens = request.num_computed_tokens
        timing = self._timings[request.request_id]
        if timing.prefill_started_s:
            return
        timing.prefill_started_s = time.monotonic()
        timing.prefill_tokens = request.num_tokens - request.num_computed_tokens
        timing.earlier_tokens = self._computed_tokens
        self._prefilling[request.request_id] = request
        # Only now are the tokens used: every rank has loaded them, and the request runs.
        start = timing.cached_start
        access.record_usage(self.client, timing.cached_blocks, start, start + timing.cached_tokens)
        if state.load is not LoadPhase.REMOTE:  # its prefill engine has counted the prompt
            access.record_supply(self.client, timing.cached_sources, request.num_prompt_tokens)
        if timing.cached_tokens:
            self.auditor.policy.observe_hit(timing.cached_tokens)

    def _observe_first_token(self, request: Request) -> None:
        if request.num_output_tokens and request.request_id in self._prefilling:
            del self._prefilling[request.request_id]
            timing = self._timings[request.request_id]
            timing.ttft_s = max(0.0, time.time() - request.arrival_time)
            prefill_s = time.monotonic() - timing.prefill_started_s
            self.break_even.observe_prefill(timing.prefill_tokens, prefill_s)
            if timing.prefill_tokens >= PREFILL_TOKENS_MIN:
                all_tokens = self._computed_tokens - timing.earlier_tokens
                self._load_queue.observe_compute(all_tokens, prefill_s)
                self._prefetcher.waits.observe_compute(all_tokens, prefill_s)
            state = self._states.get(request.request_id)
            if self.actions and state and state.params.pins and (extras := self._extras(state)):
                self.actions.pin(request, state.params, extras)
            if state and self._has_contexts:
                self._observe_context(state)

    def _observe_context(self, state: RequestState[Found]) -> None:
        """Count a request towards a shared context, unless its KV must not be kept."""
        if not state.params.save or state.unknown_param or state.is_disputed:
            return
        if self.actions and self.actions.contexts and (extras := self._extras(state)):
            request, contexts = state.request, self.actions.contexts
            end = min(request.num_prompt_tokens, contexts.tokens_max)
            contexts.submit(request.all_token_ids[:end], extras)
