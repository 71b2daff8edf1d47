"""Follows each request through vLLM's scheduler. `Scheduler` adds the transfers.

vLLM's scheduler thread calls it, and owns every `RequestState`. It blocks only briefly for a new
lookup, unless the engine has nothing to compute. The calls for one request are, in order:

1. `arrived` starts its lookup. A remote hit then starts a prefetch to the host node.
2. `before_step` precedes every step, and undoes its load if its adapter or the weights changed,
   the namespace was invalidated, or audits have found wrong KV.
3. `Scheduler.match` is repeated in each step until vLLM has room, and decides what to load.
4. `Scheduler.allocated` follows when it has pages, and again after a load.
5. `observe_step` follows every step in which it runs. After a preemption, it is back at 3.
6. `finished` is for its end.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, Generic, NamedTuple, Protocol

from kvorum.client import Client, Fingerprint
from kvorum.client.engines.shared.sources import count_by_source
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.options import Options
from kvorum.client.engines.vllm.planning.account import caller_account
from kvorum.client.engines.vllm.planning.actions import ParamsReader, RequestActions
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.conversations import ConversationLabels
from kvorum.client.engines.vllm.planning.deletions import Deletions
from kvorum.client.engines.vllm.planning.inputs import RequestInputs
from kvorum.client.engines.vllm.planning.lookups import BackgroundLookups, HitFinder
from kvorum.client.engines.vllm.planning.policies import LoadPolicy, SavePolicy
from kvorum.client.engines.vllm.planning.reports import RequestMeter, TokenReport, Tracer
from kvorum.client.engines.vllm.provenance.origins import Origin
from kvorum.client.engines.vllm.provenance.request_keys import RequestKeys
from kvorum.client.engines.vllm.provenance.tracker import Provenance
from kvorum.client.engines.vllm.provenance.transfer_params import params_of
from kvorum.client.engines.vllm.request_state import (
    Audit,
    Found,
    LoadPhase,
    Lookup,
    Phase,
    RequestState,
)
from kvorum.client.engines.vllm.waiting.idle import IdleWait
from kvorum.client.engines.vllm.waiting.prefetch import Prefetch
from kvorum.client.lowlevel import access
from kvorum.core.status.supply import Source

RETRY_STEPS: Final = 2
"""The step that is being planned, and the one in which vLLM asks again."""
_OWN_WAITS: Final = frozenset({"WAITING", "WAITING_FOR_REMOTE_KVS", "PREEMPTED", "RUNNING"})
"""The statuses in which a request that gets no tokens waits for the cache, or for pages."""


class EngineContext(NamedTuple):
    """What the connector gives to the planner of its engine. The first three prevent wrong KV."""

    keys: RequestKeys
    provenance: Provenance
    auditor: Auditor
    idle: IdleWait
    is_paused: Callable[[], bool]
    """Returns whether a caller has paused the engine, and so waits for the saves."""
    may_save: bool = True
    may_load: bool = True
    is_traced: bool = False
    model: str = ""
    """The name under which it is served."""
    gpus: int = 1


class Announcer(Protocol):
    """Tells a router which KV the engine's host has."""

    def finished(self, state: RequestState[Any]) -> None:
        """Announce the KV of a request that has ended."""

    def withdraw(self) -> None:
        """Remove all that was announced."""

    def close(self) -> None:
        """Stop using the client."""


