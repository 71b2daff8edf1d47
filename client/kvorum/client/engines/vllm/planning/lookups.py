"""Looks requests up in the cluster, in threads, so that vLLM's scheduler need not wait."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Sequence, Sized
from concurrent import futures
from typing import Any, Final, Generic, Protocol

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.engines.shared.losses import LostTokens
from kvorum.client.engines.shared.request_owners import RequestOwners
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.planning.actions import BlockKeys, Spans
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.policies import LoadPolicy
from kvorum.client.engines.vllm.planning.reports import OnceLog, Tracer
from kvorum.client.engines.vllm.provenance.request_keys import RequestKeys
from kvorum.client.engines.vllm.request_state import Found, LoadPhase, Lookup, Phase, RequestState
from kvorum.client.engines.vllm.waiting.prefetch import DELAYED_REQUESTS_MAX
from kvorum.client.monitoring.metrics import Unloaded
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.status.account import Cause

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


class HitFinder(Protocol[Found]):
    """How a stored format finds KV. It changes no request, so any thread may call it."""

    @property
    def client(self) -> Client:
        """The client of the present namespace."""

    def find(
        self,
        tokens: list[int],
        extras: KeyExtras,
        budget_s: float | None = None,
        load_tokens: int | None = None,
    ) -> Found:
        """Look tokens up. It blocks. `load_tokens` is a request's `TransferLimits.load_tokens`."""

    def extent(self, found: Found, usable_tokens: int) -> tuple[int, int]:
        """Return a request's `found_tokens` and `loadable_tokens`."""

    def saved_end(self, found: Found) -> int:
        """Return the leading tokens that a request need not save."""

    def deleted_end(self, found: Found) -> int:
        """Return a `Lookup.deleted_end`."""

    def lost(self, found: Found) -> Sequence[LostTokens]:
        """Return a `Lookup.lost`."""

    def describe_keys(self, variant: str) -> str:
        """Return how commands can derive the keys; see `key_layout`."""

    def list_blocks(self, found: Found, epoch: int) -> HitBlocks:
        """Return the blocks that a lookup has found."""

    def without(self, found: Found, keys: set[bytes]) -> Found:
        """Return what a lookup would have found if the blocks with these keys were missing."""

    def at_home(self, found: Found) -> int:
        """Return the leading tokens of a hit that no other host node has to provide."""

    def blocks_to_load(self, found: Found, usable_tokens: int) -> Sequence[LocatedBlock]:
        """Return the blocks that a load of a hit would fetch here, in the order of its prefetch."""

    def block_keys(self) -> BlockKeys:
        """Return how tokens map to blocks."""

    def spans(self) -> Spans | None:
        """Return how full attention is stored; None if the model has none."""


