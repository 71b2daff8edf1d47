"""A fake of vLLM's scheduler, as far as a connector can observe it.

tests/engines/vllm/test_fakes.py checks that the real one makes the same calls in the same order.
"""

from types import SimpleNamespace
from typing import NamedTuple

from tests.integration.vllm.fakes import PAGE_TOKENS, STATE, FakeCache, FakeStep, Status


class StepOutput(NamedTuple):
    """What all workers report of a step. `sampled` has the new tokens by request id."""

    sampled: dict[str, list[int]]
    finished_recving: set[str]
    invalid_block_ids: set[int]
    kv_connector_worker_meta: object
    failed_recving: frozenset[str] = frozenset()


class FakeScheduler:
    """Serves requests in the order of their arrival, and at most `step_tokens` in a step.

    `cache_options` are those of `FakeCache`.
    """

    def __init__(self, connector, pages, step_tokens, **cache_options):
        self.connector = connector
        self.kv_cache_manager = FakeCache(pages, **cache_options)
        self.pause_state = SimpleNamespace(name="UNPAUSED")
        self.requests = {}
        """Those that are unfinished, or whose pages a load may still write."""
        self.running = []
        self.waiting = []
        self.finished_recving_kv_req_ids = set()
        self.failed_recving_kv_req_ids = set()
        self._step_tokens = step_tokens
        connector.bind_kv_cache_manager(self.kv_cache_manager)

    def add_request(self, request):
        self.requests[request.request_id] = request
        self.waiting.append(request)
        self.connector.on_new_request(request)

    def has_unfinished_requests(self):
        return bool(self.running or self.waiting)

    def has_requests(self):
        return bool(self.requests) or self.connector.has_pending_push_work()

    def schedule(self):
        scheduled = {}
        if not self._continue_running(scheduled):
            self._admit_waiting(scheduled)
        step = FakeStep(scheduled, self.kv_cache_manager)
        self.kv_cache_manager.boundary_state_offloads = {}
        step.kv_connector_metadata = self.connector.build_connector_meta(step)
        for request_id, tokens in scheduled.items():
            self.requests[request_id].num_computed_tokens += tokens
        return step

    def update_from_output(self, _step, output):
        if output.invalid_block_ids:
            self._truncate_failed_loads(output.invalid_block_ids)
        for request in self.waiting:
            if request.request_id in output.failed_recving:
                request.num_computed_tokens = 0
                self.failed_recving_kv_req_ids.add(request.request_id)
        for request_id, tokens in output.sampled.items():
            request = self.requests.get(request_id)
            if request and not request.is_finished():
                request.append_output_token_ids(tokens)
                if request.num_output_tokens == request.max_tokens:
                    self.finish_requests(request_id, Status.FINISHED_LENGTH_CAPPED)
        self.connector.update_connector_output(output)
        for request_id in output.finished_recving:
            if self.requests[request_id].is_finished():
                self.kv_cache_manager.free(self.requests.pop(request_id))
            else:
                self.finished_recving_kv_req_ids.add(request_id)

    def finish_requests(self, request_id, status):
        request = self.requests[request_id]
        is_loading = request.status is Status.WAITING_FOR_REMOTE_KVS
        (self.running if request.status is Status.RUNNING else self.waiting).remove(request)
        request.status = status
        self.kv_cache_manager.remove_skipped_blocks(request_id, request.num_computed_tokens)
        tables = self.kv_cache_manager.get_block_ids(request_id)
        _, request.response = self.connector.request_finished_all_groups(request, tables)
        if not is_loading or request_id in self.finished_recving_kv_req_ids:
            self.kv_cache_manager.free(self.requests.pop(request_id))

    def reset_prefix_cache(self):
        return self.kv_cache_manager.reset_prefix_cache()

    def _preempt_request(self, request):
        self.kv_cache_manager.free(request)
        request.status = Status.PREEMPTED
        request.num_computed_tokens = 0
        request.num_preemptions += 1
        self.waiting.insert(0, request)

    def _next_tokens(self, request, computed, scheduled):
        end = min(request.num_tokens, computed + self._step_tokens - sum(scheduled.values()))
        prefill_end = max(request.num_prompt_tokens, request.num_tokens - 1)
        if STATE in self.kv_cache_manager.groups and computed < prefill_end:
            # State exists only where a step ends.
            stops = request.num_tokens - 1, request.shared_prefix_boundary
            if end < prefill_end:
                end = max(computed, end - end % PAGE_TOKENS)
            aligned = (stop - stop % PAGE_TOKENS for stop in stops)
            end = min((stop for stop in aligned if computed < stop < end), default=end)
        return end - computed

    def _continue_running(self, scheduled):
        """Return whether that has preempted a request."""
        has_preempted = False
        for request in self.running:
            if not (tokens := self._next_tokens(request, request.num_computed_tokens, scheduled)):
                continue
            while self.kv_cache_manager.allocate_slots(request, tokens) is None:
                if self.connector.has_pending_block_frees():
                    return has_preempted
                self._preempt_request(self.running.pop())
                has_preempted = True
                if request.status is Status.PREEMPTED:
                    return True
            scheduled[request.request_id] = tokens
        return has_preempted

    def _admit_waiting(self, scheduled):
        cache = self.kv_cache_manager
        for request in list(self.waiting):
            if sum(scheduled.values()) == self._step_tokens:
                return
            if request.status is Status.WAITING_FOR_REMOTE_KVS and not self._end_load(request):
                continue
            hit, local, external = None, 0, 0
            if not request.num_computed_tokens:
                hit, local, request.shared_prefix_boundary = cache.get_computed_blocks(request)
                external, _ = self.connector.get_num_new_matched_tokens(request, local)
                if external is None:
                    continue
            computed = request.num_computed_tokens + local + external
            tokens = 0 if external else self._next_tokens(request, computed, scheduled)
            if not (tokens or external):
                return
            new_pages = cache.allocate_slots(
                request,
                tokens,
                num_new_computed_tokens=local,
                new_computed_blocks=hit,
                num_external_computed_tokens=external,
                delay_cache_blocks=bool(external),
            )
            if new_pages is None:
                return
            pages = cache.get_blocks(request.request_id)
            self.connector.update_state_after_alloc(request, pages, external)
            request.num_computed_tokens = computed
            if external:
                request.status = Status.WAITING_FOR_REMOTE_KVS
                continue
            request.status = Status.RUNNING
            self.waiting.remove(request)
            self.running.append(request)
            scheduled[request.request_id] = tokens

    def _end_load(self, request):
        """Return whether the request's load has ended, and if so let it wait like any other."""
        if request.request_id not in self.finished_recving_kv_req_ids:
            return False
        self.finished_recving_kv_req_ids.remove(request.request_id)
        self.failed_recving_kv_req_ids.discard(request.request_id)
        if request.num_computed_tokens:
            self.kv_cache_manager.cache_blocks(request, request.num_computed_tokens)
        else:
            self.kv_cache_manager.free(request)
        request.status = Status.PREEMPTED if request.num_preemptions else Status.WAITING
        return True

    def _truncate_failed_loads(self, failed_pages):
        for request in self.waiting:
            (table,) = self.kv_cache_manager.get_block_ids(request.request_id)
            if failed := [at for at, page in enumerate(table) if page in failed_pages]:
                end = failed[0] * PAGE_TOKENS
                request.num_computed_tokens = min(request.num_computed_tokens, end)
                self.failed_recving_kv_req_ids.add(request.request_id)