class Planner(ABC, Generic[Found]):
    """Tracks the requests of one engine.

    Attributes:
        lookups: finds the hits with the format's `finder`, in its own threads.
        load_policy: decides which hits are loaded, and has the prefetches.
        save_policy: decides which requests save.
        deletions: keeps KV that was deleted from being saved again.
        meter: accounts for the prompts' tokens, and times the requests.
        token_report: counts the tokens that were not loaded or not saved.
        actions: set if requests may pin, or shared contexts are pinned.
        announcers: each adds itself, if the engine publishes KV events.
    """

    def __init__(self, options: Options, finder: HitFinder[Found], engine: EngineContext) -> None:
        self.options = options
        self.finder = finder
        self.provenance = engine.provenance
        self.auditor = engine.auditor
        self.auditor.connect(finder.client)
        self.idle = engine.idle
        self.is_paused = engine.is_paused
        self.states: dict[str, RequestState[Found]] = {}
        self.tracer = Tracer(is_enabled=engine.is_traced)
        self.meter = RequestMeter(self.auditor, engine.gpus)
        self.token_report = TokenReport(self.provenance, self.auditor)
        self.save_policy = SavePolicy(is_enabled=engine.may_save)
        self.load_policy = LoadPolicy(
            self.meter,
            self.auditor,
            self.idle.wake,
            is_enabled=engine.may_load,
            uses_break_even=options.break_even,
        )
        self.lookups = BackgroundLookups(
            finder,
            engine.keys,
            auditor=self.auditor,
            load_policy=self.load_policy,
            tracer=self.tracer,
            states=self.states,
            on_end=self.idle.wake,
        )
        self.deletions = Deletions(
            self.provenance.origins, self.auditor, finder, self.lookups.submit
        )
        self._inputs = RequestInputs(self.provenance, self.lookups, self.states)
        self.announcers: list[Announcer] = []
        self._params = ParamsReader(is_enabled=options.request_params)
        self.actions = self._open_actions()
        self._labels = ConversationLabels(finder, options.open_store)
        self._model = engine.model
        self._describe_engine()

    @abstractmethod
    def connect(self, fingerprint: Fingerprint) -> None:
        """Replace `client` while no transfer runs; raises `KvorumError` and then keeps it."""

    @abstractmethod
    def has_transfers(self) -> bool:
        """Return whether any transfer is running."""

    @abstractmethod
    def cancel_saves(self) -> None:
        """Give up all saves that have not started."""

    @abstractmethod
    def saving_requests(self) -> set[str]:
        """Return the ids of at least those finished requests whose saves have not all ended."""

    @property
    def client(self) -> Client:
        """The client of the present namespace."""
        return self.finder.client

    # The connector's calls.

    def arrived(self, request: Request) -> None:
        """Start the lookup of a new request."""
        self.idle.stay_awake()
        self._follow_cluster()  # an idle engine takes no steps
        state = self.state(request)
        if state.origin is None and state.adapter.done() and state.media.done():
            self._inputs.assign(state)  # in `match`, new hashes would cost a step

    def hit_sources(self, request: Request, external_tokens: int) -> Counter[Source]:
        """Divide the tokens for which a request has just got pages by their source."""
        state = self.states[request.request_id]
        start = state.local_tokens
        return count_by_source(state.sources, start, start + external_tokens)

    def before_step(self, free_pages: Callable[[Request], bool]) -> None:
        """Wait if the step would be empty, and undo the loads whose KV must not be used."""
        if self.idle.may_wait and self._awaits_cache():
            self.idle.wait(has_other_events=self._has_other_events())
        self._follow_cluster()

        def free_if_outdated(request: Request) -> bool:
            state = self.states[request.request_id]
            return self.provenance.is_outdated(state) and free_pages(request)

        self.undo_loads(free_pages if self.lookups.is_suspended else free_if_outdated)

    def observe_step(self, output: Any) -> None:
        """Check the adapters and take the measurements of the step that `output` describes."""
        step_tokens, client = output.total_num_scheduled_tokens, self.client
        self.lookups.end_step()
        self.provenance.steps.plan(output)
        has_given_up = self.load_policy.prefetcher.step(time.monotonic(), step_tokens)
        if has_given_up or step_tokens:
            self.idle.stay_awake()
        for request in list(self.meter.prefilling.values()):
            self._observe_first_token(request)
        for request_id, tokens in output.num_scheduled_tokens.items():
            state = self.states[request_id]
            state.end_tokens = state.request.num_computed_tokens + tokens
            if state.start_tokens is None:
                state.advance(Phase.RUNNING)
                state.start_tokens = state.request.num_computed_tokens
                self.lookups.poll(state)
                self.meter.start_prefill(state, client)
        self.meter.computed_tokens += step_tokens
        scheduled = [self.states[at] for at in output.num_scheduled_tokens]
        self._inputs.observe_step(scheduled)
        self.provenance.observe_step(scheduled)

    def finished(self, request: Request) -> dict[str, Any] | None:
        """Record a request's metrics, forget it, and return the `kv_transfer_params` to respond."""
        self.provenance.adapters.confirm()  # an in-process engine may take no further step
        self.idle.stay_awake()
        self._observe_first_token(request)
        if state := self.states.get(request.request_id):
            self.lookups.poll(state)
            self._label(state)
            for announcer in self.announcers:
                announcer.finished(state)
        account = self.meter.finish(request, self.client)
        response: dict[str, Any] = {}
        if state and state.error:
            response["error"] = state.error
        if state and state.params.account:
            response["account"] = caller_account(state, account)
        self.states.pop(request.request_id, None)
        if state:
            self._release_state(state)
        self.provenance.foreign.requests.discard(request.request_id)
        return {"kvorum": response} if response else None

    def origin_of(self, request: Request) -> Origin | None:
        """Return the origin of an unfinished request, once it has one."""
        state = self.states.get(request.request_id)
        return state.origin if state else None

    def host_tokens(self, state: RequestState[Found]) -> int:
        """Return the leading tokens of a finished request that its host may have for a next one."""
        if state.lookup is None or state.is_disputed or not self.provenance.is_known(state):
            return 0
        if state.unknown_param:
            return 0
        found = state.lookup.found
        at_home = self.finder.at_home(found)
        # What vLLM had itself was neither copied from another host nor saved.
        if at_home < min(found.tokens, state.local_tokens):
            return at_home
        return state.end_tokens

    def undo_loads(self, free_pages: Callable[[Request], bool]) -> None:
        """Make waiting requests give up their loaded pages, and load them again before they run."""
        for request_id, state in self.states.items():
            if state.phase is Phase.LOADING and free_pages(state.request):
                state.advance(Phase.OUTDATED)
                self.meter.undo_load(request_id)

    def suspend(self, reason: str) -> None:
        """Start no more transfers under the present keys."""
        for announcer in self.announcers:
            announcer.withdraw()
        self.drop_lookups()
        self.lookups.keys.suspended = reason

    def resume(self, variant: str, revision: str | None = None) -> None:
        """Use the keys of a variant of the weights, in the namespace of `revision` if given.

        Raises:
            KvorumError: that cannot be opened, so the planner stays suspended.
        """
        earlier = self.client
        if revision is not None and revision != earlier.fingerprint.weights_revision:
            if self.actions:
                self.actions.close()  # its queued work belongs to the earlier namespace
                self.actions = None
            self.connect(replace(earlier.fingerprint, weights_revision=revision))
            self.auditor.connect(self.client)
            earlier.close()
        self.actions = self.actions or self._open_actions()
        self.lookups.keys.variant = variant
        self.lookups.keys.suspended = None
        self._describe_engine()

    def close(self) -> None:
        """End the lookups and close the client."""
        self.lookups.close()
        self.token_report.log()
        for announcer in self.announcers:
            announcer.close()
        if self.actions:
            self.actions.close()
        self._labels.close()
        self.auditor.close()
        self.client.close()
        self.idle.close()

    # The steps that `Scheduler` calls or extends.

    def state(self, request: Request) -> RequestState[Found]:
        """Return a request's state. A new, preempted or outdated request starts its lookup."""
        state = self.states.get(request.request_id)
        if state is None or state.preemptions != request.num_preemptions:
            return self._start(request, state, restarts=0)
        if state.phase is Phase.OUTDATED:
            return self._start(request, state, state.restarts + 1)
        return state

    def prepare_match(self, request: Request, local_tokens: int) -> RequestState[Found] | None:
        """Return the state of a request without pages; None if vLLM must ask again."""
        state = self.state(request)
        if self.provenance.is_outdated(state):
            state.advance(Phase.OUTDATED)
            state = self.state(request)
        state.local_tokens = local_tokens
        if state.origin is not None:
            return state
        if self._inputs.is_waiting(state):
            return None
        if not self._inputs.assign(state):
            return state
        # With other hashes, vLLM's own hit is no longer `local_tokens`.
        self.idle.stay_awake(RETRY_STEPS)
        return None

    def starts_whole_audit(self, state: RequestState[Found], end: int) -> bool:
        """Choose whether to compute a hit up to `end` without any cache; vLLM then asks again.

        It also asks again while the request waits for another one's audit.
        """
        state.is_disputed = self.auditor.is_disputed(state)
        would_load = state.loadable_tokens > state.local_tokens
        if state.load is not LoadPhase.UNDECIDED or not (would_load or (state.is_disputed and end)):
            return False
        if self.lookups.waits_for_audit(state):
            return True
        # Many may run at once to verify suspects, because those requests cannot load in any case.
        if not self.auditor.consider_suspects(state):
            others = self.states.values()
            if any(other.audit and other.load is LoadPhase.AUDITED for other in others):
                return False
            if not self.auditor.consider_whole(state, end):
                return False
        state.load = LoadPhase.AUDITED
        self.provenance.isolate(state)
        self.idle.stay_awake(RETRY_STEPS)
        return True

    def record_pages(self, request: Request, external_tokens: int) -> RequestState[Found]:
        """Record that a request has pages, into which this connector loads `external_tokens`."""
        state = self.state(request)
        state.advance(Phase.LOADING if external_tokens else Phase.ALLOCATED)
        self.load_policy.prefetcher.release(state.prefetch)
        if external_tokens:
            self.provenance.foreign.claim_load(request.request_id)
        return state

    def refuses_owner(self, state: RequestState[Found], lookup: Lookup[Found]) -> bool:
        """Return whether a save must be skipped, because an older node could not erase it.

        The client would refuse it too, but only after its KV was held and copied.
        """
        meta = access.metadata(self.client)
        if lookup.owners.private and meta is not None and not meta.keeps_owners:
            state.is_unerasable = True
        return state.is_unerasable

    def end_audit(self, state: RequestState[Found], audit: Audit) -> None:
        """Act on an audit whose comparisons have ended, unless its own KV cannot be trusted."""
        if state.lookup is not None and self.provenance.is_known(state):
            self.auditor.conclude(state.request.request_id, audit)

    def drop_lookups(self) -> None:
        """Discard the keys of all requests. Those without pages start again."""
        for state in self.states.values():
            self.lookups.poll(state)
            state.drop_lookup()
            self.load_policy.prefetcher.release(state.prefetch)
            if state.phase is Phase.WAITING:
                state.advance(Phase.OUTDATED)

    def _release_state(self, state: RequestState[Found]) -> None:
        """Count what a finished request has not loaded or saved, and cancel its lookup."""
        if not self._retire(state):
            self.token_report.count_unsaved(state.complete_tokens - state.saved_tokens)
        if state.pending is not None:
            state.pending.cancel()

    def _start(
        self, request: Request, earlier: RequestState[Found] | None, restarts: int
    ) -> RequestState[Found]:
        """Create the state of a request that has no pages."""
        if earlier is not None:
            self._retire(earlier)
        state: RequestState[Found] = RequestState(
            request,
            request.num_preemptions,
            restarts,
            usable_tokens=request.num_tokens - 1,
            adapter=self.provenance.expect(request, restarts, self.lookups.threads),
            pending_since_s=time.monotonic(),
            prefetch=Prefetch((request.priority, request.arrival_time)),
        )
        self.states[request.request_id] = state
        self.meter.start(request.request_id)
        self._inputs.start(state)
        self._params.read(state, earlier, self.actions)
        if params_of(request).get("do_remote_prefill"):
            state.load = LoadPhase.REMOTE
            return state
        self.lookups.start(state)
        return state

    def _retire(self, state: RequestState[Found]) -> bool:
        """End a state's prefetch and count its tokens; return whether their origin is unknown."""
        self.load_policy.prefetcher.release(state.prefetch)
        self.load_policy.prefetcher.end_load(state.prefetch)
        self.lookups.poll(state)
        self.token_report.count_unloaded(state)
        return self.token_report.count_unverified(state, would_save=self.save_policy.wants(state))

    def _awaits_cache(self) -> bool:
        if self.load_policy.prefetcher.is_awaited or self.has_transfers():
            return True
        return any(state.pending and not state.pending.done() for state in self.states.values())

    def _has_other_events(self) -> bool:
        """Return whether a request may wait for another connector, a grammar or more input."""
        statuses = {state.request.status.name for state in self.states.values()}
        return self.provenance.foreign.has_other_connectors or not statuses <= _OWN_WAITS

    def _follow_cluster(self) -> None:
        if self.deletions.follow_resets():
            self.cancel_saves()
            for announcer in self.announcers:
                announcer.withdraw()
        if self.auditor.refresh():
            self.provenance.origins.invalidate_all()  # vLLM's own caches have the earlier hits
        if self.auditor.must_stop and not self.lookups.is_stopped:
            self.drop_lookups()
        if self.lookups.is_stopped and not self.auditor.must_stop:
            self.provenance.origins.invalidate_all()  # its requests have bypassed the cache
        self.lookups.is_stopped = self.auditor.must_stop

    def _describe_engine(self) -> None:
        key_layout = self.finder.describe_keys(self.lookups.keys.variant)
        access.describe_engine(self.client, self.auditor.engine, self._model, key_layout)

    def _open_actions(self) -> RequestActions | None:
        options = self.options
        if not (options.request_params or options.shared_contexts):
            return None
        keys = self.finder.block_keys()
        return RequestActions(options.open_store(), self.client, keys, options.pin_limits)

    def _label(self, state: RequestState[Found]) -> None:
        """List a finished request among its user's conversations, if it names one."""
        params = state.params
        if params.user is None or params.conversation is None or not self.save_policy.allows(state):
            return
        if state.lookup and self.meter.has_run(state.request.request_id):
            self._labels.submit(state, state.lookup.extras)

    def _observe_first_token(self, request: Request) -> None:
        """Once a request has a token, time its prefill and pin its prefixes."""
        if (state := self.states.get(request.request_id)) and request.num_output_tokens:
            self.lookups.poll(state)  # its account may wait for that
        if (prefill := self.meter.end_prefill(request, self.client)) is None:
            return
        self.load_policy.observe_prefill(prefill)
        if state is None or self.actions is None:
            return
        if state.params.pins and (extras := self.lookups.extras(state)):
            self.actions.pin(request, state.params, extras)
        contexts = self.actions.contexts
        may_keep = state.save_tokens_max and not (state.unknown_param or state.is_disputed)
        if contexts and may_keep and (extras := self.lookups.extras(state)):
            end = min(request.num_prompt_tokens, contexts.tokens_max)
            user = None if state.params.user is None else str(state.params.user)
            stored_tokens = min(end, state.save_tokens_max)
            contexts.submit(request.all_token_ids[:end], stored_tokens, user, extras)