class BackgroundLookups(Generic[Found]):
    """The lookups of one engine. The scheduler's thread calls the public methods.

    A lookup's thread reads its `RequestState` and starts its prefetch, but changes nothing else in
    it. The result stays in `pending` until `poll` applies it, in the scheduler's thread.

    Attributes:
        threads: they also identify the requests' adapters and media.
        is_stopped: whether `Auditor.must_stop` has been applied.
    """

    def __init__(  # noqa: PLR0913  # keyword-only
        self,
        finder: HitFinder[Found],
        keys: RequestKeys,
        *,
        auditor: Auditor,
        load_policy: LoadPolicy,
        tracer: Tracer,
        states: Sized,
        on_end: Callable[[object], None],
    ) -> None:
        self.keys = keys
        self.threads = futures.ThreadPoolExecutor(_LOOKUP_THREADS, "kvorum-lookup")
        self.is_stopped = False
        self._finder = finder
        self._auditor = auditor
        self._load_policy = load_policy
        self._tracer = tracer
        self._states = states
        self._on_end = on_end
        self._waited_s = 0.0
        self._warnings = OnceLog()

    @property
    def is_suspended(self) -> bool:
        """Whether every request bypasses the cache for now."""
        return self.keys.suspended is not None or self.is_stopped

    def start(self, state: RequestState[Found]) -> None:
        """Start a request's lookup, or repeat it."""
        state.pending_since_s = time.monotonic()
        tokens = state.request.all_token_ids[:]
        state.pending = self.threads.submit(self._look_up, state, tokens, self._budget_s(state))
        state.pending.add_done_callback(self._on_end)

    def poll(self, state: RequestState[Found]) -> Lookup[Found] | None:
        """Return the request's latest finished lookup."""
        if state.pending is not None and state.pending.done():
            result, state.pending = state.pending.result(), None
            lookup = None if isinstance(result, Cause) else result
            state.no_lookup = result if isinstance(result, Cause) else Cause.BYPASSED
            if lookup is not None and state.lookup and not lookup.replaces(state.lookup):
                return state.lookup
            state.lookup = lookup
            stored_tokens = self._finder.saved_end(lookup.found) if lookup else 0
            state.saved_tokens = max(stored_tokens, min(state.saved_tokens, state.complete_tokens))
            if lookup is not None:
                extent = self._finder.extent(lookup.found, state.usable_tokens)
                state.found_tokens, state.loadable_tokens = extent
        return state.lookup

    def extras(self, state: RequestState[Found]) -> Callable[[], KeyExtras] | None:
        """Return a blocking function for a request's key extras; None if it bypasses the cache."""
        if lookup := self.poll(state):
            return lambda: lookup.extras
        return (lambda: self._compute_extras(state)) if state.pending else None

    def is_needed(self, state: RequestState[Found], usable_tokens: int) -> bool:
        """Return whether the cluster could extend vLLM's own hit towards `usable_tokens`."""
        is_short = state.local_tokens >= usable_tokens
        may_load = state.phase is Phase.WAITING and state.load is not LoadPhase.REMOTE
        return may_load and not is_short and not releases.skips_loads(state.request)

    def is_waiting(self, state: RequestState[Found]) -> bool:
        """Return whether the request must wait for its lookup until a later step."""
        lookup, now = self.poll(state), time.monotonic()
        if lookup is not None and state.pending is None and now > lookup.started_s + _REFRESH_S:
            self.start(state)
        may_wait = state.pending is not None and self.wait_briefly(state, state.pending)
        is_pending = self.poll(state) is None and state.pending is not None
        state.unloaded = Unloaded.LOOKUP_LATE if is_pending else Unloaded.NOT_REQUESTED
        return is_pending and may_wait

    def wait_briefly(self, state: RequestState[Found], task: futures.Future[Any]) -> bool:
        """Wait for a task of a new lookup; return whether to wait on in a later step."""
        now = time.monotonic()
        wait_s = _FRESH_WAIT_S - max(now - state.pending_since_s, self._waited_s)
        if wait_s > 0:
            futures.wait([task], wait_s)
            self._waited_s += time.monotonic() - now
        return not task.done() and now < state.pending_since_s + _LOOKUP_WAIT_S_MAX

    def waits_for_audit(self, state: RequestState[Found]) -> bool:
        """An audit of a shared prefix ends sooner than a prefill of all that follows it."""
        if state.lookup and self._auditor.is_outdated(state.lookup):
            state.drop_lookup()
            self.start(state)
            return True
        if not self._auditor.is_verifying(state.lookup):
            return False
        now_s = time.monotonic()
        state.audit_wait_s = state.audit_wait_s or now_s
        return now_s < state.audit_wait_s + _LOOKUP_WAIT_S_MAX

    def warn_of_bypass(self, reason: str) -> None:
        """Log why a request bypasses the cache, once for each reason. For any thread."""
        if not self.is_suspended:  # the connector has logged that
            self._warnings.warn("request bypasses Kvorum: %s", reason)

    def submit(self, task: Callable[..., object], *args: object) -> None:
        """Run a task that blocks in one of the threads, unless they are closed."""
        with contextlib.suppress(RuntimeError):
            self.threads.submit(task, *args)

    def end_step(self) -> None:
        """Allow the next step its own `_FRESH_WAIT_S`."""
        self._waited_s = 0.0

    def close(self) -> None:
        """Cancel the queued lookups, and wait for the others."""
        self.threads.shutdown(cancel_futures=True)

    def _budget_s(self, state: RequestState[Found]) -> float | None:
        """Return the cost of recomputing, within limits; None for the client's default.

        The default is about one prefill. In a busy engine, a miss delays the other requests too.
        And no request waits for a repeated lookup.
        """
        if len(self._states) == 1 and state.lookup is None:
            return None
        prefill_s = self._load_policy.break_even.prefill_s(state.request.num_tokens) or 0.0
        cost_s = prefill_s * min(len(self._states), DELAYED_REQUESTS_MAX)
        return max(limits.LOOKUP_BUDGET_S_CAP, min(cost_s, _LOOKUP_BUDGET_S_MAX))

    # The lookups' threads.

    def _look_up(
        self, state: RequestState[Found], tokens: list[int], budget_s: float | None
    ) -> Lookup[Found] | Cause:
        """Return a cause if the request bypasses the cache."""
        request, finder, prefetcher = state.request, self._finder, self._load_policy.prefetcher
        cause = Cause.BYPASSED
        try:
            extras, started_s = self._compute_extras(state), time.monotonic()
            owners = RequestOwners.of(state.params, request.cache_salt)
            cause = Cause.UNREACHABLE
            client = finder.client
            prefetcher.connect(client)
            found = finder.find(tokens, extras, budget_s, state.limits.load_tokens)
            ended_s = time.monotonic()
            self._tracer.span("lookup", request, started_s, ended_s, hit_tokens=found.tokens)
            is_late = budget_s is not None and ended_s - started_s > _LATE_SHARE * budget_s
            deleted_end, lost = finder.deleted_end(found), finder.lost(found)
            _, stored_tokens = finder.extent(found, state.usable_tokens)
            lookup = self._screen(request, found, extras, started_s)
            lost = LostTokens(Cause.REMOVED, stored_tokens), *lost  # if audits have cut it off
            lookup = lookup._replace(
                is_late=is_late, deleted_end=deleted_end, lost=lost, owners=owners
            )
            _, loadable_tokens = finder.extent(lookup.found, state.usable_tokens)
            if not lookup.suspects and self._load_policy.should_prefetch(state, loadable_tokens):
                blocks = finder.blocks_to_load(lookup.found, state.usable_tokens)
                prefetcher.start(state.prefetch, client, blocks)
        except (KvorumError, OSError) as error:
            self.warn_of_bypass(str(error))
        except Exception:  # noqa: BLE001  # raising it in the scheduler would stop the engine
            _LOG.exception("Kvorum lookup failed")
        else:
            return lookup
        return cause

    def _compute_extras(self, state: RequestState[Found]) -> KeyExtras:
        if self.is_stopped:
            raise UnavailableError("audits have stopped this engine's use of the cache")
        adapter, media = state.adapter.result().identity, state.media.result()
        return self.keys.extras(state.request, adapter, media, state.limits.tags)

    def _screen(
        self, request: Request, found: Found, extras: KeyExtras, started_s: float
    ) -> Lookup[Found]:
        """Cut off and delete the blocks that audits have removed."""
        finder = self._finder
        _, loadable_tokens = finder.extent(found, limits.PROMPT_TOKENS_MAX)
        ledger = self._auditor.ledger(is_needed=loadable_tokens > 0)
        if not ledger.epoch:
            blocks = functools.cache(lambda: finder.list_blocks(found, 0))
            return Lookup(found, extras, started_s, 0, blocks)
        left = self._auditor.screen(request, finder.list_blocks(found, ledger.epoch), ledger)
        usable = finder.without(found, left.unusable) if left.unusable else found
        return Lookup(usable, extras, started_s, ledger.epoch, lambda: left.blocks, left.suspects)
