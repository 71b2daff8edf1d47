"""Decides which hits are loaded or prefetched, and which requests save their KV."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Sized
from typing import Any, Final

from kvorum.client.engines.shared.admission import SaveAdmission
from kvorum.client.engines.shared.break_even import PREFILL_TOKENS_MIN, BreakEven
from kvorum.client.engines.shared.load_queue import LoadQueue
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.reports import Prefill
from kvorum.client.engines.vllm.request_state import LoadPhase, RequestState
from kvorum.client.engines.vllm.waiting.prefetch import Prefetcher
from kvorum.client.monitoring.metrics import Unloaded
from kvorum.core.status.account import Cause

_LOAD_BASE_S: Final = 1.0
_LATE_SHARE: Final = 0.75
"""A load that fails after this share of its time has timed out: a host node gives up early."""
SAVE_QUEUE_S_MAX: Final = 60.0
"""A save that waited this long for a thread is dropped."""


class LoadPolicy:
    """Compares loading with computing. Only `should_prefetch` is not for the scheduler's thread.

    Attributes:
        queue: the loads that have not ended.
        prefetcher: orders the copies of remote hits to the host node.
    """

    def __init__(
        self,
        unfinished: Sized,
        auditor: Auditor,
        on_copied: Callable[[], None],
        *,
        is_enabled: bool,
        uses_break_even: bool,
    ) -> None:
        self.is_enabled = is_enabled
        self.break_even = BreakEven()
        self.queue = LoadQueue(_LOAD_BASE_S, uses_break_even=uses_break_even)
        waits = LoadQueue(_LOAD_BASE_S, uses_break_even=uses_break_even)
        self.prefetcher = Prefetcher(waits, on_copied)
        self._unfinished = unfinished
        self._auditor = auditor
        self._uses_break_even = uses_break_even

    def allows(self, state: RequestState[Any]) -> bool:
        """Return whether a request may load anything from the cluster. For any thread."""
        return self.is_enabled and state.limits.allows_cluster and state.limits.load_tokens > 0

    def should_prefetch(self, state: RequestState[Any], loadable_tokens: int) -> bool:
        """Run in a thread. A copy of a hit that is then computed would only load the network."""
        if not self.allows(state) or releases.skips_loads(state.request):
            return False
        if loadable_tokens > state.limits.load_tokens:  # vLLM's own hit decides what is loaded
            return False
        tokens = loadable_tokens - state.local_tokens
        if tokens <= 0 or not self._uses_break_even:
            return True
        return not self.break_even.is_slower(tokens, max(len(self._unfinished) - 1, 0))

    def should_load(self, state: RequestState[Any], tokens: int) -> bool:
        """Return whether a request loads the `tokens` of its hit. If not, record the reason."""
        if state.load is LoadPhase.AUDITED and state.audit:
            state.unloaded = state.audit.reason
            return False
        if state.is_disputed or (state.lookup and state.lookup.suspects):
            state.audit = None
            state.unloaded = Unloaded.DISPUTED
            return False
        if state.load is LoadPhase.UNDECIDED:  # vLLM may repeat its question at every step
            others = len(self._unfinished) - 1
            is_faster = not self._uses_break_even or self.break_even.should_fetch(tokens, others)
            state.load = LoadPhase.WANTED if is_faster else LoadPhase.DECLINED
        # That is not final: the queue may be empty by the time that the request has room.
        is_behind = state.load is LoadPhase.WANTED and self.queue.is_too_slow_for(tokens)
        if is_behind or state.load is LoadPhase.DECLINED:
            state.unloaded = Unloaded.BREAK_EVEN
            return False
        return state.load is not LoadPhase.GIVEN_UP

    def start_load(self, state: RequestState[Any], key: Hashable, size_bytes: int) -> float:
        """Record that the request waits for its hit from now on; return the load's time limit."""
        if state.pending is not None:  # a refresh would undo what a failed load records
            state.pending.cancel()
            state.pending = None
        if state.load is LoadPhase.WANTED:
            state.load = LoadPhase.QUEUED
        if state.lookup is not None:
            self._auditor.observe_load(state.lookup)
        tokens = max(0, state.hit_tokens - state.local_tokens)
        state.load_limit_s = self.queue.add(key, tokens, size_bytes, time.monotonic())
        return state.load_limit_s

    def end_load(self, state: RequestState[Any], seconds: float, arrived: int, wanted: int) -> None:
        """Record a load's own time. Its request may wait much longer for its turn to run."""
        tokens = state.hit_tokens - state.local_tokens
        if arrived < wanted:
            state.load = LoadPhase.FAILED
            is_late = seconds >= _LATE_SHARE * state.load_limit_s
            # Otherwise the host had no room for a copy, or the lease ended in vLLM's queue.
            # Both are far more common than a node that fails between a lookup and its load.
            state.load_failure = Cause.TOO_SLOW if is_late else Cause.EVICTED
        self.prefetcher.end_load(state.prefetch)
        seconds += state.prefetch.waited_s
        self.break_even.observe_fetch(tokens, seconds * wanted / max(arrived, 1))

    def observe_prefill(self, prefill: Prefill) -> None:
        """Record how fast the engine computes."""
        self.break_even.observe_prefill(prefill.tokens, prefill.seconds)
        if prefill.tokens >= PREFILL_TOKENS_MIN:
            self.queue.observe_compute(prefill.all_tokens, prefill.seconds)
            self.prefetcher.waits.observe_compute(prefill.all_tokens, prefill.seconds)


class SavePolicy:
    """Chooses the requests that save, in the scheduler's thread. The format chooses their KV."""

    def __init__(self, *, is_enabled: bool) -> None:
        self.is_enabled = is_enabled
        self.admission = SaveAdmission()

    def wants(self, state: RequestState[Any]) -> bool:
        """Return whether a request would save, if the origin of its KV were known."""
        return self.is_enabled and state.save_tokens_max > 0 and not state.is_disputed

    def allows(self, state: RequestState[Any]) -> bool:
        """Return whether it may save. The caller also checks `Provenance.is_known`."""
        return self.wants(state) and not state.unknown_param
